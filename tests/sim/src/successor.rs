//! The simulated operator replaces a cluster that has lost its majority. It uses the real `recover`
//! or `restore` code, following `docs/operating/recovery.md` and `docs/operating/backup.md`.
//!
//! The old cluster keeps its disks, ledger (the simulator's record of applied commands) and
//! invariants ([`Former`]). The new cluster starts with a copy of the ledger, truncated to what the
//! command promised to preserve. Its state machines compare their state with that ledger when they
//! enter the new cluster.
//!
//! Old replicas come back while the new ones are running. Sometimes a majority of them does, and
//! then carries on as a second cluster. Each cluster is checked against its own votes and values,
//! so anything that leaks between the two violates an invariant.

use crate::application::Instance;
use crate::backup::Backup;
use crate::budget::{index_of, node_id};
use crate::checks::{self, Checks};
use crate::disaster::await_service;
use crate::init::InitRequests;
use crate::machine::{Ledger, SimMachine};
use crate::medium::{SimMedium, Survival};
use crate::process::Replica;
use crate::random::Random;
use crate::run::{Remedy, check_history, wait_for_convergence};
use crate::service::OnDisk;
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use parking_lot::Mutex;
use quorate_consensus::trace::Trace;
use quorate_consensus::{BootstrapRecord, Incarnation, Slot};
use quorate_pmem_log::{LogOptions, LogReader, NewLog, StorageBackend, SyncSteps};
use quorate_replica::{Durable, RecoverError, Recovery, restore_into};
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The cluster that was replaced.
pub(crate) struct Former {
    /// The old cluster's replicas. To test one against the new cluster, we swap it with its
    /// replacement.
    replicas: Vec<Replica>,
    pub(crate) checks: Checks,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
}

pub(crate) enum Replaced {
    Yes,
    /// `recover` refused because the survivors are a majority, so they must recover without it.
    NotNeeded,
}

/// What `recover` has reported.
struct Promise {
    /// The slot up to which it keeps the old log.
    kept: Slot,
    /// The slot up to which its last attempt could still prove that. A state machine's storage that
    /// is ahead of this slot may be refused.
    proven: Slot,
    remedy: Remedy,
}

/// The survivors of a recovery, and copies of their disks by replica.
struct Directories {
    /// The first one becomes the new cluster.
    survivors: Vec<usize>,
    disks: Vec<Arc<SimMedium>>,
}

impl Directories {
    fn plan(&self) -> Result<Recovery, RecoverError> {
        let paths: Vec<PathBuf> = self.survivors.iter().map(|it| it.to_string().into()).collect();
        let open = |path: &Path| LogReader::open_on(self.disks[replica_of(path)].copy());
        Recovery::plan_with(&paths[0], &paths[1..], open)
    }
}

fn replica_of(directory: &Path) -> usize {
    directory.to_str().and_then(|name| name.parse().ok()).unwrap_or(usize::MAX)
}

impl World {
    /// Stops all replicas, and creates a new cluster from the survivors, from a backup, or empty.
    pub(crate) fn replace_cluster(&mut self, random: &mut Random) -> Replaced {
        let is_volatile = self.shape.profile.kind == StorageBackend::Memory;
        (0..self.shape.nodes).for_each(|node| self.crash(node, Survival::Everything));
        // A log in memory leaves no directory for `recover`.
        let planned = if is_volatile { None } else { self.plan_recovery(random) };
        let planned = match planned {
            Some(Err(RecoverError::HasQuorum)) => return Replaced::NotNeeded,
            planned => planned.and_then(Result::ok),
        };
        check_history(self);
        if self.violation.is_some() {
            return Replaced::Yes;
        }

        // The replay of `tests/proof` follows one cluster.
        self.steps = Trace::default();
        let backup = self.backup.take().filter(|_| !is_volatile);
        match planned {
            Some(directories) if backup.is_none() || random.percent(70) => {
                self.recover(directories, random);
            }
            _ => self.bootstrap_again(backup, random),
        }
        Replaced::Yes
    }

