//! The background scrub: finds damage in the log and the checkpoints before a restart does.
//!
//! The checkpoint worker reads one piece at a time. The state in memory is intact, so a new
//! checkpoint replaces whatever is damaged, without the help of a peer.

use quorate_consensus::{Nanos, Slot};

/// Where the scrub continues.
#[derive(Clone, Copy, Default)]
pub(super) enum Position {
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
    pub(super) position: Position,
    /// Whether the worker has a piece.
    pub(super) is_reading: bool,
    /// When the last piece was verified, and when its pass began.
    pub(super) read_at: Nanos,
    pub(super) began_at: Nanos,
    /// The highest slot whose entry was found damaged; 0 for none.
    pub(super) damaged_slot: Slot,
}
