//! Faults that destroy durable data. Their callers ask the budget first (`budget.rs`), unless they
//! are a disaster.

use crate::budget::{index_of, is_detectable};
use crate::checks;
use crate::coverage::Row;
use crate::medium::{Damage, FileDamage, SimMedium, Survival};
use crate::random::Random;
use crate::world::World;
use quorate_consensus::{Ballot, Configuration, Incarnation, Slot};
use quorate_pmem_log::{MediumKind, SyncSteps};
use std::sync::Arc;

/// Number of places that are tried on a disk for damage that the other disks can repair.
const ATTEMPTS: usize = 8;

/// How a process ends before its files are damaged.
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
    Damage(Damage),
    DamageFile(FileDamage),
}

impl World {
    /// Crashes `node` and replaces its disk by an empty one. The replica then has the same node ID
    /// and a new storage incarnation.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.crash(node, Survival::Nothing);
        let named = self.replicas[node].member();
        let is_voter = |known: &Configuration| known.voters.contains(&named);
        if self.deciders().iter().any(is_voter) {
            self.coverage.inject(Row::F81);
            self.operator.await_replaced_voter(node);
        }
        self.mark_data_lost(node);

        let replica = &mut self.replicas[node];
        replica.crash_rows = vec![Row::F58];
        replica.older = SimMedium::new(self.shape.profile);
        replica.medium = SimMedium::new(self.shape.profile);
        replica.sent = (Ballot::ZERO, (Ballot::ZERO, Slot::ZERO));
        replica.incarnation = None;
        replica.known.clear();
        replica.damaged = None;
        replica.was_damaged = false;
        replica.may_refuse = false;
        replica.refused = false;
        replica.is_gone = false;

