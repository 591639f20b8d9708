//! The step that has the worker verify the log and the checkpoints.

use crate::checkpoint::Job;
use crate::node::parts::{Parts, Running};
use crate::node::scrub::Position;
use crate::options::nanos;
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::Durability;

impl Running<'_> {
    /// Gives the worker the next piece, if it is due.
    pub(crate) fn continue_scrub(&mut self) {
        let Parts { env, log, scrub, checkpoints, .. } = self.parts;
        let interval = nanos(env.options.scrub_interval);
        if interval == Nanos(0) || log.log.durability() <= Durability::Volatile || log.has_failed()
        {
            return;
        }

        let last = self.core.durable_slot().min(self.core.commit_slot());
        let job = match scrub.next_piece(env.now(), interval, (self.core.log_first(), last)) {
            Some(Position::Log { next, last }) => match log.log.scrub_piece(next, last) {
                Some(piece) => Job::ScrubLog(piece),
                None => Job::ScrubCheckpoint { slot: Slot::ZERO, first: 0 },
            },
            Some(Position::Checkpoint { slot, block }) => {
                Job::ScrubCheckpoint { slot, first: block }
            }
            None => return,
        };
        if checkpoints.steps.submit(job) {
            scrub.on_submitted();
        }
    }

    /// The worker verified entries up to a slot, or suspects one.
    pub(super) fn on_log_scrubbed(&mut self, result: Result<Slot, Slot>) {
        let Parts { env, log, scrub, metrics, .. } = self.parts;
        scrub.on_log_read(result.unwrap_or_else(Slot::next), env.now());

        // The segment may have been trimmed and reused while the worker read it.
        let Err(slot) = result else { return };
        let Err(error) = log.log.read(slot, 0, &mut Vec::new()) else { return };
        tracing::error!(%slot, %error, "the scrub found damage in the log; check the disk");
        metrics.counters.scrub_damage += 1;
        // The entries behind it may be reachable through its header only. The checkpoint that
        // replaces it covers all applied ones.
        let applied = self.core.applied_slot().max(slot);
        scrub.on_log_damaged(applied);
        self.core.on_log_trimmed(applied.next());
    }

    /// The worker verified blocks of a checkpoint.
    pub(super) fn on_checkpoint_scrubbed(&mut self, next: Option<(Slot, u64)>, is_damaged: bool) {
        let Parts { env, scrub, metrics, checkpoints, .. } = self.parts;
        scrub.on_checkpoint_read(next, env.now());
        metrics.counters.scrub_passes += u64::from(next.is_none());
        if is_damaged {
            metrics.counters.scrub_damage += 1;
            checkpoints.is_wanted = true;
        }
    }
}
