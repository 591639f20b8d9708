//! [`Scrubber`] has the worker verify the log and the checkpoints.

use crate::checkpoint::Job;
use crate::node::checkpoints::Checkpoints;
use crate::node::environment::Environment;
use crate::node::log::ReplicaLog;
use crate::node::report::Metrics;
use crate::node::scrub::{Position, Scrub};
use crate::options::nanos;
use quorate_consensus::{Nanos, Paxos, Slot};
use quorate_pmem_log::Durability;

/// Has the worker verify the log and the checkpoints.
pub(crate) struct Scrubber<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) core: &'a mut Paxos,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) scrub: &'a mut Scrub,
    pub(crate) metrics: &'a mut Metrics,
}

/// Pause between two pieces of about 1 MiB.
const PIECE_INTERVAL: Nanos = Nanos::from_millis(100);

/// The pause between two passes is at least this many times as long as a pass.
const PAUSE_PER_PASS: u64 = 10;

impl Scrubber<'_> {
    /// Gives the worker the next piece, if it is due.
    pub(crate) fn continue_scrub(&mut self) {
        let scrub = &mut self.scrub;
        let interval = nanos(self.env.options.scrub_interval);
        let is_kept = self.log.log.durability() > Durability::Volatile;
        if interval == Nanos(0) || !is_kept || scrub.is_reading || self.log.has_failed() {
            return;
        }
        let pause = match scrub.position {
            Position::Pause => {
                interval.max(Nanos(scrub.read_at.since(scrub.began_at).0 * PAUSE_PER_PASS))
            }
            _ => PIECE_INTERVAL,
        };
        if self.env.now().since(scrub.read_at) < pause {
            return;
        }

        if let Position::Pause = scrub.position {
            scrub.began_at = self.env.now();
            let last = self.core.durable_slot().min(self.core.commit_slot());
            scrub.position = Position::Log { next: self.core.log_first(), last };
        }
        let job = match scrub.position {
            Position::Log { next, last } => match self.log.log.scrub_piece(next, last) {
                Some(piece) => Job::ScrubLog(piece),
                None => Job::ScrubCheckpoint { slot: Slot::ZERO, first: 0 },
            },
            Position::Checkpoint { slot, block } => Job::ScrubCheckpoint { slot, first: block },
            Position::Pause => return,
        };
        scrub.is_reading = self.checkpoints.steps.submit(job);
    }

    /// The worker verified entries up to a slot, or suspects one.
    pub(crate) fn on_log_scrubbed(&mut self, result: Result<Slot, Slot>) {
        self.scrub.is_reading = false;
        self.scrub.read_at = self.env.now();
        if let Position::Log { next, .. } = &mut self.scrub.position {
            *next = result.unwrap_or_else(Slot::next);
        }

        // The segment may have been trimmed and reused while the worker read it.
        let Err(slot) = result else { return };
        let Err(error) = self.log.log.read(slot, 0, &mut Vec::new()) else { return };
        tracing::error!(%slot, %error, "the scrub found damage in the log; check the disk");
        self.metrics.counters.scrub_damage += 1;
        // The entries behind it may be reachable through its header only. The checkpoint that
        // replaces it covers all applied ones.
        let applied = self.core.applied_slot().max(slot);
        self.scrub.damaged_slot = applied;
        self.scrub.position = Position::Checkpoint { slot: Slot::ZERO, block: 0 };
        self.core.on_log_trimmed(applied.next());
    }

    /// The worker verified blocks of a checkpoint.
    pub(crate) fn on_checkpoint_scrubbed(&mut self, next: Option<(Slot, u64)>, is_damaged: bool) {
        self.scrub.is_reading = false;
        self.scrub.read_at = self.env.now();
        self.scrub.position =
            next.map_or(Position::Pause, |(slot, block)| Position::Checkpoint { slot, block });
        self.metrics.counters.scrub_passes += u64::from(next.is_none());
        if is_damaged {
            self.metrics.counters.scrub_damage += 1;
            self.checkpoints.is_wanted = true;
        }
    }
}
