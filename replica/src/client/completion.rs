//! The outcome that the callers of one batch share.
//!
//! The replica holds the [`Completer`], and each caller holds a [`Ticket`]. Normally the replica
//! sets one outcome for the whole batch, and each caller picks out its own reply. If the commands
//! of a batch end differently, the replica splits the completer and leaves an outcome for each
//! caller.
//!
//! # Why callers wake each other
//!
//! Waking a task on another thread costs more than replicating its command, while waking one on the
//! same thread is cheap. The replica therefore wakes only one caller of a large batch, which
//! *relays* the wake-up to the others. That caller may stall or never be polled, so the replica
//! keeps a [`Relay`] and wakes whoever is still waiting after a millisecond, or before it next
//! calls the state machine, which could take much longer.
//!
//! `tests/loom.rs` checks this file under all interleavings.

use super::outcome::{Failure, Reason};
use super::sync::atomic::{AtomicBool, Ordering};
use super::sync::{DIRECT_WAKES_MAX, Mutex};
use bytes::Bytes;
use quorate_consensus::batch::take_item;
use quorate_consensus::{Slot, Value};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A relay takes this many wakers at a time, so that others can take over if it is descheduled.
const WAKERS_PER_LOCK: usize = 16;
/// A reply below this length is copied out of a large buffer, which it would otherwise keep alive.
const SHORT_REPLY_BYTES: usize = 4 << 10;

type Outcome = Result<Bytes, Failure>;

/// The form in which a caller expects its reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Framing {
    /// One reply, without its length prefix.
    Bare,
    Items,
}

#[derive(Debug, Default)]
struct Completion {
    /// The outcome for all callers. It is never set if the completer was split.
    outcome: OnceLock<Result<BatchReplies, Failure>>,
    callers: Mutex<Waiters>,
    /// Whether `outcome` is set, but some callers have not been woken yet.
    needs_relay: AtomicBool,
    /// Whether any caller has dropped its ticket early.
    has_gone: AtomicBool,
}

/// The replies to a batch, as items.
#[derive(Debug)]
struct BatchReplies {
    items: Bytes,
    /// Where the replies of the second and later callers start.
    starts: Vec<u32>,
    slot: Slot,
}

#[derive(Debug, Default)]
struct Waiters {
    /// Indexed by the caller's position in the batch, and only as long as needed.
    states: Vec<State>,
    /// The number of states that are `Waiting`.
    waiting: usize,
    /// The callers before this position have been woken.
    next_to_wake: usize,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Waiting(Waker),
    /// This caller has its own outcome.
    Done(Box<(Outcome, Slot)>),
    Gone,
}

/// The replica's end of a completion. If it is dropped unused, its callers' outcome is unknown.
#[derive(Debug, Default)]
pub struct Completer {
    completion: Arc<Completion>,
    /// The positions of the callers that it has yet to answer.
    callers: Range<u32>,
    is_split: bool,
    /// Whether later callers of the batch belong to another completer.
    is_followed: bool,
}

/// Lets the replica finish a relay that its callers have not finished.
#[derive(Debug)]
pub struct Relay(Arc<Completion>);

/// One caller's end of a completion.
#[derive(Debug)]
pub struct Ticket {
    completion: Arc<Completion>,
    position: u32,
    /// [`Framing::Items`] unless the caller changes it.
    pub(crate) framing: Framing,
    is_redeemed: bool,
    /// The slot of its reply, once it is redeemed.
    pub(crate) slot: Slot,
}

impl BatchReplies {
    fn new(items: Bytes, callers: u32, slot: Slot) -> Self {
        let mut rest = &items[..];
        let next_start = |_| {
            take_item(&mut rest);
            (items.len() - rest.len()) as u32
        };
        let starts = (1..callers).map(next_start).collect();
        Self { items, starts, slot }
    }

    /// The reply for one caller. Only a batch's sole caller can have several items.
    #[inline(always)]
    fn of(&self, position: u32, framing: Framing) -> Outcome {
        self.find(position, framing).ok_or(Failure::Unknown(Reason::Malformed))
    }

    #[inline(always)]
    fn find(&self, position: u32, framing: Framing) -> Option<Bytes> {
        let position = position as usize;
        let start = if position == 0 { 0 } else { self.starts[position - 1] as usize };
        let end = self.starts.get(position).map_or(self.items.len(), |end| *end as usize);
        let mut items = &self.items[start..end];
        let length = match framing {
            Framing::Items => items.len(),
            Framing::Bare => take_item(&mut items)?.len(),
        };
        if self.items.len() >= Value::LARGE_BYTES && length < SHORT_REPLY_BYTES {
            return Some(Bytes::copy_from_slice(&self.items[end - length..end]));
        }
        Some(self.items.slice(end - length..end))
    }
}

