//! Runs `recover` on a copy of a disk, and starts the result next to a cluster that serves (rule
//! N11). In a drill, the copy listens elsewhere and must harm nobody. A second recovery takes a
//! member's address, and must give way to the first.

use crate::checks;
use crate::medium::Survival;
use crate::process::Replica;
use crate::random::Random;
use crate::run::{Remedy, converge_once};
use crate::shape::MS;
use crate::world::World;
use quorate_consensus::Incarnation;
use quorate_pmem_log::{LogOptions, LogReader, StorageBackend, SyncSteps};
use quorate_replica::Recovery;
use std::path::Path;
use std::sync::Arc;

/// How long a copy runs, unless it retires.
const RUN_NANOS: u64 = 5_000 * MS;

impl World {
    /// Stops a member, and runs a recovered copy of it that dials the others.
    pub(crate) fn run_drill(&mut self, random: &mut Random) {
        if self.shape.profile.kind == StorageBackend::Memory {
            return;
        }
        let node = random.pick(&self.core);
        self.crash(node, Survival::Everything);
        if let Some(copy) = self.recover_copy(&self.replicas[node], random) {
            self.log(|| format!("the operator runs a drill on a copy of replica {}", node + 1));
            // This stays set, because the copy's last messages may be read after it has stopped.
            self.net.lock().elsewhere = Some(node);
            self.run_copy(copy);
            self.tally.remedies.insert(Remedy::Drill);
        }
        self.heal(self.core.clone());
        converge_once(self);
    }

    /// Recovers another of the `former` replicas, although `first` has been recovered and serves.
    pub(crate) fn recover_again(&mut self, first: usize, random: &mut Random) {
        let Some(former) = self.former.as_ref().filter(|_| self.violation.is_none()) else {
            return;
        };
        let old = &former.replicas[random.below(self.shape.nodes as u64) as usize];
        let Some(mut copy) = self.recover_copy(old, random).filter(|it| it.index != first) else {
            return;
        };
        let Some(serving) = self.replicas[first].subject() else { return };

        // The first election's time is what tells which recovery is the second.
        let node = copy.index;
        let wall_ms = copy.clock(self.now, self.shape.rates[node]).wall_ms;
        copy.wall_off_ms += (serving.core.promised().round + 100).saturating_sub(wall_ms) as i64;
        self.log(|| format!("the operator also recovers replica {}", node + 1));
        match self.run_copy(copy) {
            CopyState::Serving => {
                self.fail(format!("N11: a second recovery of {} serves", node + 1))
            }
            CopyState::Retired => drop(self.tally.remedies.insert(Remedy::RecoverAgain)),
            CopyState::Unable => {}
        }
        self.heal(vec![first]);
    }

    /// Returns `None` if `recover` refuses the disk of `original`.
    fn recover_copy(&self, original: &Replica, random: &mut Random) -> Option<Replica> {
        let (node, disk) = (original.index, original.medium.copy());
        let plan = Recovery::plan_with(Path::new(""), &[], |_| LogReader::open_on(disk.copy()));
        let steps = SyncSteps::default();
        let open = |_: &LogOptions| {
            checks::open(Arc::clone(&disk), node, &self.shape, Incarnation(0), &steps)
        };
        plan.ok()?.carry_out_with(random.word() | 1, open).ok()?;

        let copy = Replica {
            medium: disk,
            contacts: Some((0..self.shape.nodes).collect()),
            may_refuse: true,
            is_former: true,
            is_copy: true,
            ..Replica::new(node, &self.shape)
        };
        copy.storage.lock().clone_from(&original.storage.lock());
        Some(copy)
    }

    /// Runs `copy` in the place of the replica with its ID, and checks that no other one retires.
    fn run_copy(&mut self, copy: Replica) -> CopyState {
        let node = copy.index;
        self.crash(node, Survival::Everything);
        let original = std::mem::replace(&mut self.replicas[node], copy);
        let core = self.core.clone();
        self.heal(core.iter().copied().filter(|it| *it != node).chain([node]).collect());

        let until = self.now + RUN_NANOS;
        let mut led_since = None;
        while self.now < until && self.violation.is_none() && !self.replicas[node].has_retired() {
            self.run_until(self.now + 20 * MS);
            if self.replicas[node].subject_of_any_cluster().is_some_and(|it| it.core.is_leader()) {
                led_since.get_or_insert(self.now);
            }
        }
        if let Some(live) = self.replicas.iter().find(|it| it.index != node && it.has_retired()) {
            self.fail(format!("N11: replica {} retires because of a copy", live.index + 1));
        }
        let state = match led_since {
            _ if self.replicas[node].has_retired() => CopyState::Retired,
            Some(since) if since + RUN_NANOS / 2 < until => CopyState::Serving,
            _ => CopyState::Unable,
        };

        self.crash(node, Survival::Everything);
        self.replicas[node] = original;
        self.core = core;
        state
    }
}

/// What has become of a copy.
enum CopyState {
    Serving,
    Retired,
    /// Its disk or its state machine's storage did not let it lead.
    Unable,
}
