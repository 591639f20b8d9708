//! Measures one record's trip through a ring. The leader encodes the record and writes it over the
//! shared memory transport, and the follower copies and validates it. Both run on one thread, so
//! the time doesn't include moving cache lines between cores.

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use quorate_consensus::{Accept, Ballot, Nanos, NodeId, Slot, Value, ValueKind};
use quorate_transport::ring::{RingReader, RingWriter};
use quorate_transport::{Channel, Event, RegionId, Transport};
use quorate_transport_rdma::{AdapterOptions, RdmaTransport, connected, shm};
use std::path::Path;
use std::time::{Duration, Instant};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const BALLOT: Ballot = Ballot { round: 1, node: LEADER };
const RING_BYTES: usize = 16 << 20;

pub(crate) fn bench(criterion: &mut Criterion, shm_file: &Path) {
    let mut ring = None;
    let mut group = criterion.benchmark_group("ring");
    for bytes in [64, 1024, 65_536] {
        let value = Value::new(ValueKind::Commands, Bytes::from(vec![7; bytes]));
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(format!("{bytes} B"), |bencher| {
            let ring = ring.get_or_insert_with(|| Ring::connect(shm_file));
            bencher.iter(|| ring.transfer(&value));
        });
    }
    group.finish();
}

struct Ring {
    leader: RdmaTransport,
    follower: RdmaTransport,
    writer: RingWriter,
    reader: RingReader,
    events: Vec<Event>,
    received: Accept,
}

impl Ring {
    fn connect(shm_file: &Path) -> Self {
        let library = shm::library(shm_file).expect("shared memory is available");
        let mut ends = connected(&library, &AdapterOptions::default(), 2).expect("the ends start");
        let mut follower = ends.remove(1);
        let leader = ends.remove(0);
        let region = RegionId::inbox(LEADER);
        follower.register(region, RING_BYTES).expect("there is memory for the ring");
        follower.grant(region, LEADER).expect("the ring is registered");

        let mut ring = Self {
            leader,
            follower,
            writer: RingWriter::new(region, RING_BYTES),
            reader: RingReader::new(region, RING_BYTES),
            events: Vec::new(),
            received: Accept::default(),
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        while !ring.is_connected() {
            assert!(Instant::now() < deadline, "no link: {:?}", ring.leader.status(FOLLOWER));
            ring.poll();
        }
        ring
    }

    fn is_connected(&self) -> bool {
        let links = [self.leader.status(FOLLOWER), self.follower.status(LEADER)];
        links.iter().all(|link| link.data_up && link.transport == "shm")
    }

    /// Polls both transports, and restarts the ring when its channel comes up.
    fn poll(&mut self) {
        self.leader.flush();
        self.leader.poll(&mut self.events);
        for event in self.events.drain(..) {
            if let Event::LinkUp { channel: Channel::Data, incarnation, .. } = event {
                self.writer.reset(incarnation);
            }
        }
        self.follower.flush();
        self.follower.poll(&mut self.events);
        for event in self.events.drain(..) {
            if let Event::LinkUp { channel: Channel::Data, incarnation, .. } = event {
                self.reader.reset(incarnation);
            }
        }
    }

    fn transfer(&mut self, value: &Value) {
        let shipped =
            self.writer.ship(&mut self.leader, FOLLOWER, BALLOT, Slot(1), Slot(0), [value]);
        shipped.expect("the ring is empty");
        self.poll();
        let arrived = self.reader.poll(&self.follower, Nanos(0), &mut self.received);
        assert_eq!(arrived, Ok(true), "a write to shared memory arrives immediately");
        self.writer.set_consumed(self.reader.consumed());
    }
}
