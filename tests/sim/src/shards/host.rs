//! A simulated host, which has one disk per shard and, while it is running, a process.

use super::{Event, HOSTS, World};
use crate::budget::node_id;
use crate::checks::{self, Seen, Subject};
use crate::machine::SimMachine;
use crate::medium::{SimMedium, Survival};
use crate::process::{Replica, options};
use crate::shape::{MS, Shape};
use crate::spy::Spy;
use crate::trace::describe;
use crate::transport::SimTransport;
use parking_lot::Mutex;
use quorate_consensus::{Address, Incarnation};
use quorate_pmem_log::{Recovered, SyncSteps};
use quorate_replica::threads::{Hosted, Replicas};
use quorate_replica::{CheckpointSteps, Handle, HostReport, Node, ShardEntry, Shards};
use quorate_shards::links::{Multiplexer, ShardId};
use quorate_shards::scheduler::{Control, Scheduler};
use quorate_transport::{Transport, Wake};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) struct Host {
    /// By shard: its disk, which holds a replica if it has `contacts`. The first one has the clock
    /// of the host, and none has a process of its own.
    pub(super) replicas: Vec<Replica>,
    process: Option<Process>,
    /// Counts its processes.
    pub(super) run: u64,
    /// Additional time of its syncs.
    pub(super) stall: u64,
    /// Time of its next turn; the maximum if none is scheduled.
    turn_at: u64,
    pub(super) paused_until: u64,
}

struct Process {
    scheduler: Scheduler,
    control: Control,
    table: Shards,
    /// By shard: the replica that was opened last.
    opened: BTreeMap<usize, Opened>,
    /// A task that lasts across turns, and its end.
    slow_task: Option<(<Scheduler as Replicas>::Task, u64)>,
}

struct Opened {
    handle: Handle,
    waker: Arc<dyn Wake>,
    syncs: SyncSteps,
    checkpoints: CheckpointSteps,
    /// Whether a step of these two is scheduled.
    is_working: bool,
    is_closed: bool,
    is_last_vote_known: bool,
    /// Unique number of this run of the replica.
    epoch: u64,
    seen: Seen,
    /// Its last line in the trace.
    logged: String,
}

pub(super) fn id(shard: usize) -> ShardId {
    ShardId(shard as u16)
}

fn address(host: usize) -> Address {
    Address { node: node_id(host), peer: format!("host-{host}:7000"), client: String::new() }
}

impl Host {
    pub(super) fn new(index: usize, shards: usize, shape: &Shape) -> Self {
        let replicas = (0..shards).map(|_| Replica::new(index, shape)).collect();
        Self { replicas, process: None, run: 0, stall: 0, turn_at: u64::MAX, paused_until: 0 }
    }

