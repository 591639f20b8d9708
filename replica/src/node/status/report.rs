//! Builds and publishes the replica's status.

use crate::client::notification::Notification;
use crate::logging::RateLimits;
use crate::node::environment::Environment;
use crate::node::requests::members::completed;
use crate::node::status::apply_wait::ApplyWait;
use crate::node::status::health::{log_change, transport_problem};
use crate::node::status::vitals::{self, APPLICATION_BITS, Vitals};
use crate::node::{Node, Phase};
use crate::options::NodeOptions;
use crate::status::distribution::{Distribution, Quantiles};
use crate::status::stages::{Stage, Stages};
use crate::status::{
    Availability, CheckpointStatus, Counters, EventStatus, Histograms, Latencies, PeerStatus,
    Problem, Status,
};
use quorate_consensus::Address;
use quorate_consensus::{
    Ballot, Configuration, Nanos, NodeId, Paxos, RoleName, Row, RowFlags, Slot, Versions,
};
use quorate_pmem_log::Log;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

/// Interval at which the status is published.
const REPORT_INTERVAL: Nanos = Nanos::from_millis(50);

/// Once the status is this old, we publish it without waiting for an idle iteration.
pub(crate) const REPORT_AGE_MAX: Nanos = Nanos::from_millis(52);

/// A state machine that keeps committed slots waiting for this long is worth a debug event.
const LONG_APPLY_WAIT: Nanos = Nanos::from_millis(250);

/// Counters and distributions since the start.
pub(crate) struct Metrics {
    pub(crate) counters: Counters,
    pub(crate) histograms: Histograms,
    pub(crate) stages: Stages,
    pub(crate) commits: Commits,
    pub(crate) apply_wait: ApplyWait,
    pub(crate) vitals: Vitals,
    pub(crate) log_limits: RateLimits,
    /// This replica's proposals that are not applied yet, with the times needed to measure commit
    /// latency.
    pub(crate) proposed: VecDeque<(Slot, Nanos)>,
    /// The problem in the last published status, and the time of that status.
    pub(crate) problem: Option<Problem>,
    pub(crate) reported_at: Nanos,
    /// Whether the published status names an old role or leader. An operator's next command relies
    /// on those, so they must not wait for the interval.
    pub(crate) has_leader_changed: bool,
}

/// The progress of the commit slot, as sampled for each status.
#[derive(Default)]
pub(crate) struct Commits {
    slot: Option<Slot>,
    /// The sample before the last one that showed an advance.
    advanced_at: Option<Nanos>,
    /// Since when accepted slots have waited without an advance.
    pub(crate) waiting_since: Option<Nanos>,
}

impl Commits {
    fn sample(&mut self, core: &Paxos, before: Nanos, now: Nanos) {
        let slot = core.commit_slot();
        if self.slot.replace(slot).is_some_and(|earlier| earlier < slot) {
            self.advanced_at = Some(before);
            self.waiting_since = None;
        }
        let is_waiting = core.is_leader() && core.last_slot() > slot;
        self.waiting_since = is_waiting.then(|| self.waiting_since.unwrap_or(now));
    }
}

impl Metrics {
    /// Whether an iteration at `now` publishes the status.
    #[inline]
    pub(crate) fn is_report_due(&self, now: Nanos, busy: bool) -> bool {
        let age_max = if busy { REPORT_AGE_MAX } else { REPORT_INTERVAL };
        now.since(self.reported_at) >= age_max
            || self.counters.steps <= 1
            || self.has_leader_changed
    }

    pub(crate) fn new() -> Self {
        Self {
            counters: Counters::default(),
            histograms: Histograms::new(),
            stages: Stages::default(),
            commits: Commits::default(),
            apply_wait: ApplyWait::default(),
            vitals: Vitals::default(),
            log_limits: RateLimits::default(),
            proposed: VecDeque::new(),
            problem: None,
            reported_at: Nanos(0),
            has_leader_changed: false,
        }
    }

    fn sample_apply_wait(&mut self, core: &Paxos, before: Nanos, now: Nanos) {
        let (applied_slot, commit_slot) = (core.applied_slot(), core.commit_slot());
        self.apply_wait.sample(applied_slot, commit_slot, now.since(before));
        let wait = self.apply_wait.get();
        if wait >= LONG_APPLY_WAIT && self.log_limits.slow_applies.add(1, now).is_some() {
            tracing::debug!(
                wait_ms = wait.0 / 1_000_000, %applied_slot, %commit_slot,
                "committed commands are waiting for the state machine"
            );
        }
    }

    /// Records the time for each of `stages` that the sampled batch has reached.
    #[inline]
    pub(crate) fn sample(&mut self, stages: &[Stage], core: &Paxos, env: &Environment) {
        if let Some(slot) = self.stages.slot() {
            self.note_stages(slot, stages, core, env);
        }
    }