    /// Finds directories that `recover` accepts, as an operator would by following its error
    /// messages.
    fn plan_recovery(&mut self, random: &mut Random) -> Option<Result<Directories, RecoverError>> {
        let is_usable = |it: &&Replica| !it.is_gone && it.medium.has_cluster();
        let mut survivors: Vec<usize> =
            self.replicas.iter().filter(is_usable).map(|it| it.index).collect();
        random.shuffle(&mut survivors);
        let disks = self.replicas.iter().map(|replica| replica.medium.copy()).collect();
        let mut directories = Directories { survivors, disks };

        // Corrupt directories come last, since the operator knows which replicas have reported
        // corruption.
        directories.survivors.sort_by_key(|node| self.replicas[*node].lost_data);
        let mut was_first = Vec::new();
        while let Some(&first) = directories.survivors.first() {
            was_first.push(first);
            let (unfit, what) = match directories.plan() {
                // The log cannot show that the storage of its state machine is lost.
                Ok(_) | Err(RecoverError::HasQuorum)
                    if self.has_durable_machines() && self.replicas[first].lost_data =>
                {
                    break;
                }
                Err(RecoverError::HasQuorum) if self.may_all_members_lack_state() => break,
                Ok(_) => return Some(Ok(directories)),
                Err(
                    ref error @ (RecoverError::Unfit { ref directory, .. }
                    | RecoverError::IncompleteLog { ref directory }
                    | RecoverError::TooFarAhead { ref directory, .. }),
                ) => (replica_of(directory), error.to_string()),
                Err(RecoverError::HasQuorum) => return Some(Err(RecoverError::HasQuorum)),
                Err(error) => {
                    self.fail(format!("recover: {error}"));
                    break;
                }
            };
            self.log(|| format!("`recover` refuses replica {}: {what}", unfit + 1));
            directories.survivors.retain(|node| *node != unfit);
            // A durable state machine may have repaired its replica without a new checkpoint.
            let replica = &self.replicas[unfit];
            if replica.lost_data || replica.was_corrupt && self.has_durable_machines() {
                continue;
            }
            // An intact directory is refused only for being too far ahead of the first one.
            if !was_first.contains(&unfit) {
                directories.survivors.insert(0, unfit);
            } else {
                self.fail(format!("recover: the intact replica {} is refused: {what}", unfit + 1));
            }
        }
        None
    }

    /// Whether every member may have lost its durable state machine's storage. In that case the
    /// logs can still form a quorum, and the replicas' status tells the operator to restore a
    /// backup.
    fn may_all_members_lack_state(&self) -> bool {
        let Some((_, current)) = self.checks.members.newest() else { return false };
        self.has_durable_machines()
            && current.members().all(|member| self.replicas[index_of(member.node)].lost_data)
    }

    fn recover(&mut self, mut directories: Directories, random: &mut Random) {
        let node = directories.survivors[0];
        let Some(promise) = self.carry_out(&mut directories, random) else { return };
        let Promise { kept, proven, remedy } = promise;
        let stored = self.backup_of_storage(node);
        let storage = self.replicas[node].storage.lock().clone();
        let voters = self.checks.members.newest().map(|(_, current)| current.voters.len());

        // A durable state machine does not apply again what it has stored.
        self.begin_successor(stored.as_ref().map_or(kept, |stored| kept.max(stored.slot)));
        // The log has kept fewer slots than this storage holds, and continues with different
        // values. If the replica starts anyway, the inherited digests show whether that was safe.
        self.checks.forget_values_above(kept);
        let replica = &mut self.replicas[node];
        replica.medium = Arc::clone(&directories.disks[node]);
        replica.medium.control().calm();
        *replica.storage.lock() = storage;
        replica.contacts = Some((0..self.shape.nodes).collect());
        replica.was_corrupt = true;
        replica.may_refuse = stored.as_ref().is_some_and(|stored| stored.slot > proven);
        self.checks.committed =
            directories.disks[node].read_log().map_or(0, |log| log.recovered().commit_slot.0);
        self.heal(vec![node]);
        if self.replicas[node].refused {
            // As documented, the survivor refuses to start, because its storage is ahead of its
            // log.
            return self.bootstrap_again(stored, random);
        }
        self.remedies.insert(remedy);
        await_service(self);
        self.meet_former_replicas(random);

        let mut others: Vec<usize> = (0..self.shape.nodes).filter(|it| *it != node).collect();
        others.truncate(voters.unwrap_or(1) - 1);
        self.heal_all_members(&others);
        self.meet_former_replicas(random);
        self.check_successor();
    }

