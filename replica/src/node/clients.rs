//! Commands and requests of clients that wait for an outcome.

use super::command_limit::LimitRequest;
use super::epoch::Epochs;
use super::log_reads::LogReads;
use super::members::MembersRequest;
use super::reads::Reads;
use crate::client::local_session::LocalSession;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::session_proxy::SessionProxy;
use quorate_consensus::{Nanos, NodeId};

/// The sessions through which clients of this replica propose commands, and their reads.
pub(crate) struct Clients {
    /// The session of clients in this process.
    pub(crate) local: LocalSession,
    /// Sessions that remote clients number themselves.
    pub(crate) proxy: SessionProxy,
    pub(crate) epochs: Epochs,
    pub(crate) reads: Reads,
    pub(crate) log_reads: LogReads,
    /// The membership change that a caller waits for.
    pub(crate) members: Option<MembersRequest>,
    /// The change of the limit on commands that a caller waits for.
    pub(crate) limit: Option<LimitRequest>,
    /// Reply to the leadership transfer in progress.
    pub(crate) transfer: Option<ReplySender<NodeId>>,
}

impl Clients {
    pub(crate) fn new(local: LocalSession, epochs: Epochs) -> Self {
        let proxy = SessionProxy::new(local.request_timeout());
        Self {
            local,
            proxy,
            epochs,
            reads: Reads::default(),
            log_reads: LogReads::default(),
            members: None,
            limit: None,
            transfer: None,
        }
    }

    /// Whether no command and no read is in flight.
    pub(crate) fn are_idle(&self) -> bool {
        self.local.in_flight() == 0
            && !self.local.is_due()
            && self.proxy.is_empty()
            && self.epochs.in_flight() == 0
            && !self.epochs.is_due()
            && self.reads.are_idle()
            && self.log_reads.is_empty()
            && self.members.is_none()
            && self.limit.is_none()
    }

    /// Whether requests wait because earlier ones fill a window.
    pub(crate) fn is_congested(&self) -> bool {
        self.local.in_flight() > 0 || self.epochs.in_flight() > 0 || !self.proxy.has_room()
    }

    /// The leader or the connection to it has changed: commands in flight may be lost.
    pub(crate) fn on_new_route(&mut self, now: Nanos) {
        self.local.on_new_route(now);
        self.proxy.resend();
    }

    /// Fails all commands and reads in flight: this replica will apply nothing further.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        self.local.fail_all(reason);
        self.proxy.fail_all(reason);
        self.epochs.end(reason);
        self.reads.fail_all(reason);
        self.log_reads.fail_all(reason);
    }

    /// Replies to the leadership transfer in progress, if there is one.
    pub(crate) fn end_transfer(&mut self, outcome: Result<NodeId, &str>) {
        let Some(reply) = self.transfer.take() else { return };
        let _ = reply.send(
            outcome.map_err(|reason| Failure::Rejected(Reason::NotTransferred(reason.into()))),
        );
    }
}
