//! Reserves disk space for the next checkpoint, so that the log cannot fill the disk (rule K15).
//!
//! Only a checkpoint frees disk space, but it needs some space first. If the log used all of it,
//! the log could never be trimmed again, and could not even accept the command that deletes the
//! data.
//!
//! The log may therefore only use the reserve when that is unavoidable, and only by a bounded
//! amount (see [`Stage`]). Elections are not exempt, because each new leader writes the recent
//! entries (its window) to the log again, and an overloaded cluster can elect many leaders during
//! one checkpoint.

use crate::budgets::Claim;
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::{Log, checkpoint_disk_bytes_max};

/// We also measure periodically, because other files can fill the disk while the log is not
/// growing.
const MEASURE_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// Between two failed checkpoints, the log may use this fraction of the free space, subject to the
/// minimum below. That is enough for deletions, and gives other writes many chances to succeed.
const RATIONS: u64 = 32;
const RATION_BYTES_MIN: u64 = 64 << 10;

/// How far along the next checkpoint is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// No checkpoint is due. If space is low, this means that the log is shorter than a segment, or
    /// that none of it is applied. The log must be allowed to grow, because its next record may be
    /// the deletion that makes a checkpoint fit.
    NotDue,
    /// A checkpoint is due or being written. It can finish without the log, so the log can wait.
    Begun,
    /// The checkpoint is waiting for the records that the core had emitted when it began to become
    /// durable (rule K9). Those records are appended, but no others may use the reserve.
    AwaitsLog,
}

/// Compares the free space with what the next checkpoint needs.
#[derive(Default)]
pub(crate) struct Space {
    /// `None` if the free space is unknown.
    usage: Option<Usage>,
    measured_at: Option<Nanos>,
    /// The size of the log at that time.
    log_bytes: u64,
    /// After a failed checkpoint, how large the log after the newest checkpoint may grow while
    /// using the reserve. `Some(None)` until the next measurement.
    ration: Option<Option<u64>>,
    /// On a host, the other shards' reserves don't count as free.
    pub(super) claim: Option<Claim>,
}

/// What a replica has on its disk, in bytes.
#[derive(Clone, Copy)]
struct Usage {
    free: u64,
    segment: u64,
    /// The unused part of the log's files.
    preallocated: u64,
    /// The newest checkpoint's image.
    newest: u64,
    /// The log after the newest checkpoint.
    log_after_newest: u64,
}

impl Usage {
    /// The space reserved for the next checkpoint. A state rarely grows by more than the size of
    /// the commands applied to it. In addition, the log needs a segment for its last record, and
    /// prepares another one.
    fn reserved(&self) -> u64 {
        checkpoint_disk_bytes_max(self.newest + self.log_after_newest) + 2 * self.segment
    }

    fn spare(&self) -> u64 {
        self.free.saturating_sub(self.reserved())
    }

    /// How much the log may grow between two failed checkpoints.
    ///
    /// Using its preallocated space costs the checkpoint nothing, and lets consumers drain a queue
    /// on a full disk. We hold back a quarter of a segment for later deletions. If a new segment
    /// would fit on the disk, the prepared one is not free to use, because the log would replace
    /// it.
    fn ration(&self) -> u64 {
        let kept = self.segment / 4 + if self.free >= self.segment { self.segment } else { 0 };
        (self.free / RATIONS).max(self.preallocated.saturating_sub(kept)).max(RATION_BYTES_MIN)
    }

    /// How much the log may grow during the next checkpoint. That checkpoint will not trim these
    /// records, so the one after it must still fit next to them.
    ///
    /// That later checkpoint can reuse the space of the current newest checkpoint and the log after
    /// it, which is enough apart from the rounding of its files. Each additional byte of log uses
    /// one byte of disk, and may add two more to that checkpoint.
    fn spare_during_checkpoint(&self) -> u64 {
        let freed = self.newest + self.log_after_newest;
        let rounding = checkpoint_disk_bytes_max(freed).saturating_sub(freed);
        self.spare().saturating_sub(rounding) / 3
    }
}