    /// Runs `recover` until it completes; the machine may fail meanwhile.
    fn carry_out(&mut self, directories: &mut Directories, random: &mut Random) -> Option<Promise> {
        let node = directories.survivors[0];
        let applied = self.ledger.lock().last_slot().max(self.checks.committed);
        let mut promise = None;
        loop {
            let plan = match directories.plan() {
                Ok(plan) => plan,
                // The failure came after the last step.
                Err(RecoverError::HasQuorum) => return promise,
                Err(
                    RecoverError::Unfit { directory, .. }
                    | RecoverError::IncompleteLog { directory }
                    | RecoverError::TooFarAhead { directory, .. },
                ) if replica_of(&directory) != node && self.is_recovered(directories) => {
                    return promise;
                }
                Err(error) => {
                    self.fail(format!("recover: cannot be repeated: {error}"));
                    return None;
                }
            };
            let (certain, last, may_lose) = (plan.certain(), plan.last(), plan.may_lose());
            self.log(|| {
                format!("the operator recovers {:?}: {certain} to {last}, {may_lose}", plan.here())
            });
            if !may_lose && last.0 < applied {
                self.fail(format!(
                    "recover: promised no loss, but kept only {last} of {applied} slots"
                ));
                return None;
            }
            // A retry with the same directories keeps what the first attempt promised.
            let (kept, remedy) = match may_lose {
                true => (certain, Remedy::Recover),
                false => (last, Remedy::RecoverWithoutLoss),
            };
            let first = promise.get_or_insert(Promise { kept, proven: kept, remedy });
            first.proven = first.proven.min(kept);

            let disk = Arc::clone(&directories.disks[node]);
            if random.percent(40) {
                disk.control().kill_after(random.below(16));
            }
            let steps = SyncSteps::default();
            let open = |_: &LogOptions| {
                checks::open(Arc::clone(&disk), node, &self.shape, Incarnation(0), &steps)
            };
            match plan.carry_out_with(random.word() | 1, open) {
                Ok(_) => return promise,
                Err(_) if disk.control().is_dead() => {
                    directories.disks[node] = disk.after_crash(Survival::Subset, random);
                    self.check_interrupted(node, &directories.disks[node], last);
                }
                Err(error) => {
                    self.fail(format!("recover: {error}"));
                    return None;
                }
            }
        }
    }

    /// Checks that a directory refuses to start if it already has the new cluster ID, but not yet
    /// the slots up to `last` and the new members (rule N7).
    fn check_interrupted(&mut self, node: usize, disk: &SimMedium, last: Slot) {
        let Some(log) = disk.read_log() else { return };
        let record = log.recovered().identity.bootstrap_record.as_deref();
        let is_new =
            record.and_then(BootstrapRecord::decode).is_some_and(|it| it.recovered_from.is_some());
        if !is_new || log.recovered().commit_slot > last {
            return;
        }

        let fresh = Replica::new(node, &self.shape);
        let copy = Replica {
            medium: disk.copy(),
            lost_data: true,
            may_refuse: true,
            idle: false,
            ..fresh
        };
        let original = std::mem::replace(&mut self.replicas[node], copy);
        self.restart(node);
        if !self.replicas[node].refused {
            return self
                .fail(format!("N7: replica {} starts in the middle of a recovery", node + 1));
        }
        self.replicas[node] = original;
    }

    /// Whether the first directory is a complete cluster on its own.
    fn is_recovered(&self, directories: &Directories) -> bool {
        let survivors = directories.survivors[..1].to_vec();
        let alone = Directories { survivors, disks: directories.disks.clone() };
        matches!(alone.plan(), Err(RecoverError::HasQuorum))
    }

    /// A backup of what the durable state machine of `node` has stored.
    fn backup_of_storage(&self, node: usize) -> Option<Backup> {
        let application = self.clients.application.clone().map(Instance::new);
        let machine = SimMachine::new(0, Arc::default(), application);
        let mut file = Vec::new();
        let durable = Durable::new(OnDisk::new(machine, &self.replicas[node], 0));
        Some(Backup { slot: durable.backup(&mut file).ok()?, file })
    }

    /// Bootstraps a new cluster on empty disks, after `backup` was restored on some of them.
    fn bootstrap_again(&mut self, backup: Option<Backup>, random: &mut Random) {
        let kept = backup.as_ref().map_or(Slot::ZERO, |backup| backup.slot);
        self.begin_successor(kept);
        self.checks.members.forget_bootstrap();
        let members: Vec<usize> = (0..self.shape.initial_members).collect();
        self.remedies.insert(if backup.is_some() { Remedy::Restore } else { Remedy::StartEmpty });

        if let Some(backup) = backup {
            let mut restored = members.clone();
            random.shuffle(&mut restored);
            restored.truncate(random.between(1, members.len() as u64) as usize);
            self.restore(&backup, &restored, random);
            if restored.len() < members.len() {
                // A restored replica must not join replicas that still have their old data.
                self.heal(restored.clone());
                self.meet_former_replicas(random);
                if let Some(node) =
                    restored.iter().find(|it| self.replicas[**it].subject().is_some())
                {
                    return self.fail(format!("N8: replica {} has joined old replicas", node + 1));
                }
            }
        }
        self.heal(members);
        self.schedule(self.now, WorldEvent::Init);
        wait_for_convergence(self);
        self.meet_former_replicas(random);
        self.check_successor();
    }

