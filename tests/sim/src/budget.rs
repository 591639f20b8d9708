//! The fault budget: the limits of `docs/guarantees.md`, and no others.
//!
//! Crashes, partitions, pauses, slow and full disks, failed calls and wrong clocks have no budget.
//! They happen at any replica and at any time. Only faults that destroy durable data have one, and
//! each function here is one sentence of that page:
//!
//! | the page | here |
//! | --- | --- |
//! | loss, damage or replacement of a minority of the disks | [`World::may_lose`] |
//! | a disk counts until it is repaired or its replacement votes | [`World::is_intact`] |
//! | so does a passive follower after a reset of its card | [`World::is_in_doubt`] |
//! | during a membership change, of the old voters and of the new ones | [`World::deciders`] |
//! | damage to all logs, as long as each slot has an intact copy | [`World::do_logs_suffice`] |
//! | not covered: a loss that looks like an unfinished write, an old copy | [`is_detectable`] |
//!
//! Nothing here may depend on what the code survives. A run that exceeds the budget is not excused
//! either: it ends in the remedies of `disaster.rs`.

use crate::medium::{FileDamage, SimMedium, Survival};
use crate::process::Replica;
use crate::random::Random;
use crate::storage_faults::Stop;
use crate::world::World;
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

/// Whether `has` selects a majority of the voters. Counted here, independently of the product.
pub(crate) fn is_majority(configuration: &Configuration, has: impl Fn(Member) -> bool) -> bool {
    2 * configuration.voters.iter().filter(|voter| has(**voter)).count()
        > configuration.voters.len()
}

/// Whether a replica can notice `kind` after `stop`. A power failure takes the watermark back, so
/// that an older file then looks like an unfinished write. So does any file that is lost while an
/// older superblock has not been noticed yet: together they are an old copy of the directory. The
/// same holds in the other order, until the repair. `docs/guarantees.md` states these limits.
pub(crate) fn is_detectable(kind: FileDamage, stop: Stop, replica: &Replica) -> bool {
    if replica.process.is_none() {
        return kind != FileDamage::Older && !replica.lost_data;
    }
    let has_lost_end = || replica.medium.read_log().is_some_and(|log| log.recovered().end_lost);
    kind != FileDamage::Older || stop != Stop::PowerFailure && !has_lost_end()
}

impl World {
    /// Configurations that may still decide a slot: the newest finalized one, every later one in
    /// the log of a replica or on a disk, and the one that the operator has requested.
    #[must_use]
    pub(crate) fn deciders(&self) -> Vec<Configuration> {
        let Some((slot, settled)) = self.checks.members.newest_finalized() else {
            return Vec::new();
        };
        let mut all = vec![settled.clone()];
        all.extend(self.checks.members.chosen_behind(slot).cloned());
        for replica in &self.replicas {
            let live = replica.subject().map(|subject| subject.core.configurations());
            let live = live.into_iter().flat_map(|known| known.iter());
            let dead = replica.known.iter().map(|(slot, known)| (*slot, known));
            let behind = live.chain(dead).filter(|(at, _)| at.0 > slot);
            all.extend(behind.map(|(_, known)| known.clone()));
        }
        all.extend(self.operator.requested().cloned());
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

    /// Whether `has` selects a majority in every configuration that may still decide a slot.
    #[must_use]
    pub(crate) fn is_majority_of_all(&self, has: impl Fn(Member) -> bool) -> bool {
        let deciders = self.deciders();
        !deciders.is_empty() && deciders.iter().all(|known| is_majority(known, &has))
    }

    /// Whether the failed disks are still a minority if that of `node` fails, too.
    #[must_use]
    pub(crate) fn may_lose(&self, node: usize) -> bool {
        if self.checks.members.newest().is_none() {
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

    /// What `replica` holds if its disk is `medium`. `None` if it has lost more than some entries:
    /// its superblock, the end of its log, or the state that its log continues.
    pub(crate) fn inspect(&self, replica: &Replica, medium: &SimMedium) -> Option<Disk> {
        let log = medium.read_log().filter(|_| !replica.is_gone)?;
        let store = log.checkpoints().ok()?;
        let newest = store.installed().iter().rfind(|found| store.verify(found).is_ok());
        let covered = newest.map_or(Slot::ZERO, |newest| newest.id.slot);

        let recovered = log.recovered();
        let first = recovered.first_slot.max(recovered.valid_from).max(store.log_from());
        let lacks_storage = self.has_durable_machines() && replica.storage.lock().is_none();
        let has_state = first <= covered.next() && !(lacks_storage && covered > Slot::ZERO);
        (has_state && !recovered.end_lost).then_some(Disk { log, covered })
    }

    /// Whether each damaged slot has an intact copy somewhere, and the end of the log is intact at
    /// a majority.
    pub(crate) fn do_logs_suffice(&self, disks: &[Option<Disk>]) -> bool {
        let all = || disks.iter().flatten();
        let is_repairable = |disk: &Disk| {
            disk.damaged_slots().all(|slot| all().any(|other| other.has_copy(slot, disk)))
        };
        self.is_majority_of_all(|member| all().any(|disk| disk.member() == member))
            && all().all(is_repairable)
    }
}

/// A disk whose log has its end, and continues a state.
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

    pub(crate) fn damaged_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        let first = self.log.first_damaged_above(self.covered);
        std::iter::successors(first, |slot| self.log.first_damaged_above(*slot))
    }

    /// Whether this disk has a copy of what `damaged` has lost in `slot`. An entry that is not
    /// known to be committed is one only if it has the newest ballot, and changes no members.
    fn has_copy(&self, slot: Slot, damaged: &Self) -> bool {
        if slot <= self.covered {
            return true;
        }
        let mut entries = Vec::new();
        let is_readable = self.log.read(slot, 0, &mut entries).is_ok();
        let Some(entry) = entries.first().filter(|_| is_readable) else { return false };
        slot <= self.log.recovered().commit_slot
            || entry.ballot == damaged.log.recovered().promised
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
