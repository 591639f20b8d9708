//! Damage to whole files, and damage to the logs of all replicas at different slots.

use crate::checks;
use crate::coverage::Row;
use crate::medium::{Damage, FileDamage, SimMedium, Survival};
use crate::random::Random;
use crate::world::World;
use quorate_consensus::{Incarnation, Slot};
use quorate_pmem_log::{Log, Recovered, SyncSteps};
use std::sync::Arc;

/// Number of places that are tried on a disk for damage that no other disk has.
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

impl World {
    /// Keeps the current state of a disk, for [`FileDamage::Older`].
    pub(crate) fn remember_disk(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        replica.older = replica.medium.after_crash(Survival::Everything, &mut self.random);
    }

    pub(crate) fn damage_file(&mut self, node: usize, kind: FileDamage, stop: Stop) {
        // Bootstrap needs all disks.
        let is_needed = self.shape.members.is_some() && !self.may_lose(node);
        if is_needed || self.replicas[node].subject().is_none() {
            return;
        }
        let power = stop == Stop::PowerFailure;
        self.crash(node, if power { Survival::Subset } else { Survival::Everything });
        let medium = Arc::clone(&self.replicas[node].medium);
        if stop == Stop::Clean
            && let Some((log, _)) = self.open(node, Arc::clone(&medium))
            && let Err(error) = log.close()
        {
            return self.fail(format!("replica {} cannot close its log: {error}", node + 1));
        }
        medium.write_back();

        let older = Arc::clone(&self.replicas[node].older);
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
        self.mark_data_lost(node);
        self.log(|| format!("damage at replica {} ({stop:?}): {what}", node + 1));
    }

    /// Crashes all replicas, and damages each log in slots that all others hold intact. No disk
    /// counts as lost: the cluster must recover. Returns whether every log was damaged.
    pub(crate) fn damage_different_slots(&mut self) -> bool {
        let nodes = 0..self.shape.nodes;
        if self.replicas.iter().any(|replica| replica.subject().is_none() || replica.lost_data) {
            return false;
        }
        let mut common = Slot(u64::MAX);
        for node in nodes.clone() {
            self.crash(node, Survival::Subset);
            let recovered = self.inspect(node, &self.replicas[node].medium);
            common = common.min(recovered.map_or(Slot::ZERO, |recovered| recovered.commit_slot));
        }

        let mut taken: Vec<(Slot, Slot)> = Vec::new();
        for node in nodes {
            let found = (0..ATTEMPTS).find_map(|_| self.try_damage(node, common, &taken));
            let Some((medium, slots)) = found else { continue };
            self.log(|| {
                format!("damage at replica {}: slots {} to {}", node + 1, slots.0, slots.1)
            });
            taken.push(slots);
            self.replicas[node].medium = medium;
            self.replicas[node].needs_repair = true;
        }
        taken.len() == self.shape.nodes
    }

    /// A copy of the disk of `node` that has lost slots up to `common`, and none of `taken`.
    fn try_damage(
        &mut self,
        node: usize,
        common: Slot,
        taken: &[(Slot, Slot)],
    ) -> Option<(Arc<SimMedium>, (Slot, Slot))> {
        let medium = self.replicas[node].medium.after_crash(Survival::Everything, &mut self.random);
        let kind = self.random.pick(&[Damage::Flip, Damage::Flip, Damage::LostSector]);
        medium.damage(kind, &mut self.random)?;
        let recovered = self.inspect(node, &medium).filter(|recovered| !recovered.end_lost)?;
        let [damage] = &recovered.damaged[..] else { return None };
        let (first, last) = damage.slots?;
        let is_apart = taken.iter().all(|other| last < other.0 || other.1 < first);
        (last <= common && is_apart).then_some((medium, (first, last)))
    }

    /// What a process would find on `medium`, which stays unchanged.
    fn inspect(&self, node: usize, medium: &SimMedium) -> Option<Recovered> {
        let copy = medium.after_crash(Survival::Everything, &mut Random::new(0));
        self.open(node, copy).map(|(_, recovered)| recovered)
    }

    fn open(&self, node: usize, medium: Arc<SimMedium>) -> Option<(Log, Recovered)> {
        checks::open(medium, node, &self.shape, Incarnation(1), &SyncSteps::default()).ok()
    }
}
