//! [`Appender`] appends what the core emits, and reports what is durable.

use super::trimmer::Trimmer;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::clients::Clients;
use crate::node::environment::Environment;
use crate::node::log::{RESTORE_READ_BYTES, ReplicaLog};
use crate::node::report::Metrics;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Paxos, PersistNumber};
use quorate_pmem_log::LogError;
use std::sync::Arc;

/// Appends what the core emits, and reports what is durable.
pub(crate) struct Appender<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) core: &'a mut Paxos,
    pub(crate) links: &'a mut Links,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) application: &'a mut Application,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) clients: &'a mut Clients,
    pub(crate) metrics: &'a mut Metrics,
}

impl Appender<'_> {
    pub(crate) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            checkpoints: self.checkpoints,
            clients: self.clients,
        }
    }
}

/// Payload bytes that are appended per turn. A new leader proposes its whole window at once, and
/// its heartbeats must not wait for the log.
const APPENDED_BYTES_PER_TURN: usize = 8 << 20;

impl Appender<'_> {
    /// Passes intact entries behind the damage of the log to the core, for its repair. Returns
    /// whether it needed any.
    pub(crate) fn salvage(&mut self) -> bool {
        let Some(first) = self.core.next_to_salvage() else { return false };
        let mut entries = Vec::new();
        match self.log.log.read(first, RESTORE_READ_BYTES, &mut entries) {
            Ok(()) | Err(LogError::Damaged { .. }) => self.core.on_salvaged(entries),
            Err(error) => self.log.fail(&error, self.clients, self.core),
        }
        true
    }

    /// Appends the records that the core emitted, a large number of them in several turns. Returns
    /// whether there were any.
    pub(crate) fn append(&mut self) -> bool {
        if self.log.has_failed() {
            return false;
        }
        let was_full = self.log.is_full();
        let mut busy = false;
        let mut bytes = 0;
        while bytes < APPENDED_BYTES_PER_TURN {
            match self.log.append_next(self.core, self.env.now()) {
                Ok(Some(appended)) => {
                    busy = true;
                    bytes += appended;
                }
                Ok(None) => {
                    if was_full && !self.log.is_full() {
                        self.core.set_leader_eligible(self.application.leader_eligible);
                    }
                    return busy;
                }
                Err(error) => {
                    self.on_log_error(&error);
                    return busy;
                }
            }
        }
        busy
    }

    /// Starts the fsync of appended records. Returns whether any became durable.
    pub(crate) fn flush(&mut self) -> bool {
        if self.log.has_failed() || self.env.buggify(Point::LateFlush) {
            return false;
        }
        if let Err(error) = self.log.log.flush() {
            self.on_log_error(&error);
        }
        let is_busy = self.poll_durable();
        if let Some(what) = self.log.log.shortage() {
            self.on_log_error(&LogError::Full { what });
        }
        is_busy
    }

    /// Reports durable records to the core. Returns whether there were any.
    pub(crate) fn poll_durable(&mut self) -> bool {
        let number = match self.log.durable(self.env) {
            Ok(Some(lsn)) => PersistNumber(lsn.0),
            Ok(None) => return false,
            Err(error) => {
                self.on_log_error(&error);
                return false;
            }
        };
        if number <= self.core.durable_through() {
            return false;
        }
        self.core.on_persisted(number);
        let micros = self.log.log.statistics().last_flush_nanos / 1_000;
        self.metrics.histograms.log_fsync.record(micros);
        true
    }

    fn on_log_error(&mut self, error: &LogError) {
        let LogError::Full { what } = error else {
            return self.log.fail(error, self.clients, self.core);
        };

        let now = self.env.now();
        let full_since = self.log.full.as_ref().map(|(since, _)| *since).unwrap_or_else(|| {
            tracing::error!(%error, "not voting until the log can grow again");
            now
        });
        self.log.full = Some((full_since, Arc::clone(what)));
        if now.since(full_since) >= self.env.options.consensus.election_timeout_min {
            self.trimmer().trim_for_space();
            // A leader without space transfers leadership to a replica that has some.
            self.core.set_leader_eligible(false);
        }
    }
}
