//! A simulated host, which has one disk per shard and, while it is running, a process.

use super::{Event, HOSTS, World};
use crate::checks::{self, Seen, Subject};
use crate::machine::SimMachine;
use crate::medium::{SimMedium, Survival};
use crate::process::{Replica, options};
use crate::shape::{MS, Shape};
use crate::spy::Spy;
use crate::trace::describe;
use crate::transport::SimTransport;
use parking_lot::Mutex;
use quorate_consensus::Incarnation;
use quorate_pmem_log::{StorageBackend, SyncSteps};
use quorate_replica::threads::{Hosted, Replicas};
use quorate_replica::{CheckpointSteps, Handle, Node};
use quorate_shards::links::{Multiplexer, ShardId};
use quorate_shards::scheduler::{Control, Scheduler};
use quorate_transport::{Transport, Wake};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Host {
    /// By shard: its disk. All have the clock of the host, and none has a process of its own.
    replicas: Vec<Replica>,
    process: Option<Process>,
    /// Time of its next turn; the maximum if none is scheduled.
    turn_at: u64,
    pub(super) paused_until: u64,
}

struct Process {
    scheduler: Scheduler,
    control: Control,
    /// By shard: the replica that was opened last.
    opened: BTreeMap<usize, Opened>,
    /// A task that lasts across turns, and its end.
    slow_task: Option<(<Scheduler as Replicas>::Task, u64)>,
}

struct Opened {
    /// The shard's init request, which is cancelled when dropped. The other hosts keep their disks,
    /// so retrying it must not change anything.
    _init: quorate_replica::Pending<quorate_replica::Initialized>,
    handle: Handle,
    waker: Arc<dyn Wake>,
    syncs: SyncSteps,
    checkpoints: CheckpointSteps,
    /// Whether a step of these two is scheduled.
    is_working: bool,
    is_closed: bool,
    /// Unique number of this run of the replica.
    epoch: u64,
    seen: Seen,
    /// Its last line in the trace.
    logged: String,
}

fn id(shard: usize) -> ShardId {
    ShardId(shard as u16)
}

impl Host {
    pub(super) fn new(index: usize, shards: usize, shape: &Shape) -> Self {
        let replicas = (0..shards).map(|_| Replica::new(index, shape)).collect();
        Self { replicas, process: None, turn_at: u64::MAX, paused_until: 0 }
    }

    /// Replaces the disks of a host that does not run.
    pub(super) fn wipe(&mut self, shape: &Shape) {
        self.replicas.iter_mut().for_each(|replica| replica.medium = SimMedium::new(shape.profile));
    }

    pub(super) fn handle(&self, shard: usize) -> Option<&Handle> {
        Some(&self.process.as_ref()?.opened.get(&shard)?.handle)
    }

    /// The shard whose task lasts across turns.
    pub(super) fn executing_shard(&self) -> Option<usize> {
        let ((shard, ..), _) = self.process.as_ref()?.slow_task.as_ref()?;
        Some(shard.0.into())
    }

    fn node(&self, shard: usize) -> Option<&Node> {
        self.process.as_ref()?.scheduler.node(id(shard))
    }
}

impl World {
    /// Starts the process of a host, if none runs. It opens its shards one by one.
    pub(super) fn start(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            return;
        }
        self.log(|| format!("host {host} starts"));
        let peers: Vec<usize> = (0..HOSTS).filter(|peer| *peer != host).collect();
        self.net.lock().start(host, &peers);

        // No host crashes in the middle of a turn, so the spy watches a disk that never fails.
        let spy = Arc::new(Mutex::new(Spy::new(SimMedium::new(self.shape.profile))));
        let transport = SimTransport::new(Arc::clone(&self.net), spy, host);
        let multiplexer = Multiplexer::new(Box::new(transport), self.random.word());
        let (scheduler, control) = Scheduler::new(multiplexer);
        let process = Process { scheduler, control, opened: BTreeMap::new(), slow_task: None };
        self.hosts[host].process = Some(process);

