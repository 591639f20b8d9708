//! Replies that clients wait for.

use crate::client::completion::{Framing, Ticket};
use crate::client::outcome::{Failure, Reason};
use crate::client::waiting::Waiter;
use crate::state::guard;
use bytes::Bytes;
use quorate_consensus::{Slot, batch};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::Thread;
use std::time::{Duration, Instant};
use tokio::sync::oneshot::{self, error::TryRecvError};

pub(crate) type ReplySender<T = Bytes> = oneshot::Sender<Result<T, Failure>>;

/// The outcome if the replica's thread exits without sending a reply.
const LOST: Failure = Failure::Unknown(Reason::Stopped);
/// The outcome if waiting would block the state machine or thread that has to produce the reply.
const WOULD_DEADLOCK: Failure = Failure::Unknown(Reason::InsideStateMachine);

/// The future outcome of a request. Await it, or call [`Pending::wait`] outside async code.
#[derive(Debug)]
pub struct Pending<T = Bytes> {
    outcome: PendingState<T>,
    /// Applied to a reply before the caller gets it.
    finish: fn(T) -> Result<T, Failure>,
    waiter: Option<Waiter>,
}

#[derive(Debug)]
enum PendingState<T> {
    Receiving(oneshot::Receiver<Result<T, Failure>>),
    /// Only for `T = Bytes`. The function is the identity, and proves that. The ticket does
    /// the work of `finish` itself.
    Batched(Ticket, fn(Bytes) -> T),
    Known(Result<T, Failure>),
}

/// Sends the outcome of a [`Pending`]. If it is dropped without sending, the outcome is unknown.
#[derive(Debug)]
pub struct Responder<T = Bytes>(ReplySender<T>);

impl Responder {
    /// Creates a pending reply to a single command or query, and its sender.
    #[must_use]
    pub fn channel() -> (Self, Pending) {
        let (reply, receiver) = oneshot::channel();
        (Self(reply), Pending::receiving(receiver).single())
    }
}

impl<T> Responder<T> {
    /// Creates a pending value, and its sender.
    #[must_use]
    pub fn of_value() -> (Self, Pending<T>) {
        let (reply, receiver) = oneshot::channel();
        (Self(reply), Pending::receiving(receiver))
    }

    /// Sends the outcome. For [`Responder::channel`], that is one item.
    pub fn send(self, outcome: Result<T, Failure>) {
        let _ = self.0.send(outcome);
    }

    /// Whether the [`Pending`] was dropped.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl Pending {
    /// The reply to one command or query of a batch.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn of_ticket(mut ticket: Ticket, waiter: Option<Waiter>) -> Self {
        ticket.framing = Framing::Bare;
        Self { outcome: PendingState::Batched(ticket, std::convert::identity), finish: Ok, waiter }
    }

    /// Also returns the slot of the outcome: the one that has applied the command, or the newest
    /// one that the query has seen. After a retry, a command's slot may be a later one.
    ///
    /// A read with [`Consistency::AtLeast`](crate::Consistency::AtLeast) and this slot sees no
    /// older state, on whichever replica it runs.
    #[must_use]
    pub fn with_slot(self) -> PendingWithSlot {
        PendingWithSlot(self)
    }

    /// The replies to a request that has joined a batch, unless it was rejected.
    #[inline]
    pub(crate) fn batched(ticket: Result<Ticket, Reason>) -> Self {
        let outcome = match ticket {
            Ok(ticket) => PendingState::Batched(ticket, std::convert::identity),
            Err(reason) => PendingState::Known(Err(Failure::Rejected(reason))),
        };
        Self { outcome, finish: Ok, waiter: None }
    }

    /// For a reply with a single item: resolves to that item's content.
    #[inline]
    pub(crate) fn single(mut self) -> Self {
        if let PendingState::Batched(ticket, _) = &mut self.outcome {
            ticket.framing = Framing::Bare;
            return self;
        }
        let finish = |replies: Bytes| {
            let item = batch::take_item(&mut &replies[..]).map(|item| replies.slice_ref(item));
            item.ok_or(Failure::Unknown(Reason::Malformed))
        };
        Self { finish, ..self }
    }
}

