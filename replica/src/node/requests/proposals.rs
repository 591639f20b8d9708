//! The event loop step that sends commands. A leader proposes them, and any other replica forwards
//! them to the leader.
//!
//! The commands themselves are held by the sessions and the batcher. This module only connects
//! those to the core and the links.

use crate::node::parts::{Parts, Running};
use crate::node::requests::batcher::Allowance;
use crate::node::requests::sessions::{Moment, Route};
use bytes::Bytes;
use quorate_consensus::batch::{CommandLimit, NewCluster, groups_are_whole};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Message, Nanos, NodeId, PROTOCOL_SESSIONS, Value};
use std::sync::atomic::Ordering;

impl Running<'_> {
    /// Proposes waiting commands, or forwards them to the leader.
    #[inline(never)]
    pub(crate) fn send_commands(&mut self) {
        let route = Route { leader: self.core.leader_ballot(), target: self.core.request_target() };
        if route != self.parts.clients.sessions.route() {
            self.parts.on_new_route(route);
        }

        if self.core.is_leader() {
            self.propose_batches();
        } else if let Some(target) = route.target {
            self.parts.forward(target);
        }
    }

    /// Sends a control session command toward the log, without retrying. Returns whether it was
    /// sent.
    pub(crate) fn send_control(&mut self, groups: Bytes) -> bool {
        if self.core.is_leader() {
            return self.parts.batcher.take_forwarded(groups);
        }
        let message = Message::Forward { groups };
        self.core.request_target().is_some_and(|to| self.parts.links.send(to, &message).is_ok())
    }

    /// Handles commands that a follower has forwarded. If we drop any, the follower's probe will
    /// detect that.
    pub(crate) fn on_forward(&mut self, from: NodeId, groups: Bytes) {
        let Parts { links, batcher, env, .. } = self.parts;
        if !groups_are_whole(&groups) {
            links.transport.reset(from, "the peer forwarded an incomplete command group");
        } else if !self.core.is_leader() {
            // Rule R14. Ballots increase with each hop, so a command cannot be forwarded in a loop.
            match self.core.other_leader() {
                Some(leader) if leader != from => links.post(leader, &Message::Forward { groups }),
                _ => self.log_dropped_forward(from, "there is no leader to relay them to"),
            }
        } else if batcher.take_forwarded(groups) {
            env.on_arrival();
            self.core.on_forwarded(from);
        } else {
            self.log_dropped_forward(from, "too many are waiting to be proposed");
        }
    }

    #[cold]
    fn log_dropped_forward(&mut self, peer: NodeId, reason: &str) {
        let Parts { metrics, env, .. } = self.parts;
        if let Some(times) = metrics.log_limits.dropped_forwards.add(1, env.now()) {
            tracing::debug!(%peer, times, reason, "dropped forwarded commands");
        }
    }

    #[cold]
    fn log_held_proposals(&mut self) {
        let Parts { metrics, env, .. } = self.parts;
        if metrics.log_limits.held_proposals.add(1, env.now()).is_some() {
            tracing::debug!(
                window_bytes = self.core.window_bytes(),
                commit_slot = %self.core.commit_slot(),
                applied_slot = %self.core.applied_slot(),
                "holding back proposals until the state machine has caught up"
            );
        }
    }

    fn propose_batches(&mut self) {
        let Parts { application, env, divergence, .. } = &*self.parts;
        if application.is_backlogged(self.core, env, divergence) {
            return self.log_held_proposals();
        }
        let mut room = self.parts.log.room();
        while self.parts.batcher.has_resolved()
            && room > 0
            && self.core.can_propose()
            && let Some(resolved) = self.parts.batcher.take_resolved(self.core.last_slot().next())
        {
            let now = self.parts.env.now();
            room = room.saturating_sub(resolved.bytes.len());
            self.propose(resolved, now, now);
        }

        while room > 0 && self.is_batch_due() {
            let (prefix, has_fraction) = (self.prefix(), self.has_precise_stamps());
            let Parts { env, time, throttle, clients, batcher, metrics, .. } = self.parts;
            let bytes_max = if !throttle.is_open() {
                0
            } else if env.buggify(Point::ShortBatch) {
                1
            } else {
                env.options.unstable.batch_bytes_max.max(1)
            };
            let now = env.after_arrivals();
            let stamp = time.precise_at(now);
            let allowed = Allowance {
                at: Moment { now: env.now(), stamp_ms: stamp.ms },
                fraction_ns: stamp.fraction_ns.filter(|_| has_fraction),
                leads: self.core.own_ballot(),
                bytes_max,
                followers: self.core.peer_nodes().count(),
                prefix: &prefix,
            };

            let received_at = clients.sessions.local.due_since().unwrap_or(env.now());
            let batch = batcher.next(&mut clients.sessions, &allowed);
            metrics.counters.batches_proposed += 1;
            metrics.counters.commands_proposed += batch.commands;
            metrics.histograms.batch.record(batch.commands);
            let Some(value) = batch.value else { return };
            room = room.saturating_sub(value.bytes.len());
            self.propose(value, received_at, now);
        }
    }

    /// Proposes a batch. If the core refuses it, the batch is lost, which can also happen to a
    /// proposed one.
    #[inline(always)]
    fn propose(&mut self, batch: Value, received_at: Nanos, now: Nanos) {
        let Parts { throttle, metrics, env, .. } = self.parts;
        throttle.on_proposed(batch.bytes.len());
        let Some(slot) = self.core.propose(batch) else { return };
        metrics.stages.on_proposed(slot, received_at, now);
        if metrics.proposed.len() < env.options.window_slots_max as usize {
            metrics.proposed.push_back((slot, env.now()));
        }
    }

    /// Whether every member is known to understand timestamps with a fraction (rule V9).
    #[inline]
    fn has_precise_stamps(&self) -> bool {
        let configurations = self.core.configurations();
        self.parts.application.summary().is_extended
            || configurations.latest().protocol >= PROTOCOL_SESSIONS
                && configurations.latest_slot() <= self.core.commit_slot()
    }

    /// The groups that every batch starts with until one such batch is applied, since any of them
    /// may be lost.
    #[inline]
    fn prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        if let Some(command) = self.new_cluster_command() {
            prefix.extend_from_slice(&command.to_group());
        }
        if self.parts.application.summary().limit.number == 0 {
            let limit = CommandLimit::initial(self.parts.env.options.command_bytes_max as u32);
            prefix.extend_from_slice(&limit.to_group());
        }
        prefix
    }

    /// The command that must come before all others if this cluster inherited another cluster's
    /// state (rule N9).
    fn new_cluster_command(&self) -> Option<NewCluster> {
        let record = self.record;
        let has_taken_over = record.origin.is_some() || record.recovered_from.is_some();
        let is_due = has_taken_over && self.parts.application.summary().entered != record.cluster;
        is_due.then(|| {
            let has_events = self.core.configurations().latest().protocol >= PROTOCOL_SESSIONS;
            let lost = record.recovered_from.filter(|_| has_events);
            let uncertain_after = lost.and_then(|lost| lost.uncertain_after());
            NewCluster { cluster: record.cluster, uncertain_after }
        })
    }

    /// Whether there is something to propose and the window has space. The core accepts nothing
    /// until the barrier is chosen, and by then the votes for it have told us a majority's clocks
    /// (rule T4).
    fn is_batch_due(&self) -> bool {
        (self.parts.has_commands() && self.parts.throttle.is_open() || self.tick_is_due())
            && self.core.can_propose()
            && self.parts.batcher.can_build(self.core.has_applied_all())
            && self.is_backup_on_quorum()
            && !self.parts.env.buggify(Point::SmallWindow)
    }

    /// Whether a quorum has the backup that a restored cluster started from (rule N8). Until then,
    /// losing one disk could lose that state, and every acknowledged command with it.
    fn is_backup_on_quorum(&self) -> bool {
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

    /// Whether one of the state's deadlines has passed without a timestamp that covers it.
    fn tick_is_due(&self) -> bool {
        let deadline = self.parts.application.summary().deadline_ms;
        deadline.is_some_and(|due| {
            self.parts.batcher.stamp_ms() < due && due <= self.parts.time.at(self.parts.env.now())
        })
    }
}

impl Parts {
    #[cold]
    fn on_new_route(&mut self, route: Route) {
        let before = self.clients.sessions.route();
        self.clients.sessions.on_new_route(route, self.env.now());
        if route.leader == before.leader {
            return;
        }
        let leader = route.leader.map_or(0, |ballot| ballot.node.0);
        self.env.shared.leader.store(leader, Ordering::Relaxed);
        self.batcher.on_leader_change(self.application.summary().time_ms);
        self.metrics.counters.leader_changes += 1;
        self.metrics.proposed.clear();
        self.metrics.stages.abandon();
    }

    /// Forwards waiting commands to `target`. What cannot be sent now remains due.
    #[inline(never)]
    fn forward(&mut self, target: NodeId) {
        let Self { links, clients, env, time, .. } = self;
        if links.is_control_up(target) {
            let at = Moment { now: env.now(), stamp_ms: time.at(env.now()) };
            let send = |groups| links.send(target, &Message::Forward { groups }).is_ok();
            clients.sessions.forward(env.options.unstable.batch_bytes_max, at, send);
        }
    }
}
