//! Support for rolling restarts: [`Handle::ready`], [`Handle::safe_to_stop`], and the membership
//! changes that a replica requests for itself.
//!
//! [`Handle::ready`]: crate::Handle::ready
//! [`Handle::safe_to_stop`]: crate::Handle::safe_to_stop

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Terms;
use crate::node::parts::{Parts, Running};
use crate::node::requests::members::{Barrier, REPEAT_INTERVAL};
use crate::status::verdict::available_voters;
use crate::status::{Availability, Problem, Severity};
use quorate_consensus::batch::CommandLimit;
use quorate_consensus::{Address, Configuration, MemberChange, Nanos, RowFlags, Slot};
use quorate_pmem_log::Durability;
use tokio::sync::oneshot::{self, Receiver, error::TryRecvError};

/// Further callers are rejected with [`Reason::Busy`].
const WAITERS_MAX: usize = 4096;

/// The pause after one of the replica's own membership changes.
const RETRY_DELAY: Nanos = Nanos::from_millis(1_000);

/// The waiting callers, and the replica's own membership change.
#[derive(Default)]
pub(crate) struct Lifecycle {
    waiters: Vec<Waiter>,
    /// These replies wait for the next status, so that a caller who reads the status after `ready`
    /// has succeeded or failed does not see an old one.
    decided: Vec<(ReplySender<()>, Result<(), Failure>)>,
    own_change: Option<Receiver<Result<Configuration, Failure>>>,
    retry_at: Nanos,
    /// Whether the last check wanted a change, which keeps a quiescent replica awake for the retry.
    wants_change: bool,
    probe_at: Nanos,
}

struct Waiter {
    condition: Condition,
    deadline: Nanos,
    reply: ReplySender<()>,
}

enum Condition {
    /// The read barrier is `None` once it has passed.
    Ready(Option<Barrier>),
    /// The other voters must have this slot, which was unused when the caller asked.
    SafeToStop(Slot),
    /// Never completes. It serves as a timer for a caller that is waiting for something else.
    Never,
}

impl Lifecycle {
    pub(crate) fn is_idle(&self) -> bool {
        self.waiters.is_empty() && self.decided.is_empty() && !self.wants_change
    }

    pub(crate) fn on_status_published(&mut self) {
        self.decided.drain(..).for_each(|(reply, outcome)| drop(reply.send(outcome)));
    }

    /// Sends `outcome` once the status reflects it.
    pub(super) fn reply_after_status(
        &mut self,
        reply: ReplySender<()>,
        outcome: Result<(), Failure>,
    ) {
        self.decided.push((reply, outcome));
    }

    /// Gives up the replica's own membership change. Returns whether one was in progress.
    pub(super) fn cancel_own_change(&mut self) -> bool {
        self.own_change.take().is_some()
    }

    fn wait(&mut self, condition: Condition, reply: ReplySender<()>, terms: Terms) {
        if self.waiters.len() >= WAITERS_MAX {
            self.waiters.retain(|waiter| !waiter.reply.is_closed());
        }
        if self.waiters.len() >= WAITERS_MAX {
            return drop(reply.send(Err(Failure::Rejected(Reason::Busy))));
        }
        self.waiters.push(Waiter { condition, deadline: terms.deadline(), reply });
    }
}

