//! Counts the RDMA operations that three replicas need to commit one batch in steady state. The
//! fake device counts exactly, so the tests notice even a single extra request or copy.
//!
//! The replicas run on the test's thread, and a wrapper around each transport counts its
//! operations.

use crate::fake_device;
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::put_item;
use quorate_consensus::{Nanos, NodeId};
use quorate_nics::fake::Fabric;
use quorate_replica::NodeOptions;
use quorate_rig::machines::{CommandLog, Counter};
use quorate_rig::{Driven, Turns};
use quorate_transport::{
    Event, LinkStatus, OpNumber, PostError, RegionError, RegionId, Signaling, Transport, Wake,
};
use quorate_transport_rdma::{RdmaTransport, Statistics};
use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The operations of one transport.
#[derive(Clone, Copy, Default, Debug)]
struct Seen {
    records: u64,
    rows: u64,
    messages: u64,
    allocations: u64,
    /// Bytes copied out of rings.
    copied_out: u64,
    below: Statistics,
}

#[derive(Debug)]
struct Counting {
    below: RdmaTransport,
    seen: Arc<Mutex<Seen>>,
    copied_out: RefCell<u64>,
}

impl Counting {
    fn count_write(&self, region: RegionId) {
        let mut seen = self.seen.lock().unwrap();
        if region == RegionId::row(self.below.local()) {
            seen.rows += 1;
        } else {
            seen.records += 1;
        }
    }

    fn counted<T>(&mut self, act: impl FnOnce(&mut RdmaTransport) -> T) -> T {
        let mut result = None;
        let below = &mut self.below;
        let info = allocation_counter::measure(|| result = Some(act(below)));
        let mut seen = self.seen.lock().unwrap();
        seen.allocations += info.count_total;
        seen.below = self.below.statistics();
        seen.copied_out = *self.copied_out.borrow();
        result.unwrap()
    }
}