    #[inline(never)]
    fn note_stages(&mut self, slot: Slot, stages: &[Stage], core: &Paxos, env: &Environment) {
        let now = env.precise_now();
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
                self.stages.reach(stage, now);
            }
        }
    }
}

/// The status before the first iteration.
pub(crate) fn initial_status(
    options: &NodeOptions,
    supported_versions: Versions,
    log: &Log,
    metrics: &Metrics,
) -> Status {
    Status {
        node: options.internal.node,
        process: std::process::id(),
        cluster: None,
        recovered_from: None,
        backup_slot: None,
        protocol: 0,
        supported_protocol: options.protocol,
        application_version: 0,
        supported_versions,
        role: RoleName::Follower,
        leader: None,
        ballot: Ballot::ZERO,
        commit_slot: Slot::ZERO,
        applied_slot: Slot::ZERO,
        last_slot: Slot::ZERO,
        durable_slot: Slot::ZERO,
        last_commit_ms: None,
        availability: Availability::Starting,
        outage_ms: None,
        last_reply_ms: None,
        app_tag: 0,
        digest: 0,
        diverged: false,
        votes: false,
        configuration: None,
        addresses: Vec::new(),
        admin_addresses: Vec::new(),
        holds_lease: false,
        storage_backend: log.medium(),
        durability: log.durability(),
        clock_skew_ms: 0,
        time_skew_ms: 0,
        log_blocked: false,
        problem: None,
        peers: Vec::new(),
        waiting_requests: 0,
        commands_in_flight: 0,
        window_bytes: 0,
        open_sessions: 0,
        events: EventStatus::default(),
        counters: metrics.counters,
        log: log.statistics(),
        checkpoints: CheckpointStatus::default(),
        latencies: Latencies::default(),
        stages: BTreeMap::new(),
        batch_commands: Quantiles::default(),
    }
}

impl Node {
    /// Publishes the status if it is due. A busy iteration leaves this to an idle one, for a short
    /// while.
    #[inline]
    pub(crate) fn report(&mut self, busy: bool) {
        if self.parts.metrics.is_report_due(self.parts.env.now(), busy) {
            self.publish_status();
        }
    }

    #[inline(never)]
    pub(crate) fn publish_status(&mut self) {
        let now = self.parts.env.now();
        let before = std::mem::replace(&mut self.parts.metrics.reported_at, now);
        self.parts.metrics.has_leader_changed = false;
        if let Some(core) = self.phase.core() {
            self.parts.metrics.commits.sample(core, before, now);
            if self.parts.checkpoints.is_restoring() || self.parts.application.has_failed() {
                self.parts.metrics.apply_wait = ApplyWait::default();
            } else {
                self.parts.metrics.sample_apply_wait(core, before, now);
            }
        }
        let status = self.status();
        let health = &self.parts.env.shared.health;
        let checks_begun = health.checks_begun.load(Ordering::Acquire);
        if checks_begun > health.checks_seen.load(Ordering::Relaxed) {
            self.parts.metrics.vitals.recheck_directory();
        }
        self.parts.check_vitals(&status);
        if self.parts.metrics.problem != status.problem {
            // A replica that has stopped serving on request has no outage to warn of.
            if !self.parts.shutdown.has_ended_service() {
                log_change(self.parts.metrics.problem.as_ref(), status.problem.as_ref());
            }
            self.parts.metrics.problem.clone_from(&status.problem);
            // The availability follows from the problem (rule S16), so a quiescent replica must not
            // fall asleep before its checks have seen the new one.
            self.parts.checked_at = Nanos(0);
        }

        let Histograms { request, commit, log_fsync, batch } = &mut self.parts.metrics.histograms;
        let totals = [request, commit, log_fsync, batch].map(Distribution::publish);
        let samples = self.parts.metrics.stages.completed.clone();
        self.parts.env.shared.status.set(now, move || {
            let [request, commit, log_fsync, batch_commands] = totals.map(|it| it.quantiles());
            let latencies = Latencies { request, commit, log_fsync };
            Status { latencies, stages: samples.latencies(), batch_commands, ..status }
        });
        self.parts.env.shared.health.checks_seen.store(checks_begun, Ordering::Release);
        self.parts.clients.lifecycle.on_status_published();
        if self.parts.links.take_client_address_change() {
            self.parts.env.shared.notify(Notification::ClientAddresses);
        }
    }

