//! Replies that clients wait for.

use crate::client::outcome::{Failure, Reason};
use crate::state::guard;
use bytes::Bytes;
use quorate_consensus::batch;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::sync::oneshot::{self, error::TryRecvError};

pub(crate) type ReplySender<T = Bytes> = oneshot::Sender<Result<T, Failure>>;

/// A reply that was lost: the replica's thread ended without sending it.
const LOST: Failure = Failure::Unknown(Reason::Stopped);
/// The reply could need the state machine or the thread that would wait for it.
const WOULD_DEADLOCK: Failure = Failure::Unknown(Reason::InsideStateMachine);

/// The outcome of a request: a future, or [`Pending::wait`] outside async code.
#[derive(Debug)]
pub struct Pending<T = Bytes> {
    outcome: Outcome<T>,
    /// Applied to a reply before the caller gets it.
    finish: fn(T) -> Result<T, Failure>,
    work: Option<Arc<dyn WaitingWork>>,
}

/// The work that produces an outcome, if a waiting thread can do it instead of another one.
#[doc(hidden)]
pub trait WaitingWork: std::fmt::Debug + Send + Sync {
    /// Does some of it. Returns false if the other thread has taken it back.
    fn advance(&self) -> bool;

    /// The caller does not wait on its thread.
    fn release(&self);
}

#[derive(Debug)]
enum Outcome<T> {
    Receiving(oneshot::Receiver<Result<T, Failure>>),
    Known(Result<T, Failure>),
}

/// Sends the outcome of a [`Pending`]. If it is dropped, the outcome is unknown.
#[derive(Debug)]
pub struct Responder(ReplySender);

impl Responder {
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
    /// Creates a pending reply to a single command or query, and its sender.
    #[must_use]
    #[doc(hidden)]
    pub fn channel() -> (Responder, Self) {
        let (reply, receiver) = oneshot::channel();
        (Responder(reply), Self::receiving(receiver).single())
    }

    /// Lets [`Pending::wait`] do `work` before it blocks.
    #[must_use]
    #[doc(hidden)]
    pub fn with_work(self, work: Option<Arc<dyn WaitingWork>>) -> Self {
        Self { work, ..self }
    }

    /// The reply is a list of one item: resolves to the content of that item.
    pub(crate) fn single(self) -> Self {
        let finish = |replies: Bytes| {
            let item = batch::take_item(&mut &replies[..]).map(|item| replies.slice_ref(item));
            item.ok_or(Failure::Unknown(Reason::Malformed))
        };
        Self { finish, ..self }
    }
}

impl<T> Pending<T> {
    pub(crate) fn receiving(receiver: oneshot::Receiver<Result<T, Failure>>) -> Self {
        Self { outcome: Outcome::Receiving(receiver), finish: Ok, work: None }
    }

    pub(crate) fn known(outcome: Result<T, Failure>) -> Self {
        Self { outcome: Outcome::Known(outcome), finish: Ok, work: None }
    }

    /// Does the work for the outcome for as long as that is possible, and `pause` between attempts.
    fn work_while_waiting(&self, pause: fn()) {
        let Some(work) = &self.work else { return };
        let Outcome::Receiving(receiver) = &self.outcome else { return };
        while receiver.is_empty() && guard::may_block() && work.advance() {
            if receiver.is_empty() {
                pause();
            }
        }
    }

    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// [`Failure`], which states whether the request may have taken effect.
    ///
    /// # Panics
    /// Inside an async runtime, as all blocking calls do: await the future there.
    pub fn wait(self) -> Result<T, Failure> {
        // The replica may need this core.
        self.work_while_waiting(std::thread::yield_now);
        let outcome = match self.outcome {
            Outcome::Known(outcome) => outcome,
            Outcome::Receiving(_) if !guard::may_block() => Err(WOULD_DEADLOCK),
            Outcome::Receiving(receiver) => receiver.blocking_recv().unwrap_or(Err(LOST)),
        };
        outcome.and_then(self.finish)
    }

    /// As [`Pending::wait`], but polls for up to `limit` before it blocks. That saves the wake-up
    /// of this thread, which takes several times as long as a commit by one-sided writes. The
    /// thread does not yield meanwhile, so it needs a core that no replica uses.
    ///
    /// # Errors
    /// As [`Pending::wait`].
    ///
    /// # Panics
    /// As [`Pending::wait`], once it blocks.
    pub fn spin_wait(mut self, limit: Duration) -> Result<T, Failure> {
        let start = Instant::now();
        self.work_while_waiting(std::hint::spin_loop);
        while let Outcome::Receiving(receiver) = &mut self.outcome
            && guard::may_block()
        {
            match receiver.try_recv() {
                Ok(outcome) => self.outcome = Outcome::Known(outcome),
                Err(TryRecvError::Closed) => self.outcome = Outcome::Known(Err(LOST)),
                Err(TryRecvError::Empty) if start.elapsed() >= limit => break,
                Err(TryRecvError::Empty) => std::hint::spin_loop(),
            }
        }
        self.wait()
    }
}

impl<T: Unpin> Future for Pending<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(work) = self.work.take() {
            work.release();
        }
        let outcome = match &mut self.outcome {
            Outcome::Known(outcome) => std::mem::replace(outcome, Err(LOST)),
            Outcome::Receiving(_) if guard::is_executing() => Err(WOULD_DEADLOCK),
            Outcome::Receiving(receiver) => {
                ready!(Pin::new(receiver).poll(context)).unwrap_or(Err(LOST))
            }
        };
        Poll::Ready(outcome.and_then(self.finish))
    }
}

/// The replies to [`crate::Handle::propose_all`]: a future, like [`Pending`].
#[derive(Debug)]
pub struct PendingReplies(pub(crate) Pending);

impl PendingReplies {
    /// As [`Pending::wait`], with its errors and panics.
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