impl Transport for Counting {
    fn local(&self) -> NodeId {
        self.below.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.below.peers()
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.below.register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.below.grant(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.below.revoke(region, peer)
    }

    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.below.grant_for_epoch(region, peer)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        // Reading a header does not count as a copy.
        if region.0 < RegionId::row(NodeId(0)).0 && into.len() > 64 {
            *self.copied_out.borrow_mut() += into.len() as u64;
        }
        self.below.copy_out(region, offset, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.below.load(region, offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        self.count_write(region);
        self.counted(|below| below.write(peer, region, offset, pieces))
    }

    fn write_inline(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        bytes: &[u8],
        signaling: Signaling,
    ) -> Result<OpNumber, PostError> {
        self.count_write(region);
        self.counted(|below| below.write_inline(peer, region, offset, bytes, signaling))
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        self.seen.lock().unwrap().messages += 1;
        self.below.send(peer, message)
    }

    fn flush(&mut self) {
        self.counted(Transport::flush);
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        self.counted(|below| below.poll(events));
    }

    fn park(&mut self, timeout: Duration) {
        self.below.park(timeout);
    }

    fn waker(&self) -> Arc<dyn Wake> {
        self.below.waker()
    }

    fn hints(&self) -> bool {
        self.below.hints()
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        self.below.reset(peer, reason);
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        self.below.status(peer)
    }
}

struct Cluster {
    driven: Driven,
    seen: Vec<Arc<Mutex<Seen>>>,
}

impl Cluster {
    fn start(fabric: &'static Fabric, passive: bool) -> Self {
        let mut seen = Vec::new();
        let set = |options: &mut NodeOptions| {
            options.ring_bytes = RING_BYTES;
            options.unstable.passive = passive;
            options.heartbeat_interval = Duration::from_nanos(HEARTBEAT_INTERVAL.0);
        };
        let counting = |below| {
            let counts = Arc::new(Mutex::new(Seen::default()));
            seen.push(Arc::clone(&counts));
            Counting { below, seen: counts, copied_out: RefCell::new(0) }
        };
        let driven = fake_device::three(fabric, set, counting, Counter::default);
        Self { driven, seen }
    }

    fn applied(&self) -> u64 {
        let core = |at: usize| self.driven.node(at).core();
        let applied = (0..3).map(|at| core(at).map_or(0, |core| core.applied_slot().0));
        applied.min().unwrap_or(0)
    }

    /// Commits one command per turn, as under load, so the next record carries the commit slot.
    /// Time barely advances, so no heartbeat is due and no notice reports the last command.
    fn commit(&mut self, leader: usize, command: &Bytes, batches: u64) {
        let handle = self.driven.node(leader).handle();
        let goal = self.driven.core(leader).last_slot().0 + batches - 1;
        self.driven.step = Nanos(100);
        let mut pending = Vec::new();
        for _ in 0..batches {
            pending.push(handle.propose_items(1, command.clone()));
            self.driven.turn();
        }
        self.within(100, "all but the last are applied", |cluster| cluster.applied() >= goal);
    }

    /// Finishes everything that needs sockets or timers and so depends on this machine's load: ring
    /// grants, catch-up, and the row that reports passive votes (rule B8).
    fn settle(&mut self, leader: usize, command: &Bytes) {
        self.driven.step = Nanos(50_000);
        for _ in 0..2 {
            let goal = self.driven.core(leader).last_slot().0 + 1;
            let _pending = self.driven.node(leader).handle().propose_items(1, command.clone());
            self.until("a command is applied", |cluster| cluster.applied() >= goal);
            // All heartbeats are due at once, so that none is due for another interval.
            self.driven.turn_by(HEARTBEAT_INTERVAL);
            self.turns(50);
        }
    }

    fn seen(&self) -> Vec<Seen> {
        self.seen.iter().map(|seen| *seen.lock().unwrap()).collect()
    }
}

impl Turns for Cluster {
    fn turn(&mut self) {
        self.driven.turn();
    }
}

const BATCHES: u64 = 200;
const HEARTBEAT_INTERVAL: Nanos = Nanos::from_millis(25);
const RING_BYTES: usize = 4 << 20;
/// The ring bytes of all large batches.
const BYTES_MAX: u64 = BATCHES * 20_256;

#[test]
#[ignore = "slow"]
fn batch_costs_one_write_and_one_row_per_follower() {
    counted(Fabric::new(11), false);
}

#[test]
#[ignore = "slow"]
fn passive_followers_send_no_votes_and_need_not_run() {
    let fabric = Fabric::new(12);
    let (mut cluster, leader) = counted(fabric, true);
    let commit = |cluster: &Cluster| cluster.driven.core(leader).commit_slot();
    let last = |cluster: &Cluster| cluster.driven.core(leader).last_slot();
    cluster.driven.step = Nanos(50_000);
    cluster.until("all is chosen and applied", |cluster| {
        commit(cluster) == last(cluster) && cluster.applied() == last(cluster).0
    });
    // Only the leader runs from now on, and its commands are chosen.
    let before = commit(&cluster);
    let handle = cluster.driven.node(leader).handle();
    let mut command = BytesMut::new();
    put_item(&mut command, &[7; 64]);
    let command = command.freeze();
    let pending: Vec<_> = (0..10).map(|_| handle.propose_items(1, command.clone())).collect();
    let followers: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    cluster.driven.pause_only(&followers);
    cluster.driven.step = Nanos(100);
    let mut turns = 0;
    cluster.within(100, "a completed write is a vote", |cluster| {
        turns += 1;
        commit(cluster) > before
    });
    println!("{} turns of the leader from proposal to choice", turns - 1);
    drop(pending);
    // The followers learn the commit slot.
    cluster.driven.pause_only(&[]);
    cluster.driven.step = Nanos(50_000);
    let goal = commit(&cluster).0;
    cluster.until("the others know of it", |cluster| cluster.applied() >= goal);
}

#[test]
#[ignore = "slow"]
fn a_large_command_is_sent_from_where_it_was_built_or_else_copied_once() {
    const LENGTH: usize = 1_000_000;
    let machines = <[CommandLog; 3]>::default();
    let mut unused = machines.iter().cloned();
    let machine = || unused.next().unwrap();
    let mut cluster = fake_device::three(Fabric::new(13), |_| {}, |below| below, machine);
    let leader = cluster.leader().unwrap();
    let handle = cluster.node(leader).handle();

    // The log in memory keeps each command, so that the pool fills up. The batcher has one chunk.
    let fitting = (fake_device::POOL_BYTES - (256 << 10)) / LENGTH;
    for number in 0..fitting + 2 {
        let _reply = handle.propose_with(LENGTH, |place| place.fill(number as u8));
        cluster.until("all have applied it", |_| {
            machines.iter().all(|machine| machine.commands().len() > number)
        });
        assert!(machines.iter().all(|it| it.commands()[number] == vec![number as u8; LENGTH]));

        let peers = cluster.node(leader).status().peers;
        let staged: u64 = peers.iter().map(|peer| peer.link.staged_bytes).sum();
        assert_eq!(staged as usize / LENGTH, (number + 1).saturating_sub(fitting));
    }

    let _too_large = handle.propose_with(usize::MAX, |_| panic!("no memory is allocated for it"));
}

#[test]
fn callers_bytes_are_not_staged() {
    let mut cluster =
        fake_device::three(Fabric::new(14), |_| {}, |below| below, CommandLog::default);
    let leader = cluster.leader().unwrap();
    let handle = cluster.node(leader).handle();

    // In total this is twice the size of the pool, so its memory must be reused.
    let (waves, commands) = (64, fake_device::POOL_BYTES / 32 / 4096);
    for wave in 1..=waves {
        let _replies: Vec<_> = (0..commands).map(|_| handle.propose(&[7; 4096])).collect();
        let applied = |node: &quorate_replica::Node| node.status().counters.commands_applied;
        cluster.until("all have applied them", |cluster| {
            (0..3).all(|at| applied(cluster.node(at)) >= (wave * commands) as u64)
        });
    }

    let peers = cluster.node(leader).status().peers;
    let staged: u64 = peers.iter().map(|peer| peer.link.staged_bytes).sum();
    assert!(staged < 64 * (waves * commands) as u64, "{staged} bytes were copied");
}

/// Counts the operations for two sizes of commands.
fn counted(fabric: &'static Fabric, passive: bool) -> (Cluster, usize) {
    let mut cluster = Cluster::start(fabric, passive);
    let leader = cluster.driven.leader().unwrap();
    for value_bytes in [64usize, 20_000] {
        let mut command = BytesMut::new();
        put_item(&mut command, &vec![7; value_bytes]);
        let command = command.freeze();
        cluster.settle(leader, &command);
        // All buffers grow to their final size.
        cluster.commit(leader, &command, 400);
        let before = cluster.seen();
        let device_before = fabric.counts();
        let begun = std::time::Instant::now();
        cluster.commit(leader, &command, BATCHES);
        let after = cluster.seen();
        let device_after = fabric.counts();
        // After 10 ms without a signaled request, each of the six links writes its state. On a busy
        // machine that happens in every batch.
        let states_max = 6 * (begun.elapsed().as_millis() as u64 / 10 + 1);
        let writes =
            before.iter().zip(&after).map(|(old, new)| new.below.writes - old.below.writes);
        let total: u64 = writes.sum();
        let states = device_after.writes - device_before.writes - total;
        assert!(states <= states_max.max(BATCHES / 4), "{states} further writes");
        // Each of those costs a doorbell and a completion.
        let few = 0.25 + states as f64 / BATCHES as f64;
        for (node, (before, after)) in before.iter().zip(&after).enumerate() {
            let per_batch =
                |count: fn(&Seen) -> u64| (count(after) - count(before)) as f64 / BATCHES as f64;
            let records = per_batch(|seen| seen.records);
            let rows = per_batch(|seen| seen.rows);
            let requests = per_batch(|seen| seen.below.writes);
            // After a pause of this machine, idle channels have read the pulse.
            let doorbells = per_batch(|seen| seen.below.doorbells - seen.below.pulse_reads);
            let staged = per_batch(|seen| seen.below.staged_bytes);
            let copied = per_batch(|seen| seen.copied_out);
            println!(
                "{value_bytes} bytes, replica {}{}: {records} records, {rows} rows, {requests} \
                 work requests, {doorbells} doorbells, {staged} bytes staged, \
                 {copied} copied out, {} messages, {} allocations in {BATCHES} batches",
                node + 1,
                if node == leader { " (leads)" } else { "" },
                after.messages - before.messages,
                after.allocations - before.allocations,
            );
            assert_eq!(after.allocations, before.allocations, "the transport allocates");
            assert_eq!(after.messages, before.messages, "a batch needs no message");
            assert_eq!(after.below.wakeups, before.below.wakeups, "no replica blocks");
            if value_bytes < 512 && !(passive && node == leader) {
                let completions = per_batch(|seen| seen.below.completions);
                assert!(completions < few, "few writes are signaled: {completions} per batch");
            }
            if node == leader {
                // A write of 64 bytes pads a ring at the end of its memory.
                let laps = if value_bytes < 512 { 0 } else { BYTES_MAX / RING_BYTES as u64 + 1 };
                let writes = after.records - before.records;
                assert!(writes >= 2 * BATCHES, "one to each follower: {writes}");
                assert!(writes <= 2 * (BATCHES + laps), "{writes} writes");
                assert_eq!(after.below.writes - before.below.writes, writes, "one request each");
                assert_eq!(after.rows, before.rows, "the next record reports what is chosen");
                let per_write = doorbells * BATCHES as f64 / writes as f64;
                assert!(per_write < 1.0 + few, "one doorbell each, and few for states");
                // The headers differ per follower. The payload is staged once.
                let headers = 2.0 * 256.0;
                let once = if value_bytes > 512 { value_bytes as f64 + headers } else { 0.0 };
                assert!(staged <= once, "{staged} bytes staged");
            } else {
                assert_eq!(after.records, before.records, "a follower ships nothing");
                let rows = after.rows - before.rows;
                if passive {
                    let credits = 4 * BYTES_MAX / RING_BYTES as u64 + 1;
                    assert!(rows <= credits, "a row for each quarter of the ring: {rows}");
                } else {
                    assert_eq!(rows, BATCHES, "one row back");
                }
                assert!(doorbells < 1.0 + few, "one doorbell a batch, and few for states");
                assert!(copied <= (value_bytes + 256) as f64, "copied out once: {copied}");
            }
        }
        // The device counted the same operations and no others.
        assert_eq!(device_after.immediates, device_before.immediates);
        let counts =
            cluster.driven.node(leader).status().peers.iter().filter(|peer| peer.passive).count();
        assert_eq!(counts, if passive { 2 } else { 0 }, "whose completed writes are votes");
    }
    (cluster, leader)
}
