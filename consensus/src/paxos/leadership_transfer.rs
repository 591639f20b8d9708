//! Hands leadership to another replica without downtime, either on request or because the leader
//! has stalled.
//!
//! The leader keeps working until its successor has almost caught up. It then pauses proposals for
//! the last few slots, gives up its lease, and asks the successor to campaign immediately (rule
//! E9). Every leader also monitors its own progress, and starts a transfer if it stalls (rule E8).

use super::outbox::Notice;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::role::{Leader, Role, Transfer};
use crate::{Member, Message, Nanos, NodeId, RowFlags};

/// Proposals pause once the successor is at most this many slots behind.
const CLOSE_SLOTS: u64 = 64;

/// Why leadership was not transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferError {
    /// This replica is not the leader, or has not committed its first entry yet.
    NotLeader,
    /// The requested successor is already the leader.
    AlreadyLeader,
    /// The requested successor is not a voter, is not connected, is not allowed to lead, or is too
    /// far behind.
    NotEligible(NodeId),
    /// No other replica could lead.
    NoCandidate,
    /// Another transfer is in progress.
    InProgress(NodeId),
}

impl core::fmt::Display for TransferError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::NotLeader => {
                f.write_str("this replica is not the leader; send the request to the leader")
            }
            Self::AlreadyLeader => f.write_str("this replica is already the leader"),
            Self::NotEligible(node) => write!(
                f,
                "replica {node} cannot become the leader right now: it must be a connected voter \
                 that has caught up and is allowed to lead. Check its status, or choose another \
                 replica"
            ),
            Self::NoCandidate => f.write_str(
                "no other replica can take over as leader right now; check that another voter is \
                 connected, has caught up and is allowed to lead",
            ),
            Self::InProgress(node) => {
                write!(
                    f,
                    "a leadership transfer to replica {node} is in progress; wait for it to finish"
                )
            }
        }
    }
}

