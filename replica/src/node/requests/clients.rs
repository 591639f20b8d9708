//! Holds all admitted client requests that are waiting for an outcome.

use crate::client::deadlines::{Deadlines, TimedReply};
use crate::client::outcome::{Failure, Reason};
use crate::client::sessions::TableRead;
use crate::events::store::Condition;
use crate::node::requests::activation::ActivationRequest;
use crate::node::requests::command_limit::LimitRequest;
use crate::node::requests::copies::CopyWaiters;
use crate::node::requests::lifecycle::Lifecycle;
use crate::node::requests::log_reads::LogReads;
use crate::node::requests::members::{DiskTest, MembersRequest};
use crate::node::requests::reads::Reads;
use crate::node::requests::sessions::Sessions;
use quorate_consensus::NodeId;

/// The components that hold requests after the inbox has admitted them.
pub(crate) struct Clients {
    pub(crate) sessions: Sessions,
    pub(crate) reads: Reads,
    pub(crate) log_reads: LogReads,
    /// These wait for the running task.
    pub(crate) table_reads: Vec<TableRead>,
    pub(crate) copies: CopyWaiters,
    /// The membership change that a caller waits for.
    pub(crate) members: Option<MembersRequest>,
    /// On the leader, the disk check for a membership change, whichever replica requested it.
    pub(crate) disk_test: DiskTest,
    /// The change to the command size limit that a caller is waiting for.
    pub(crate) limit: Option<LimitRequest>,
    /// The activation of an application version that a caller is waiting for.
    pub(crate) activation: Option<ActivationRequest>,
    /// Reply to the leadership transfer in progress.
    pub(crate) transfer: Option<TimedReply<NodeId>>,
    pub(crate) deadlines: Deadlines,
    pub(crate) lifecycle: Lifecycle,
    /// What the subscribers were last told.
    pub(crate) condition: Condition,
}

impl Clients {
    pub(crate) fn new(sessions: Sessions) -> Self {
        Self {
            sessions,
            reads: Reads::default(),
            table_reads: Vec::new(),
            log_reads: LogReads::default(),
            copies: CopyWaiters::default(),
            members: None,
            disk_test: DiskTest::default(),
            limit: None,
            activation: None,
            transfer: None,
            deadlines: Deadlines::default(),
            lifecycle: Lifecycle::default(),
            condition: Condition::default(),
        }
    }

    /// Whether no command and no read is in flight.
    pub(crate) fn are_idle(&self) -> bool {
        self.sessions.are_idle()
            && self.reads.are_idle()
            && self.log_reads.is_empty()
            && self.members.is_none()
            && self.limit.is_none()
            && self.activation.is_none()
            && self.deadlines.is_empty()
            && self.lifecycle.is_idle()
    }

    /// Fails all commands and reads in flight, because this replica will not apply anything more.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        self.sessions.fail_all(reason);
        self.reads.fail_all(reason);
        self.log_reads.fail_all(reason);
    }

    /// Replies to the leadership transfer in progress, if there is one.
    pub(crate) fn end_transfer(&mut self, outcome: Result<NodeId, &str>) {
        let Some(reply) = self.transfer.take() else { return };
        reply.send(
            outcome.map_err(|reason| Failure::Rejected(Reason::NotTransferred(reason.into()))),
        );
    }
}