    fn restore(&mut self, backup: &Backup, nodes: &[usize], random: &mut Random) {
        self.log(|| format!("the operator restores slot {} at {nodes:?}", backup.slot));
        let create = |node: &usize| {
            let options = LogOptions {
                directory: PathBuf::new(),
                medium: self.shape.profile.kind,
                node: node_id(*node),
                segment_bytes: self.shape.segment_bytes,
            };
            NewLog::create_on(self.replicas[*node].medium.clone(), options)
        };
        let random = RefCell::new(random);
        let word = || random.borrow_mut().word() | 1;
        match restore_into(&backup.file[..], nodes.iter().map(create), word) {
            Ok(restored) if restored.slot == backup.slot => {}
            other => self.fail(format!(
                "restore: unexpected result for the backup of slot {}: {other:?}",
                backup.slot
            )),
        }
    }

    /// Sets the old cluster aside. The new one has empty disks, and inherits up to slot `kept`.
    fn begin_successor(&mut self, kept: Slot) {
        let empty = |old: &Replica| Replica {
            wall_off_ms: old.wall_off_ms,
            clock_jumped: old.clock_jumped,
            idle: true,
            ..Replica::new(old.index, &self.shape)
        };
        let empty = self.replicas.iter().map(empty).collect();
        let mut replicas = std::mem::replace(&mut self.replicas, empty);
        replicas.iter_mut().for_each(|replica| replica.is_former = true);
        let checks = std::mem::take(&mut self.checks);
        let ledger = std::mem::take(&mut self.ledger);
        let former = self.former.get_or_insert(Former { replicas, checks, ledger });

        self.checks = former.checks.inherited_through(kept);
        self.ledger = Arc::new(Mutex::new(former.ledger.lock().inherited_through(kept.0)));
        self.clients.begin_history();
        self.operator.abandon_request();
        self.init_requests = InitRequests::new(Random::new(self.random.word()));
        self.ended.fill(true);
    }

    /// Runs some old replicas for a while. Each takes the place of its successor, which is stopped
    /// meanwhile.
    fn meet_former_replicas(&mut self, random: &mut Random) {
        let Some(former) = self.former.as_ref().filter(|_| self.violation.is_none()) else {
            return;
        };
        let core = self.core.clone();
        let stays = random.pick(&core);
        let is_returning = |old: &&Replica| old.index != stays && old.medium.has_cluster();
        let mut nodes: Vec<usize> =
            former.replicas.iter().filter(is_returning).map(|old| old.index).collect();
        nodes.retain(|_| random.percent(70));
        if nodes.is_empty() || self.shape.profile.kind == StorageBackend::Memory {
            return;
        }

        self.log(|| format!("the old replicas {nodes:?} return"));
        self.exchange_with_former(&nodes);
        let all: Vec<usize> = (0..self.shape.nodes).collect();
        for &node in &nodes {
            self.replicas[node].is_gone = false;
            self.replicas[node].contacts = Some(all.clone());
        }
        self.heal(all.into_iter().filter(|it| nodes.contains(it) || core.contains(it)).collect());
        let writer = self.clients.add(stays);
        let until = self.now + 3 * self.shape.election_max;
        while self.now < until && self.violation.is_none() {
            self.keep_writing(writer);
            self.run_until(self.now + 20 * MS);
        }

        self.exchange_with_former(&nodes);
        self.heal(core);
        self.remedies.insert(Remedy::RefuseOldReplicas);
    }

    fn exchange_with_former(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.crash(node, Survival::Everything);
            if let Some(former) = &mut self.former {
                std::mem::swap(&mut self.replicas[node], &mut former.replicas[node]);
            }
        }
    }

    /// Checks an old replica after its turn, against the old cluster.
    pub(crate) fn observe_former(&mut self, node: usize) {
        let Some(former) = &mut self.former else { return };
        let replica = &mut self.replicas[node];
        let Some(mut seen) = replica.process.as_ref().map(|process| process.seen) else { return };
        let Some(subject) = replica.subject_of_any_cluster() else { return };
        former.checks.note_vote(&subject, &mut seen);
        let checked = former.checks.after_turn(&subject, &mut seen, &self.shape);
        let violation = former.ledger.lock().violation.clone().or(checked.err());
        if let Some(process) = &mut replica.process {
            process.seen = seen;
        }
        if let Some(what) = violation {
            self.fail(format!("{what} (replica {} of the old cluster)", node + 1));
        }
    }

    fn check_successor(&mut self) {
        wait_for_convergence(self);
        if self.ledger.lock().is_entry_due() {
            self.fail("N9: no state machine has entered the new cluster".into());
        }
    }
}
