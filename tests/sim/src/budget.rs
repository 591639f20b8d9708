//! The fault budget keeps runs within the limits in `docs/reference/guarantees.md`, and imposes no
//! others.
//!
//! Crashes, partitions, pauses, slow or full disks, failed calls and wrong clocks are unlimited,
//! and can hit any replica at any time. Only faults that destroy durable data are budgeted. Each
//! function here implements one statement from the guarantees:
//!
//! | guarantee | function |
//! | --- | --- |
//! | a minority of disks may be lost, corrupted or replaced | [`Budget::may_lose`] |
//! | a disk is failed until it is repaired or its replacement votes | [`Budget::is_intact`] |
//! | a passive follower counts as failed after a NIC reset | [`Budget::is_in_doubt`] |
//! | a membership change needs majorities of old and new voters | [`Budget::deciders`] |
//! | all logs may be corrupt if each slot has an intact copy | [`Budget::do_logs_suffice`] |
//! | not covered: old copies, and losses that look like a torn write | [`is_detectable`] |
//!
//! The budget must never be adjusted to what the code happens to survive. A run that exceeds the
//! budget still has to pass: it ends with the recovery procedures in `disaster.rs`.

use crate::medium::{FileCorruption, SimMedium, Survival};
use crate::members::Members;
use crate::process::Replica;
use crate::random::Random;
use crate::shape::Shape;
use crate::storage_faults::Stop;
use crate::transport::SharedNet;
use quorate_consensus::{Configuration, Member, NodeId, Slot, ValueKind};
use quorate_pmem_log::LogReader;

/// Index of a member in `World::replicas`.
#[must_use]
pub(crate) fn index_of(node: NodeId) -> usize {
    usize::from(node.0).wrapping_sub(1)
}

/// Node ID of the replica at an index.
#[must_use]
pub(crate) fn node_id(replica: usize) -> NodeId {
    NodeId(replica as u16 + 1)
}

/// Whether `has` selects a majority of the voters. We count here, independently of the code under
/// test.
pub(crate) fn is_majority(configuration: &Configuration, has: impl Fn(Member) -> bool) -> bool {
    2 * configuration.voters.iter().filter(|voter| has(**voter)).count()
        > configuration.voters.len()
}

/// Whether a replica can detect `kind` after `stop`. A power failure rolls the watermark back, so
/// an older file then looks like an unfinished write. So does any file that is lost while an older
/// superblock has gone unnoticed, because together they amount to an old copy of the directory. The
/// same applies if the two faults happen in the other order, until the replica is repaired.
/// `docs/reference/guarantees.md` states these limits.
pub(crate) fn is_detectable(kind: FileCorruption, stop: Stop, replica: &Replica) -> bool {
    if replica.process.is_none() {
        return kind != FileCorruption::Older && !replica.lost_data;
    }
    let has_lost_end = || replica.medium.read_log().is_some_and(|log| log.recovered().end_lost);
    kind != FileCorruption::Older || stop != Stop::PowerFailure && !has_lost_end()
}

/// A read-only view of the parts of the world that decide how much more data may be lost.
pub(crate) struct Budget<'a> {
    pub(crate) shape: &'a Shape,
    pub(crate) replicas: &'a [Replica],
    pub(crate) members: &'a Members,
    /// The configuration that the operator has requested, while that request is pending.
    pub(crate) requested: Option<&'a Configuration>,
    pub(crate) net: &'a SharedNet,
    pub(crate) has_durable_machines: bool,
}