impl<T> Pending<T> {
    /// Lets [`Pending::wait`] do the work of `waiter` before it blocks.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn with_waiter(self, waiter: Option<Waiter>) -> Self {
        Self { waiter, ..self }
    }

    pub(crate) fn receiving(receiver: oneshot::Receiver<Result<T, Failure>>) -> Self {
        Self { outcome: PendingState::Receiving(receiver), finish: Ok, waiter: None }
    }

    #[must_use]
    #[doc(hidden)]
    pub fn known(outcome: Result<T, Failure>) -> Self {
        Self { outcome: PendingState::Known(outcome), finish: Ok, waiter: None }
    }

    /// Polls for the outcome, whichever thread this is.
    #[inline(always)]
    fn poll_outcome(&mut self, context: &mut Context<'_>) -> Poll<Result<T, Failure>> {
        let outcome = match &mut self.outcome {
            PendingState::Known(outcome) => std::mem::replace(outcome, Err(LOST)),
            PendingState::Batched(ticket, convert) => return ticket.poll(context).map_ok(*convert),
            PendingState::Receiving(receiver) => {
                ready!(Pin::new(receiver).poll(context)).unwrap_or(Err(LOST))
            }
        };
        Poll::Ready(outcome.and_then(self.finish))
    }

    /// The outcome, if finding it takes no lock.
    #[inline]
    fn try_outcome(&mut self) -> Option<Result<T, Failure>> {
        let outcome = match &mut self.outcome {
            PendingState::Known(outcome) => std::mem::replace(outcome, Err(LOST)),
            PendingState::Batched(ticket, convert) => {
                return Some(ticket.try_redeem()?.map(*convert));
            }
            PendingState::Receiving(receiver) => match receiver.try_recv() {
                Err(TryRecvError::Empty) => return None,
                received => received.unwrap_or(Err(LOST)),
            },
        };
        Some(outcome.and_then(self.finish))
    }

    /// Works on the outcome for as long as that pays off, and calls `pause` between attempts.
    fn work_while_waiting(&mut self, pause: fn()) -> Option<Result<T, Failure>> {
        let mut waiter = self.waiter.take()?;
        let mut outcome = self.try_outcome();
        if outcome.is_none() {
            let mut is_done = || {
                if let Poll::Ready(it) = self.poll_outcome(&mut Context::from_waker(Waker::noop()))
                {
                    outcome = Some(it);
                }
                outcome.is_some()
            };
            waiter.work_until(&mut is_done, pause);
        }
        self.waiter = Some(waiter);
        outcome
    }

    /// Busy-polls for up to `spin`, and then blocks.
    #[inline(always)]
    fn block(&mut self, spin: Duration) -> Result<T, Failure> {
        // All but the first caller of a batch find their replies waiting.
        if let PendingState::Batched(ticket, convert) = &mut self.outcome
            && guard::may_block()
            && let Some(reply) = ticket.try_take_reply()
        {
            return Ok(convert(reply));
        }
        self.wait_for_outcome(spin)
    }

    fn wait_for_outcome(&mut self, spin: Duration) -> Result<T, Failure> {
        if !guard::may_block() {
            let is_known = matches!(self.outcome, PendingState::Known(_));
            return is_known.then(|| self.try_outcome()).flatten().unwrap_or(Err(WOULD_DEADLOCK));
        }
        let start = (!spin.is_zero()).then(Instant::now);
        // Unless the caller has a core of its own, the replica may need this one.
        let pause = if spin.is_zero() { std::thread::yield_now } else { std::hint::spin_loop };
        if let Some(outcome) = self.work_while_waiting(pause) {
            return outcome;
        }
        while start.is_some_and(|start| start.elapsed() < spin) {
            if let Some(outcome) = self.try_outcome() {
                return outcome;
            }
            std::hint::spin_loop();
        }
        if !matches!(self.outcome, PendingState::Known(_)) {
            refuse_runtime();
        }
        self.try_outcome()
            .or_else(|| block_on(None, |context| self.poll_outcome(context)))
            .unwrap_or(Err(LOST))
    }

    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// Returns a [`Failure`], which tells you whether the request may have taken effect.
    ///
    /// # Panics
    /// Panics inside an async runtime, like all blocking calls. Await the future there instead.
    #[inline]
    pub fn wait(mut self) -> Result<T, Failure> {
        self.block(Duration::ZERO)
    }

    /// Like [`Pending::wait`], but busy-polls for up to `limit` before it blocks. This avoids the
    /// cost of waking this thread, which is several times that of a commit over one-sided writes.
    /// The thread does not yield while it polls, so it needs a core that no replica uses.
    ///
    /// # Errors
    /// Same as [`Pending::wait`].
    ///
    /// # Panics
    /// Same as [`Pending::wait`], once it blocks.
    pub fn spin_wait(mut self, limit: Duration) -> Result<T, Failure> {
        self.block(limit)
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Like all of tokio's blocking calls, this panics inside a runtime. Blocking there would stall
/// other tasks.
pub(crate) fn refuse_runtime() {
    drop(tokio::sync::Mutex::new(()).blocking_lock());
}

/// Blocks until `poll` is ready. Returns `None` at the `deadline`.
pub(crate) fn block_on<T>(
    deadline: Option<Instant>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let waker = Arc::new(Unparker(std::thread::current())).into();
    loop {
        if let Poll::Ready(outcome) = poll(&mut Context::from_waker(&waker)) {
            return Some(outcome);
        }
        match deadline {
            None => std::thread::park(),
            Some(at) => std::thread::park_timeout(at.checked_duration_since(Instant::now())?),
        }
    }
}

impl<T: Unpin> Future for Pending<T> {
    type Output = Result<T, Failure>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if guard::is_executing() && !matches!(self.outcome, PendingState::Known(_)) {
            return Poll::Ready(Err(WOULD_DEADLOCK));
        }
        self.waiter.iter_mut().for_each(Waiter::work);
        let outcome = self.poll_outcome(context);
        match &mut self.waiter {
            Some(waiter) if outcome.is_pending() => waiter.on_pending(context.waker()),
            Some(waiter) => waiter.set_asleep(false),
            None => {}
        }
        outcome
    }
}