impl Running<'_> {
    pub(super) fn await_ready(&mut self, reply: ReplySender<()>, terms: Terms) {
        let barrier = self.begin_barrier(self.own_terms());
        self.parts.clients.lifecycle.wait(Condition::Ready(Some(barrier)), reply, terms);
    }

    pub(super) fn await_safe_to_stop(&mut self, reply: ReplySender<()>, terms: Terms) {
        self.parts.metrics.vitals.recheck_directory();
        let rows = self.core.peer_nodes().filter_map(|peer| self.core.peer_row(peer));
        let newest = rows.map(|(row, _)| row.commit_slot).fold(self.core.last_slot(), Slot::max);
        self.parts.clients.lifecycle.wait(Condition::SafeToStop(newest.next()), reply, terms);
    }

    pub(super) fn await_timeout(&mut self, reply: ReplySender<()>, terms: Terms) {
        self.parts.clients.lifecycle.wait(Condition::Never, reply, terms);
    }

    /// Answers the callers whose wait is over. This is part of the periodic checks.
    pub(crate) fn pursue_lifecycle(&mut self) {
        self.pursue_own_change();
        let mut waiters = std::mem::take(&mut self.parts.clients.lifecycle.waiters);
        waiters.retain(|waiter| !waiter.reply.is_closed());
        for mut waiter in waiters {
            let (outcome, can_improve) = match &mut waiter.condition {
                Condition::Ready(barrier) => match self.permanent_failure() {
                    Some(reason) => (Err(reason), false),
                    None => (self.check_ready(barrier), true),
                },
                Condition::SafeToStop(slot) => (self.check_safe_to_stop(*slot), true),
                Condition::Never => (Err(Reason::TimedOut), true),
            };
            if outcome.is_err() && can_improve && self.parts.env.now() < waiter.deadline {
                self.parts.clients.lifecycle.waiters.push(waiter);
            } else if outcome.is_ok() || !can_improve {
                let outcome = outcome.map_err(Failure::Rejected);
                self.parts.clients.lifecycle.reply_after_status(waiter.reply, outcome);
            } else {
                let _ = waiter.reply.send(outcome.map_err(Failure::Rejected));
            }
        }
    }

    pub(crate) fn own_terms(&self) -> Terms {
        let env = &self.parts.env;
        Terms { arrived_at: env.now(), ..Terms::new(env.shared.request_timeout) }
    }

    /// Why this replica will not serve until an operator intervenes.
    fn permanent_failure(&self) -> Option<Reason> {
        match self.parts.failure() {
            Some(_) if self.may_get_snapshot() => None,
            Some(Reason::Diverged) if self.parts.divergence.is_rebuilding() => None,
            Some(Reason::Diverged) if self.parts.env.now() < self.parts.divergence.verdict_due => {
                None
            }
            // A failed restore also closes the log, but the disk is not to blame.
            Some(Reason::LogFailed) if self.parts.checkpoints.has_restore_failed() => {
                Some(Reason::StateMachineFailed)
            }
            None if self.parts.is_removed(self.core) => Some(Reason::NotMember(self.core.node())),
            None if self.parts.metrics.vitals.is_directory_gone => {
                self.check_reported(Severity::NotReady).err()
            }
            failure => failure,
        }
    }

    /// Whether a peer's state may yet end the state machine's failure (rules V5 and D5).
    fn may_get_snapshot(&self) -> bool {
        let Parts { application, divergence, env, .. } = &*self.parts;
        let may_help = |peer| match self.core.peer_row(peer) {
            _ if !application.has_wrong_replay() => true,
            Some((row, _)) => !row.flags.has(RowFlags::STATE_MACHINE_FAILED),
            None => env.now() < divergence.verdict_due,
        };
        application.awaits_snapshot() && self.core.peer_nodes().any(may_help)
    }

    fn check_ready(&mut self, barrier: &mut Option<Barrier>) -> Result<(), Reason> {
        match barrier.as_mut().map(Barrier::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(Ok(Ok(_))) => *barrier = None,
            Some(_) => *barrier = Some(self.begin_barrier(self.own_terms())),
        }
        let latest = self.core.configurations().latest();
        let is_voter = latest.voters.iter().any(|voter| voter.node == self.core.node());
        let awaits_vote = self.readmits() && is_voter && !(self.core.votes() && self.is_final());
        let is_out = self.parts.monitor.availability() == Availability::Unavailable;
        if self.parts.checkpoints.is_restoring() {
            Err(Reason::Restoring)
        } else if barrier.is_some() || awaits_vote || is_out {
            Err(self.parts.monitor.reason())
        } else {
            self.check_reported(Severity::NotReady)
        }
    }

    /// Whether the newest configuration is committed, and is the only one in force.
    fn is_final(&self) -> bool {
        let known = self.core.configurations();
        known.latest().finalized && known.latest_slot() <= self.core.commit_slot()
    }

    fn check_safe_to_stop(&mut self, slot: Slot) -> Result<(), Reason> {
        let has_no_vote = !self.core.votes() && self.is_final();
        if has_no_vote || self.parts.is_removed(self.core) || self.parts.log.has_failed() {
            return Ok(());
        }
        self.check_reported(Severity::UnsafeToRestart)?;
        let now = self.parts.env.now();
        if self.core.last_slot() < slot && now >= self.parts.clients.lifecycle.probe_at {
            self.parts.clients.lifecycle.probe_at = now + REPEAT_INTERVAL;
            self.core.wake_up(now);
            // A limit with number 0 never takes effect. Unlike a command it needs no session, so it
            // also works after this replica's state machine has failed.
            self.send_control(CommandLimit::default().to_group());
        }

        // Until the slot is committed here, this replica may not know the current members.
        let (status, _) = self.parts.env.shared.status.get();
        let latest = self.core.configurations().latest();
        let knows_members = status.commit_slot >= slot
            && self.is_final()
            && status.configuration.as_ref() == Some(latest);
        let healthy = if knows_members { available_voters(&status, slot) } else { 0 };
        let needed = latest.quorum().max(latest.voters.len() - 1);
        if healthy >= needed { Ok(()) } else { Err(Reason::QuorumAtRisk { healthy, needed }) }
    }

    /// Fails if a problem with at least this severity was reported.
    fn check_reported(&self, least: Severity) -> Result<(), Reason> {
        let problem = self.parts.env.shared.health.find(least);
        problem.map_or(Ok(()), |problem| Err(Reason::Unhealthy(problem.to_string())))
    }

    fn readmits(&self) -> bool {
        let is_volatile = self.parts.log.get().durability() == Durability::Volatile;
        self.parts.env.options.readmit.unwrap_or(is_volatile)
    }

    /// The membership change that this replica needs, if any. Empty addresses keep their values.
    fn own_change(&self) -> Option<MemberChange> {
        let node = self.core.node();
        let own = Address { node, peer: String::new(), client: String::new() };
        // A directory that was rolled back lacks promises just as an empty one does.
        if let Some(Problem::VoteLost { .. } | Problem::RolledBack { .. }) =
            self.parts.metrics.problem
        {
            return self.readmits().then_some(MemberChange::Replace { old: node, new: own });
        }
        // Clients that connected before this replica joined cannot know its address otherwise.
        let client = self.parts.env.options.internal.client_address.as_ref()?;
        let published = self.core.configurations().latest().address(node)?;
        (published.client.is_empty() && self.core.configurations().latest().names(node))
            .then(|| MemberChange::Move(Address { client: client.clone(), ..own }))
    }

    /// This is an ordinary membership change with all of its checks. It needs a quorum of the
    /// current voters, so re-admission never hides the loss of a majority.
    fn pursue_own_change(&mut self) {
        let (now, goal) = (self.parts.env.now(), self.own_change());
        let lifecycle = &mut self.parts.clients.lifecycle;
        lifecycle.wants_change = goal.is_some();
        if let Some(Ok(outcome)) = lifecycle.own_change.as_mut().map(Receiver::try_recv) {
            match outcome {
                Ok(members) => tracing::info!(
                    configuration = members.id,
                    "this replica has updated its own membership"
                ),
                Err(failure) => {
                    tracing::info!(
                        %failure,
                        "this replica cannot update its own membership yet; retrying"
                    )
                }
            }
            lifecycle.own_change = None;
            lifecycle.retry_at = now + RETRY_DELAY;
        }
        if let Some(goal) = goal.filter(|_| now >= lifecycle.retry_at)
            && self.parts.clients.members.is_none()
        {
            let (reply, outcome) = oneshot::channel();
            self.begin_members(goal, reply, self.own_terms());
            self.parts.clients.lifecycle.own_change = Some(outcome);
        }
    }
}
