//! The simulated operator replaces a cluster that has lost its majority. It uses the real `recover`
//! or `restore` code, following `docs/operating/recovery.md` and `docs/operating/backup.md`.
//!
//! The old cluster keeps its disks, ledger (the simulator's record of applied commands) and
//! invariants ([`Former`]). The new cluster starts with a copy of the ledger, truncated to what the
//! command promised to preserve. Its state machines compare their state with that ledger when they
//! enter the new cluster.
//!
//! Old replicas come back while the new ones are running. After a recovery or a restore they
//! must retire; otherwise a majority of them carries on as a second cluster. Each cluster is
//! checked against its own votes and values, so anything that leaks between them is a violation.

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
use crate::shape::{MS, Shape};
use crate::world::{World, WorldEvent};
use parking_lot::Mutex;
use quorate_consensus::trace::Trace;
use quorate_consensus::{BootstrapRecord, Incarnation, PROTOCOL_NAMED_DATA, Slot};
use quorate_pmem_log::{LogOptions, LogReader, NewLog, StorageBackend, SyncSteps};
use quorate_replica::{Durable, RecoverError, Recovery, restore_into};
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The cluster that was replaced.
pub(crate) struct Former {
    /// The old cluster's replicas. To test one against the new cluster, we swap it with its
    /// replacement.
    pub(crate) replicas: Vec<Replica>,
    pub(crate) checks: Checks,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
}

impl Former {
    /// Checks an old replica after its turn, against the old cluster.
    pub(crate) fn check_turn(
        &mut self,
        replica: &mut Replica,
        shape: &Shape,
    ) -> Result<(), String> {
        let Some(process) = &replica.process else { return Ok(()) };
        let mut seen = process.seen;
        let Some(subject) = replica.subject_of_any_cluster() else { return Ok(()) };
        self.checks.note_vote(&subject, &mut seen);
        let checked = self.checks.after_turn(&subject, &mut seen, shape);
        if let Some(process) = &mut replica.process {
            process.seen = seen;
        }
        self.ledger.lock().violation.clone().map_or(checked, Err)
    }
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

/// Stops all replicas, and creates a new cluster from the survivors, from a backup, or empty.
pub(crate) fn replace_cluster(world: &mut World, random: &mut Random) -> Replaced {
    Replacement { world, random }.run()
}

/// The operator's procedure for replacing a cluster.
struct Replacement<'a> {
    world: &'a mut World,
    /// For the operator's choices.
    random: &'a mut Random,
}

