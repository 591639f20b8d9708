//! The registered memory that large writes are sent from.

use super::{DEADLINE, REGION, Running};
use crate::{AdapterOptions, STAGING_BYTES, connected};
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_nics::fake::Fabric;
use quorate_transport::Transport;
use std::time::{Duration, Instant};

const VALUE_BYTES: usize = 1 << 20;

/// A writer, and peers that all have a region for it.
struct Group {
    writer: Running,
    readers: Vec<Running>,
}

impl Group {
    fn new(fabric: &Fabric, readers: u16, buffer_pool_bytes: usize) -> Self {
        let device = Some(fabric.name().to_owned());
        let stall = Some(Duration::from_secs(600));
        let buffer_pool_bytes = Some(buffer_pool_bytes);
        let adapter = AdapterOptions { device, stall, buffer_pool_bytes, ..Default::default() };
        let ends = connected(&Fabric::library(), &adapter, 1 + readers).unwrap();
        let mut ends = ends.into_iter().map(|mut transport| {
            transport.register(REGION, 2 * VALUE_BYTES).unwrap();
            for peer in transport.peers() {
                transport.grant(REGION, peer).unwrap();
            }
            Running { transport, events: Vec::new() }
        });

        let mut group = Self { writer: ends.next().unwrap(), readers: ends.collect() };
        group.until("the channels are up", |Self { writer, .. }| {
            writer.transport.peers().iter().all(|peer| writer.transport(*peer) == "rdma")
        });
        group
    }

    fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !done(self) {
            assert!(Instant::now() < deadline, "timed out waiting until {what}");
            self.writer.turn();
            self.readers.iter_mut().for_each(Running::turn);
        }
    }

    /// Writes `value` to a peer with its own header in front, as a ring does.
    fn write(&mut self, peer: NodeId, value: &Bytes) {
        let pieces = [Bytes::from(vec![0; 40]), value.clone()];
        self.writer.transport.write(peer, REGION, 0, &pieces).unwrap();
    }

    fn write_to_all(&mut self, value: &Bytes) {
        self.writer.transport.peers().into_iter().for_each(|peer| self.write(peer, value));
    }

    fn until_all_have(&mut self, value: &[u8]) {
        self.until("the writes are complete", |Self { writer, .. }| {
            let is_idle = |peer: &NodeId| writer.transport.status(*peer).queued_bytes == 0;
            writer.transport.peers().iter().all(is_idle)
        });
        for reader in &self.readers {
            let mut landed = vec![0; value.len()];
            reader.transport.copy_out(REGION, 40, &mut landed);
            assert!(landed == value);
        }
    }

    /// The bytes that were copied, as the status reports them.
    fn staged_bytes(&self) -> usize {
        let transport = &self.writer.transport;
        transport.peers().iter().map(|peer| transport.status(*peer).staged_bytes as usize).sum()
    }
}

fn value(seed: u8) -> Vec<u8> {
    (0..VALUE_BYTES).map(|at| (at % 253) as u8 ^ seed).collect()
}

#[test]
fn a_value_is_copied_once_for_any_number_of_peers() {
    for readers in [2, 4] {
        let mut group = Group::new(Fabric::new(3), readers, 0);
        for round in 0..10 {
            let value = Bytes::from(value(round));
            group.write_to_all(&value);
            group.until_all_have(&value);
        }
        assert_eq!(group.staged_bytes(), 10 * (VALUE_BYTES + 40 * usize::from(readers)));
    }
}

#[test]
fn a_value_in_the_pool_is_not_copied_and_is_kept_until_every_link_has_sent_it() {
    let fabric = Fabric::new(4);
    let mut group = Group::new(fabric, 2, VALUE_BYTES);
    let pool = group.writer.transport.buffer_pool().unwrap();
    let mut buffer = pool.allocate(VALUE_BYTES).unwrap();
    buffer.copy_from_slice(&value(1));

    fabric.set_pace(0);
    group.write_to_all(&Bytes::from_owner(buffer));
    group.writer.turn();
    assert!(pool.allocate(1).is_none(), "the device has not read it yet");

    fabric.set_pace(64);
    group.until_all_have(&value(1));
    assert_eq!(group.staged_bytes(), 2 * 40);
    assert!(pool.allocate(VALUE_BYTES).is_some());
}

#[test]
fn a_link_without_completions_leaves_send_memory_for_the_other() {
    let fabric = Fabric::new(5);
    let mut group = Group::new(fabric, 2, 0);
    let [silent, other] = group.writer.transport.peers()[..] else { panic!("two peers") };

    // No packet moves, so whatever is staged stays in flight.
    fabric.set_pace(0);
    for round in 0..2 * STAGING_BYTES / VALUE_BYTES {
        group.write(silent, &value(round as u8).into());
    }
    group.writer.turn();
    group.write(other, &value(99).into());
    group.writer.turn();

    let posted = group.writer.transport.status(other).staged_bytes as usize;
    assert_eq!(posted, 40 + VALUE_BYTES, "the silent link holds the send memory");
}
