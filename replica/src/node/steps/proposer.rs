//! [`Proposer`] proposes waiting commands, or forwards them to the leader.

use crate::arena;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::clients::Clients;
use crate::node::divergence::Divergence;
use crate::node::environment::Environment;
use crate::node::inbox::Inbox;
use crate::node::log::ReplicaLog;
use crate::node::outbox::{Held, Outbox};
use crate::node::report::Metrics;
use crate::node::throttle::Throttle;
use crate::state::replicated_time::ReplicatedTime;
use crate::state::resolution::count_unresolved;
use quorate_consensus::batch::{CommandLimit, CompareStates, NewCluster};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, BootstrapRecord, Message, Nanos, NodeId, Paxos, Value};
use std::sync::atomic::Ordering;

/// Proposes waiting commands, or forwards them to the leader.
pub(crate) struct Proposer<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) record: &'a BootstrapRecord,
    pub(crate) core: &'a mut Paxos,
    pub(crate) links: &'a mut Links,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) application: &'a mut Application,
    pub(crate) time: &'a mut ReplicatedTime,
    pub(crate) divergence: &'a mut Divergence,
    pub(crate) inbox: &'a mut Inbox,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) throttle: &'a mut Throttle,
    pub(crate) clients: &'a mut Clients,
    pub(crate) metrics: &'a mut Metrics,
}

