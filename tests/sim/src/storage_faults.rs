//! Faults that destroy durable data. Except in a disaster run, callers check the fault budget first
//! (`budget.rs`).

use crate::budget::{index_of, is_detectable};
use crate::checks;
use crate::coverage::Scenario;
use crate::medium::{Corruption, FileCorruption, SimMedium, Survival};
use crate::random::Random;
use crate::world::World;
use quorate_consensus::{Ballot, Configuration, Incarnation, Slot};
use quorate_pmem_log::{StorageBackend, SyncSteps};
use std::sync::Arc;

/// How many places on a disk we try, looking for corruption that the other disks can repair.
const ATTEMPTS: usize = 8;

/// How a process stops before its files are corrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    /// It closes its log.
    Clean,
    /// It is killed.
    Crash,
    /// Its machine loses power.
    PowerFailure,
}

/// What a disaster does to a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Harm {
    /// It is replaced by an empty one.
    Wipe,
    /// Its machine is out of reach. It returns only after the operator has given up on it.
    Gone,
    Corruption(Corruption),
    CorruptFile(FileCorruption),
}

impl World {
    /// Crashes `node` and replaces its disk by an empty one. The replica then has the same node ID
    /// and a new storage incarnation.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.crash(node, Survival::Nothing);
        let named = self.replicas[node].member();
        let is_voter = |known: &Configuration| known.voters.contains(&named);
        if self.budget().deciders().iter().any(is_voter) {
            self.coverage.inject(Scenario::EmptyDiskReusesNodeId);
            self.operator.await_replaced_voter(node);
        }
        self.mark_data_lost(node);

        let replica = &mut self.replicas[node];
        replica.crash_scenarios = vec![Scenario::DiskReplaced];
        replica.older = SimMedium::new(self.shape.profile);
        replica.medium = SimMedium::new(self.shape.profile);
        replica.sent = (Ballot::ZERO, (Ballot::ZERO, Slot::ZERO));
        replica.incarnation = None;
        replica.known.clear();
        replica.corrupted = None;
        replica.was_corrupt = false;
        replica.may_refuse = false;
        replica.refused = false;
        replica.is_gone = false;

