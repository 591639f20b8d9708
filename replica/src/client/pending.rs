//! Replies that clients wait for.

use crate::client::completion::{Framing, Ticket};
use crate::client::outcome::{Failure, Reason};
use crate::state::guard;
use bytes::Bytes;
use quorate_consensus::batch;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, ready};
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
    work: Option<Arc<dyn WaitingWork>>,
}

/// Work that produces an outcome, and that a waiting thread can take over from the thread that
/// normally does it.
pub trait WaitingWork: std::fmt::Debug + Send + Sync {
    /// Does some of the work. Returns false if the other thread has taken it back.
    fn advance(&self) -> bool;

    /// Hands the work back, because the caller is not going to wait on its own thread.
    fn release(&self);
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
pub struct Responder(ReplySender);

impl Responder {
    /// Creates a pending reply to a single command or query, and its sender.
    #[must_use]
    pub fn channel() -> (Self, Pending) {
        let (reply, receiver) = oneshot::channel();
        (Self(reply), Pending::receiving(receiver).single())
    }

    /// Sends the outcome: one item per command.
    pub fn send(self, outcome: Result<Bytes, Failure>) {
        let _ = self.0.send(outcome);
    }

    /// Whether the [`Pending`] was dropped.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl Pending {
    /// Lets [`Pending::wait`] do `work` before it blocks.
    #[must_use]
    #[doc(hidden)]
    pub fn with_work(self, work: Option<Arc<dyn WaitingWork>>) -> Self {
        Self { work, ..self }
    }

    /// The replies to a request that has joined a batch, unless it was rejected.
    #[inline]
    pub(crate) fn batched(ticket: Result<Ticket, Reason>) -> Self {
        let outcome = match ticket {
            Ok(ticket) => PendingState::Batched(ticket, std::convert::identity),
            Err(reason) => PendingState::Known(Err(Failure::Rejected(reason))),
        };
        Self { outcome, finish: Ok, work: None }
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
    pub(crate) fn receiving(receiver: oneshot::Receiver<Result<T, Failure>>) -> Self {
        Self { outcome: PendingState::Receiving(receiver), finish: Ok, work: None }
    }

    pub(crate) fn known(outcome: Result<T, Failure>) -> Self {
        Self { outcome: PendingState::Known(outcome), finish: Ok, work: None }
    }

    /// Works on the outcome for as long as possible, and calls `pause` between attempts.
    fn work_while_waiting(&self, pause: fn()) {
        let Some(work) = &self.work else { return };
        let PendingState::Receiving(receiver) = &self.outcome else { return };
        while receiver.is_empty() && guard::may_block() && work.advance() {
            if receiver.is_empty() {
                pause();
            }
        }
    }

    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// Returns a [`Failure`], which tells you whether the request may have taken effect.
    ///
    /// # Panics
    /// Panics inside an async runtime, like all blocking calls. Await the future there instead.
    pub fn wait(self) -> Result<T, Failure> {
        // The replica may need this core.
        self.work_while_waiting(std::thread::yield_now);
        let outcome = match self.outcome {
            PendingState::Known(outcome) => outcome,
            _ if !guard::may_block() => Err(WOULD_DEADLOCK),
            PendingState::Batched(ticket, convert) => block_on(ticket).map(convert),
            PendingState::Receiving(receiver) => receiver.blocking_recv().unwrap_or(Err(LOST)),
        };
        outcome.and_then(self.finish)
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
        let start = Instant::now();
        self.work_while_waiting(std::hint::spin_loop);
        while let PendingState::Batched(ticket, convert) = &mut self.outcome
            && guard::may_block()
        {
            if let Some(outcome) = ticket.try_redeem() {
                self.outcome = PendingState::Known(outcome.map(*convert));
            } else if start.elapsed() >= limit {
                break;
            } else {
                std::hint::spin_loop();
            }
        }
        while let PendingState::Receiving(receiver) = &mut self.outcome
            && guard::may_block()
        {
            match receiver.try_recv() {
                Ok(outcome) => self.outcome = PendingState::Known(outcome),
                Err(TryRecvError::Closed) => self.outcome = PendingState::Known(Err(LOST)),
                Err(TryRecvError::Empty) if start.elapsed() >= limit => break,
                Err(TryRecvError::Empty) => std::hint::spin_loop(),
            }
        }
        self.wait()
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn block_on(mut ticket: Ticket) -> Result<Bytes, Failure> {
    // Like all of tokio's blocking calls, this panics inside a runtime. Blocking there would stall
    // other tasks.
    drop(tokio::sync::Mutex::new(()).blocking_lock());

    if let Some(outcome) = ticket.try_redeem() {
        return outcome;
    }
    let waker = Arc::new(Unparker(std::thread::current())).into();
    loop {
        match ticket.poll(&Context::from_waker(&waker)) {
            Poll::Ready(outcome) => return outcome,
            Poll::Pending => std::thread::park(),
        }
    }
}

impl<T: Unpin> Future for Pending<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(work) = self.work.take() {
            work.release();
        }
        let outcome = match &mut self.outcome {
            PendingState::Known(outcome) => std::mem::replace(outcome, Err(LOST)),
            _ if guard::is_executing() => Err(WOULD_DEADLOCK),
            PendingState::Batched(ticket, convert) => return ticket.poll(context).map_ok(*convert),
            PendingState::Receiving(receiver) => {
                ready!(Pin::new(receiver).poll(context)).unwrap_or(Err(LOST))
            }
        };
        Poll::Ready(outcome.and_then(self.finish))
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
