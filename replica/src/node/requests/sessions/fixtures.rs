//! Requests and times for testing the components that handle requests.

use super::{Expiry, Moment, Sessions};
use crate::client::outcome::{Failure, Reason};
use crate::client::request::Caller;
use crate::client::request::EpochState;
use crate::client::request::Proposal;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::put_item;
use tokio::sync::{oneshot, watch};

pub(crate) type Outcome = oneshot::Receiver<Result<Bytes, Failure>>;

pub(crate) fn items(texts: &[&str]) -> Bytes {
    let mut out = BytesMut::new();
    for text in texts {
        put_item(&mut out, text.as_bytes());
    }
    out.freeze()
}

pub(crate) fn proposal(texts: &[&str]) -> (Proposal, Outcome) {
    let (reply, outcome) = oneshot::channel();
    let commands = items(texts).into();
    let caller = Caller::Handle(reply);
    (Proposal { count: texts.len() as u32, commands, fence: None, caller }, outcome)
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
    )
}
