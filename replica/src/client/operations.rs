//! Administrative requests, as the replica's thread receives them.

use crate::client::outcome::{Committed, Failure};
use crate::client::pending::ReplySender;
use crate::client::sessions::TableRead;
use crate::status::{CheckpointTaken, Copies};
use quorate_consensus::{Change, Configuration, MemberChange, NodeId, Slot};
use std::time::Duration;

/// The outcome of [`crate::Handle::init`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Initialized {
    /// The ID of the cluster.
    pub cluster: u64,
    /// Whether this call created the cluster. If false, the cluster already existed and the call
    /// had no effect.
    pub is_new: bool,
}

/// A request that is neither a command nor a query.
#[derive(Debug)]
pub(crate) enum Operation {
    ReadLog { first: Slot, reply: ReplySender<Committed> },
    Init(Init),
    Sessions(TableRead),
    Ready { reply: ReplySender<()> },
    SafeToStop { reply: ReplySender<()> },
    AwaitTimeout { reply: ReplySender<()> },
    Copies { slot: Slot, wanted: Copies, reply: ReplySender<Copies> },
    Checkpoint { reply: ReplySender<CheckpointTaken> },
    Rebuild { reply: ReplySender<()> },
    ResetTime { reply: ReplySender<()> },
    Blocks { slot: Slot, first: u64, reply: ReplySender },
    Transfer { to: Option<NodeId>, reply: ReplySender<NodeId> },
    Members { goal: MemberChange, reply: ReplySender<Configuration> },
    Limit { bytes: usize, reply: ReplySender<()> },
    Activate { version: u32, reply: ReplySender<()> },
    Change { change: Change, reply: ReplySender<Slot> },
}

impl Operation {
    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Blocks { reply, .. } => drop(reply.send(Err(failure))),
            Self::ReadLog { reply, .. } => drop(reply.send(Err(failure))),
            Self::Copies { reply, .. } => drop(reply.send(Err(failure))),
            Self::Checkpoint { reply } => drop(reply.send(Err(failure))),
            Self::Init(init) => init.reply(Err(failure)),
            Self::Sessions(read) => read.fail(failure),
            Self::Ready { reply }
            | Self::SafeToStop { reply }
            | Self::AwaitTimeout { reply }
            | Self::Rebuild { reply }
            | Self::ResetTime { reply }
            | Self::Activate { reply, .. }
            | Self::Limit { reply, .. } => drop(reply.send(Err(failure))),
            Self::Transfer { reply, .. } => drop(reply.send(Err(failure))),
            Self::Members { reply, .. } => drop(reply.send(Err(failure))),
            Self::Change { reply, .. } => drop(reply.send(Err(failure))),
        }
    }
}

/// The request to create a cluster.
#[derive(Debug)]
pub(crate) struct Init {
    pub(crate) grace: Duration,
    pub(crate) timeout: Duration,
    pub(crate) reply: ReplySender<Initialized>,
}

impl Init {
    pub(crate) fn reply(self, outcome: Result<Initialized, Failure>) {
        let _ = self.reply.send(outcome);
    }
}
