//! Overload runs, in which disks, links and state machines have limited throughput and clients
//! offer more than that.
//!
//! Sizes and rates are scaled down to about a fiftieth of production, while all timers keep their
//! defaults. For example, a 16 KiB command on a 400 KB/s disk stands in for a 1 MB command on a 20
//! MB/s disk. The slowest links run at 1 Mbit/s.
//!
//! Half of the runs also inject the usual faults, and get only the usual checks. In the other,
//! "calm" runs, load is the only disturbance, and [`check`] verifies the promises in
//! the "Overload" section of `docs/reference/limits.md`.

use crate::clients::Clients;
use crate::event::EventQueue;
use crate::machine::{Action, Command};
use crate::random::{Probability, Random, Stream};
use crate::shape::{MS, Shape};
use crate::world::{World, WorldEvent};
use bytes::BytesMut;
use quorate_consensus::batch::put_item;
use quorate_consensus::buggify::Point;
use quorate_pmem_log::{Profile, StorageBackend};
use quorate_replica::{Failure, Pending};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// The key that the burst writes. It is not part of the checked history.
const BURST_KEY: u8 = 253;
const BURST_AT: u64 = 1_500 * MS;
const REQUEST_TIMEOUT: u64 = 5_000 * MS;
/// How long after the burst service must be back to normal. Requests queue for up to half of their
/// timeout, and those that are admitted then get the other half.
const RECOVERY_NANOS: u64 = REQUEST_TIMEOUT;
/// The highest latency of a small write that counts as normal. At 1 Mbit/s, the write may queue
/// behind 16 KiB from an ordinary client, both on the way to the leader and on the way back.
const NORMAL_NANOS: u64 = 500 * MS;
/// Minimum goodput of a calm run, as a percentage of its bottleneck's rate. Headers, padding, rows
/// and the ordinary clients use some of that rate too.
const GOODPUT_PERCENT_MIN: u64 = 60;

/// Rates and the burst of a run. Times in nanoseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadShape {
    /// Time for which a byte occupies a disk.
    pub(crate) disk_byte_nanos: u64,
    /// Time for which a byte of a value occupies a state machine.
    pub(crate) apply_byte_nanos: u64,
    /// Whether the run has no faults.
    pub(crate) is_calm: bool,
    /// The end of the burst; 0 if there is none.
    burst_until: u64,
    /// Mean time between two commands of the burst.
    interval: u64,
    value_bytes: usize,
    /// Replicas that receive the burst, from the first on.
    replicas: u64,
}

/// The clients of the burst. They do not wait for replies.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    /// The commands in flight, with their numbers.
    in_flight: Vec<(u32, Pending)>,
    poll_at: u64,
    acknowledged: Vec<u32>,
    /// Number of slots that were committed when the last command was sent.
    committed: u64,
    /// Number of elections before the burst.
    leaderships: Option<u64>,
}

/// Gives `shape` limited rates and a burst.
pub(crate) fn draw(seed: u64, shape: &mut Shape) {
    let random = &mut Random::split(seed, Stream::Overload);
    // One part is slow, and each of the others may be.
    let slowest = random.pick(&[2_500, 2_500, 5_000, 8_000]);
    let mut rates = [slowest, 0, 0];
    rates[1..].fill_with(|| random.pick(&[0, 0, slowest / 4]));
    random.shuffle(&mut rates);
    let [disk_byte_nanos, apply_byte_nanos, link_byte_nanos] = rates;

    let value_bytes = random.pick(&[4 << 10, 16 << 10, 16 << 10, 32 << 10]);
    let burst_until = BURST_AT + random.between(3_000, 7_000) * MS;
    shape.load = LoadShape {
        disk_byte_nanos,
        apply_byte_nanos,
        is_calm: random.percent(50),
        burst_until,
        interval: value_bytes as u64 * slowest / random.pick(&[2, 4, 10]),
        value_bytes,
        replicas: random.between(1, shape.nodes as u64),
    };
    // Each replica admits one value, however long it takes.
    let admitted = shape.load.replicas * value_bytes as u64 * slowest;
    shape.safety_nanos = burst_until + RECOVERY_NANOS + admitted;
    shape.net.link_byte_nanos = link_byte_nanos;
    shape.net.tear_bytes = None;
    shape.net.queue_operations = 4096;

    shape.heartbeat = 25 * MS;
    shape.election_min = 200 * MS;
    shape.election_max = 400 * MS;
    shape.lease = if shape.lease > 0 { shape.election_min } else { 0 };
    shape.request_timeout = REQUEST_TIMEOUT;
    shape.command_bytes_max = value_bytes + 64;
    shape.batch_bytes_max = 4 << 10;
    // The check of the throughput is computed from these sizes.
    shape.is_unequal = false;
    shape.has_upgrades = false;
    shape.ring_bytes = 256 << 10;
    shape.window_slots_max = 1024;
    shape.window_bytes_max = 1 << 20;
    shape.cache_bytes_max = 1 << 20;
    shape.segment_bytes = 256 << 10;
    shape.checkpoint_slots = shape.checkpoint_slots.next_multiple_of(40);
    shape.profile =
        Profile { kind: StorageBackend::File, alignment: 512, sync_thread: true, zero_fill: false };
    shape.requests_max = 100;
    shape.think_mean = 100 * MS * (shape.nodes * shape.clients) as u64;
    // Resending without a loss causes the feedback loop that rule S3 prevents, and would outlast
    // the run.
    shape.buggify[Point::EarlyResend as usize] = 0;
    if shape.load.is_calm {
        remove_faults(shape);
    }
}

