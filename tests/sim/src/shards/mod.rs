//! Simulates four hosts with many shards. The real scheduler and multiplexer sit between real
//! replicas and the simulated network.
//!
//! In the safety phase, an operator creates, moves, deletes and restores shards (`operator.rs`),
//! while hosts, links and disks fail (`faults.rs`) and tasks span several turns. Each shard has its
//! own invariant checks (`checks.rs`) and its own client (`client.rs`). Then all faults are healed.
//! Every call must succeed, every replica of every shard must acknowledge a write, and each shard's
//! replicas must reach the same slot and become quiescent.
//!
//! A shard runs only when the scheduler is told to run it, so a lost wake-up stalls the run.
//!
//! # Why this has its own world
//!
//! The main simulation has one log per process and steps each replica itself, which does not fit
//! shards.

mod client;
mod faults;
mod host;
mod keeper;
mod operator;

use crate::application::attempt;
use crate::budget::node_id;
use crate::checks::Checks;
use crate::machine::Ledger;
use crate::network::{Net, NetEvent};
use crate::random::{Probability, Random, Stream, mix, per_mille};
use crate::run::Outcome;
use crate::shape::{MS, Shape};
use crate::transport::SharedNet;
use crate::world::EVENTS_MAX;
use client::Client;
use host::Host;
use operator::Operator;
use parking_lot::Mutex;
use quorate::hosting::Goal;
use quorate_consensus::Buggify;
use quorate_pmem_log::StorageBackend;
use std::collections::BTreeMap;
use std::sync::Arc;

const HOSTS: usize = 4;
/// Timeout for each condition of the liveness phase. It is shorter than a quiescent replica's
/// timer, which would otherwise hide a lost wake-up.
const LIVENESS_NANOS: u64 = 30_000 * MS;

/// Draws the options of the replicas, the network and the disks.
pub(crate) fn draw_shape(seed: u64) -> Shape {
    let random = &mut Random::split(seed, Stream::Shards);
    let mut shape = Shape::draw(seed);
    shape.nodes = HOSTS;
    shape.initial_members = HOSTS;
    shape.members = None;
    shape.rates = (0..HOSTS).map(|_| random.pick(&shape.rates)).collect();
    shape.skews_ms = (0..HOSTS).map(|_| random.exponential(500)).collect();
    shape.quiesce_after_heartbeats = random.pick(&[1, 2, 2, 8]);
    shape.slow_task_chance = per_mille(random.pick(&[0, 2, 20]));

    // A link lands one write at a time, and must have time for the heartbeats of all shards.
    shape.net.landing_mean = shape.net.landing_mean.min(10_000);
    // More requests or losses, for each of 20 shards, would make single runs last a minute.
    shape.think_mean = shape.think_mean.max(5 * MS);
    shape.net.loss_chance = shape.net.loss_chance.min(per_mille(1));
    // The multiplexer relies on contract TC1. Only replicas tolerate these violations of it, as
    // `docs/reference/guarantees.md` states.
    shape.net.duplicate_chance = Probability::NEVER;
    shape.net.corruption_chance = Probability::NEVER;
    shape
}

/// Runs `seed`.
pub(crate) fn run(seed: u64, shape: Shape, trace: bool) -> Outcome {
    let mut world = World::new(seed, shape, trace);
    let result = attempt(|| world.run()).unwrap_or_else(|panic| Err(format!("panic: {panic}")));
    if trace && result.is_err() {
        world.log_states();
    }

    let net = world.net.lock();
    let shards = || world.shards.iter();
    Outcome {
        seed,
        violation: result.err(),
        hash: mix(net.hash ^ world.events),
        events: world.events,
        nanos: world.now,
        commits: world.past_commits + shards().map(|shard| shard.checks.committed).sum::<u64>(),
        leaderships: shards().map(|shard| shard.checks.leaderships()).sum(),
        checked: shards().map(|shard| shard.client.checked).sum(),
        faults: world.faults,
        coverage: net.coverage.clone(),
        trace: world.trace.take().unwrap_or_default(),
        ..Outcome::default()
    }
}

/// A scheduled event. Numbers are the indices of a host and, after it, of a shard.
#[derive(Debug)]
enum Event {
    Net(NetEvent),
    Turn(usize),
    /// The sync thread and the checkpoint worker of a replica finish a step.
    Work(usize, usize),
    Request,
    Intend,
    Operate,
    Fault,
    Mend(usize, usize),
    Start(usize),
    Open(usize, usize),
    Unblock(usize, usize),
}

/// What the replicas of a shard have in common.
#[derive(Default)]
struct Shard {
    checks: Checks,
    ledger: Arc<Mutex<Ledger>>,
    client: Client,
    operator: Operator,
}

struct World {
    shape: Shape,
    now: u64,
    events: u64,
    faults: u64,
    net: SharedNet,
    hosts: Vec<Host>,
    /// The slots of the shards that have been deleted.
    past_commits: u64,
    /// The chance that the operator's command crashes at any one step.
    call_crash_chance: Probability,
    shards: Vec<Shard>,
    random: Random,
    buggify: Buggify,
    /// By time, then by the order in which they were scheduled.
    queue: BTreeMap<(u64, u64), Event>,
    /// Source of unique numbers: for events, runs of replicas, and commands.
    serial: u64,
    trace: Option<Vec<String>>,
}

