//! Keeps older checkpoints and their log for a point-in-time restore (rule K16).
//!
//! A replay starts from a base, which is either a checkpoint or the empty state at slot 0. It needs
//! the whole log from there to its target. Keeping the last few checkpoints is not enough, because
//! how far back they reach depends on the load: a busy replica with a small state takes one every
//! few seconds, and every backup takes another.
//!
//! We therefore keep the newest base that reaches back far enough to cover the configured history.
//! The log can only be trimmed up to a base, so we also keep a few later bases to move on to.

use crate::options::CheckpointPolicy;
use quorate_consensus::Slot;
use std::collections::BTreeMap;

/// The number of steps in which the history is trimmed. Each step costs a checkpoint on disk, but
/// with fewer steps the log would overshoot its limit by more.
pub(super) const STEPS: u64 = 4;

/// A state from which a replay can start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Base {
    pub(super) slot: Slot,
    /// Size of the checkpoint.
    pub(super) bytes: u64,
    /// Size of the log after it.
    pub(super) log_bytes: u64,
}

/// Decides which bases to keep beyond those that a restart needs.
#[derive(Default)]
pub(super) struct History {
    /// Replicated time of each checkpoint, in milliseconds since 1970.
    times_ms: BTreeMap<Slot, u64>,
    /// Disk space that only the history needs.
    bytes: u64,
}

impl History {
    pub(super) fn on_checkpoint(&mut self, slot: Slot, time_ms: u64) {
        self.times_ms.insert(slot, time_ms);
    }

    /// Forgets the times of checkpoints that are gone, or were never completed.
    pub(super) fn retain_times(&mut self, exists: impl Fn(Slot) -> bool) {
        self.times_ms.retain(|slot, _| exists(*slot));
    }

    /// The time of a base. If a checkpoint was received but never restored, its time is unknown,
    /// and the next one's is a safe substitute.
    pub(super) fn time_ms(&self, slot: Slot) -> Option<u64> {
        match slot {
            Slot::ZERO => Some(0),
            _ => self.times_ms.range(slot..).next().map(|(_, time_ms)| *time_ms),
        }
    }

    /// Disk space that dropping the history would free.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Selects which of the `older` bases to keep, oldest first. `needed` is the oldest checkpoint
    /// that is kept anyway. Together with their log, the selected ones use at most `room` bytes.
    ///
    /// Ages are relative to the newest checkpoint, so an idle cluster keeps its history.
    pub(super) fn select(
        &mut self,
        policy: &CheckpointPolicy,
        older: &[Base],
        needed: Base,
        room: u64,
    ) -> Vec<Slot> {
        let horizon_ms = policy.history.0 / 1_000_000;
        let now_ms = self.times_ms.values().next_back().copied().unwrap_or(0);
        let age_ms = |base: &Base| now_ms.saturating_sub(self.time_ms(base.slot).unwrap_or(now_ms));
        let is_beyond_horizon =
            |base: &Base| age_ms(base) >= horizon_ms || base.log_bytes >= policy.history_bytes;
        let first = match is_beyond_horizon(&needed) {
            true => older.len(),
            false => older.iter().rposition(is_beyond_horizon).unwrap_or(0),
        };

        let step_bytes = policy.history_bytes.min(room) / STEPS;
        let mut selected = older[first..].to_vec();
        selected.dedup_by(|base, previous| {
            age_ms(previous).saturating_sub(age_ms(base)) < horizon_ms / STEPS
                && previous.log_bytes.saturating_sub(base.log_bytes) < step_bytes
        });

        let cost = |bases: &[Base]| {
            let log = bases.first().map_or(0, |it| it.log_bytes.saturating_sub(needed.log_bytes));
            log + bases.iter().map(|base| base.bytes).sum::<u64>()
        };
        while cost(&selected) > room {
            selected.remove(0);
        }
        self.bytes = cost(&selected);
        selected.iter().map(|base| base.slot).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::NodeOptions;
    use quorate_pmem_log::Durability;
    use std::time::Duration;

    const HOUR: u64 = 3_600;
    const LIMIT: u64 = 4_000_000;
    const CHECKPOINT_BYTES: u64 = 1_000;

    /// Takes a checkpoint every 10 s for three hours, while the log grows by `rate` bytes per
    /// second. A slot is a second. Returns the least and most seconds that a replay reached back in
    /// the last hour, and the most extra checkpoints and bytes at any time.
    fn run(rate: u64, room: u64) -> (u64, u64, usize, u64) {
        let history = Duration::from_secs(HOUR);
        let options = NodeOptions { history, history_bytes: LIMIT, ..NodeOptions::default() };
        let policy = options.checkpoint_policy(Durability::PowerFailure);
        let mut history = History::default();
        let mut slots = vec![Slot::ZERO];
        let (mut least, mut most, mut count, mut bytes) = (u64::MAX, 0, 0, 0);
        for now in (10..3 * HOUR).step_by(10) {
            history.on_checkpoint(Slot(now), now * 1_000);
            let base = |slot: Slot| Base {
                slot,
                bytes: CHECKPOINT_BYTES,
                log_bytes: (now - slot.0) * rate,
            };
            let older: Vec<Base> = slots.iter().copied().map(base).collect();
            slots = history.select(&policy, &older, base(Slot(now)), room);
            count = count.max(slots.len());
            bytes = bytes.max(history.bytes());
            slots.push(Slot(now));
            if now > 2 * HOUR {
                least = least.min(now - slots[0].0);
                most = most.max(now - slots[0].0);
            }
        }
        (least, most, count, bytes)
    }

    // Rule K16.
    #[test]
    fn frequent_checkpoints_do_not_shorten_the_history() {
        let (least, most, count, _) = run(10, u64::MAX);
        assert!(least >= HOUR && most <= HOUR * 5 / 4, "{least} to {most} s");
        assert!(count <= 5, "{count} checkpoints");
    }

    // Rule K16.
    #[test]
    fn a_heavy_load_ends_the_history_at_its_size_limit() {
        let (least, _, count, bytes) = run(10_000, u64::MAX);
        assert!(least * 10_000 >= LIMIT, "{least} s");
        assert!(count <= 5 && bytes <= LIMIT * 5 / 4, "{count} checkpoints, {bytes} bytes");
    }

    // Rule K16.
    #[test]
    fn a_small_disk_shortens_the_history_gradually() {
        let (least, _, _, bytes) = run(1_000, 400_000);
        assert!(bytes <= 400_000 && least >= 250, "{bytes} bytes, {least} s");
        assert_eq!(run(1_000, 0), (0, 0, 0, 0));
    }
}
