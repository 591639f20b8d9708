//! The parts of a replica. Each owns its data; only a turn sees them all.

use super::application::Application;
use super::availability::{Monitor, Occupation};
use super::batcher::Batcher;
use super::checkpoints::Checkpoints;
use super::clients::Clients;
use super::divergence::Divergence;
use super::environment::Environment;
use super::inbox::Inbox;
use super::log::ReplicaLog;
use super::report::Metrics;
use super::scrub::Scrub;
use super::throttle::Throttle;
use crate::links::Links;
use crate::state::replicated_time::ReplicatedTime;
use quorate_consensus::{BootstrapRecord, Nanos, Paxos};
use quorate_pmem_log::LogError;

/// What a replica has from its start on, also before the bootstrap of its cluster.
pub(super) struct Parts {
    pub(super) env: Environment,
    pub(super) links: Links,
    pub(super) log: ReplicaLog,
    pub(super) application: Application,
    pub(super) time: ReplicatedTime,
    pub(super) checkpoints: Checkpoints,
    pub(super) scrub: Scrub,
    pub(super) divergence: Divergence,
    pub(super) inbox: Inbox,
    /// Whether a command may have arrived after the clock of this turn was read.
    pub(super) has_late_arrivals: bool,
    pub(super) batcher: Batcher,
    pub(super) monitor: Monitor,
    pub(super) occupation: Occupation,
    pub(super) throttle: Throttle,
    pub(super) clients: Clients,
    pub(super) metrics: Metrics,
    /// Whether the bootstrap record names this replica, or a check since the start has found it in
    /// the newest configuration.
    pub(super) was_member: bool,
    /// Time of the last periodic checks.
    pub(super) checked_at: Nanos,
}

/// A replica of a cluster, for one call. Its methods are the steps of a turn: see `turn.rs`.
pub(super) struct Running<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) core: &'a mut Paxos,
    pub(super) record: &'a BootstrapRecord,
}

impl Running<'_> {
    /// The log failed: this replica does not vote until its restart.
    #[cold]
    pub(super) fn fail_log(&mut self, error: &LogError) {
        tracing::error!(%error, "the log failed");
        self.parts.log.leave_quorum(&error.to_string(), &mut self.parts.clients, self.core);
    }

    /// Tells the core whether the state machine is fit for a leader.
    pub(super) fn report_application(&mut self) {
        let Parts { application, env, divergence, log, .. } = self.parts;
        application.report_to(self.core, env, divergence, log);
    }
}
