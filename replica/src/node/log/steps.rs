//! The event loop step that appends the core's records to the log, and reports which are durable.

use crate::node::parts::Running;
use crate::options::nanos;
use quorate_consensus::PersistNumber;
use quorate_consensus::buggify::Point;
use quorate_pmem_log::LogError;

/// Payload bytes appended per iteration. A new leader proposes its whole window at once, and its
/// heartbeats must not wait for the log.
const APPENDED_BYTES_PER_TURN: usize = 8 << 20;

impl Running<'_> {
    /// Passes the intact entries after a corrupt part of the log to the core, for the repair.
    /// Returns whether the core needed any.
    pub(crate) fn salvage(&mut self) -> bool {
        let Some(first) = self.core.next_to_salvage() else { return false };
        match self.parts.log.salvage(first) {
            Ok(entries) => self.core.on_salvaged(entries),
            Err(error) => self.fail_log(&error),
        }
        true
    }

    /// Appends the records that the core emitted, spreading a large number over several iterations.
    /// Returns whether there were any.
    pub(crate) fn append(&mut self) -> bool {
        if self.parts.log.has_failed() {
            return false;
        }
        let was_full = self.parts.log.is_full();
        let mut busy = false;
        let mut bytes = 0;
        while bytes < APPENDED_BYTES_PER_TURN {
            match self.parts.log.append_next(self.core, self.parts.env.now()) {
                Ok(Some(appended)) => {
                    busy = true;
                    bytes += appended;
                }
                Ok(None) => {
                    if was_full && !self.parts.log.is_full() {
                        self.core.set_leader_eligible(self.parts.application.is_leader_eligible());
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
        if self.parts.log.has_failed() || self.parts.env.buggify(Point::LateFlush) {
            return false;
        }
        if let Err(error) = self.parts.log.flush() {
            self.on_log_error(&error);
        }
        let is_busy = self.poll_durable();
        if let Some(what) = self.parts.log.get().shortage() {
            self.on_log_error(&LogError::Full { what });
        }
        is_busy
    }

    /// Reports durable records to the core. Returns whether there were any.
    pub(crate) fn poll_durable(&mut self) -> bool {
        let number = match self.parts.log.durable(&self.parts.env) {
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
        let micros = self.parts.log.get().statistics().last_flush_nanos / 1_000;
        self.parts.metrics.histograms.log_fsync.record(micros);
        true
    }

    fn on_log_error(&mut self, error: &LogError) {
        let LogError::Full { what } = error else {
            return self.fail_log(error);
        };

        let full_for = self.parts.log.on_full(what, self.parts.env.now());
        if full_for >= nanos(self.parts.env.options.election_timeout_min) {
            self.trim_for_space();
            // A leader without space transfers leadership to a replica that has some.
            self.core.set_leader_eligible(false);
        }
    }
}
