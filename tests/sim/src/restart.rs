//! Starts a process on an existing disk, and compares the recovered state with what the previous
//! process sent.

use crate::application::Instance;
use crate::checks;
use crate::coverage::Scenario;
use crate::front_end::FrontEnd;
use crate::machine::{Resolving, SimMachine};
use crate::medium::Survival;
use crate::process::{Process, options};
use crate::random::{Random, Stream};
use crate::service::{LogFollower, OnDisk};
use crate::shape::MS;
use crate::spy::Spy;
use crate::tasks::Tasks;
use crate::transport::SimTransport;
use crate::world::{World, WorldEvent};
use parking_lot::Mutex;
use quorate_consensus::{Incarnation, Member, Slot};
use quorate_pmem_log::{End, Identity, Recovered, StorageBackend, SyncSteps};
use quorate_replica::{AnyStateMachine, Durable, Node, NodeError};
use std::sync::Arc;

impl World {
    /// Starts a process at `node`, if none runs.
    pub(crate) fn restart(&mut self, node: usize) {
        let replica = &self.replicas[node];
        if replica.process.is_some() || replica.refused || replica.idle || replica.is_gone {
            return;
        }

        let mut steps = SyncSteps::default();
        steps.buggify = self.buggify.clone();
        let fresh = Incarnation(self.random.word());
        let medium = Arc::clone(&self.replicas[node].medium);

        if let Some((operations, times)) = self.replicas[node].recovery_crashes.take() {
            medium.control().kill_after(operations);
            let again = times.checked_sub(1).filter(|left| *left > 0);
            self.replicas[node].recovery_crashes = again.map(|left| (operations, left));
        }

        let opened = checks::open(Arc::clone(&medium), node, &self.shape, fresh, &steps);
        let (log, recovered) = match opened {
            Ok(opened) => opened,
            // The disk failed again during recovery, or is full: the operator tries again.
            Err(_) if medium.control().excuses() => {
                if medium.control().is_dead() {
                    self.coverage.observe(Scenario::CrashDuringRecovery);
                }
                if let Some(scenario) = medium.control().crash_scenario() {
                    self.coverage.inject(scenario);
                    self.replicas[node].crash_scenarios.push(scenario);
                }
                let again = medium.after_crash(Survival::Subset, &mut self.random);
                again.control().set_full(medium.control().is_full());
                self.replicas[node].medium = again;
                return self.queue.schedule(self.now + 100 * MS, WorldEvent::Restart(node));
            }
            Err(error) if self.replicas[node].may_refuse => {
                self.log(|| format!("replica {} refuses to start: {error}", node + 1));
                self.replicas[node].refused = true;
                return;
            }
            Err(error) => {
                return self.fail(format!("replica {} cannot open its log: {error}", node + 1));
            }
        };

        // The process restarted before a planned crash.
        medium.control().cancel_crash();
        if self.is_disk_checked(node) {
            let (sent, vote) = self.replicas[node].sent;
            let sent = checks::Sent { promised: sent, vote };
            let was_corrupt = self.replicas[node].was_corrupt;
            let checked = self.checks.recovered(medium.copy(), &log, &recovered, sent, was_corrupt);
            if let Err(what) = checked {
                return self.fail(format!("{what} (replica {}, restarted)", node + 1));
            }
        }

        self.note_recovery(node, &recovered);
        let first = recovered.first_slot;
        let last = recovered.last_slot;
        self.start(node, log, recovered, steps, first, last);
    }

    /// Whether `node`'s disk must hold everything that its replica has sent, and only correct
    /// state.
    pub(crate) fn is_disk_checked(&self, node: usize) -> bool {
        let replica = &self.replicas[node];
        !replica.lost_data && !replica.is_former && self.checks.corrupted != Some(node)
    }

    /// Counts the scenarios of the last crash as observed, if the disk returned some data.
    fn note_recovery(&mut self, node: usize, recovered: &Recovered) {
        let replica = &mut self.replicas[node];
        // This applies even if the log did not detect the loss.
        replica.corrupted = replica.lost_data.then_some(replica.sent.1);

        let corrupted = !recovered.corrupted.is_empty();
        if replica.crashes >= 3 && !replica.crash_scenarios.is_empty() {
            self.coverage.observe(Scenario::CrashLoop);
        }

        for scenario in std::mem::take(&mut replica.crash_scenarios) {
            let seen = match scenario {
                Scenario::BitFlip | Scenario::LostWrite | Scenario::MisdirectedWrite => corrupted,
                Scenario::FileTruncated
                | Scenario::FileMissing
                | Scenario::FileEmpty
                | Scenario::FilesSwapped
                | Scenario::FileRolledBack => corrupted,
                // Observed when the checkpoint is read: see `note_checkpoints`.
                Scenario::CorruptCheckpoint => false,
                Scenario::DiskReplaced => recovered.last_slot == Slot::ZERO,
                _ => recovered.last_slot > Slot::ZERO,
            };
            if seen {
                self.coverage.observe(scenario);
            }
        }

        if let End::TornTail { bytes } = recovered.end {
            self.coverage.inject_and_observe(Scenario::TornTail);
            if bytes > 512 {
                self.coverage.inject_and_observe(Scenario::MultiSectorTornTail);
            }
        }
    }