impl Proposer<'_> {
    /// Adjusts replicated time by the newest applied time stamp and the wall clocks of all voters.
    #[inline(never)]
    pub(crate) fn adjust_time(&mut self) {
        self.links.compare_clocks(self.env.now());
        let offset = |node| {
            let is_own = node == self.env.options.consensus.node;
            if is_own { Some(self.env.clock.offset()) } else { self.links.clock_offset(node) }
        };
        let voters = self.core.configurations().latest().voters.iter();
        let clocks = voters.map(|member| offset(member.node));
        let summary = &self.application.summary;
        self.time.follow_reset(summary.set_back_ms);
        self.time.adjust(self.env.now(), summary.time_ms, clocks);
    }

    /// Proposes waiting commands, or forwards them to the leader.
    pub(crate) fn send_commands(&mut self) {
        let leader = self.core.leader_ballot();
        let target = self.core.request_target();
        if leader != self.outbox.leader {
            self.on_leader_change(leader);
        } else if target != self.outbox.target {
            self.clients.on_new_route(self.env.now());
        }
        self.outbox.target = target;

        if self.core.is_leader() {
            self.propose_batches();
        } else if let Some(target) = target {
            self.forward(target);
        }
    }

    /// Sends the command that makes all replicas compare their states, if it is due (rule D4).
    pub(crate) fn request_comparison(&mut self) {
        let states = &mut self.divergence.digests.states;
        if !states.is_request_due(self.env.now()) {
            return;
        }
        let groups = CompareStates.to_group();
        if self.core.is_leader() && self.inbox.forwarded.has_room(groups.len()) {
            self.inbox.forwarded.push(groups, 0);
            states.on_requested(self.env.now());
        } else if let Some(target) = self.core.request_target()
            && !self.core.is_leader()
            && self.links.send(target, &Message::Forward { groups }).is_ok()
        {
            states.on_requested(self.env.now());
        }
    }

    #[cold]
    fn on_leader_change(&mut self, leader: Option<Ballot>) {
        self.outbox.leader = leader;
        self.env.shared.leader.store(leader.map_or(0, |ballot| ballot.node.0), Ordering::Relaxed);
        self.metrics.counters.leader_changes += 1;

        // The previous leader may have lost commands. Those that followers forwarded to this
        // replica are theirs to send again.
        self.clients.on_new_route(self.env.now());
        self.inbox.forwarded.clear();
        self.outbox.proposed.clear();
        self.outbox.held = None;
        // A time stamp that was lost with the leadership must not count as covering a deadline.
        self.outbox.stamp_ms = self.outbox.stamp_ms.min(self.application.summary.time_ms);
        self.metrics.stages.abandon();
    }

    fn propose_batches(&mut self) {
        if self.application.is_backlogged(self.core, self.env, self.divergence) {
            return;
        }
        let mut room = self.log.room();
        if self.outbox.held.is_some() && room > 0 {
            self.propose_resolved();
            room = self.log.room();
        }
        while room > 0 && self.outbox.held.is_none() && self.is_batch_due() {
            let short = self.env.buggify(Point::ShortBatch);
            let bytes_max = if short { 1 } else { self.env.options.batch_bytes_max };
            // The turn may have begun long before these commands arrived.
            let now =
                if self.inbox.has_late_arrivals { self.env.precise_now() } else { self.env.now() };
            let time_ms = self.time.at(now);
            let received_at = self.clients.local.due_since().unwrap_or(self.env.now());
            // The commands of the epoch have batches of their own, and take turns with the others.
            let is_fenced = self.clients.epochs.is_due()
                && !(self.outbox.was_fenced && self.has_other_commands());
            self.outbox.was_fenced = is_fenced;
            let mut batch = if !self.throttle.is_open() {
                self.outbox.next_tick(time_ms)
            } else if is_fenced {
                let Some((_, session)) = self.clients.epochs.leading(self.core) else { return };
                self.outbox.next_batch_of(session, time_ms, bytes_max)
            } else {
                self.outbox.next_batch(self.clients, &mut self.inbox.forwarded, time_ms, bytes_max)
            };
            // Every batch sets the first limit until one is applied: any of them may be lost.
            if self.application.summary.limit.number == 0 {
                let limit = CommandLimit::initial(self.env.options.command_bytes_max as u32);
                batch = batch.preceded_by(&limit.to_group());
            }
            if let Some(command) = self.new_cluster_command() {
                batch = batch.preceded_by(&command.to_group());
            }

            room = room.saturating_sub(batch.value.bytes.len());
            let is_unresolved = self.application.is_unresolved;
            self.outbox.was_held =
                is_unresolved.is_some_and(|it| count_unresolved(&batch.value, it) > 0);
            if self.outbox.was_held {
                self.outbox.held = Some(Held::Waiting(batch.value));
            } else if !self.propose(batch.value, received_at, now) {
                return;
            }
            match batch.local {
                Some(taken) if is_fenced => {
                    if let Some((_, session)) = self.clients.epochs.leading(self.core) {
                        session.on_sent(taken, self.env.now());
                    }
                }
                Some(taken) => self.clients.local.on_sent(taken, self.env.now()),
                None => {}
            }

            let commands = u64::from(batch.local.unwrap_or_default().commands) + batch.proxied;
            let commands = commands + self.inbox.forwarded.take_command_count();
            self.metrics.counters.batches_proposed += 1;
            self.metrics.counters.commands_proposed += commands;
            self.metrics.histograms.batch.record(commands);
        }
    }

    /// Returns whether the core took the batch.
    #[inline(always)]
    fn propose(&mut self, batch: Value, received_at: Nanos, now: Nanos) -> bool {
        self.throttle.on_proposed(batch.bytes.len());
        let Some(slot) = self.core.propose(batch) else { return false };
        self.metrics.stages.on_proposed(slot, received_at, now);
        if self.outbox.proposed.len() < self.env.options.consensus.window_slots_max as usize {
            self.outbox.proposed.push_back((slot, self.env.now()));
        }
        true
    }

    /// Proposes the held batch, if the state machine has resolved it (rule S13).
    #[cold]
    fn propose_resolved(&mut self) {
        let is_due =
            |held: &mut Held| matches!(held, Held::Resolved { .. }) && self.core.can_propose();
        let Some(Held::Resolved { original, resolved, slot }) = self.outbox.held.take_if(is_due)
        else {
            return;
        };
        if self.core.last_slot().next() == slot {
            self.propose(resolved, self.env.now(), self.env.now());
        } else {
            // A configuration has taken the slot. Until that is chosen, a later leader could put
            // something else before the batch.
            self.outbox.held = Some(Held::Waiting(original));
        }
    }

    /// The command that must precede all others, if this cluster took over the state of another one
    /// (rule N9). Every batch begins with it until one is applied: any of them may be lost.
    fn new_cluster_command(&self) -> Option<NewCluster> {
        let record = self.record;
        let has_taken_over = record.origin.is_some() || record.recovered_from.is_some();
        let is_due = has_taken_over && self.application.summary.entered != record.cluster;
        is_due.then_some(NewCluster { cluster: record.cluster })
    }

    /// Whether commands wait that do not belong to the epoch.
    fn has_other_commands(&self) -> bool {
        self.clients.local.is_due()
            || !self.inbox.forwarded.is_empty()
            || self.clients.proxy.is_due()
    }

    /// Whether there is something to propose, and the window has room. The core takes nothing
    /// before the barrier is chosen, and the votes for that have brought the clocks of a majority
    /// (rule T4).
    fn is_batch_due(&self) -> bool {
        let has_commands = self.has_other_commands() || self.clients.epochs.is_due();
        (has_commands && self.throttle.is_open() || self.tick_is_due())
            && self.core.can_propose()
            && !self.outbox.is_collecting(self.core)
            && self.has_quorum_the_backup()
            && !self.env.buggify(Point::SmallWindow)
    }

    /// Whether a quorum has the state from which a restored cluster began (rule N8). Until then the
    /// loss of one disk could lose it, and with it every acknowledged command.
    fn has_quorum_the_backup(&self) -> bool {
        let Some(origin) = self.record.origin else {
            return true;
        };
        if self.new_cluster_command().is_none() {
            return true;
        }
        self.core.configurations().latest().is_quorum(|member| {
            let applied = match member.node == self.core.node() {
                true => Some(self.core.applied_slot()),
                false => self.core.peer_row(member.node).map(|(row, _)| row.applied_slot),
            };
            applied >= Some(origin.slot)
        })
    }

    /// Whether a deadline of the state machine has passed that no time stamp covers.
    fn tick_is_due(&self) -> bool {
        let deadline = self.application.summary.deadline_ms;
        deadline
            .is_some_and(|due| self.outbox.stamp_ms < due && due <= self.time.at(self.env.now()))
    }

    /// Forwards waiting commands to `target`. What cannot be sent now remains due.
    #[inline(never)]
    fn forward(&mut self, target: NodeId) {
        if !self.links.is_control_up(target) {
            return;
        }
        while self.clients.local.is_due() {
            let buffer = &mut self.outbox.buffer;
            let taken = self.clients.local.take_due(buffer, self.env.options.batch_bytes_max);
            let message = Message::Forward { groups: arena::take(buffer) };
            if self.links.send(target, &message).is_err() {
                return;
            }
            self.clients.local.on_sent(taken, self.env.now());
        }
        while let Some((groups, _)) = self.clients.proxy.next_due() {
            if self.links.send(target, &Message::Forward { groups }).is_err() {
                return;
            }
            self.clients.proxy.on_sent();
        }
    }
}
