//! The background scrub: finds damage in the log and the checkpoints before a restart does.
//!
//! The checkpoint worker reads one piece at a time. The state in memory is intact, so a new
//! checkpoint replaces whatever is damaged, without the help of a peer.

use super::parts::Scrubber;
use crate::checkpoint::Job;
use crate::options::nanos;
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::Durability;

/// Pause between two pieces of about 1 MiB.
const PIECE_INTERVAL: Nanos = Nanos::from_millis(100);
/// The pause between two passes is at least this many times as long as a pass.
const PAUSE_PER_PASS: u64 = 10;

/// Where the scrub continues.
#[derive(Clone, Copy, Default)]
enum Position {
    /// Between two passes.
    #[default]
    Pause,
    /// In the log, at `next`. The pass ends at `last`, so that it ends under any write rate.
    Log { next: Slot, last: Slot },
    /// In a checkpoint.
    Checkpoint { slot: Slot, block: u64 },
}

/// The progress of the scrub.
#[derive(Default)]
pub(super) struct Scrub {
    position: Position,
    /// Whether the worker has a piece.
    is_reading: bool,
    /// When the last piece was verified, and when its pass began.
    read_at: Nanos,
    began_at: Nanos,
    /// The highest slot whose entry was found damaged; 0 for none.
    pub(super) damaged_slot: Slot,
}

impl Scrubber<'_> {
    /// Gives the worker the next piece, if it is due.
    pub(super) fn continue_scrub(&mut self) {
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
    pub(super) fn on_log_scrubbed(&mut self, result: Result<Slot, Slot>) {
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
    pub(super) fn on_checkpoint_scrubbed(&mut self, next: Option<(Slot, u64)>, is_damaged: bool) {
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