fn remove_faults(shape: &mut Shape) {
    shape.buggify.fill(0);
    shape.rates.fill(1_000_000);
    shape.slow_task_chance = Probability::NEVER;
    shape.net.loss_chance = Probability::NEVER;
    shape.net.duplicate_chance = Probability::NEVER;
    shape.net.corruption_chance = Probability::NEVER;
    shape.net.bursts = false;
}

impl Burst {
    /// Schedules the first command, if the run has a burst.
    pub(crate) fn schedule(load: &LoadShape, queue: &mut EventQueue) {
        if load.burst_until > 0 {
            queue.schedule(BURST_AT, WorldEvent::Burst);
        }
    }

    /// Takes the replies. The final checks verify them.
    pub(crate) fn poll(&mut self, now: u64, clients: &mut Clients) {
        // Hundreds of commands may wait, and most turns answer none.
        if now < self.poll_at {
            return;
        }
        self.poll_at = now + 20 * MS;
        let mut context = Context::from_waker(Waker::noop());
        self.in_flight.retain_mut(|(number, pending)| {
            let Poll::Ready(outcome) = Pin::new(pending).poll(&mut context) else { return true };
            match outcome {
                Ok(_) => {
                    clients.acknowledged.push(*number);
                    self.acknowledged.push(*number);
                }
                Err(Failure::Rejected(_)) => clients.rejected.push(*number),
                Err(Failure::Unknown(_)) => {}
            }
            false
        });
    }
}

/// Sends the next command of the burst.
pub(crate) fn continue_burst(world: &mut World) {
    let load = world.shape.load.clone();
    if world.now >= load.burst_until {
        return;
    }
    world.burst.committed = world.checks.committed;
    world.burst.leaderships.get_or_insert(world.checks.leaderships());
    let wait = world.client_random.exponential(load.interval);
    world.queue.schedule(world.now + wait, WorldEvent::Burst);

    let node = world.client_random.below(load.replicas) as usize;
    let Some(process) = &world.replicas[node].process else { return };
    let number = world.clients.next_number();
    let command =
        Command { number, key: BURST_KEY, action: Action::Set(vec![0; load.value_bytes]) };
    let mut items = BytesMut::new();
    put_item(&mut items, &command.encode());
    world.burst.in_flight.push((number, process.handle.propose_items(1, items.freeze())));
    world.wake(node);
}

/// Checks a calm run, [`RECOVERY_NANOS`] after its burst.
pub(crate) fn check(world: &mut World) {
    let checked = check_burst(world).and_then(|()| check_latency(world));
    if let Err(what) = checked {
        world.fail(format!("overload: {what}"));
    }
}

fn check_burst(world: &World) -> Result<(), String> {
    if world.burst.leaderships != Some(world.checks.leaderships()) {
        return Err("the leader was replaced".into());
    }
    for process in world.replicas.iter().filter_map(|replica| replica.process.as_ref()) {
        let repeated = process.node.status().counters.commands_deduplicated;
        if repeated > 0 {
            return Err(format!("{repeated} commands were written to the log more than once"));
        }
    }

    let load = &world.shape.load;
    let link = if world.shape.nodes > 1 { world.shape.net.link_byte_nanos } else { 0 };
    let byte_nanos = load.disk_byte_nanos.max(load.apply_byte_nanos).max(link);
    let offered_nanos = load.interval / load.value_bytes as u64;
    // The first value passes the links, a disk and a state machine in turn.
    let pipeline_bytes = 4 * load.value_bytes as u64;
    let ledger = world.ledger.lock();
    let is_in_time = |number: &&u32| ledger.applied.get(number) <= Some(&world.burst.committed);
    let bytes =
        (world.burst.acknowledged.iter().filter(is_in_time).count() * load.value_bytes) as u64;
    let busy = (bytes + pipeline_bytes) * byte_nanos.max(offered_nanos);
    let percent = 100 * busy / (load.burst_until - BURST_AT);
    if percent < GOODPUT_PERCENT_MIN {
        return Err(format!("goodput is {percent} % of the capacity"));
    }
    Ok(())
}

/// Writes once at each replica.
fn check_latency(world: &mut World) -> Result<(), String> {
    for node in 0..world.shape.nodes {
        let Some(process) = &world.replicas[node].process else { continue };
        let handle = process.handle.clone();
        let client = world.clients.add(node);
        let number = world.clients.write_fresh(client, &handle);
        world.wake(node);
        world.run_until(world.now + NORMAL_NANOS);
        if !world.clients.acknowledged.contains(&number) {
            return Err(format!("replica {} is still slow after the burst", node + 1));
        }
    }
    Ok(())
}