/// A future reply and its slot. See [`Pending::with_slot`].
#[derive(Debug)]
pub struct PendingWithSlot(Pending);

impl PendingWithSlot {
    /// Like [`Pending::wait`], with the same errors and panics.
    pub fn wait(mut self) -> Result<(Bytes, Slot), Failure> {
        self.0.block(Duration::ZERO).map(|reply| (reply, self.slot()))
    }

    /// Whether both requests are in the same batch. It is then enough to wait on the earlier one,
    /// which is also woken if the end of the batch fails first.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn is_in_batch_of(&self, other: &Self) -> bool {
        match (&self.0.outcome, &other.0.outcome) {
            (PendingState::Batched(own, _), PendingState::Batched(its, _)) => {
                own.is_in_batch_of(its)
            }
            _ => false,
        }
    }

    fn slot(&self) -> Slot {
        if let PendingState::Batched(ticket, _) = &self.0.outcome {
            ticket.slot
        } else {
            Slot::ZERO
        }
    }
}

impl Future for PendingWithSlot {
    type Output = Result<(Bytes, Slot), Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(|reply| (reply, self.slot()))
    }
}

/// The future replies to [`crate::Handle::propose_all`]. Works like [`Pending`].
#[derive(Debug)]
pub struct PendingReplies(pub(crate) Pending);

impl PendingReplies {
    /// Like [`Pending::wait`], with the same errors and panics.
    pub fn wait(self) -> Result<Vec<Bytes>, Failure> {
        self.0.wait().map(split_items)
    }
}

impl Future for PendingReplies {
    type Output = Result<Vec<Bytes>, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(split_items)
    }
}

fn split_items(items: Bytes) -> Vec<Bytes> {
    let mut rest = &items[..];
    std::iter::from_fn(|| batch::take_item(&mut rest)).map(|item| items.slice_ref(item)).collect()
}