    /// The current status, without latencies and batch sizes. Use [`crate::Handle::status`] to get
    /// those too.
    #[must_use]
    pub fn status(&self) -> Status {
        let versions = self.parts.application.versions();
        let mut status = initial_status(
            &self.parts.env.options,
            versions,
            self.parts.log.get(),
            &self.parts.metrics,
        );
        status.clock_skew_ms = self.parts.time.clock_skew_ms(self.parts.env.clock);
        status.time_skew_ms = self.parts.time.skew_ms();
        status.log_blocked = self.parts.log.is_full() || self.parts.log.has_failed();
        status.diverged = self.parts.divergence.has_ended_service();
        status.problem = self.parts.problem(&self.phase);
        status.waiting_requests =
            self.parts.env.shared.quota.requests() + self.parts.clients.reads.len();
        let sessions = &self.parts.clients.sessions;
        status.commands_in_flight = sessions.local.in_flight() as usize;
        status.counters.requests_failed += sessions.callers.failed;
        status.open_sessions = self.parts.application.summary().open_sessions;
        status.events = self.parts.env.shared.events.status();
        status.availability = self.parts.monitor.availability();
        let age_ms = |at| self.parts.env.now().since(at).0 / 1_000_000;
        status.last_reply_ms = sessions.local.answered_at().map(age_ms);
        status.outage_ms = self.parts.monitor.outage_began_at().map(age_ms);

        let log_first = self.core().map_or(Slot::ZERO, |core| core.log_first());
        status.checkpoints =
            self.parts.checkpoints.status(log_first, self.parts.log.get(), self.parts.env.now());
        if let Phase::Bootstrapping(bootstrap) = &self.phase {
            status.backup_slot = bootstrap.own_origin().map(|origin| origin.slot);
        }
        if let Phase::Running { core, record } = &self.phase {
            status.cluster = Some(record.cluster);
            status.recovered_from = record.lost_cluster();
            status.role = core.role();
            status.leader = core.leader();
            status.ballot = core.ballot();
            status.commit_slot = core.commit_slot();
            status.applied_slot = core.applied_slot().max(self.parts.checkpoints.stored_slot());
            status.last_slot = core.last_slot();
            status.durable_slot = core.durable_slot();
            status.last_commit_ms = self.parts.metrics.commits.advanced_at.map(age_ms);
            status.app_tag =
                self.parts.env.shared.app_tag.load(Ordering::Relaxed) & APPLICATION_BITS;
            status.protocol = core.protocol();
            status.application_version = core.application_version();
            status.votes = core.votes();
            let latest = core.configurations().latest();
            status.addresses = self.addresses(latest);
            status.configuration = Some(latest.clone());
            status.holds_lease = core.holds_lease();
            status.window_bytes = core.window_bytes();
            status.digest = self.digest();
        }
        status.peers = self.parts.links.peers().map(|peer| self.peer_status(peer)).collect();
        status.problem = status.problem.or_else(|| transport_problem(&status.peers));
        status
    }

    fn addresses(&self, members: &Configuration) -> Vec<Address> {
        let mut addresses = BTreeMap::new();
        // The configuration is newer than the settings.
        let known = self.parts.env.options.internal.addresses.iter().chain(&members.addresses);
        for address in known.filter(|at| members.names(at.node)) {
            addresses.insert(address.node, completed(address, addresses.get(&address.node)));
        }
        for address in addresses.values_mut().filter(|at| at.client.is_empty()) {
            let announced = self.parts.links.client_address(address.node);
            address.client = announced.cloned().unwrap_or_default();
        }
        addresses.into_values().collect()
    }

    /// The slot that a durable state machine has committed, or 0 for an in-memory state machine.
    /// After a restart, the digest refers to this slot until the core has caught up with it.
    #[must_use]
    pub fn stored_slot(&self) -> Slot {
        self.parts.checkpoints.stored_slot()
    }

    /// Whether everything that was appended to the log is durable.
    #[must_use]
    pub fn is_log_synced(&self) -> bool {
        self.parts.log.get().unsynced_bytes() <= Some(0)
    }

    /// The current [`Status::digest`].
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.parts.application.summary().digest
    }

    fn peer_status(&self, peer: NodeId) -> PeerStatus {
        let core = self.core();
        let contact = core.and_then(|core| core.peer_row(peer));
        let row = contact.map_or(Row::default(), |(row, _)| row);
        let lags = core.map(|core| core.lags()).unwrap_or_default();
        let lag = lags.iter().find(|lag| lag.node == peer);

        let is_voter =
            core.is_some_and(|core| core.configurations().latest().votes(peer, row.incarnation));
        let votes = contact.is_some() && !row.flags.has(RowFlags::STATE_LOST) && is_voter;
        let log_failed = row.flags.has(RowFlags::LOG_FAILED);
        let (is_healthy, fully_connected) = vitals::of_peer(row.flags);
        PeerStatus {
            node: peer,
            link: self.parts.links.transport.status(peer),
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
            supported_versions: contact.map(|(row, _)| row.versions),
            app_tag: row.flags.app_tag() & APPLICATION_BITS,
            votes,
            log_failed,
            healthy: is_healthy && votes && !log_failed,
            fully_connected: fully_connected && contact.is_some(),
            eligible: votes && !row.flags.has(RowFlags::NOT_ELIGIBLE),
        }
    }
}