        // A bootstrap that has neither reached another disk nor decided anything leaves no trace.
        if self.checks.committed == 0 && !self.replicas.iter().any(|it| it.medium.has_cluster()) {
            self.checks = self.checks.inherited_through(Slot::ZERO);
        }
        // A configuration still lists the old disk, so the new disk counts only after a membership
        // change.
        self.replicas[node].lost_data = self.checks.members.newest().is_none();
    }

    /// Marks the disk of `node` as failed. A durable state machine may have lost its own as well.
    fn mark_data_lost(&mut self, node: usize) {
        if self.shape.is_service && self.random.percent(50) {
            *self.replicas[node].storage.lock() = None;
        }
        self.mark_log_corrupt(node);
    }

    fn mark_log_corrupt(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        replica.lost_data = true;
        replica.was_corrupt = true;
        replica.committed_at_loss = self.checks.committed;
    }

    /// A failed disk is intact again when its replica has valid votes and a state that includes
    /// all that was committed when it failed.
    pub(crate) fn note_repair(&mut self, node: usize) {
        let replica = &self.replicas[node];
        let Some(subject) = replica.subject().filter(|_| replica.lost_data) else { return };
        if checks::keeps_votes(subject.core)
            && subject.core.is_membership_history_complete()
            && subject.core.applied_slot().0 >= replica.committed_at_loss
            && !replica.medium.control().is_dead()
            // If the replica crashes before the completed repair is durable, it has to repair
            // again.
            && replica.process.as_ref().is_some_and(|process| process.node.is_log_synced())
        {
            self.log(|| format!("the disk of replica {} is intact again", node + 1));
            let replica = &mut self.replicas[node];
            replica.lost_data = false;
            // A repair does not restore votes for slots that no leader proposes any more.
            replica.sent.1 = (Ballot::ZERO, Slot::ZERO);
        }
    }

    /// Corrupts a disk at the place that `seed` selects. Returns whether any data changed.
    pub(crate) fn corruption(&mut self, node: usize, kind: Corruption, seed: u64) -> bool {
        let scenario = match kind {
            Corruption::Flip => Scenario::BitFlip,
            Corruption::LostSector | Corruption::EndAndWatermark => Scenario::LostWrite,
            Corruption::Misdirected => Scenario::MisdirectedWrite,
            Corruption::Superblock => Scenario::CorruptSuperblock,
            Corruption::Checkpoint => Scenario::CorruptCheckpoint,
        };
        // The log knows that its newest batch was complete only if the machine did not lose power.
        let keeps_power = self.replicas[node].process.is_some() && seed.is_multiple_of(2);
        self.crash(node, if keeps_power { Survival::Everything } else { Survival::Subset });
        let replica = &mut self.replicas[node];
        // A process that was killed, now or earlier, leaves unsynced writes. A later power failure
        // would revert those, and replace a corrupt watermark with an older valid one.
        replica.medium.write_back();
        // The other copy of the superblock may already be unusable, because it was corrupted
        // earlier or torn by a crash, and only a complete start repairs it. In that case the disk
        // loses its superblock, which the guarantees count as a failed disk.
        let has_spare_copy = !replica.lost_data && replica.medium.has_equal_superblocks();
        let done = replica.medium.corruption(kind, keeps_power, &mut Random::new(seed));
        let Some(what) = done else { return false };

        replica.may_refuse |= kind == Corruption::Superblock && !has_spare_copy;
        replica.crash_scenarios = vec![scenario];
        self.coverage.inject(scenario);
        self.mark_data_lost(node);
        self.log(|| format!("corruption at replica {}: {what}", node + 1));
        true
    }

    /// Keeps the current state of a disk, for [`FileCorruption::Older`].
    pub(crate) fn remember_disk(&mut self, node: usize) {
        self.replicas[node].older = self.replicas[node].medium.copy();
    }

    pub(crate) fn corrupt_file(&mut self, node: usize, kind: FileCorruption, stop: Stop) {
        if !is_detectable(kind, stop, &self.replicas[node]) {
            return;
        }
        let closes = stop == Stop::Clean && self.replicas[node].process.is_some();
        let power = stop == Stop::PowerFailure;
        self.crash(node, if power { Survival::Subset } else { Survival::Everything });
        let medium = Arc::clone(&self.replicas[node].medium);
        let steps = SyncSteps::default();
        if closes
            && let Ok((log, _)) =
                checks::open(Arc::clone(&medium), node, &self.shape, Incarnation(1), &steps)
            && let Err(error) = log.close()
        {
            return self.fail(format!("replica {} cannot close its log: {error}", node + 1));
        }
        medium.write_back();

        let older = Arc::clone(&self.replicas[node].older);
        let superblock = medium.superblock();
        let Some(what) = medium.corrupt_file(kind, &older, &mut self.random) else { return };
        let scenario = match kind {
            FileCorruption::Short => Scenario::FileTruncated,
            FileCorruption::Missing => Scenario::FileMissing,
            FileCorruption::Empty => Scenario::FileEmpty,
            FileCorruption::Exchanged => Scenario::FilesSwapped,
            FileCorruption::Older => Scenario::FileRolledBack,
        };
        self.coverage.inject(scenario);
        self.replicas[node].crash_scenarios = vec![scenario];
        self.replicas[node].may_refuse |= medium.superblock() != superblock;
        self.mark_data_lost(node);
        self.log(|| format!("corruption at replica {} ({stop:?}): {what}", node + 1));
    }

    /// Crashes all replicas, and corrupts as many logs as possible while they can still repair each
    /// other. Returns whether the intact disks are no longer a majority.
    pub(crate) fn corrupt_all_logs(&mut self) -> bool {
        (0..self.shape.nodes).for_each(|node| self.crash(node, Survival::Subset));
        let mut disks = self.budget().inspect_disks();
        for node in 0..self.shape.nodes {
            for _ in 0..ATTEMPTS {
                let medium = self.replicas[node].medium.copy();
                let kind =
                    self.random.pick(&[Corruption::Flip, Corruption::Flip, Corruption::LostSector]);
                let Some(what) = medium.corruption(kind, false, &mut self.random) else { continue };
                let corrupted = self.budget().inspect(&self.replicas[node], &medium);
                let before = std::mem::replace(&mut disks[node], corrupted);
                if self.budget().do_logs_suffice(&disks) {
                    self.log(|| format!("corruption at replica {}: {what}", node + 1));
                    self.replicas[node].medium = medium;
                    self.mark_log_corrupt(node);
                    break;
                }
                disks[node] = before;
            }
        }
        let is_corrupt = disks.iter().flatten().any(|disk| disk.corrupt_slots().next().is_some());
        is_corrupt && !self.budget().is_majority_of_all(|member| self.budget().is_intact(member))
    }

    /// Harms the disks of half of the voters or more, each in one of these ways.
    pub(crate) fn strike(&mut self, harms: &[Harm]) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let mut voters: Vec<usize> = current.voters.iter().map(|it| index_of(it.node)).collect();
        self.random.shuffle(&mut voters);
        // Usually hit just enough disks to lose the majority, which leaves recovery the most to
        // merge.
        let least = voters.len().div_ceil(2);
        let count = self.random.between(least as u64, voters.len() as u64) as usize;
        voters.truncate(if self.random.percent(50) { least } else { count });

        // Long parts of the logs are equal, so the same seed corrupts the same place.
        let seed = self.random.word();
        let is_volatile = self.shape.profile.kind == StorageBackend::Memory;
        for node in voters {
            match if is_volatile { Harm::Wipe } else { self.random.pick(harms) } {
                Harm::Wipe => self.wipe(node),
                Harm::Gone => {
                    self.crash(node, Survival::Subset);
                    self.replicas[node].is_gone = true;
                }
                Harm::Corruption(kind) => {
                    self.corruption(node, kind, seed);
                }
                Harm::CorruptFile(kind) => self.corrupt_file(node, kind, Stop::Crash),
            }
        }
    }
}