    /// Records the readable entries of a log: the steps of earlier processes that have survived.
    fn record_disk(&self, log: &quorate_pmem_log::Log, recovered: &Recovered) {
        if !self.steps.is_on() {
            return;
        }
        let Identity { node, incarnation, .. } = recovered.identity;
        let steps = self.steps.of(Member { node, incarnation });
        let mut next = recovered.first_slot;
        while next <= recovered.last_slot {
            let mut entries = Vec::new();
            // Corrupt slots are skipped.
            let _ = log.read(next, 1 << 20, &mut entries);
            entries.iter().for_each(|entry| steps.on_disk(entry));
            next = entries.last().map_or(next, |entry| entry.slot).next();
        }
    }

    /// Whether the application under test is a user's.
    pub(crate) fn has_foreign_machine(&self) -> bool {
        self.clients.application.is_some() && !self.shape.with_store
    }

    /// Whether the state machines have disks of their own.
    pub(crate) fn has_durable_machines(&self) -> bool {
        let is_volatile = self.shape.profile.kind == StorageBackend::Memory;
        self.shape.is_service && !is_volatile && !self.has_foreign_machine()
    }

    fn with_storage(
        &self,
        node: usize,
        machine: SimMachine,
        epoch: u64,
    ) -> Box<dyn AnyStateMachine> {
        if !self.has_durable_machines() {
            return Box::new(Resolving(machine));
        }
        Box::new(Durable::new(OnDisk::new(machine, &self.replicas[node], epoch)))
    }

    fn start(
        &mut self,
        node: usize,
        log: quorate_pmem_log::Log,
        recovered: Recovered,
        steps: SyncSteps,
        first: Slot,
        last: Slot,
    ) {
        self.replicas[node].incarnation = Some(recovered.identity.incarnation);
        let peers = self.replicas[node].known_peers(&self.shape);
        self.with_net(|net| {
            net.start(node, &peers);
        });

        let spy = Arc::new(Mutex::new(Spy::new(Arc::clone(&self.replicas[node].medium))));
        let transport = SimTransport::new(Arc::clone(&self.net), Arc::clone(&spy), node);

        let epoch = self.next_epoch();
        let application = self.clients.application.clone().map(Instance::new);
        // A new cluster starts at the newest version, which would leave nothing to roll out.
        let is_created = self.checks.members.newest().is_some() || self.former.is_some();
        let has_rollout = self.shape.runs_upgrades() && is_created;
        let release = self.upgrades.draw_release(node, has_rollout);
        let former = self.former.as_ref().filter(|_| self.replicas[node].is_former);
        let ledger = former.map_or(&self.ledger, |former| &former.ledger);
        let is_copy = self.replicas[node].is_copy;
        let ledger = if is_copy { Arc::default() } else { Arc::clone(ledger) };
        let machine = SimMachine::new(epoch, ledger, application)
            .with_release(release)
            .with_effects(self.shape.named.is_some() && !self.has_foreign_machine());
        let machine: Box<dyn AnyStateMachine> = match &mut self.machines {
            Some(machines) => machines(node),
            None => self.with_storage(node, machine, epoch),
        };
        let mut options =
            options(&self.replicas[node], &self.shape, self.random.word(), &self.buggify);
        let old_protocol = self.shape.named.as_ref().and_then(|named| named.old_protocol);
        if let Some(old) = self.upgrades.limit_protocol(node, old_protocol) {
            options.protocol = old;
        }
        if !is_copy {
            options.internal.trace = self.steps.clone();
            self.record_disk(&log, &recovered);
        }

        let restored = recovered.promised;
        let made = Node::new(options, Box::new(transport), log, recovered, machine);
        let medium = Arc::clone(&self.replicas[node].medium);
        let product = match made {
            Ok(product) => product,
            // The disk failed again while the checkpoints were opened.
            Err(_) if medium.control().excuses() => {
                self.with_net(|net| net.stop(node));
                let again = medium.after_crash(Survival::Subset, &mut self.random);
                again.control().set_full(medium.control().is_full());
                self.replicas[node].medium = again;
                return self.queue.schedule(self.now + 100 * MS, WorldEvent::Restart(node));
            }
            Err(NodeError::UnsupportedVersion(error)) => {
                self.with_net(|net| net.stop(node));
                return self.on_release_refused(node, error);
            }
            Err(error) if self.replicas[node].may_refuse => {
                self.with_net(|net| net.stop(node));
                self.log(|| format!("replica {} refuses to start: {error}", node + 1));
                self.replicas[node].refused = true;
                return;
            }
            Err(error) => return self.fail(format!("replica {} cannot start: {error}", node + 1)),
        };

        self.init_requests.note_start(&mut self.replicas[node], product.cluster());
        let handle = product.handle();
        let started_at = self.now;
        let seen = checks::Seen::at_start(restored);
        let checkpoints = product.checkpoint_steps();
        let process = Process {
            node: product,
            handle,
            front_end: FrontEnd::default(),
            steps,
            syncing: false,
            sync_nanos: 0,
            checkpoints,
            checkpointing: false,
            spy,
            epoch,
            started_at,
            stop_requested_at: None,
            restored,
            seen,
            log_follower: LogFollower::default(),
            tasks: Tasks::new(Random::split(self.shape.slow_tasks_seed, Stream::Numbered(epoch))),
        };

        self.replicas[node].process = Some(process);
        self.replicas[node].step_at = u64::MAX;
        self.log(|| format!("replica {} starts with slots {first} to {last}", node + 1));
        self.wake(node);
    }
}