/// The leader's side of a transfer.
pub(super) struct LeadershipTransfer<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl LeadershipTransfer<'_> {
    /// Starts a transfer. If `resigns` is set, the leader steps down even if no successor takes
    /// over.
    pub(super) fn begin_transfer(
        &mut self,
        to: Option<NodeId>,
        resigns: bool,
    ) -> Result<NodeId, TransferError> {
        let leader = self.state.role.leader().ok_or(TransferError::NotLeader)?;
        if self.state.commit_slot < leader.barrier {
            return Err(TransferError::NotLeader);
        }
        if let Some(transfer) = &leader.transfer {
            return Err(TransferError::InProgress(transfer.to));
        }
        let to = match to {
            Some(to) if to == self.state.settings.node => return Err(TransferError::AlreadyLeader),
            Some(to) if self.state.could_lead(to) => to,
            Some(to) => return Err(TransferError::NotEligible(to)),
            None => self.state.best_successor().ok_or(TransferError::NoCandidate)?.1,
        };

        let deadline = self.state.now + self.state.settings.election_timeout_min;
        if let Some(leader) = self.state.role.leader_mut() {
            leader.transfer =
                Some(Transfer { to, deadline, closing: false, requested: false, resigns });
        }
        self.state.outbox.notify(Notice::Transferring(to));
        self.continue_transfer();
        Ok(to)
    }

    /// Performs the next step of a transfer, if it is due.
    pub(super) fn continue_transfer(&mut self) {
        let Some(leader) = self.state.role.leader() else { return };
        let Some(Transfer { to, .. }) = leader.transfer else { return };
        let ballot = leader.ballot;
        let newest = leader.newest_slot();
        let replicated = self.state.replicated_slot(to);
        let Role::Leader(Leader { transfer: Some(transfer), .. }) = &mut self.state.role else {
            return;
        };
        if self.state.now >= transfer.deadline {
            self.abort_transfer();
            return;
        }
        if transfer.requested {
            return;
        }

        transfer.closing |= newest.0 <= replicated.0 + CLOSE_SLOTS;
        if replicated < newest {
            return;
        }
        transfer.requested = true;
        // This ballot never has a lease again, even if the transfer fails, because the successor
        // tells all acceptors that we gave it up.
        self.reads.lease.release_lease(self.state);
        self.state.peers.mark_rows_due();
        self.state.outbox.send(to, Message::Lead { ballot, newest });
    }

    /// Aborts a transfer because the successor did not take over in time.
    fn abort_transfer(&mut self) {
        let Some(transfer) = self.state.role.leader_mut().and_then(|leader| leader.transfer.take())
        else {
            return;
        };
        let pause = Nanos(10 * self.state.settings.election_timeout_max.0);
        self.timers.stall_monitor.retry_at = self.state.now + pause;
        self.state.outbox.notify(Notice::TransferFailed(transfer.to));
        if transfer.resigns {
            self.transitions().step_down(
                "the leadership transfer timed out, and it is no longer eligible to be the leader",
            );
        }
    }

    /// See [`Paxos::set_leader_eligible`](super::Paxos::set_leader_eligible).
    pub(super) fn set_leader_eligible(&mut self, may_lead: bool) {
        if self.state.eligibility.may_lead != may_lead {
            self.timers.leave_quiescence(self.state);
            self.state.eligibility.may_lead = may_lead;
            self.state.peers.mark_rows_due();
        }
        if may_lead {
            return;
        }

        match self.begin_transfer(None, true) {
            Ok(_) => {}
            Err(TransferError::InProgress(_)) => {
                if let Some(transfer) =
                    self.state.role.leader_mut().and_then(|leader| leader.transfer.as_mut())
                {
                    transfer.resigns = true;
                }
            }
            Err(_) if self.state.is_leader() => {
                self.transitions().step_down("it is no longer eligible to be the leader")
            }
            Err(_) => {}
        }
    }

    /// Runs on every heartbeat. Starts a transfer if this leader has stalled, or if another replica
    /// is preferred.
    pub(super) fn check_progress(&mut self) {
        let Some(leader) = self.state.role.leader() else { return };
        let now = self.state.now;
        let leads_for = now.since(leader.since);

        // A leader can be stalled by its disk, its quorum or its state machine. The first two only
        // count while a successor is further ahead. If all disks are slow, another leader would be
        // no faster, and would have to write the whole window again.
        let successors = leader.progress.iter().filter(|peer| self.state.could_lead(peer.node));
        let voted = successors.map(|peer| peer.matched).max().unwrap_or_default();
        let monitor = &mut self.timers.stall_monitor;
        let durable = self.state.acceptor.durable_through();
        let (own_ballot, own_slot) = self.state.acceptor.vote();
        let is_slower = own_ballot < leader.ballot || own_slot < voted;
        let due = if is_slower { self.state.acceptor.emitted() } else { durable };
        let disk = monitor.durable.stalled_for(durable, due, now);
        let commit = monitor.commit.stalled_for(self.state.commit_slot, voted, now);
        let applied = self.state.applied_slot;
        let behind = monitor.applied.stalled_for(applied, self.state.commit_slot, now);
        // Time spent in a long query must not count against the leader right after the query
        // finishes.
        let due = if monitor.executing.is_some() { applied } else { self.state.commit_slot };
        let unattended = monitor.unattended.stalled_for(applied, due, now);
        let execution = match monitor.executing {
            Some(execution_max) if behind >= execution_max => behind,
            _ => unattended,
        };
        let emitted = self.state.acceptor.emitted();
        let disk = disk.since(monitor.durable_pace.allowance(durable, emitted, now));
        let newest = leader.newest_slot();
        let allowance = monitor.commit_pace.allowance(self.state.commit_slot, newest, now);
        let commit = commit.since(allowance);
        let mut stalled = disk.max(commit);

        // After a restart all replicas restore their states, and another leader would be no better.
        let ahead = self.state.successor_ahead();
        if ahead.is_some() {
            stalled = stalled.max(execution);
        }

        // An isolated leader has no successor to choose.
        let recent = Nanos(4 * self.state.settings.heartbeat_interval.0);
        if now < self.timers.stall_monitor.retry_at || !self.state.is_quorum_alive(recent) {
            return;
        }
        let timeout = self.state.settings.election_timeout_max;
        if stalled >= timeout && leads_for >= timeout {
            // Without a successor a slow leader is better than none.
            let _ = self.begin_transfer(ahead, false);
            return;
        }
        if (self.state.eligibility.is_unfit || leads_for >= Nanos(10 * timeout.0))
            && let Some(node) = self.state.preferred_successor()
            && self.state.is_close(node)
        {
            let _ = self.begin_transfer(Some(node), false);
        }
    }

    /// A leader that has removed itself keeps leading until the change is finalized, and then
    /// transfers leadership (rule C8).
    pub(super) fn step_down_if_removed(&mut self) {
        let Member { node, incarnation } = self.state.me();
        if !self.state.configurations.latest().votes(node, incarnation)
            && self.state.configurations.is_final(self.state.commit_slot)
            && self.state.role.leader().is_some_and(|leader| leader.transfer.is_none())
            && self.begin_transfer(None, true).is_err()
        {
            self.transitions().step_down("it is no longer a voter");
        }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

impl State {
    /// Whether `node` is a voter that is in contact, is allowed to lead, and could start serving
    /// soon.
    fn could_lead(&self, node: NodeId) -> bool {
        let voter = self.configurations.latest().voters.iter().find(|member| member.node == node);
        voter.and_then(|member| self.peers.voter(*member)).is_some_and(|peer| {
            !peer.row.flags.has(RowFlags::NOT_ELIGIBLE)
                && peer.is_alive(self.now, self.settings.election_timeout_min)
                && !self.is_late(node, peer.row.commit_slot)
        })
    }

    /// The best successor, with its priority.
    fn best_successor(&self) -> Option<(u8, NodeId)> {
        let leader = self.role.leader()?;
        let candidates = leader.progress.iter().filter(|progress| self.could_lead(progress.node));
        let ranks = candidates.map(|progress| {
            let peer = self.peers.get(progress.node);
            let priority = peer.map_or(0, |peer| peer.row.flags.priority());
            (priority, self.replicated_slot(progress.node), core::cmp::Reverse(progress.node))
        });
        ranks.max().map(|(priority, _, node)| (priority, node.0))
    }

    /// The best successor, if it has a higher priority or this replica is unfit.
    fn preferred_successor(&self) -> Option<NodeId> {
        let (priority, node) = self.best_successor()?;
        (self.eligibility.is_unfit || priority > self.settings.priority).then_some(node)
    }

    /// Whether a transfer is in progress, or a preferred replica could lead.
    pub(super) fn is_transfer_likely(&self) -> bool {
        self.role.leader().is_some_and(|leader| leader.transfer.is_some())
            || self.preferred_successor().is_some()
    }

    /// The possible successor that has applied the most, if it is ahead of this replica.
    fn successor_ahead(&self) -> Option<NodeId> {
        let ahead = self.peers.iter().filter(|peer| peer.row.applied_slot > self.applied_slot);
        let ahead = ahead.filter(|peer| self.could_lead(peer.node));
        ahead.max_by_key(|peer| peer.row.applied_slot).map(|peer| peer.node)
    }

    /// Whether `node` has almost caught up with this leader.
    fn is_close(&self, node: NodeId) -> bool {
        let replicated = self.replicated_slot(node);
        self.role
            .leader()
            .is_some_and(|leader| leader.newest_slot().0 <= replicated.0 + CLOSE_SLOTS)
    }
}
