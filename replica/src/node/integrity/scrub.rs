//! The background scrub, which finds corruption in the log and the checkpoints before a restart
//! runs into it.
//!
//! The checkpoint worker reads and verifies one piece at a time. The state in memory is still
//! intact, so we can replace anything corrupt with a new checkpoint, without help from a peer.

use quorate_consensus::{Nanos, Slot};

/// Pause between two pieces of about 1 MiB.
const PIECE_INTERVAL: Nanos = Nanos::from_millis(100);

/// The pause between two passes is at least this many times as long as a pass.
const PAUSE_PER_PASS: u64 = 10;

/// Where the scrub continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    /// In the log, at `next`. The pass stops at `last`, so that it finishes however fast the log
    /// grows.
    Log { next: Slot, last: Slot },
    /// In a checkpoint.
    Checkpoint { slot: Slot, block: u64 },
}

/// The progress of the scrub.
#[derive(Default)]
pub(crate) struct Scrub {
    /// `None` between two passes.
    position: Option<Position>,
    /// Whether the worker has a piece.
    is_reading: bool,
    /// When the last piece was verified, and when its pass began.
    read_at: Nanos,
    began_at: Nanos,
    corrupt_slot: Slot,
}

impl Scrub {
    /// Returns the piece that is due, if any. `interval` is the minimum pause between passes, and a
    /// new pass covers slots `first` to `last`.
    pub(crate) fn next_piece(
        &mut self,
        now: Nanos,
        interval: Nanos,
        (first, last): (Slot, Slot),
    ) -> Option<Position> {
        let pause = match self.position {
            None => interval.max(Nanos(self.read_at.since(self.began_at).0 * PAUSE_PER_PASS)),
            Some(_) => PIECE_INTERVAL,
        };
        if self.is_reading || now.since(self.read_at) < pause {
            return None;
        }
        if self.position.is_none() {
            self.began_at = now;
            self.position = Some(Position::Log { next: first, last });
        }
        self.position
    }

    /// Records that the worker has accepted the piece. Otherwise the same piece stays due.
    pub(crate) fn on_submitted(&mut self) {
        self.is_reading = true;
    }

    /// The worker has verified the entries below `next_slot`.
    pub(crate) fn on_log_read(&mut self, next_slot: Slot, now: Nanos) {
        self.is_reading = false;
        self.read_at = now;
        if let Some(Position::Log { next, .. }) = &mut self.position {
            *next = next_slot;
        }
    }

    /// Records that the log is unusable up to `slot`. There is no point in checking the rest until
    /// a checkpoint has replaced that part.
    pub(crate) fn on_log_corrupt(&mut self, slot: Slot) {
        self.corrupt_slot = slot;
        self.position = Some(Position::Checkpoint { slot: Slot::ZERO, block: 0 });
    }

    /// Called when the worker has verified checkpoint blocks. If `next` is `None`, the pass is
    /// complete.
    pub(crate) fn on_checkpoint_read(&mut self, next: Option<(Slot, u64)>, now: Nanos) {
        self.is_reading = false;
        self.read_at = now;
        self.position = next.map(|(slot, block)| Position::Checkpoint { slot, block });
    }

    /// The highest slot that was found unusable; 0 for none.
    pub(crate) fn corrupt_slot(&self) -> Slot {
        self.corrupt_slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Nanos = Nanos::from_millis(1_000);

    fn next_piece(scrub: &mut Scrub, now_ms: u64, last: u64) -> Option<Position> {
        scrub.next_piece(Nanos::from_millis(now_ms), INTERVAL, (Slot(1), Slot(last)))
    }

    #[test]
    fn a_pass_ends_at_the_slot_of_its_beginning_and_reads_one_piece_at_a_time() {
        let mut scrub = Scrub::default();
        assert_eq!(next_piece(&mut scrub, 999, 50), None);
        let first = Position::Log { next: Slot(1), last: Slot(50) };
        assert_eq!(next_piece(&mut scrub, 1_000, 50), Some(first));
        assert_eq!(next_piece(&mut scrub, 1_020, 60), Some(first), "the worker was busy");

        scrub.on_submitted();
        assert_eq!(next_piece(&mut scrub, 5_000, 70), None);
        scrub.on_log_read(Slot(21), Nanos::from_millis(5_000));
        assert_eq!(next_piece(&mut scrub, 5_099, 80), None);
        let second = Position::Log { next: Slot(21), last: Slot(50) };
        assert_eq!(next_piece(&mut scrub, 5_100, 90), Some(second));
    }

    #[test]
    fn a_long_pass_is_followed_by_a_longer_pause() {
        let mut scrub = Scrub::default();
        next_piece(&mut scrub, 1_000, 50);
        scrub.on_checkpoint_read(None, Nanos::from_millis(3_000));
        assert_eq!(next_piece(&mut scrub, 22_999, 50), None);
        assert!(next_piece(&mut scrub, 23_000, 50).is_some());
    }
}
