//! Replies that clients wait for.

use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::state::state_machine;
use crate::status::CheckpointTaken;
use bytes::Bytes;
use quorate_consensus::batch;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

pub(crate) type ReplySender = oneshot::Sender<Result<Bytes, Failure>>;
pub(crate) type GroupSender = oneshot::Sender<Result<GroupOutcome, Failure>>;
pub(crate) type CheckpointSender = oneshot::Sender<Result<CheckpointTaken, Failure>>;

/// A reply that was lost: the replica's thread ended without sending it.
const LOST: Failure = Failure::Unknown(Reason::Stopped);

/// Waits for an outcome, but not in a state machine.
fn receive<T>(receiver: oneshot::Receiver<Result<T, Failure>>) -> Result<T, Failure> {
    if state_machine::is_executing() {
        return Err(Failure::Unknown(Reason::InsideStateMachine));
    }
    receiver.blocking_recv().unwrap_or(Err(LOST))
}

/// The same for a future.
fn poll<T>(
    receiver: &mut oneshot::Receiver<Result<T, Failure>>,
    context: &mut Context<'_>,
) -> Poll<Result<T, Failure>> {
    if state_machine::is_executing() {
        return Poll::Ready(Err(Failure::Unknown(Reason::InsideStateMachine)));
    }
    Pin::new(receiver).poll(context).map(|received| received.unwrap_or(Err(LOST)))
}

/// The outcome of a command group: a future, or [`PendingGroup::wait`] outside async code.
#[derive(Debug)]
pub struct PendingGroup {
    pub(crate) receiver: oneshot::Receiver<Result<GroupOutcome, Failure>>,
}

impl PendingGroup {
    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// [`Failure`], which states whether this attempt may have taken effect.
    ///
    /// # Panics
    /// Inside an async runtime, as all blocking calls do: await the future there.
    pub fn wait(self) -> Result<GroupOutcome, Failure> {
        receive(self.receiver)
    }
}

impl Future for PendingGroup {
    type Output = Result<GroupOutcome, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        poll(&mut self.receiver, context)
    }
}

/// A requested checkpoint: a future, or [`PendingCheckpoint::wait`] outside async code.
#[derive(Debug)]
pub struct PendingCheckpoint {
    pub(crate) receiver: oneshot::Receiver<Result<CheckpointTaken, Failure>>,
}

impl PendingCheckpoint {
    /// Blocks the current thread until the checkpoint is durable.
    ///
    /// # Errors
    /// [`Failure`]: the checkpoint failed; earlier ones are unchanged.
    ///
    /// # Panics
    /// Inside an async runtime, as all blocking calls do: await the future there.
    pub fn wait(self) -> Result<CheckpointTaken, Failure> {
        receive(self.receiver)
    }
}

impl Future for PendingCheckpoint {
    type Output = Result<CheckpointTaken, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        poll(&mut self.receiver, context)
    }
}

/// The reply to commands or queries: a future, or [`Pending::wait`] outside async code.
#[derive(Debug)]
pub struct Pending {
    outcome: Outcome,
    /// Whether the reply is the content of one item, and not a list of items.
    single: bool,
}

#[derive(Debug)]
enum Outcome {
    Receiving(oneshot::Receiver<Result<Bytes, Failure>>),
    Known(Result<Bytes, Failure>),
}

/// Sends the outcome of a [`Pending`]. If it is dropped, the outcome is unknown.
#[derive(Debug)]
pub struct Responder(ReplySender);

impl Responder {
    /// Sends the outcome: one item per command.
    pub fn send(self, outcome: Result<Bytes, Failure>) {
        let _ = self.0.send(outcome);
    }
}

impl Pending {
    /// Creates a pending reply to a single command or query, and its sender.
    #[must_use]
    pub fn channel() -> (Responder, Self) {
        let (reply, receiver) = oneshot::channel();
        (Responder(reply), Self::receiving(receiver).single())
    }

    pub(crate) fn receiving(receiver: oneshot::Receiver<Result<Bytes, Failure>>) -> Self {
        Self { outcome: Outcome::Receiving(receiver), single: false }
    }

    pub(crate) fn known(outcome: Result<Bytes, Failure>) -> Self {
        Self { outcome: Outcome::Known(outcome), single: false }
    }

    pub(crate) fn single(self) -> Self {
        Self { single: true, ..self }
    }

    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// [`Failure`], which states whether the request may have taken effect.
    ///
    /// # Panics
    /// Inside an async runtime, as all blocking calls do: await the future there.
    pub fn wait(self) -> Result<Bytes, Failure> {
        let outcome = match self.outcome {
            Outcome::Receiving(receiver) => receive(receiver),
            Outcome::Known(outcome) => outcome,
        };
        Self::unwrap_single(outcome, self.single)
    }

    fn unwrap_single(outcome: Result<Bytes, Failure>, single: bool) -> Result<Bytes, Failure> {
        let replies = outcome?;
        if !single {
            return Ok(replies);
        }
        let item = batch::take_item(&mut &replies[..]).map(|item| replies.slice_ref(item));
        item.ok_or(Failure::Unknown(Reason::Malformed))
    }
}

impl Future for Pending {
    type Output = Result<Bytes, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let single = self.single;
        let outcome = match &mut self.outcome {
            Outcome::Receiving(receiver) => poll(receiver, context),
            Outcome::Known(outcome) => Poll::Ready(std::mem::replace(outcome, Err(LOST))),
        };
        outcome.map(|outcome| Self::unwrap_single(outcome, single))
    }
}