impl Replacement<'_> {
    fn run(&mut self) -> Replaced {
        let is_volatile = self.world.shape.profile.kind == StorageBackend::Memory;
        (0..self.world.shape.nodes).for_each(|node| self.world.crash(node, Survival::Everything));
        // A log in memory leaves no directory for `recover`.
        let planned = if is_volatile { None } else { self.plan_recovery() };
        let planned = match planned {
            Some(Err(RecoverError::HasQuorum)) => return Replaced::NotNeeded,
            planned => planned.and_then(Result::ok),
        };
        check_history(self.world);
        if self.world.violation.is_some() {
            return Replaced::Yes;
        }

        // The replay of `tests/proof` follows one cluster.
        self.world.steps = Trace::default();
        let backup = self.world.backups.newest.take().filter(|_| !is_volatile);
        match planned {
            Some(directories) if backup.is_none() || self.random.percent(70) => {
                self.recover(directories);
            }
            _ => self.bootstrap_again(backup),
        }
        Replaced::Yes
    }

    /// Finds directories that `recover` accepts, as an operator would by following its error
    /// messages.
    fn plan_recovery(&mut self) -> Option<Result<Directories, RecoverError>> {
        let is_usable = |it: &&Replica| !it.is_gone && it.medium.has_cluster();
        let mut survivors: Vec<usize> =
            self.world.replicas.iter().filter(is_usable).map(|it| it.index).collect();
        self.random.shuffle(&mut survivors);
        let disks = self.world.replicas.iter().map(|replica| replica.medium.copy()).collect();
        let mut directories = Directories { survivors, disks };

        // Corrupt directories come last, since the operator knows which replicas have reported
        // corruption.
        directories.survivors.sort_by_key(|node| self.world.replicas[*node].lost_data);
        let mut was_first = Vec::new();
        while let Some(&first) = directories.survivors.first() {
            was_first.push(first);
            let (unfit, what) = match directories.plan() {
                // The log cannot show that the storage of its state machine is lost.
                Ok(_) | Err(RecoverError::HasQuorum)
                    if self.world.has_durable_machines()
                        && self.world.replicas[first].lost_data =>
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
                    self.world.fail(format!("recover: {error}"));
                    break;
                }
            };
            self.world.log(|| format!("`recover` refuses replica {}: {what}", unfit + 1));
            directories.survivors.retain(|node| *node != unfit);
            // A durable state machine may have repaired its replica without a new checkpoint.
            let replica = &self.world.replicas[unfit];
            if replica.lost_data || replica.was_corrupt && self.world.has_durable_machines() {
                continue;
            }
            // An intact directory is refused only for being too far ahead of the first one.
            if !was_first.contains(&unfit) {
                directories.survivors.insert(0, unfit);
            } else {
                self.world
                    .fail(format!("recover: the intact replica {} is refused: {what}", unfit + 1));
            }
        }
        None
    }

    /// Whether every member may have lost its durable state machine's storage. In that case the
    /// logs can still form a quorum, and the replicas' status tells the operator to restore a
    /// backup.
    fn may_all_members_lack_state(&self) -> bool {
        let Some((_, current)) = self.world.checks.members.newest() else { return false };
        self.world.has_durable_machines()
            && current.members().all(|member| self.world.replicas[index_of(member.node)].lost_data)
    }

    fn recover(&mut self, mut directories: Directories) {
        let node = directories.survivors[0];
        let Some(promise) = self.carry_out(&mut directories) else { return };
        let Promise { kept, proven, remedy } = promise;
        let stored = self.backup_of_storage(node);
        let storage = self.world.replicas[node].storage.lock().clone();
        let voters = self.world.checks.members.newest().map(|(_, current)| current.voters.len());

        // A durable state machine does not apply again what it has stored.
        self.begin_successor(stored.as_ref().map_or(kept, |stored| kept.max(stored.slot)));
        self.world.ledger.lock().proven = proven.0;
        // The log has kept fewer slots than this storage holds, and continues with different
        // values. If the replica starts anyway, the inherited digests show whether that was safe.
        self.world.checks.forget_values_above(kept);
        let replica = &mut self.world.replicas[node];
        replica.medium = Arc::clone(&directories.disks[node]);
        replica.medium.control().calm();
        *replica.storage.lock() = storage;
        replica.contacts = Some((0..self.world.shape.nodes).collect());
        replica.was_corrupt = true;
        replica.may_refuse = stored.as_ref().is_some_and(|stored| stored.slot > proven);
        self.world.checks.committed =
            directories.disks[node].read_log().map_or(0, |log| log.recovered().commit_slot.0);
        self.world.heal(vec![node]);
        if self.world.replicas[node].refused {
            // As documented, the survivor refuses to start, because its storage is ahead of its
            // log.
            return self.bootstrap_again(stored);
        }
        self.world.tally.remedies.insert(remedy);
        await_service(self.world);
        self.world.recover_again(node, self.random);
        self.meet_former_replicas();

        let mut others: Vec<usize> = (0..self.world.shape.nodes).filter(|it| *it != node).collect();
        others.truncate(voters.unwrap_or(1) - 1);
        self.world.heal_all_members(&others);
        self.meet_former_replicas();
        self.check_successor();
    }

    /// Runs `recover` until it completes; the machine may fail meanwhile.
    fn carry_out(&mut self, directories: &mut Directories) -> Option<Promise> {
        let node = directories.survivors[0];
        let applied = self.world.ledger.lock().last_slot().max(self.world.checks.committed);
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
                    self.world.fail(format!("recover: cannot be repeated: {error}"));
                    return None;
                }
            };
            let (certain, last, may_lose) = (plan.certain(), plan.last(), plan.may_lose());
            self.world.log(|| {
                format!("the operator recovers {:?}: {certain} to {last}, {may_lose}", plan.here())
            });
            if !may_lose && last.0 < applied {
                self.world.fail(format!(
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
            if self.random.percent(40) {
                disk.control().kill_after(self.random.below(16));
            }
            let steps = SyncSteps::default();
            let open = |_: &LogOptions| {
                checks::open(Arc::clone(&disk), node, &self.world.shape, Incarnation(0), &steps)
            };
            match plan.carry_out_with(self.random.word() | 1, open) {
                Ok(_) => return promise,
                Err(_) if disk.control().is_dead() => {
                    directories.disks[node] = disk.after_crash(Survival::Subset, self.random);
                    self.check_interrupted(node, &directories.disks[node], last);
                }
                Err(error) => {
                    self.world.fail(format!("recover: {error}"));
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

        let fresh = Replica::new(node, &self.world.shape);
        let copy = Replica {
            medium: disk.copy(),
            lost_data: true,
            may_refuse: true,
            idle: false,
            ..fresh
        };
        let original = std::mem::replace(&mut self.world.replicas[node], copy);
        self.world.restart(node);
        if !self.world.replicas[node].refused {
            return self
                .world
                .fail(format!("N7: replica {} starts in the middle of a recovery", node + 1));
        }
        self.world.replicas[node] = original;
    }

    /// Whether the first directory is a complete cluster on its own.
    fn is_recovered(&self, directories: &Directories) -> bool {
        let survivors = directories.survivors[..1].to_vec();
        let alone = Directories { survivors, disks: directories.disks.clone() };
        matches!(alone.plan(), Err(RecoverError::HasQuorum))
    }

    /// A backup of what the durable state machine of `node` has stored.
    fn backup_of_storage(&self, node: usize) -> Option<Backup> {
        let application = self.world.clients.application.clone().map(Instance::new);
        let machine = SimMachine::new(0, Arc::default(), application);
        let mut file = Vec::new();
        let durable = Durable::new(OnDisk::new(machine, &self.world.replicas[node], 0));
        Some(Backup { slot: durable.backup(&mut file).ok()?, file })
    }

    /// Bootstraps a new cluster on empty disks, after `backup` was restored on some of them.
    fn bootstrap_again(&mut self, backup: Option<Backup>) {
        let kept = backup.as_ref().map_or(Slot::ZERO, |backup| backup.slot);
        self.begin_successor(kept);
        self.world.checks.members.forget_bootstrap();
        let members: Vec<usize> = (0..self.world.shape.initial_members).collect();
        self.world.tally.remedies.insert(if backup.is_some() {
            Remedy::Restore
        } else {
            Remedy::StartEmpty
        });

        if let Some(backup) = backup {
            let mut restored = members.clone();
            self.random.shuffle(&mut restored);
            restored.truncate(self.random.between(1, members.len() as u64) as usize);
            self.restore(&backup, &restored);
            if restored.len() < members.len() {
                // A restored replica must not join replicas that still have their old data.
                self.world.heal(restored.clone());
                self.meet_former_replicas();
                if let Some(node) =
                    restored.iter().find(|it| self.world.replicas[**it].subject().is_some())
                {
                    return self
                        .world
                        .fail(format!("N8: replica {} has joined old replicas", node + 1));
                }
            }
        }
        self.world.heal(members);
        self.world.queue.schedule(self.world.now, WorldEvent::Init);
        wait_for_convergence(self.world);
        self.meet_former_replicas();
        self.check_successor();
    }

    fn restore(&mut self, backup: &Backup, nodes: &[usize]) {
        self.world.log(|| format!("the operator restores slot {} at {nodes:?}", backup.slot));
        let create = |node: &usize| {
            let options = LogOptions {
                directory: PathBuf::new(),
                medium: self.world.shape.profile.kind,
                node: node_id(*node),
                segment_bytes: self.world.shape.segment_bytes,
            };
            NewLog::create_on(self.world.replicas[*node].medium.clone(), options)
        };
        let random = RefCell::new(&mut *self.random);
        let word = || random.borrow_mut().word() | 1;
        match restore_into(&backup.file[..], nodes.iter().map(create), word) {
            Ok(restored) if restored.slot == backup.slot => {}
            other => self.world.fail(format!(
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
            ..Replica::new(old.index, &self.world.shape)
        };
        let empty = self.world.replicas.iter().map(empty).collect();
        let mut replicas = std::mem::replace(&mut self.world.replicas, empty);
        replicas.iter_mut().for_each(|replica| replica.is_former = true);
        let checks = std::mem::take(&mut self.world.checks);
        let ledger = std::mem::take(&mut self.world.ledger);
        let former = self.world.former.get_or_insert(Former { replicas, checks, ledger });

        self.world.checks = former.checks.inherited_through(kept);
        self.world.ledger = Arc::new(Mutex::new(former.ledger.lock().inherited_through(kept.0)));
        self.world.clients.begin_history();
        self.world.operator.abandon_request();
        self.world.init_requests = InitRequests::new(Random::new(self.world.random.word()));
        self.world.faults.abandon_all();
    }

    /// Runs some old replicas for a while. Each takes the place of its successor, which is stopped
    /// meanwhile.
    fn meet_former_replicas(&mut self) {
        let Some(former) = self.world.former.as_ref().filter(|_| self.world.violation.is_none())
        else {
            return;
        };
        let core = self.world.core.clone();
        let stays = self.random.pick(&core);
        let is_returning = |old: &&Replica| old.index != stays && old.medium.has_cluster();
        let mut nodes: Vec<usize> =
            former.replicas.iter().filter(is_returning).map(|old| old.index).collect();
        nodes.retain(|_| self.random.percent(70));
        if nodes.is_empty() || self.world.shape.profile.kind == StorageBackend::Memory {
            return;
        }

        self.world.log(|| format!("the old replicas {nodes:?} return"));
        self.exchange_with_former(&nodes);
        let all: Vec<usize> = (0..self.world.shape.nodes).collect();
        for &node in &nodes {
            self.world.replicas[node].is_gone = false;
            self.world.replicas[node].contacts = Some(all.clone());
        }
        self.world
            .heal(all.into_iter().filter(|it| nodes.contains(it) || core.contains(it)).collect());
        let writer = self.world.clients.add(stays);
        let until = self.world.now + 3 * self.world.shape.election_max;
        while self.world.now < until && self.world.violation.is_none() {
            self.world.keep_writing(writer);
            self.world.run_until(self.world.now + 20 * MS);
        }

        self.await_retirement(&nodes, stays);

        self.exchange_with_former(&nodes);
        self.world.heal(core);
        self.world.tally.remedies.insert(Remedy::RefuseOldReplicas);
    }

    /// Checks that each old replica with the member `successor` retires, if that was recovered or
    /// restored from the old cluster (rule N11).
    fn await_retirement(&mut self, nodes: &[usize], successor: usize) {
        let Some(new) = self.world.replicas[successor].subject() else { return };
        // The record of an older protocol version has no room for a backup's source.
        let names_source = new.core.configurations().latest().protocol >= PROTOCOL_NAMED_DATA
            && self.world.shape.named.as_ref().is_none_or(|it| it.old_protocol.is_none());
        let remedies = &self.world.tally.remedies;
        let is_empty = remedies.contains(&Remedy::StartEmpty);
        if is_empty || remedies.contains(&Remedy::Restore) && !names_source {
            return;
        }
        let is_due = |world: &World, node: usize| {
            let Some(old) = world.replicas[node].subject_of_any_cluster() else { return false };
            old.core.configurations().latest().names(node_id(successor))
                && !world.replicas[node].has_retired()
                && world.replicas[successor].process.is_some()
        };
        let deadline = self.world.now + 10_000 * MS;
        while self.world.violation.is_none()
            && let Some(node) = nodes.iter().find(|node| is_due(self.world, **node))
        {
            if self.world.now >= deadline {
                return self.world.fail(format!("N11: old replica {} does not retire", node + 1));
            }
            self.world.run_until(self.world.now + 20 * MS);
        }
    }

    fn exchange_with_former(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.world.crash(node, Survival::Everything);
            if let Some(former) = &mut self.world.former {
                std::mem::swap(&mut self.world.replicas[node], &mut former.replicas[node]);
            }
        }
    }

    fn check_successor(&mut self) {
        wait_for_convergence(self.world);
        if self.world.ledger.lock().is_entry_due() {
            self.world.fail("N9: no state machine has entered the new cluster".into());
        }
    }
}
