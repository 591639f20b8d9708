//! When the replica's thread runs an fsync itself (decision 36).
//!
//! That saves two thread switches for each replica. But the thread serves no client meanwhile, so
//! it pays only while writes arrive one at a time, no reads wait, and the disk is fast.

use quorate_consensus::Nanos;

/// Number of light fsyncs in a row after which the next one runs in place.
const STREAK_MIN: u8 = 8;
/// Longest light fsync. Beyond it the thread switches do not matter.
const FSYNC_MAX: Nanos = Nanos::from_millis(2);
/// Most commands between two light fsyncs. With one client, a follower applies up to two.
const COMMANDS_MAX: u64 = 2;

/// Totals since the start of the replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) commands: u64,
    /// Changes with every read here, and with every ping that confirms reads elsewhere.
    pub(super) reads: u64,
}

/// The recent fsyncs.
#[derive(Debug, Default)]
pub(super) struct InPlace {
    /// Whether a driver calls [`super::Node::take_flush`] after each turn.
    pub(super) is_allowed: bool,
    streak: u8,
    /// At the last fsync.
    load: Load,
}

impl InPlace {
    /// An fsync has ended, in place or not.
    pub(super) fn on_fsync(&mut self, took: Nanos, load: Load) {
        let before = std::mem::replace(&mut self.load, load);
        let is_light = took <= FSYNC_MAX
            && load.commands - before.commands <= COMMANDS_MAX
            && load.reads == before.reads;
        self.streak = if is_light { self.streak.saturating_add(1) } else { 0 };
    }

    /// Whether the next fsync runs in place.
    pub(super) fn is_due(&self) -> bool {
        self.is_allowed && self.streak >= STREAK_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_fsync_concurrent_writes_and_reads_each_end_the_streak() {
        let (fast, slow) = (Nanos(100_000), Nanos::from_millis(3));
        let mut policy = InPlace { is_allowed: true, ..InPlace::default() };
        let mut fsync = |took, commands, reads| {
            let Load { commands: applied, reads: read } = policy.load;
            policy.on_fsync(took, Load { commands: applied + commands, reads: read + reads });
            policy.is_due()
        };

        for (took, commands, reads) in [(slow, 1, 0), (fast, 3, 0), (fast, 1, 1)] {
            assert!((1..STREAK_MIN).all(|_| !fsync(fast, 1, 0)));
            assert!(fsync(fast, 1, 0));
            assert!(!fsync(took, commands, reads));
        }
    }
}