        for shard in 0..self.shards.len() {
            self.schedule_in(10 * MS, Event::Open(host, shard));
        }
    }

    pub(super) fn crash(&mut self, host: usize) {
        self.net.lock().stop(host);
        let survival = self.random.pick(&[Survival::Everything, Survival::Subset]);
        for replica in &mut self.hosts[host].replicas {
            // The destructors of the replicas must not reach the disks of the next process.
            replica.medium.control().kill();
            replica.medium = replica.medium.after_crash(survival, &mut self.random);
        }
        self.hosts[host].process = None;
    }

    pub(super) fn open(&mut self, host: usize, shard: usize) -> Result<(), String> {
        let epoch = self.next_serial();
        let Host { replicas, process: Some(process), .. } = &mut self.hosts[host] else {
            return Ok(());
        };
        let Ok(transport) = process.control.open(id(shard)) else {
            // The shard runs, or is still stopping.
            if process.opened[&shard].is_closed {
                self.schedule_in(10 * MS, Event::Open(host, shard));
            }
            return Ok(());
        };

        let replica = &mut replicas[shard];
        if self.shape.profile.kind == StorageBackend::Memory {
            replica.medium = SimMedium::new(self.shape.profile);
        }
        let mut syncs = SyncSteps::default();
        syncs.buggify = self.buggify.clone();
        let fresh = Incarnation(self.random.word());
        let (log, recovered) =
            checks::open(Arc::clone(&replica.medium), host, &self.shape, fresh, &syncs)
                .map_err(|error| format!("shard {shard} cannot open its log: {error}"))?;
        replica.incarnation = Some(recovered.identity.incarnation);

        let seen = Seen::at_start(recovered.promised);
        let waker = transport.waker();
        let options = options(replica, &self.shape, self.random.word(), &self.buggify);
        let machine = SimMachine::new(epoch, Arc::clone(&self.shards[shard].ledger), None);
        let node = Node::new(options, Box::new(transport), log, recovered, Box::new(machine))
            .map_err(|error| format!("shard {shard} cannot start: {error}"))?;
        let opened = Opened {
            handle: node.handle(),
            _init: node.handle().init_with(Duration::ZERO, Duration::MAX),
            waker,
            syncs,
            checkpoints: node.checkpoint_steps(),
            is_working: false,
            is_closed: false,
            epoch,
            seen,
            logged: String::new(),
        };
        process.opened.insert(shard, opened);
        process.control.run(id(shard), Hosted::stepped(node));

        self.log(|| format!("host {host} opens shard {shard}"));
        self.wake(host);
        Ok(())
    }

    pub(super) fn close(&mut self, host: usize, shard: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let Some(opened) = process.opened.get_mut(&shard) else { return };
        opened.is_closed = true;
        process.control.stop_shard(id(shard));
        self.wake(host);
    }

    /// Schedules a turn of the host. That turn visits only the shards that were woken.
    pub(super) fn wake(&mut self, host: usize) {
        let wait = self.random.exponential(self.shape.turn_mean);
        self.turn_by(host, self.now + wait);
    }

    fn turn_by(&mut self, host: usize, at: u64) {
        let at = at.max(self.now + 1).max(self.hosts[host].paused_until);
        if at < self.hosts[host].turn_at {
            self.hosts[host].turn_at = at;
            self.schedule(at, Event::Turn(host));
        }
    }

    /// Runs a turn as the main thread does, or as the standby thread does during a slow task.
    pub(super) fn turn(&mut self, host: usize) -> Result<(), String> {
        let Host { replicas, process, turn_at, paused_until } = &mut self.hosts[host];
        if *turn_at != self.now {
            return Ok(());
        }
        *turn_at = u64::MAX;
        let Some(Process { scheduler, slow_task, .. }) = process else { return Ok(()) };
        if self.now < *paused_until {
            self.wake(host);
            return Ok(());
        }

        let rate = self.shape.rates[host];
        let mut busy = false;
        if let Some((mut task, _)) = slow_task.take_if(|(_, end)| *end <= self.now) {
            Scheduler::run(&mut task);
            scheduler.complete(task);
            busy = true;
        } else {
            busy |= scheduler.begin_turn(replicas[0].clock(self.now, rate));
        }

        // The time of a turn may end after any task.
        while slow_task.is_none()
            && let Some(mut task) = scheduler.next_task()
        {
            if self.random.chance(self.shape.slow_task_chance) {
                // The standby thread finds this turn unfinished.
                *slow_task = Some((task, self.now + self.random.exponential(100 * MS)));
                self.wake(host);
                return self.observe(host);
            }
            Scheduler::run(&mut task);
            scheduler.complete(task);
            busy = true;
            if self.random.percent(30) {
                break;
            }
        }

        let turn = scheduler.end_turn(busy);
        let task_end = slow_task.as_ref().map_or(u64::MAX, |(_, end)| *end);
        let next = replicas[0].world_time(turn.next, rate).min(task_end);
        if turn.busy || scheduler.has_ready_shards() {
            self.wake(host);
        } else {
            self.turn_by(host, next);
        }
        self.observe(host)
    }

    /// Checks all shards of a host after its turn, and schedules their background work.
    fn observe(&mut self, host: usize) -> Result<(), String> {
        for shard in 0..self.shards.len() {
            self.check(host, shard)
                .map_err(|what| format!("{what} (host {host}, shard {shard})"))?;
            self.schedule_work(host, shard);
            if self.trace.is_some() {
                self.log_change(host, shard);
            }
        }
        Ok(())
    }

    fn check(&mut self, host: usize, shard: usize) -> Result<(), String> {
        let common = &mut self.shards[shard];
        let ledger = common.ledger.lock();
        if let Some(violation) = &ledger.violation {
            return Err(violation.clone());
        }
        common.client.poll(&ledger)?;

        let Host { replicas, process: Some(process), .. } = &mut self.hosts[host] else {
            return Ok(());
        };
        let Some(opened) = process.opened.get_mut(&shard) else { return Ok(()) };
        if opened.handle.is_stopped() && !opened.is_closed {
            // The scheduler catches a replica's panic, so this is how we see it.
            return Err("panic: the shard stopped without being closed".into());
        }

        let Some(node) = process.scheduler.node(id(shard)) else { return Ok(()) };
        let Some(core) = node.core() else { return Ok(()) };
        let member = replicas[shard].member();
        let subject = Subject {
            stored_slot: quorate_consensus::Slot::ZERO,
            node: host,
            member,
            epoch: opened.epoch,
            digest: node.digest(),
            core,
        };
        common.checks.note_vote(&subject, &mut opened.seen);
        common.checks.after_turn(&subject, &mut opened.seen, &self.shape)
    }

    fn schedule_work(&mut self, host: usize, shard: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let Some(opened) = process.opened.get_mut(&shard) else { return };
        let is_due = opened.syncs.is_due() || opened.checkpoints.is_due();
        if is_due && !opened.is_working && !opened.handle.is_stopped() {
            opened.is_working = true;
            self.schedule_in(self.shape.sync_mean, Event::Work(host, shard));
        }
    }

    pub(super) fn work(&mut self, host: usize, shard: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let Some(opened) = process.opened.get_mut(&shard) else { return };
        if opened.handle.is_stopped() {
            return;
        }

        opened.is_working = false;
        if opened.syncs.is_due() {
            opened.syncs.step();
        } else if opened.checkpoints.is_due() {
            opened.checkpoints.step();
        }
        opened.waker.wake();
        self.wake(host);
    }

    /// Whether all replicas of a shard are quiescent, and have applied all that is committed.
    pub(super) fn is_settled(&self, shard: usize) -> bool {
        let committed = self.shards[shard].checks.committed;
        self.hosts.iter().all(|host| {
            let core = host.node(shard).and_then(Node::core);
            core.is_some_and(|core| core.is_quiescent() && core.applied_slot().0 == committed)
        })
    }

    /// Adds the state of all channels and replicas to the trace.
    pub(super) fn log_states(&mut self) {
        let mut lines = self.net.lock().describe();
        for shard in 0..self.shards.len() {
            let nodes = self.hosts.iter().filter_map(|host| host.node(shard));
            lines.extend(nodes.map(|node| format!("shard {shard}: {}", describe(node))));
        }
        for line in lines {
            self.log(|| line);
        }
    }

    fn log_change(&mut self, host: usize, shard: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let Some(opened) = process.opened.get_mut(&shard) else { return };
        let Some(core) = process.scheduler.node(id(shard)).and_then(Node::core) else { return };
        let line = format!(
            "host {host}, shard {shard}: {:?}, promised {}, commit {}, applied {}, quiescent {}",
            core.role(),
            core.promised(),
            core.commit_slot(),
            core.applied_slot(),
            core.is_quiescent()
        );
        if line != opened.logged {
            opened.logged.clone_from(&line);
            self.log(|| line);
        }
    }
}
