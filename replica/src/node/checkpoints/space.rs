//! Disk space: the log leaves room for the checkpoint that trims it (rule K15).
//!
//! Only a checkpoint frees space, and it first needs some. A log that had taken all of it could
//! never be trimmed again, and would not even take the command that deletes the data.
//!
//! So the log gets into the reserve only where that cannot be avoided, and then by a bounded
//! amount: see [`Stage`]. In particular, an election is no exception. Each new leader writes its
//! window again, and an overloaded cluster can elect many during one checkpoint.

use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::{Log, checkpoint_disk_bytes_max};

/// Other files can fill the disk while the log does not grow.
const MEASURE_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// Between two checkpoints that fail, the log may take this part of the free space, and at least
/// these bytes. That is enough for deletions, and leaves other writes many attempts to succeed.
const RATIONS: u64 = 32;
const RATION_BYTES_MIN: u64 = 64 << 10;

/// How far the next checkpoint is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// None is due. If space is low, the log is then shorter than a segment, or none of it is
    /// applied. It must grow before a checkpoint can help: the next record may be the deletion that
    /// lets one fit.
    NotDue,
    /// It is due or being written. That ends without the log, which may therefore wait.
    Begun,
    /// It waits until the records that the core had emitted at its beginning are durable (rule K9).
    /// These are appended, and the replica takes no others into the reserve.
    AwaitsLog,
}

/// The free space, compared with the needs of the next checkpoint.
#[derive(Default)]
pub(crate) struct Space {
    /// `None` if the free space is unknown.
    usage: Option<Usage>,
    measured_at: Option<Nanos>,
    /// The size of the log at that time.
    log_bytes: u64,
    /// After a checkpoint has failed: the size of the log behind the newest one up to which it may
    /// use the reserve. `Some(None)` until the next measurement.
    ration: Option<Option<u64>>,
}

/// What a replica has on its disk, in bytes.
#[derive(Clone, Copy)]
struct Usage {
    free: u64,
    segment: u64,
    /// The unused part of the log's files.
    preallocated: u64,
    /// The image of the newest checkpoint.
    newest: u64,
    /// The log behind that checkpoint.
    behind_newest: u64,
}

impl Usage {
    /// The space for the next checkpoint, since a state seldom grows by more than the commands that
    /// it has applied. The log needs a segment for its last record, and prepares another one.
    fn reserved(&self) -> u64 {
        checkpoint_disk_bytes_max(self.newest + self.behind_newest) + 2 * self.segment
    }

    fn spare(&self) -> u64 {
        self.free.saturating_sub(self.reserved())
    }

    /// What the log may take between two failed checkpoints.
    ///
    /// Its preallocated space costs the checkpoint nothing, and lets consumers drain a queue on a
    /// full disk. A quarter of a segment remains for later deletions. If a new segment would fit
    /// on the disk, the prepared one is not free to use, because the log would replace it.
    fn ration(&self) -> u64 {
        let kept = self.segment / 4 + if self.free >= self.segment { self.segment } else { 0 };
        (self.free / RATIONS).max(self.preallocated.saturating_sub(kept)).max(RATION_BYTES_MIN)
    }

    /// How much the log may grow during the next checkpoint. That one does not trim these records,
    /// so the checkpoint after it must fit beside them.
    ///
    /// It gets the space of the newest checkpoint and of the log behind that, which lacks only the
    /// rounding of its files. Each further byte of the log takes one there, and may add two to it.
    fn spare_during_checkpoint(&self) -> u64 {
        let freed = self.newest + self.behind_newest;
        let rounding = checkpoint_disk_bytes_max(freed).saturating_sub(freed);
        self.spare().saturating_sub(rounding) / 3
    }
}

impl Space {
    /// Measures the disk if the log has changed its size, and else once in a while: that is a
    /// system call, and a host may have a thousand idle replicas. `newest` is the slot of the
    /// newest checkpoint, and `newest_bytes` its size.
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
            behind_newest: log.bytes_between(newest, Slot(u64::MAX)),
        });
    }

    /// Whether the replica keeps neither an older checkpoint nor a tail of the log. The quarter is
    /// for the writes during the next checkpoint, so that they seldom have to wait.
    pub(crate) fn is_low(&self) -> bool {
        self.usage.is_some_and(|usage| usage.spare() < usage.reserved() / 4)
    }

    /// Whether there is room to keep trimmed segments for reuse. This ends well before space is
    /// low.
    pub(crate) fn is_ample(&self) -> bool {
        self.usage.is_some_and(|usage| usage.spare() >= usage.reserved())
    }

    /// How much disk space the history may take, if the log now has `log_bytes` (rule K16).
    ///
    /// It may take as much as remains free beyond the reserve, which is half of what there would be
    /// without it. The disk is not measured during a checkpoint, so the room shrinks as the log
    /// grows, and is gone by the time that the log has used half of its allowance.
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
        self.is_low() && self.usage.is_some_and(|usage| usage.behind_newest >= usage.segment)
    }

    /// A checkpoint has ended. After a failure the next attempt is seconds away, in which a busy
    /// log could take the whole reserve.
    pub(crate) fn on_checkpoint_ended(&mut self, is_installed: bool) {
        self.ration = (!is_installed).then_some(None);
    }

    /// How much the log may take until the next periodic check, if it now has `log_bytes`. During a
    /// checkpoint that is computed from the measurement before it.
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
                let end = *ration.get_or_insert(usage.behind_newest + share);
                end.saturating_sub(usage.behind_newest)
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

    /// A state of 20 MiB with 10 MiB of log behind it: 64 MiB are reserved.
    fn space(free_mib: u64) -> Space {
        let usage = Usage {
            free: free_mib * MIB,
            segment: 2 * MIB,
            preallocated: 0,
            newest: 20 * MIB,
            behind_newest: 10 * MIB,
        };
        Space { usage: Some(usage), measured_at: None, log_bytes: 12 * MIB, ration: None }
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
            let image = usage.newest + usage.behind_newest;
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

        space.usage.iter_mut().for_each(|usage| usage.behind_newest += MIB);
        assert_eq!(space.allowance(Stage::NotDue, 0), 0);
        space.on_checkpoint_ended(false);
        assert_eq!(space.allowance(Stage::NotDue, 0), MIB);
    }
}