impl Waiters {
    /// Returns the old state. Drop it only after unlocking, because a waker runs foreign code.
    #[inline]
    fn replace(&mut self, position: u32, state: State) -> State {
        let position = position as usize;
        if position >= self.states.len() {
            self.states.resize_with(position + 1, State::default);
        }
        self.waiting += usize::from(matches!(state, State::Waiting(_)));
        let old = std::mem::replace(&mut self.states[position], state);
        self.waiting -= usize::from(matches!(old, State::Waiting(_)));
        old
    }

    fn next_waker(&mut self) -> Option<Waker> {
        while self.waiting > 0 {
            self.next_to_wake += 1;
            if let State::Waiting(waker) = std::mem::take(&mut self.states[self.next_to_wake - 1]) {
                self.waiting -= 1;
                return Some(waker);
            }
        }
        None
    }
}

impl Completion {
    /// Wakes the callers that are still waiting for the shared outcome.
    #[inline]
    fn relay(&self) {
        if self.needs_relay.load(Ordering::Acquire) {
            self.wake_rest();
        }
    }

    fn wake_rest(&self) {
        while self.needs_relay.load(Ordering::Acquire) {
            self.wake_some(|_| WAKERS_PER_LOCK);
        }
        // tokio keeps the last task that a worker has woken in a slot that other workers cannot
        // steal from. Our caller may be about to block this worker, so we put an empty task there.
        // A thread that has merely entered a runtime has no such slot, and would wake a worker.
        if tokio::task::try_id().is_some()
            && let Ok(runtime) = Handle::try_current()
            && runtime.runtime_flavor() == RuntimeFlavor::MultiThread
        {
            runtime.spawn(async {});
        }
    }

    /// Wakes the callers before `end`, although they have no outcome yet. One of them may be
    /// waiting on behalf of later callers. See `PendingWithSlot::is_in_batch_of`.
    #[cold]
    fn wake_before(&self, end: u32) {
        let mut callers = self.callers.lock();
        let mut wakers = Vec::new();
        for state in callers.states.iter_mut().take(end as usize) {
            if let State::Waiting(waker) = state {
                wakers.push(std::mem::replace(waker, Waker::noop().clone()));
            }
        }
        drop(callers);
        wakers.into_iter().for_each(wake);
    }

    /// Wakes as many callers as `count` returns, given the number that are waiting.
    fn wake_some(&self, count: impl FnOnce(usize) -> usize) {
        let mut wakers = [const { None }; WAKERS_PER_LOCK];
        let mut callers = self.callers.lock();
        let count = count(callers.waiting).min(callers.waiting);
        wakers[..count].fill_with(|| callers.next_waker());
        self.needs_relay.store(callers.waiting > 0, Ordering::Release);
        drop(callers);

        wakers[..count].iter_mut().filter_map(Option::take).for_each(wake);
    }
}

/// Wakes a caller, and catches any panic from its waker so that this thread keeps running. The
/// panic hook still reports it.
fn wake(waker: Waker) {
    let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
}

impl Completer {
    /// Adds a caller behind the others.
    #[inline]
    #[must_use]
    pub fn add_caller(&mut self) -> Ticket {
        let position = self.callers.end;
        self.callers.end += 1;
        let completion = Arc::clone(&self.completion);
        Ticket {
            completion,
            position,
            framing: Framing::Items,
            is_redeemed: false,
            slot: Slot::ZERO,
        }
    }

    /// The number of callers.
    #[inline]
    #[must_use]
    pub fn callers(&self) -> u32 {
        self.callers.end - self.callers.start
    }

    /// Removes the first `count` callers, and returns a completer for them.
    #[must_use]
    pub fn split_to(&mut self, count: u32) -> Self {
        let callers = self.callers.start..self.callers.start + count;
        self.callers.start = callers.end;
        self.is_split = true;
        let completion = Arc::clone(&self.completion);
        Self { completion, callers, is_split: true, is_followed: true }
    }

    /// The number of callers that have dropped their tickets.
    #[must_use]
    pub fn gone(&self) -> u32 {
        if !self.completion.has_gone.load(Ordering::Relaxed) {
            return 0;
        }
        let callers = self.completion.callers.lock();
        let is_gone = |at: &u32| matches!(callers.states.get(*at as usize), Some(State::Gone));
        self.callers.clone().filter(is_gone).count() as u32
    }

    /// Sends the replies from `slot`, as items. If this returns a [`Relay`], drop it soon to wake
    /// any callers that are still waiting.
    #[must_use]
    pub fn reply(mut self, items: Bytes, slot: Slot) -> Option<Relay> {
        let replies = BatchReplies::new(items, self.callers(), slot);
        self.complete(Ok(replies));
        let needs_relay = self.completion.needs_relay.load(Ordering::Relaxed);
        needs_relay.then(|| Relay(Arc::clone(&self.completion)))
    }