impl Space {
    /// Measures the disk if the log's size has changed, and otherwise only occasionally, because it
    /// takes a system call and a host may have a thousand idle replicas. `newest` and
    /// `newest_bytes` are the newest checkpoint's slot and size.
    pub(crate) fn measure(&mut self, now: Nanos, log: &Log, newest: Slot, newest_bytes: u64) {
        let is_recent = self.measured_at.is_some_and(|at| now.since(at) < MEASURE_INTERVAL);
        if is_recent && log.disk_bytes() == self.log_bytes && !self.is_low() {
            return;
        }
        self.measured_at = Some(now);
        self.log_bytes = log.disk_bytes();
        self.usage = log.shared_medium().free_bytes().map(|free| Usage {
            free,
            segment: log.segment_bytes(),
            preallocated: log.preallocated_bytes(),
            newest: newest_bytes,
            log_after_newest: log.bytes_between(newest, Slot(u64::MAX)),
        });
        self.exclude_other_shards();
    }

    fn exclude_other_shards(&mut self) {
        if let Some((usage, claim)) = self.usage.as_mut().zip(self.claim.as_mut()) {
            usage.free = usage.free.saturating_sub(claim.reserve(usage.reserved()));
        }
    }

    /// Whether space is so low that the replica should keep neither an older checkpoint nor a log
    /// tail. The extra quarter is for writes during the next checkpoint, so that they rarely have
    /// to wait.
    pub(crate) fn is_low(&self) -> bool {
        self.usage.is_some_and(|usage| usage.spare() < usage.reserved() / 4)
    }

    /// Whether there is enough space to keep trimmed segments for reuse. This becomes false well
    /// before space is low.
    pub(crate) fn is_ample(&self) -> bool {
        self.usage.is_some_and(|usage| usage.spare() >= usage.reserved())
    }

    /// How much disk space the history may use, given that the log now has `log_bytes` (rule K16).
    ///
    /// The history may use as much as remains free beyond the reserve, which is half of what would
    /// be free without it. The disk is not measured during a checkpoint, so the result shrinks as
    /// the log grows, and reaches zero when the log has used half of its allowance.
    pub(crate) fn room_for_history(&self, log_bytes: u64) -> u64 {
        let Some(usage) = self.usage else { return u64::MAX };
        let grown = log_bytes.saturating_sub(self.log_bytes);
        if self.is_ample() { usage.spare().saturating_sub(6 * grown) } else { 0 }
    }