        // A bootstrap that has reached no other disk, and decided nothing, leaves no trace.
        if self.checks.committed == 0 && !self.replicas.iter().any(|it| it.medium.has_cluster()) {
            self.checks = self.checks.inherited_through(Slot::ZERO);
        }
        // A configuration names the old disk, so the new one counts only after a change of members.
        self.replicas[node].lost_data = self.checks.members.newest().is_none();
    }

    /// Marks the disk of `node` as failed. A durable state machine may have lost its own as well.
    fn mark_data_lost(&mut self, node: usize) {
        if self.shape.is_service && self.random.chance(500_000) {
            *self.replicas[node].storage.lock() = None;
        }
        self.mark_log_damaged(node);
    }

    fn mark_log_damaged(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        replica.lost_data = true;
        replica.was_damaged = true;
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
            // A crash before the end of the repair is durable makes the replica repair again.
            && replica.process.as_ref().is_some_and(|process| process.node.is_log_synced())
        {
            self.log(|| format!("the disk of replica {} is intact again", node + 1));
            let replica = &mut self.replicas[node];
            replica.lost_data = false;
            // A repair does not restore votes for slots that no leader proposes any more.
            replica.sent.1 = (Ballot::ZERO, Slot::ZERO);
        }
    }

    /// Damages a disk at the place that `seed` selects. Returns whether any data changed.
    pub(crate) fn damage(&mut self, node: usize, kind: Damage, seed: u64) -> bool {
        let row = match kind {
            Damage::Flip => Row::F47,
            Damage::LostSector | Damage::EndAndWatermark => Row::F50,
            Damage::Misdirected => Row::F51,
            Damage::Superblock => Row::F53,
            Damage::Checkpoint => Row::F72,
        };
        // Only if the machine keeps its power does the log know that its newest batch was complete.
        let keeps_power = self.replicas[node].process.is_some() && seed.is_multiple_of(2);
        self.crash(node, if keeps_power { Survival::Everything } else { Survival::Subset });
        let replica = &mut self.replicas[node];
        if keeps_power {
            replica.medium.write_back();
        }
        // The other copy of the superblock may be unusable already: damaged earlier, or torn by a
        // crash. Only a complete start repairs it. The disk then loses its superblock, which the
        // page of guarantees counts as a failed disk.
        let has_spare_copy = !replica.lost_data && replica.medium.has_equal_superblocks();
        let done = replica.medium.damage(kind, keeps_power, &mut Random::new(seed));
        let Some(what) = done else { return false };

        replica.may_refuse |= kind == Damage::Superblock && !has_spare_copy;
        replica.crash_rows = vec![row];
        self.coverage.inject(row);
        self.mark_data_lost(node);
        self.log(|| format!("damage at replica {}: {what}", node + 1));
        true
    }

    /// Keeps the current state of a disk, for [`FileDamage::Older`].
    pub(crate) fn remember_disk(&mut self, node: usize) {
        self.replicas[node].older = self.replicas[node].medium.copy();
    }

    pub(crate) fn damage_file(&mut self, node: usize, kind: FileDamage, stop: Stop) {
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
        let Some(what) = medium.damage_file(kind, &older, &mut self.random) else { return };
        let row = match kind {
            FileDamage::Short => Row::F119,
            FileDamage::Missing => Row::F120,
            FileDamage::Empty => Row::F121,
            FileDamage::Exchanged => Row::F122,
            FileDamage::Older => Row::F123,
        };
        self.coverage.inject(row);
        self.replicas[node].crash_rows = vec![row];
        self.replicas[node].may_refuse |= medium.superblock() != superblock;
        self.mark_data_lost(node);
        self.log(|| format!("damage at replica {} ({stop:?}): {what}", node + 1));
    }

    /// Crashes all replicas, and damages as many logs as possible while they still suffice to
    /// repair each other. Returns whether the intact disks are no longer a majority.
    pub(crate) fn damage_all_logs(&mut self) -> bool {
        (0..self.shape.nodes).for_each(|node| self.crash(node, Survival::Subset));
        let mut disks = self.inspect_disks();
        for node in 0..self.shape.nodes {
            for _ in 0..ATTEMPTS {
                let medium = self.replicas[node].medium.copy();
                let kind = self.random.pick(&[Damage::Flip, Damage::Flip, Damage::LostSector]);
                let Some(what) = medium.damage(kind, false, &mut self.random) else { continue };
                let damaged = self.inspect(&self.replicas[node], &medium);
                let before = std::mem::replace(&mut disks[node], damaged);
                if self.do_logs_suffice(&disks) {
                    self.log(|| format!("damage at replica {}: {what}", node + 1));
                    self.replicas[node].medium = medium;
                    self.mark_log_damaged(node);
                    break;
                }
                disks[node] = before;
            }
        }
        let is_damaged = disks.iter().flatten().any(|disk| disk.damaged_slots().next().is_some());
        is_damaged && !self.is_majority_of_all(|member| self.is_intact(member))
    }

    /// Harms the disks of half of the voters or more, each in one of these ways.
    pub(crate) fn strike(&mut self, harms: &[Harm]) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let mut voters: Vec<usize> = current.voters.iter().map(|it| index_of(it.node)).collect();
        self.random.shuffle(&mut voters);
        // Mostly the fewest that end the majority: a recovery then has the most to merge.
        let least = voters.len().div_ceil(2);
        let count = self.random.between(least as u64, voters.len() as u64) as usize;
        voters.truncate(if self.random.chance(500_000) { least } else { count });

        // Long parts of the logs are equal, so the same seed damages the same place.
        let seed = self.random.word();
        let is_volatile = self.shape.profile.kind == MediumKind::Memory;
        for node in voters {
            match if is_volatile { Harm::Wipe } else { self.random.pick(harms) } {
                Harm::Wipe => self.wipe(node),
                Harm::Gone => {
                    self.crash(node, Survival::Subset);
                    self.replicas[node].is_gone = true;
                }
                Harm::Damage(kind) => {
                    self.damage(node, kind, seed);
                }
                Harm::DamageFile(kind) => self.damage_file(node, kind, Stop::Crash),
            }
        }
    }
}
