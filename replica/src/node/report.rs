//! The status of a replica.

use super::{Metrics, Node};
use crate::options::NodeOptions;
use crate::status::stages::Stage;
use crate::status::{CheckpointStatus, PeerStatus, Status};
use quorate_consensus::{Ballot, Configuration, Nanos, NodeId, RoleName, Row, RowFlags, Slot};
use quorate_pmem_log::Log;
use std::collections::BTreeMap;

/// Interval at which the status is published.
const REPORT_INTERVAL: Nanos = Nanos::from_millis(50);

/// The status before the first turn.
pub(super) fn initial_status(options: &NodeOptions, log: &Log, metrics: &Metrics) -> Status {
    Status {
        node: options.consensus.node,
        process: std::process::id(),
        cluster: None,
        recovered_from: None,
        protocol: 0,
        supported_protocol: options.consensus.protocol,
        role: RoleName::Follower,
        leader: None,
        ballot: Ballot::ZERO,
        commit_slot: Slot::ZERO,
        applied_slot: Slot::ZERO,
        last_slot: Slot::ZERO,
        digest: 0,
        diverged: false,
        votes: false,
        witness: options.consensus.witness,
        configuration: None,
        clients: BTreeMap::new(),
        holds_lease: false,
        medium: log.medium(),
        durability: log.durability(),
        clock_skew_ms: 0,
        time_skew_ms: 0,
        log_blocked: false,
        unhealthy_reason: String::new(),
        peers: Vec::new(),
        waiting_requests: 0,
        commands_in_flight: 0,
        window_bytes: 0,
        counters: metrics.counters,
        log: log.statistics(),
        checkpoints: CheckpointStatus::default(),
        latencies: metrics.histograms.latencies(),
        stages: metrics.stages.latencies(),
        batch_commands: metrics.histograms.batch.quantiles(),
    }
}

impl Node {
    /// Notes the time for those of `stages` that the sampled batch has reached.
    pub(super) fn sample(&mut self, stages: &[Stage]) {
        let (Some(slot), Some(core)) = (self.metrics.stages.slot(), &self.core) else { return };
        let now = self.precise_now();
        for &stage in stages {
            let reached = match stage {
                Stage::Proposed => core.last_slot(),
                Stage::Shipped => core.fastest_follower().0,
                Stage::Persisted => core.durable_slot(),
                Stage::Voted => core.fastest_follower().1,
                Stage::Committed => core.commit_slot(),
                Stage::Applied | Stage::Replied => core.applied_slot(),
            };
            if reached >= slot {
                self.metrics.stages.reach(stage, now);
            }
        }
    }

    /// Publishes the status if it is due.
    pub(super) fn report(&mut self) {
        let is_due = self.clock.now.since(self.metrics.reported_at) >= REPORT_INTERVAL;
        if is_due || self.metrics.counters.steps <= 1 {
            self.metrics.reported_at = self.clock.now;
            self.shared.status.set(self.status());
        }
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let mut status = initial_status(&self.options, &self.log.log, &self.metrics);
        status.cluster = self.record.as_ref().map(|record| record.cluster);
        status.recovered_from = self.record.as_ref().and_then(|record| record.recovered_from);
        status.clock_skew_ms = self.time.clock_skew_ms(self.clock);
        status.time_skew_ms = self.time.skew_ms();
        status.log_blocked = self.log.is_full() || self.log.has_failed();
        status.diverged = !self.is_trusted();
        status.unhealthy_reason = self.unhealthy_reason();
        status.waiting_requests = self.inbox.len() + self.reads.len() + self.shared.requests.len();
        status.commands_in_flight = self.clients.local.in_flight() as usize;
        status.counters.lease_reads = self.shared.lease_reads.served();
        status.counters.reads += status.counters.lease_reads;

        let log_first = self.core.as_ref().map_or(Slot::ZERO, |core| core.log_first());
        status.checkpoints = self.checkpoints.status(log_first, self.log.log.disk_bytes());
        if let Some(core) = &self.core {
            status.role = core.role();
            status.leader = core.leader();
            status.ballot = core.ballot();
            status.commit_slot = core.commit_slot();
            status.applied_slot = core.applied_slot();
            status.last_slot = core.last_slot();
            status.protocol = core.protocol();
            status.votes = core.votes();
            let latest = core.configurations().latest();
            status.clients = self.client_addresses(latest);
            status.configuration = Some(latest.clone());
            status.holds_lease = core.holds_lease();
            status.window_bytes = core.window_bytes();
            status.digest = self.digest();
        }
        status.peers = self.links.peers().map(|peer| self.peer_status(peer)).collect();
        status
    }

    fn client_addresses(&self, members: &Configuration) -> BTreeMap<u16, String> {
        // The configuration is newer than the settings.
        let known = self.options.addresses.iter().chain(&members.addresses);
        let known = known.filter(|at| members.names(at.node) && !at.client.is_empty());
        known.map(|at| (at.node.0, at.client.clone())).collect()
    }

    /// The current [`Status::digest`].
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.application.summary.digest
    }

    fn peer_status(&self, peer: NodeId) -> PeerStatus {
        let core = self.core.as_ref();
        let contact = core.and_then(|core| core.peer_row(peer));
        let row = contact.map_or(Row::default(), |(row, _)| row);
        let lags = core.map(|core| core.lags()).unwrap_or_default();
        let lag = lags.iter().find(|lag| lag.node == peer);

        let is_voter =
            core.is_some_and(|core| core.configurations().latest().votes(peer, row.incarnation));
        let votes = contact.is_some() && !row.flags.has(RowFlags::STATE_LOST) && is_voter;
        PeerStatus {
            node: peer,
            link: self.links.transport.status(peer),
            last_contact_ms: contact.map(|(_, ago)| ago.0 / 1_000_000),
            outdated: core.is_none_or(|core| !core.row_is_current(peer)),
            commit_slot: row.commit_slot,
            applied_slot: row.applied_slot,
            lag: lag.map(|lag| lag.slots),
            in_flight: lag.map(|lag| lag.in_flight),
            passive: lag.is_some_and(|lag| lag.passive),
            vote: (row.accepted_ballot, row.accepted_slot),
            priority: row.flags.priority(),
            supported_protocol: row.flags.protocol(),
            app_tag: row.flags.app_tag(),
            votes,
            log_failed: row.flags.has(RowFlags::LOG_FAILED),
            witness: row.flags.has(RowFlags::WITNESS),
        }
    }
}
