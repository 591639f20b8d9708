//! [`Cluster`] provides three simulated replicas to a service that brings its own clients and
//! faults.
//!
//! `tests/sim-redis` runs the server on top of it. That simulator is a separate crate because every
//! user of `quorate-test` has to compile this crate.

use crate::coverage::Scenario;
use crate::focus::Focus;
use crate::medium::Survival;
use crate::plan::{Fault, Partition, PlannedFault, Victim};
use crate::random::Probability;
use crate::shape::{MS, Shape};
use crate::world::{World, WorldEvent};
use quorate_pmem_log::{Profile, StorageBackend};
use quorate_replica::{AnyStateMachine, Handle};
use std::time::Duration;

/// Creates the state machine of a process at the replica with this index.
pub type Machines = Box<dyn FnMut(usize) -> Box<dyn AnyStateMachine>>;

/// A temporary fault of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// Its machine loses power.
    Crash,
    /// It cannot reach its peers, and they cannot reach it.
    CutOff,
    /// What it sends to its peers is lost.
    Mute,
    /// What its peers send to it is lost.
    Deaf,
    /// Syncs on its disk only complete when the outage ends.
    HungDisk,
    /// Its process is stopped.
    Pause,
}

/// Replicas with default timers and accurate clocks that use TCP and file storage. The simulator's
/// usual invariants are checked after each turn.
#[derive(Debug)]
pub struct Cluster(World);

impl Cluster {
    /// The number of replicas.
    pub const REPLICAS: usize = 3;

    /// A cluster that an operator creates right after its start.
    #[must_use]
    pub fn new(seed: u64, command_bytes_max: usize, machines: Machines) -> Self {
        let mut shape = Shape::draw(seed);
        shape.initial_members = Self::REPLICAS;
        Focus::quieten(&mut shape);
        shape.profile = Profile {
            kind: StorageBackend::File,
            alignment: 512,
            sync_thread: true,
            zero_fill: false,
        };
        shape.net.latency_min = shape.net.latency_min.min(100_000);
        shape.net.tear_bytes = None;
        shape.request_timeout = 5_000 * MS;
        shape.command_bytes_max = command_bytes_max;
        shape.batch_bytes_max = command_bytes_max;
        shape.window_slots_max = 1024;
        shape.window_bytes_max = 1 << 20;
        shape.ring_bytes = 256 << 10;
        shape.segment_bytes = 256 << 10;
        shape.checkpoint_slots = shape.checkpoint_slots.next_multiple_of(200);

        // Disable everything that depends on the simulator's own state machine.
        shape.clients = 0;
        shape.slow_task_chance = Probability::NEVER;
        shape.is_service = false;
        shape.is_unequal = false;
        shape.has_upgrades = false;
        shape.reply_budget = None;
        shape.load.is_calm = true;

        let mut world = World::new(seed, shape, Vec::new(), false);
        world.machines = Some(machines);
        Self(world)
    }

    /// Runs up to `time` since the start, with the requests that have come since the last call.
    ///
    /// # Errors
    /// The invariant that a replica has violated.
    pub fn run_until(&mut self, time: Duration) -> Result<(), String> {
        for node in 0..Self::REPLICAS {
            if self.0.replicas[node].process.as_mut().is_some_and(|it| it.node.has_work()) {
                self.0.wake(node);
            }
        }
        self.0.run_until(time.as_nanos() as u64);
        self.0.violation.clone().map_or(Ok(()), Err)
    }

    /// The process of a replica, if one runs: its unique number, and its handle.
    #[must_use]
    pub fn process(&self, node: usize) -> Option<(u64, &Handle)> {
        self.0.replicas[node].process.as_ref().map(|process| (process.epoch, &process.handle))
    }

    /// The leader with the highest ballot.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.0.leader()
    }

    /// Begins an outage of `node`.
    pub fn inject(&mut self, outage: Outage, node: usize, duration: Duration) {
        let world = &mut self.0;
        let until = world.now + duration.as_nanos() as u64;
        let replica = &mut world.replicas[node];
        let node = Victim::Node(node);
        let partition = |shape| Fault::Partition { scenario: Scenario::LeaderIsolated, shape };
        let fault = match outage {
            Outage::Crash => Fault::Crash { node, survival: Survival::Subset },
            Outage::CutOff => partition(Partition::Isolate { node, sends: true, receives: true }),
            Outage::Mute => partition(Partition::Isolate { node, sends: true, receives: false }),
            Outage::Deaf => partition(Partition::Isolate { node, sends: false, receives: true }),
            Outage::HungDisk => {
                // A `Fault::Stall` delays each step by the same time, so it outlasts its end.
                replica.hung_until = until;
                return;
            }
            Outage::Pause => Fault::Pause { node, stale: false },
        };

        let index = world.faults.add(PlannedFault { at: world.now, until, fault });
        world.begin_fault(index);
        world.queue.schedule(until, WorldEvent::End(index));
    }

    /// The hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.0.hash ^ self.0.net.lock().hash
    }
}