    /// Sends the same failure to all callers.
    pub fn fail(mut self, failure: Failure) {
        self.complete(Err(failure));
    }

    fn complete(&mut self, outcome: Result<BatchReplies, Failure>) {
        let completion = &*self.completion;
        let positions = std::mem::take(&mut self.callers);
        if self.is_split {
            for (index, position) in (0..).zip(positions.clone()) {
                let own = match &outcome {
                    Ok(replies) => (replies.of(index, Framing::Items), replies.slot),
                    Err(failure) => (Err(failure.clone()), Slot::ZERO),
                };
                let old = completion.callers.lock().replace(position, State::Done(Box::new(own)));
                if let State::Waiting(waker) = old {
                    wake(waker);
                }
            }
            if outcome.is_err() && !self.is_followed {
                completion.wake_before(positions.start);
            }
            return;
        }

        // A caller checks the outcome under the lock before it waits. Since we take the lock after
        // setting the outcome, either it sees the outcome or we see its waker.
        let has_failed = outcome.is_err();
        let _ = completion.outcome.set(outcome);
        completion.wake_some(|waiting| if waiting > DIRECT_WAKES_MAX { 1 } else { waiting });
        if has_failed {
            completion.relay();
        }
    }
}

impl Drop for Completer {
    #[inline]
    fn drop(&mut self) {
        if !self.callers.is_empty() {
            self.complete(Err(Failure::Unknown(Reason::Stopped)));
        }
    }
}

impl Relay {
    /// Whether all callers have been woken.
    #[inline]
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !self.0.needs_relay.load(Ordering::Relaxed)
    }
}

/// Wakes the callers that are still waiting.
impl Drop for Relay {
    fn drop(&mut self) {
        self.0.relay();
    }
}

impl Ticket {
    #[inline]
    pub(crate) fn is_in_batch_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.completion, &other.completion)
    }

    /// Returns this caller's replies if the whole batch has its outcome. Until then it takes no
    /// lock, so it is cheap to spin on.
    #[inline(always)]
    pub(crate) fn try_redeem(&mut self) -> Option<Outcome> {
        let outcome = self.completion.outcome.get()?;
        self.completion.relay();
        self.is_redeemed = true;
        Some(match outcome {
            Ok(replies) => {
                self.slot = replies.slot;
                replies.of(self.position, self.framing)
            }
            Err(failure) => Err(failure.clone()),
        })
    }

    /// Like [`Ticket::try_redeem`], but leaves a failure, which is much larger, to that method.
    #[inline(always)]
    pub(crate) fn try_take_reply(&mut self) -> Option<Bytes> {
        let replies = self.completion.outcome.get()?.as_ref().ok()?;
        self.completion.relay();
        (self.is_redeemed, self.slot) = (true, replies.slot);
        replies.find(self.position, self.framing)
    }

    /// Resolves to this caller's replies.
    #[inline(always)]
    pub(crate) fn poll(&mut self, context: &Context<'_>) -> Poll<Outcome> {
        match self.try_redeem() {
            Some(outcome) => Poll::Ready(outcome),
            None => self.register(context),
        }
    }

    fn register(&mut self, context: &Context<'_>) -> Poll<Outcome> {
        let waker = context.waker().clone();
        let mut callers = self.completion.callers.lock();
        if self.completion.outcome.get().is_some() {
            drop(callers);
            return self.poll(context);
        }
        let old = callers.replace(self.position, State::Waiting(waker));
        let State::Done(done) = old else {
            drop(callers);
            return Poll::Pending;
        };
        let _waker = callers.replace(self.position, State::Idle);
        drop(callers);
        self.is_redeemed = true;
        let (outcome, slot) = *done;
        self.slot = slot;
        Poll::Ready(outcome.and_then(|items| BatchReplies::new(items, 1, slot).of(0, self.framing)))
    }

    #[cold]
    fn abandon(&self) {
        let completion = &*self.completion;
        let old = completion.callers.lock().replace(self.position, State::Gone);
        drop(old);
        completion.has_gone.store(true, Ordering::Relaxed);
        // This caller may be the one that the replica has woken.
        completion.relay();
    }
}

impl Drop for Ticket {
    #[inline]
    fn drop(&mut self) {
        if !self.is_redeemed {
            self.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use quorate_consensus::batch::put_item;

    #[test]
    fn short_reply_frees_its_neighbours() {
        let mut items = BytesMut::new();
        put_item(&mut items, b"short");
        put_item(&mut items, &vec![0; Value::LARGE_BYTES]);
        let items = items.freeze();

        let short = BatchReplies::new(items.clone(), 2, Slot::ZERO).of(0, Framing::Bare);
        assert!(short.is_ok_and(|reply| reply == "short" && items.is_unique()));
    }
}