impl Budget<'_> {
    /// Configurations that may still decide a slot: the newest finalized one, every later one in
    /// the log of a replica or on a disk, and the one that the operator has requested.
    #[must_use]
    pub(crate) fn deciders(&self) -> Vec<Configuration> {
        let Some((slot, settled)) = self.members.newest_finalized() else {
            return Vec::new();
        };
        let mut all = vec![settled.clone()];
        all.extend(self.members.chosen_after(slot).cloned());
        for replica in self.replicas {
            let live = replica.subject().map(|subject| subject.core.configurations());
            let live = live.into_iter().flat_map(|known| known.iter());
            let dead = replica.known.iter().map(|(slot, known)| (*slot, known));
            let behind = live.chain(dead).filter(|(at, _)| at.0 > slot);
            all.extend(behind.map(|(_, known)| known.clone()));
        }
        all.extend(self.requested.cloned());
        all.sort_by_key(|known| (known.id, known.finalized));
        all.dedup();
        all
    }

    /// Whether the disk of `member` is present, and has lost nothing or was repaired since.
    #[must_use]
    pub(crate) fn is_intact(&self, member: Member) -> bool {
        let replica = &self.replicas[index_of(member.node)];
        replica.incarnation == Some(member.incarnation)
            && !replica.lost_data
            && !replica.is_gone
            && !self.is_in_doubt(replica.index)
    }

    /// Whether `node` counts as failed because its NIC was reset (rule B9).
    fn is_in_doubt(&self, node: usize) -> bool {
        self.shape.net.for_epoch
            && self.replicas[node].subject().is_some_and(|subject| {
                subject.core.has_writes_in_doubt() || self.net.lock().may_overlook_reset(node)
            })
    }

    /// Whether `has` selects a majority in every configuration that may still decide a slot.
    #[must_use]
    pub(crate) fn is_majority_of_all(&self, has: impl Fn(Member) -> bool) -> bool {
        let deciders = self.deciders();
        !deciders.is_empty() && deciders.iter().all(|known| is_majority(known, &has))
    }

    /// Whether the failed disks would still be a minority if `node`'s disk failed too.
    #[must_use]
    pub(crate) fn may_lose(&self, node: usize) -> bool {
        if self.members.newest().is_none() {
            let initial = &self.replicas[..self.shape.initial_members];
            let failed = initial.iter().filter(|it| it.lost_data || it.index == node).count();
            return 2 * failed < initial.len();
        }
        self.is_majority_of_all(|member| index_of(member.node) != node && self.is_intact(member))
    }

    /// What the disks hold now, by replica.
    pub(crate) fn inspect_disks(&self) -> Vec<Option<Disk>> {
        // The ring of a passive follower is the end of its log.
        let inspect =
            |it: &Replica| self.inspect(it, &it.medium).filter(|_| !self.is_in_doubt(it.index));
        self.replicas.iter().map(inspect).collect()
    }

    /// What `replica` holds if its disk is `medium`. Returns `None` if it has lost more than
    /// individual entries, meaning its superblock, the tail of its log, or the state that its log
    /// builds on.
    pub(crate) fn inspect(&self, replica: &Replica, medium: &SimMedium) -> Option<Disk> {
        let log = medium.read_log().filter(|_| !replica.is_gone)?;
        let store = log.checkpoints().ok()?;
        let newest = store.installed().iter().rfind(|found| store.verify(found).is_ok());
        let covered = newest.map_or(Slot::ZERO, |newest| newest.id.slot);

        let recovered = log.recovered();
        let first = recovered.first_slot.max(recovered.valid_from).max(store.log_from());
        let lacks_storage = self.has_durable_machines && replica.storage.lock().is_none();
        let has_state = first <= covered.next() && !(lacks_storage && covered > Slot::ZERO);
        (has_state && !recovered.end_lost).then_some(Disk { log, covered })
    }

    /// Whether each corrupt slot has an intact copy somewhere, and the end of the log is intact at
    /// a majority.
    pub(crate) fn do_logs_suffice(&self, disks: &[Option<Disk>]) -> bool {
        let all = || disks.iter().flatten();
        let is_repairable = |disk: &Disk| {
            disk.corrupt_slots().all(|slot| all().any(|other| other.has_copy(slot, disk)))
        };
        self.is_majority_of_all(|member| all().any(|disk| disk.member() == member))
            && all().all(is_repairable)
    }
}

/// A disk that still has the tail of its log, and the state that the log builds on.
pub(crate) struct Disk {
    log: LogReader,
    /// The slot of its newest valid checkpoint.
    covered: Slot,
}

impl Disk {
    fn member(&self) -> Member {
        let identity = &self.log.recovered().identity;
        Member { node: identity.node, incarnation: identity.incarnation }
    }

    pub(crate) fn corrupt_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        let first = self.log.first_corrupt_above(self.covered);
        std::iter::successors(first, |slot| self.log.first_corrupt_above(*slot))
    }

    /// Whether this disk has a copy of what `corrupted` has lost in `slot`. An entry that is not
    /// known to be committed counts as a copy only if it has the newest ballot and is not a
    /// membership change.
    fn has_copy(&self, slot: Slot, corrupted: &Self) -> bool {
        if slot <= self.covered {
            return true;
        }
        let mut entries = Vec::new();
        let is_readable = self.log.read(slot, 0, &mut entries).is_ok();
        let Some(entry) = entries.first().filter(|_| is_readable) else { return false };
        slot <= self.log.recovered().commit_slot
            || entry.ballot == corrupted.log.recovered().promised
                && entry.value.kind != ValueKind::Configuration
    }
}

impl SimMedium {
    /// The log on a copy of this disk, if it opens.
    pub(crate) fn read_log(&self) -> Option<LogReader> {
        LogReader::open_on(self.copy()).ok()
    }

    /// Whether the disk belongs to a cluster.
    pub(crate) fn has_cluster(&self) -> bool {
        self.read_log().is_some_and(|log| log.recovered().identity.bootstrap_record.is_some())
    }

    /// A copy of all that a process would read.
    pub(crate) fn copy(&self) -> std::sync::Arc<Self> {
        self.after_crash(Survival::Everything, &mut Random::new(0))
    }
}