    /// Deletes a replica that does not run.
    pub(super) fn erase(&mut self, shard: usize, shape: &Shape) {
        let replica = &mut self.replicas[shard];
        replica.medium = SimMedium::new(shape.profile);
        (replica.contacts, replica.incarnation, replica.may_refuse) = (None, None, false);
        if let Some(process) = &mut self.process {
            process.opened.remove(&shard);
            process.table.entries().remove(&id(shard).0);
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Whether its admin port answers, which it does once all stored replicas are open.
    pub(super) fn is_serving(&self, now: u64) -> bool {
        let Some(process) = self.process.as_ref().filter(|_| now >= self.paused_until) else {
            return false;
        };
        let mut replicas = self.replicas.iter().enumerate();
        replicas.all(|(shard, it)| it.contacts.is_none() || process.opened.contains_key(&shard))
    }

    pub(super) fn report(&self, shard: usize, now: u64) -> Option<HostReport> {
        let process = self.process.as_ref().filter(|_| self.is_serving(now))?;
        Some(process.table.report(id(shard).0..=id(shard).0))
    }

    fn opened(&self, shard: usize) -> Option<&Opened> {
        self.process.as_ref()?.opened.get(&shard)
    }

    /// The replica of a shard, unless it was closed.
    pub(super) fn handle(&self, shard: usize) -> Option<&Handle> {
        self.opened(shard).filter(|opened| !opened.is_closed).map(|opened| &opened.handle)
    }

    pub(super) fn has_stopped(&self, shard: usize) -> bool {
        self.opened(shard).is_none_or(|opened| opened.handle.is_stopped())
    }

    /// The shard whose task lasts across turns.
    pub(super) fn executing_shard(&self) -> Option<usize> {
        let ((shard, ..), _) = self.process.as_ref()?.slow_task.as_ref()?;
        Some(shard.0.into())
    }

    pub(super) fn node(&self, shard: usize) -> Option<&Node> {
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

        // A host only crashes at the end of a turn, so the spy watches a disk that never fails.
        let spy = Arc::new(Mutex::new(Spy::new(SimMedium::new(self.shape.profile))));
        let transport = SimTransport::new(Arc::clone(&self.net), spy, host);
        let multiplexer = Multiplexer::new(Box::new(transport), self.random.word());
        let (scheduler, control) = Scheduler::new(multiplexer);
        let table = Shards::new(address(host), None);
        let process =
            Process { scheduler, control, table, opened: BTreeMap::new(), slow_task: None };
        self.hosts[host].process = Some(process);
        self.hosts[host].run += 1;

        for shard in self.held(host) {
            self.schedule_in(10 * MS, Event::Open(host, shard));
        }
    }

    /// Crashes a host, and starts it again after about `duration`.
    pub(super) fn crash(&mut self, host: usize, survival: Survival, duration: u64) {
        self.log(|| format!("host {host} crashes"));
        self.net.lock().stop(host);
        for replica in &mut self.hosts[host].replicas {
            // The destructors of the replicas must not reach the disks of the next process.
            replica.medium.control().kill();
            replica.medium = replica.medium.after_crash(survival, &mut self.random);
        }
        self.hosts[host].process = None;
        if self.is_volatile() {
            for shard in self.held(host) {
                self.mark_failed(host, shard);
                self.hosts[host].erase(shard, &self.shape);
            }
        }
        self.schedule_in(duration, Event::Start(host));
    }

    /// Opens the host's replica of a shard, if it has one that isn't running.
    pub(super) fn open(&mut self, host: usize, shard: usize) -> Result<(), String> {
        let stored = &self.hosts[host];
        if stored.replicas[shard].contacts.is_none() || stored.handle(shard).is_some() {
            return Ok(());
        }
        if !stored.has_stopped(shard) {
            self.schedule_in(10 * MS, Event::Open(host, shard));
            return Ok(());
        }
        let Err(error) = self.try_to_open(host, shard) else { return Ok(()) };
        self.log(|| format!("host {host} cannot open shard {shard}: {error}"));
        let replica = &self.hosts[host].replicas[shard];
        if replica.medium.control().excuses() {
            self.crash(host, Survival::Subset, 100 * MS);
        } else if replica.may_refuse {
            // The operator moves the directory away, as the error says.
            self.hosts[host].erase(shard, &self.shape);
        } else {
            return Err(format!("host {host} cannot open shard {shard}: {error}"));
        }
        Ok(())
    }

    fn try_to_open(&mut self, host: usize, shard: usize) -> Result<(), Box<dyn std::error::Error>> {
        let (epoch, is_volatile) = (self.next_serial(), self.is_volatile());
        let Host { replicas, process: Some(process), .. } = &mut self.hosts[host] else {
            return Ok(());
        };
        let replica = &mut replicas[shard];
        let peers = replica.known_peers(&self.shape).into_iter().map(address);
        let peers = Vec::from_iter(peers.map(|at| (at.node, at.peer)));
        let transport = process.control.open_among(id(shard), &peers)?;
        if is_volatile {
            replica.medium = SimMedium::new(self.shape.profile);
        }
        let mut syncs = SyncSteps::default();
        syncs.buggify = self.buggify.clone();
        let fresh = Incarnation(self.random.word());
        let (log, recovered) =
            checks::open(Arc::clone(&replica.medium), host, &self.shape, fresh, &syncs)?;
        replica.incarnation = Some(recovered.identity.incarnation);

        let seen = Seen::at_start(recovered.promised);
        let waker = transport.waker();
        let mut options = options(replica, &self.shape, self.random.word(), &self.buggify);
        let known = replica.known_peers(&self.shape).into_iter().chain([host]);
        options.internal.addresses = known.map(address).collect();
        options.internal.shard = Some(id(shard).0);
        let machine = SimMachine::new(epoch, Arc::clone(&self.shards[shard].ledger), None);
        let node = Node::new(options, Box::new(transport), log, recovered, Box::new(machine))?;
        let opened = Opened {
            handle: node.handle(),
            waker,
            syncs,
            checkpoints: node.checkpoint_steps(),
            is_working: false,
            is_closed: false,
            is_last_vote_known: false,
            epoch,
            seen,
            logged: String::new(),
        };
        process.opened.insert(shard, opened);
        process.table.entries().insert(id(shard).0, ShardEntry::Open(node.handle()));
        process.control.run(id(shard), Hosted::stepped(node));

        self.log(|| format!("host {host} opens shard {shard}"));
        self.wake(host);
        Ok(())
    }

    pub(super) fn close(&mut self, host: usize, shard: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let Some(opened) = process.opened.get_mut(&shard) else { return };
        if std::mem::replace(&mut opened.is_closed, true) {
            return;
        }
        process.table.entries().insert(id(shard).0, ShardEntry::Closed(opened.handle.clone()));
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
        let Host { replicas, process, turn_at, paused_until, .. } = &mut self.hosts[host];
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
        if self.hosts[host].replicas.iter().any(|replica| replica.medium.control().is_dead()) {
            self.crash(host, Survival::Subset, 30 * MS);
        }
        Ok(())
    }

    fn check(&mut self, host: usize, shard: usize) -> Result<(), String> {
        let common = &mut self.shards[shard];
        if let Some(violation) = &common.ledger.lock().violation {
            return Err(violation.clone());
        }

        let Host { replicas, process: Some(process), .. } = &mut self.hosts[host] else {
            return Ok(());
        };
        let Some(opened) = process.opened.get_mut(&shard) else { return Ok(()) };
        if opened.handle.is_stopped() && !opened.is_closed {
            // The scheduler catches a replica's panic, so this is how we see it.
            return Err("panic: the shard stopped without being closed".into());
        }

        let member = replicas[shard].member();
        // A replica may vote in the turn in which it stops. Only its disk shows that now.
        if opened.handle.is_stopped()
            && !std::mem::replace(&mut opened.is_last_vote_known, true)
            && let Some(log) = replicas[shard].medium.read_log()
        {
            let Recovered { promised, last_slot, .. } = *log.recovered();
            common.checks.members.note_promise(member, promised);
            common.checks.members.note_vote(member, (promised, last_slot));
        }

        let Some(node) = process.scheduler.node(id(shard)) else { return Ok(()) };
        let Some(core) = node.core() else { return Ok(()) };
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
            self.schedule_in(
                self.shape.sync_mean + self.hosts[host].stall,
                Event::Work(host, shard),
            );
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
        self.hosts.iter().filter(|host| host.replicas[shard].contacts.is_some()).all(|host| {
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
