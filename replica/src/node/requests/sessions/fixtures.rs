//! Requests and times for testing the components that handle requests.

use super::{Expiry, Moment, Sessions};
use crate::client::completion::{Completer, Ticket};
use crate::client::outcome::{Failure, Reason};
use crate::client::request::Caller;
use crate::client::request::Proposal;
use crate::client::shared::EpochState;
use crate::node::requests::batch_buffer::BatchBuffer;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::put_item;
use std::task::{Context, Poll, Waker};
use tokio::sync::watch;

pub(crate) struct Outcome(Ticket);

impl Outcome {
    pub(crate) fn try_recv(&mut self) -> Option<Result<Bytes, Failure>> {
        match self.0.poll(&Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => Some(outcome),
            Poll::Pending => None,
        }
    }
}

pub(crate) fn items(texts: &[&str]) -> Bytes {
    let mut out = BytesMut::new();
    for text in texts {
        put_item(&mut out, text.as_bytes());
    }
    out.freeze()
}

/// One caller's commands.
pub(crate) fn proposal(texts: &[&str]) -> (Proposal, Outcome) {
    let (proposal, [outcome]) = with_callers(texts);
    (proposal, outcome)
}

/// A batch with one caller for each command.
pub(crate) fn batch<const N: usize>(texts: [&str; N]) -> (Proposal, [Outcome; N]) {
    with_callers(&texts)
}

fn with_callers<const N: usize>(texts: &[&str]) -> (Proposal, [Outcome; N]) {
    let mut completer = Completer::default();
    let outcomes = [(); N].map(|()| Outcome(completer.add_caller()));
    let commands = items(texts).into();
    let caller = Caller::Handle(completer);
    (Proposal { count: texts.len() as u32, commands, fence: None, caller }, outcomes)
}

/// Both clocks show `ms`.
pub(crate) fn at(ms: u64) -> Moment {
    Moment { now: Nanos::from_millis(ms), stamp_ms: ms }
}

/// The expiry rule of a replica without a leader.
pub(crate) fn expiry(ms: u64) -> Expiry {
    Expiry { now: Nanos::from_millis(ms), reason: Reason::NoLeader, is_outage: false }
}

/// Replica 1's sessions. Its local session is not open yet.
pub(crate) fn sessions() -> Sessions {
    Sessions::new(
        9,
        1,
        (Nanos::from_millis(1_000), usize::MAX),
        watch::Sender::new(EpochState::None),
        BatchBuffer::default(),
    )
}