    /// Whether the log has no space beyond the reserve, not even for a peer that catches up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.usage.is_some_and(|usage| usage.spare() == 0)
    }

    /// Whether space is low, and a checkpoint would let the log shrink by a segment.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.is_low() && self.usage.is_some_and(|usage| usage.log_after_newest >= usage.segment)
    }

    /// Called when a checkpoint has finished or failed. After a failure the next attempt is seconds
    /// away, and a busy log could use up the whole reserve in that time.
    pub(crate) fn on_checkpoint_ended(&mut self, is_installed: bool) {
        self.ration = (!is_installed).then_some(None);
    }

    /// How much the log may grow until the next periodic check, given that it now has `log_bytes`.
    /// During a checkpoint, this is based on the last measurement before it.
    pub(crate) fn allowance(&mut self, stage: Stage, log_bytes: u64) -> u64 {
        let Some(usage) = self.usage else { return u64::MAX };
        if stage != Stage::NotDue {
            let grown = log_bytes.saturating_sub(self.log_bytes);
            return usage.spare_during_checkpoint().saturating_sub(grown);
        }

        let of_reserve = match &mut self.ration {
            None => usage.segment / 4,
            Some(ration) => {
                let share = usage.ration();
                let end = *ration.get_or_insert(usage.log_after_newest + share);
                end.saturating_sub(usage.log_after_newest)
            }
        };
        // Each byte may add two to the next checkpoint.
        of_reserve.max(usage.spare() / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A 20 MiB state followed by 10 MiB of log, for which 64 MiB are reserved.
    fn space(free_mib: u64) -> Space {
        let usage = Usage {
            free: free_mib * MIB,
            segment: 2 * MIB,
            preallocated: 0,
            newest: 20 * MIB,
            log_after_newest: 10 * MIB,
        };
        Space { usage: Some(usage), log_bytes: 12 * MIB, ..Space::default() }
    }

    #[test]
    fn shards_keep_each_others_reserves() {
        let budgets = crate::Budgets::new(0);
        let mut shards =
            [(); 2].map(|()| Space { claim: Some(Claim::new(&budgets)), ..space(140) });
        shards.iter_mut().for_each(Space::exclude_other_shards);
        assert!(!shards[0].is_low() && shards[1].is_low());
    }

    // Rule K15.
    #[test]
    fn a_checkpoint_is_due_while_it_fits_and_the_log_stops_only_for_one_in_progress() {
        assert!(!space(81).needs_checkpoint() && space(79).needs_checkpoint());
        for stage in [Stage::Begun, Stage::AwaitsLog] {
            assert_eq!(space(79).allowance(stage, 12 * MIB), 0);
            assert_eq!(space(140).allowance(stage, 22 * MIB) / MIB, 5);
            assert_eq!(space(140).allowance(stage, 28 * MIB), 0);
        }
        assert_eq!(space(0).allowance(Stage::NotDue, 12 * MIB), MIB / 2);
        assert_eq!(Space::default().allowance(Stage::Begun, 0), u64::MAX);
    }

    // Rule K15.
    #[test]
    fn what_the_log_takes_during_a_checkpoint_leaves_room_for_the_following_one() {
        for free_mib in (100..1_000).step_by(7) {
            let Some(usage) = space(free_mib).usage else { continue };
            let grown = usage.spare_during_checkpoint();
            // The state has grown by all commands, and the older files are removed.
            let image = usage.newest + usage.log_after_newest;
            let free = usage.free + image - grown - checkpoint_disk_bytes_max(image);
            assert!(free >= checkpoint_disk_bytes_max(image + grown), "{free_mib} MiB");
        }
    }

    // Rule K16.
    #[test]
    fn the_history_loses_its_room_before_space_is_low_or_the_log_has_to_wait() {
        assert_eq!(space(1_064).room_for_history(12 * MIB) / MIB, 999);
        assert!(space(127).room_for_history(12 * MIB) == 0 && !space(127).is_low());
        for free_mib in (128..2_000).step_by(7) {
            let full = 12 * MIB + space(free_mib).allowance(Stage::Begun, 12 * MIB);
            assert_eq!(space(free_mib).room_for_history(full), 0, "{free_mib} MiB");
        }
    }

    // Rule K15.
    #[test]
    fn a_full_disk_leaves_the_preallocated_space_usable() {
        for (free_mib, allowed) in [(0, 7 * MIB / 2), (8, 3 * MIB / 2)] {
            let mut space = space(free_mib);
            space.usage.iter_mut().for_each(|usage| usage.preallocated = 4 * MIB);
            space.on_checkpoint_ended(false);
            assert_eq!(space.allowance(Stage::NotDue, 0), allowed);
        }
    }

    // Rule K15.
    #[test]
    fn after_a_failed_checkpoint_the_log_gets_one_ration_of_the_reserve() {
        let mut space = space(32);
        space.on_checkpoint_ended(false);
        assert_eq!(space.allowance(Stage::NotDue, 0), MIB);

        space.usage.iter_mut().for_each(|usage| usage.log_after_newest += MIB);
        assert_eq!(space.allowance(Stage::NotDue, 0), 0);
        space.on_checkpoint_ended(false);
        assert_eq!(space.allowance(Stage::NotDue, 0), MIB);
    }
}
