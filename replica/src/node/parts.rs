//! The data of a replica, and how each step of a turn borrows it.

use super::application::Application;
use super::availability::Monitor;
use super::batcher::Batcher;
use super::checkpoints::Checkpoints;
use super::clients::Clients;
use super::divergence::Divergence;
use super::environment::Environment;
use super::inbox::Inbox;
use super::log::ReplicaLog;
use super::report::Metrics;
use super::scrub::Scrub;
use super::steps::appender::Appender;
use super::steps::checkpointer::Checkpointer;
use super::steps::comparer::Comparer;
use super::steps::executor::Executor;
use super::steps::fetcher::Fetcher;
use super::steps::scrubber::Scrubber;
use super::steps::trimmer::Trimmer;
use super::throttle::Throttle;
use crate::links::Links;
use crate::state::replicated_time::ReplicatedTime;
use quorate_consensus::{BootstrapRecord, Nanos, Paxos};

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
    pub(super) throttle: Throttle,
    pub(super) clients: Clients,
    pub(super) metrics: Metrics,
    /// Whether a check since the start has found this replica in the newest configuration.
    pub(super) was_member: bool,
    /// Time of the last periodic checks.
    pub(super) checked_at: Nanos,
}

/// A replica of a cluster, for one call. It coordinates all steps below: see `turn.rs`.
pub(super) struct Running<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) core: &'a mut Paxos,
    pub(super) record: &'a BootstrapRecord,
}

impl Running<'_> {
    pub(super) fn appender(&mut self) -> Appender<'_> {
        Appender {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn checkpointer(&mut self) -> Checkpointer<'_> {
        Checkpointer {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            scrub: &mut self.parts.scrub,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn comparer(&mut self) -> Comparer<'_> {
        Comparer {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
        }
    }

    pub(super) fn executor(&mut self) -> Executor<'_> {
        Executor {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            time: &mut self.parts.time,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            batcher: &mut self.parts.batcher,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn fetcher(&mut self) -> Fetcher<'_> {
        Fetcher {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
        }
    }

    pub(super) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber {
            env: &self.parts.env,
            core: self.core,
            log: &mut self.parts.log,
            checkpoints: &mut self.parts.checkpoints,
            scrub: &mut self.parts.scrub,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            checkpoints: &mut self.parts.checkpoints,
            clients: &mut self.parts.clients,
        }
    }
}