impl World {
    fn new(seed: u64, shape: Shape, trace: bool) -> Self {
        let mut random = Random::split(seed, Stream::World);
        let count = random.pick(&[2, 2, 3, 3, 3, 5, 5, 8, 8, 20]);
        let net = Net::new(HOSTS, shape.net.clone(), Random::split(seed, Stream::Network));
        Self {
            now: 0,
            events: 0,
            faults: 0,
            net: Arc::new(Mutex::new(net)),
            hosts: (0..HOSTS).map(|index| Host::new(index, count, &shape)).collect(),
            past_commits: 0,
            call_crash_chance: per_mille(random.pick(&[0, 10, 30])),
            shards: (0..count).map(|_| Shard::default()).collect(),
            buggify: Buggify::new(random.word(), shape.buggify),
            random,
            queue: BTreeMap::new(),
            serial: 0,
            trace: trace.then(|| vec![format!("{count} shards, {shape:?}")]),
            shape,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for host in 0..HOSTS {
            self.schedule_in(10 * MS, Event::Start(host));
        }
        (0..self.shards.len()).for_each(|shard| self.place(shard, Goal::Create(None)));
        self.schedule_in(MS, Event::Operate);
        self.schedule_in(300 * MS, Event::Intend);
        self.schedule_in(MS, Event::Request);
        self.schedule_in(300 * MS, Event::Fault);
        self.run_until(self.shape.safety_nanos)?;

        self.log(|| "no more faults will be injected".into());
        self.net.lock().calm();
        self.buggify.stop();
        self.shape.slow_task_chance = Probability::NEVER;
        (0..HOSTS).for_each(|host| self.mend(host, (host + 1) % HOSTS));
        let is_idle = |world: &mut Self, shard: usize| world.shards[shard].operator.is_idle();
        self.await_all("has completed its call", is_idle)?;
        // As `quorate balance` does, to repair the failed replicas.
        for shard in 0..self.shards.len() {
            self.pursue(shard, Goal::Move, self.shards[shard].operator.wanted.clone());
        }
        self.await_all("has been repaired", is_idle)?;
        for host in 0..HOSTS {
            self.await_all("has acknowledged a write", |world, shard| {
                !world.shards[shard].operator.wanted.contains(&node_id(host))
                    || world.probe(host, shard)
            })?;
        }
        self.await_all("is quiescent at one slot", |world, shard| world.is_settled(shard))?;
        self.shards.iter().try_for_each(|shard| shard.client.check_the_end(&shard.ledger.lock()))
    }

    /// Runs until `holds` has been true for each shard.
    fn await_all(
        &mut self,
        what: &str,
        holds: impl Fn(&mut Self, usize) -> bool,
    ) -> Result<(), String> {
        let deadline = self.now + LIVENESS_NANOS;
        let mut due: Vec<usize> = (0..self.shards.len()).collect();
        while !due.is_empty() {
            if self.now > deadline {
                return Err(format!("liveness: none of the shards {due:?} {what}"));
            }
            due.retain(|shard| !holds(self, *shard));
            self.run_until(self.now + 20 * MS)?;
            self.poll_clients()?;
            (0..HOSTS).for_each(|host| self.restart_failed(host));
        }
        Ok(())
    }

    fn run_until(&mut self, until: u64) -> Result<(), String> {
        while let Some(next) = self.queue.first_entry()
            && next.key().0 <= until
        {
            self.now = next.key().0;
            let event = next.remove();
            self.events += 1;
            if self.events > EVENTS_MAX {
                return Err(format!("the run did not finish within {EVENTS_MAX} events"));
            }

            self.net.lock().now = self.now;
            self.on_event(event)?;
            self.schedule_net();
        }
        self.now = until;
        Ok(())
    }

    fn is_safety_phase(&self) -> bool {
        self.now < self.shape.safety_nanos
    }

    fn is_volatile(&self) -> bool {
        self.shape.profile.kind == StorageBackend::Memory
    }

    fn on_event(&mut self, event: Event) -> Result<(), String> {
        let is_safety_phase = self.is_safety_phase();
        match event {
            Event::Net(event) => self.net.lock().on_event(event),
            Event::Turn(host) => self.turn(host)?,
            Event::Work(host, shard) => self.work(host, shard),
            Event::Start(host) => self.start(host),
            Event::Open(host, shard) => self.open(host, shard)?,
            Event::Unblock(from, to) => self.net.lock().unblock(from, to),
            Event::Mend(host, peer) => self.mend(host, peer),
            Event::Operate => {
                self.operate()?;
                self.schedule_in(MS, Event::Operate);
            }
            Event::Intend if is_safety_phase => {
                self.intend();
                self.schedule_in(200 * MS, Event::Intend);
            }
            Event::Request if is_safety_phase => {
                self.poll_clients()?;
                self.request();
                // After a long pause, the next request finds its shard quiescent.
                let mean =
                    if self.random.chance(per_mille(5)) { 300 * MS } else { self.shape.think_mean };
                self.schedule_in(mean, Event::Request);
            }
            Event::Fault if is_safety_phase => {
                self.fault();
                let mean = self.shape.safety_nanos / (self.shape.faults as u64 + 1);
                self.schedule_in(mean, Event::Fault);
            }
            Event::Request | Event::Intend | Event::Fault => {}
        }
        Ok(())
    }

    fn random_shard(&mut self) -> usize {
        self.random.below(self.shards.len() as u64) as usize
    }

    fn schedule_net(&mut self) {
        let net = Arc::clone(&self.net);
        let mut net = net.lock();
        for (at, event) in net.due.drain(..) {
            self.schedule(at.max(self.now), Event::Net(event));
        }
        for host in net.wakes.drain(..) {
            self.wake(host);
        }
    }

    /// Schedules `event` after a random time with this mean.
    fn schedule_in(&mut self, mean: u64, event: Event) {
        let wait = self.random.exponential(mean);
        self.schedule(self.now + 1 + wait, event);
    }

    fn schedule(&mut self, at: u64, event: Event) {
        let order = self.next_serial();
        self.queue.insert((at, order), event);
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>12.6} ms  {}", self.now as f64 / 1e6, line()));
        }
    }
}
