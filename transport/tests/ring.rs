//! Rings over a network that tears and delays writes.

use quorate_consensus::{
    Accept, Ballot, Incarnation, Nanos, NodeId, Row, RowFlags, Slot, Value, ValueKind,
};
use quorate_support::network::{Landing, MemoryNetwork, MemoryTransport};
use quorate_transport::ring::*;
use quorate_transport::row::{ROW_BYTES, RowReader, RowWriter};
use quorate_transport::{Channel, Event, Level, RegionId, Transport};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const BALLOT: Ballot = Ballot { round: 7, node: LEADER };

/// A leader and a follower with one ring, driven by one thread.
struct Rig {
    network: MemoryNetwork,
    leader: MemoryTransport,
    follower: MemoryTransport,
    writer: RingWriter,
    reader: RingReader,
    accept: Accept,
    next_slot: u64,
    epochs: u32,
    epoch: Incarnation,
}

impl Rig {
    fn new(ring_length: usize) -> Self {
        let network = MemoryNetwork::new(11);
        let leader = network.endpoint(LEADER, &[FOLLOWER]);
        let mut follower = network.endpoint(FOLLOWER, &[LEADER]);
        let region = RegionId::inbox(LEADER);
        follower.register(region, ring_length).unwrap();
        follower.grant(region, LEADER).unwrap();
        let mut rig = Self {
            network,
            leader,
            follower,
            writer: RingWriter::new(region, ring_length),
            reader: RingReader::new(region, ring_length),
            accept: Accept::default(),
            next_slot: 1,
            epochs: 0,
            epoch: Incarnation(0),
        };

        rig.turn_until(|rig| rig.epochs == 2);
        rig
    }

    /// Polls both ends once, and resets the ring in new epochs.
    fn turn(&mut self) {
        let mut events = Vec::new();
        self.leader.flush();
        self.leader.poll(&mut events);
        for event in events.drain(..) {
            if let Event::LinkUp { channel: Channel::Data, incarnation, .. } = event {
                self.writer.reset(incarnation);
                self.epochs += 1;
            }
        }

        self.follower.poll(&mut events);
        for event in events {
            if let Event::LinkUp { channel: Channel::Data, incarnation, .. } = event {
                self.reader.reset(incarnation);
                self.epoch = incarnation;
                self.epochs += 1;
            }
        }
    }

    fn turn_until(&mut self, done: impl Fn(&Self) -> bool) {
        for _ in 0..10_000 {
            if done(self) {
                return;
            }
            self.turn();
        }
        panic!("timeout after 10000 polls");
    }

    fn ship(&mut self, values: &[Value]) -> Result<Shipped, ShipError> {
        let first = Slot(self.next_slot);
        let commit = first.previous();
        let shipped =
            self.writer.ship(&mut self.leader, FOLLOWER, BALLOT, first, commit, values)?;
        self.next_slot += shipped.count as u64;
        Ok(shipped)
    }

    fn take(&mut self) -> bool {
        self.reader.poll(&self.follower, Nanos(0), &mut self.accept).unwrap()
    }

    /// Ships all values, reads them, and returns the credit.
    fn pass(&mut self, values: &[Value]) -> Vec<Value> {
        let mut sent = 0;
        let mut taken = Vec::new();
        for _ in 0..100_000 {
            if taken.len() == values.len() {
                return taken;
            }
            if sent < values.len() {
                match self.ship(&values[sent..]) {
                    Ok(shipped) => sent += shipped.count,
                    Err(ShipError::NoCredit { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            self.turn();
            while self.take() {
                taken.append(&mut self.accept.values);
            }
            assert!(self.writer.set_consumed(self.reader.consumed()));
        }

        panic!("only {} of {} values passed", taken.len(), values.len());
    }
}

fn value(length: usize, salt: u64) -> Value {
    let bytes: Vec<u8> = (0..length as u64).map(|i| (i * 31 + salt * 17) as u8).collect();
    Value::new(ValueKind::Commands, bytes)
}

#[test]
fn a_record_arrives_unchanged() {
    let mut rig = Rig::new(4096);
    let values = vec![value(100, 1), Value::noop(), value(1, 2)];
    assert_eq!(rig.ship(&values).unwrap().count, 3);
    assert!(!rig.take(), "a record arrived before the flush");
    rig.turn();
    assert!(rig.take());
    let expected = Accept { ballot: BALLOT, first: Slot(1), commit_slot: Slot(0), values };
    assert_eq!(rig.accept, expected);
    assert!(!rig.take());
    assert_eq!(rig.reader.consumed(), rig.writer.in_flight());
}

#[test]
fn values_of_every_size_pass_a_small_ring_in_order() {
    let mut rig = Rig::new(2048);
    let values: Vec<Value> = (0..2000).map(|i| value((i * 37 % 700) as usize, i)).collect();
    assert_eq!(rig.pass(&values), values);
    assert!(rig.reader.consumed() > 100 * 2048, "many laps");
}

#[test]
fn a_record_larger_than_half_of_the_ring_fits_from_every_offset() {
    for before in 0..40 {
        let mut rig = Rig::new(2048);
        let mut values: Vec<Value> = (0..before).map(|i| value(10, i)).collect();
        let largest = 2048 - 64 - 12 - 8;
        values.extend([value(largest, 1), value(3, 2), value(1500, 3), value(largest, 4)]);
        assert_eq!(rig.pass(&values), values, "after {before} records");
    }
}

#[test]
fn values_larger_than_the_ring_pass_in_fragments() {
    for tear_bytes in [None, Some(8), Some(64)] {
        let mut rig = Rig::new(2048);
        rig.network.set_landing(FOLLOWER, Landing { tear_bytes, ..Landing::default() });
        let lengths = [2048 - 64 - 12 - 7, 5, 2048, 2049, 50_000, 0, 2560, 700];
        let values: Vec<Value> = lengths.into_iter().zip(0..).map(|(n, i)| value(n, i)).collect();
        assert_eq!(rig.pass(&values), values);
    }
}

#[test]
fn the_fragments_of_an_abandoned_value_are_dropped() {
    for next in [value(10, 2), value(6000, 3)] {
        let mut rig = Rig::new(2048);
        assert_eq!(rig.ship(&[value(6000, 1)]).unwrap().count, 0);
        rig.next_slot += 1;
        assert_eq!(rig.pass(std::slice::from_ref(&next)), [next]);
    }
}

#[test]
fn a_fragmented_value_is_verified_by_the_checksum_of_its_proposer() {
    let mut rig = Rig::new(2048);
    let mut bad = value(3000, 1);
    bad.checksum ^= 1;
    while rig.next_slot == 1 {
        rig.ship(std::slice::from_ref(&bad)).unwrap();
        rig.turn();
        assert!(!rig.take());
        assert!(rig.writer.set_consumed(rig.reader.consumed()));
    }
    let error = rig.reader.poll(&rig.follower, MISMATCH_TIMEOUT, &mut rig.accept).unwrap_err();
    assert!(matches!(error, RingError::Corrupt { .. }), "{error}");
}

#[test]
fn a_value_larger_than_a_message_is_rejected() {
    let mut rig = Rig::new(2048);
    let bytes = vec![0; quorate_transport::codec::MESSAGE_BYTES_MAX + 1].into();
    let error = rig.ship(&[Value { bytes, ..value(0, 1) }]).unwrap_err();
    assert!(matches!(error, ShipError::TooLarge { .. }), "{error}");
    assert_eq!(rig.ship(&[]), Err(ShipError::Empty));
}

#[test]
fn room_is_the_size_of_the_largest_value_that_fits() {
    let mut rig = Rig::new(2048);
    for i in 0..500 {
        let room = rig.writer.room();
        if room > 0 {
            // The largest value must be accepted. The test then continues with a used ring.
            let length = if i % 5 == 0 { room } else { (i * 53 % room as u64) as usize };
            rig.ship(&[value(length, i)]).unwrap();
        }

        let room = rig.writer.room();
        // A value that no credit could hold is shipped in fragments instead.
        if room + 64 <= 2048 - 64 - 12 - 8 {
            let tight = rig.ship(&[value(room + 64, i)]);
            assert!(matches!(tight, Err(ShipError::NoCredit { .. })));
        }
        rig.turn();
        if i % 2 == 0 {
            while rig.take() {}
            assert!(rig.writer.set_consumed(rig.reader.consumed()));
        }
    }
}

#[test]
fn without_credit_nothing_is_overwritten() {
    let mut rig = Rig::new(1024);
    let mut sent = Vec::new();
    while rig.ship(&[value(100, sent.len() as u64)]).is_ok() {
        sent.push(value(100, sent.len() as u64));
    }
    rig.turn();
    let mut taken = Vec::new();
    while rig.take() {
        taken.append(&mut rig.accept.values);
    }
    assert_eq!(taken, sent);
}

#[test]
fn impossible_credit_is_ignored() {
    let mut rig = Rig::new(1024);
    rig.ship(&[value(10, 1)]).unwrap();
    let tail = rig.writer.in_flight();
    assert!(!rig.writer.set_consumed(tail + 1));
    assert!(!rig.writer.set_consumed(u64::MAX));
    assert_eq!(rig.writer.in_flight(), tail);
    assert!(rig.writer.set_consumed(tail));
    assert!(!rig.writer.set_consumed(tail - 64), "backwards");
    assert_eq!(rig.writer.in_flight(), 0);
}

#[test]
fn a_long_run_is_split_without_loss() {
    let mut rig = Rig::new(1 << 20);
    let values: Vec<Value> = (0..10_000).map(|i| value(5, i)).collect();
    assert_eq!(rig.ship(&values).unwrap().count, RECORD_VALUES_MAX);
    rig.next_slot = 1;
    rig.turn();
    assert!(rig.take());
    assert!(rig.writer.set_consumed(rig.reader.consumed()));
    assert_eq!(rig.pass(&values), values);
}

#[test]
fn torn_records_are_never_accepted_early() {
    for grain in [1, 8, 64, 1024] {
        let mut rig = Rig::new(8192);
        rig.network.set_landing(
            FOLLOWER,
            Landing { tear_bytes: Some(grain), late_polls: 2, ..Landing::default() },
        );
        let values: Vec<Value> = (0..200).map(|i| value((i * 97 % 3000) as usize, i)).collect();
        assert_eq!(rig.pass(&values), values, "grain {grain}");
    }
}

#[test]
fn records_of_earlier_epochs_are_rejected() {
    let mut rig = Rig::new(4096);
    for epoch in 0..50u64 {
        // The contents of the ring, complete or torn, belong to the epoch that ends here.
        let tear_bytes = (epoch % 2 == 0).then_some(64);
        rig.network
            .set_landing(FOLLOWER, Landing { tear_bytes, ghosts: true, ..Landing::default() });
        for i in 0..1 + epoch % 5 {
            rig.ship(&[value(300, 1000 + epoch * 10 + i)]).unwrap();
        }

        rig.turn();
        rig.network.fail(LEADER, FOLLOWER, Channel::Data);
        let epochs = rig.epochs;
        rig.turn_until(|rig| rig.epochs == epochs + 2);
        for _ in 0..20 {
            assert!(!rig.take(), "epoch {epoch} accepted a record of the previous one");
            rig.turn();
        }
    }
}

#[test]
fn a_corrupt_payload_is_an_error_after_a_time() {
    let mut rig = Rig::new(4096);
    let mut bad = value(100, 1);
    bad.checksum ^= 1;
    rig.ship(&[bad]).unwrap();
    rig.turn();
    let first = Nanos(77);
    for check in 0..10_000 {
        // However often it is checked, its middle may still arrive.
        let now = first + Nanos(check);
        assert_eq!(rig.reader.poll(&rig.follower, now, &mut rig.accept), Ok(false));
        assert!(rig.reader.suspicious());
    }
    let late = first + MISMATCH_TIMEOUT;
    let error = rig.reader.poll(&rig.follower, late, &mut rig.accept).unwrap_err();
    assert_eq!(error, RingError::Corrupt { sequence: 1, position: 0 });
}

#[test]
fn payloads_are_shared_with_the_transport_and_copied_once_by_the_reader() {
    let mut rig = Rig::new(1 << 20);
    let values = [value(20_000, 1), value(70_000, 2)];
    rig.ship(&values).unwrap();
    // The transport still has a reference to the payloads, so they are not unique.
    assert!(values.iter().all(|value| !value.bytes.as_shared().unwrap().is_unique()));
    rig.turn();
    assert!(rig.take());
    assert_eq!(rig.accept.values, values);
}

#[test]
fn long_values_reuse_buffers() {
    let mut rig = Rig::new(1 << 20);
    let sent = [value(70_000, 1)];
    let address = rig.pass(&sent)[0].bytes.as_ptr();
    // If the buffer had been freed, the allocator would use it for one of these.
    let _others = [(); 8].map(|()| Vec::<u8>::with_capacity(70_000));
    assert_eq!(rig.pass(&sent)[0].bytes.as_ptr(), address);
}

#[test]
fn completions_do_not_precede_visibility() {
    let mut rig = Rig::new(4096);
    rig.network.set_landing(FOLLOWER, Landing { late_polls: 3, ..Landing::default() });
    let op = rig.ship(&[value(10, 1)]).unwrap().op;
    rig.leader.flush();
    let mut events = Vec::new();
    for _ in 0..20 {
        rig.leader.poll(&mut events);
        let done = events.iter().any(|event| {
            matches!(event, Event::Completed { through, level: Level::Visible, .. }
                if *through >= op)
        });
        if done {
            assert!(rig.take(), "a write completed before it was visible");
            return;
        }
        rig.follower.poll(&mut events);
    }

    panic!("the write never completed");
}

#[test]
fn a_record_without_a_trailer_is_not_a_mismatch() {
    let mut rig = Rig::new(8192);
    rig.network.set_landing(FOLLOWER, Landing { tear_bytes: Some(8), ..Landing::default() });
    let mut unfinished = 0;
    let trailer = trailer_at(1, 4000);
    for i in 0..100 {
        // Each record is the first of an epoch, so that all of them have the same offset.
        rig.ship(&[value(4000, i)]).unwrap();
        let epoch = rig.epochs;
        loop {
            rig.turn();
            let before = rig.follower.load(RegionId::inbox(LEADER), trailer);
            if rig.take() {
                break;
            }
            if before != mix_of(&rig) {
                unfinished += 1;
                assert!(!rig.reader.suspicious(), "a record without a trailer is not a mismatch");
            }
        }
        rig.network.fail(LEADER, FOLLOWER, Channel::Data);
        rig.turn_until(|rig| rig.epochs == epoch + 2);
    }

    assert!(unfinished > 20, "only {unfinished} polls found an incomplete record");
}

/// The trailer of the first record in this epoch, if it has 4000 bytes.
fn mix_of(rig: &Rig) -> u64 {
    quorate_transport::integrity::mix(rig.epoch.0, 1, 4000)
}

proptest::proptest! {
    #[test]
    fn corrupt_records_are_never_accepted(
        corruption in proptest::collection::vec((0usize..2048, 1u8..=255), 1..6),
        lengths in proptest::collection::vec(0usize..400, 1..5),
    ) {
        let mut rig = Rig::new(2048);
        let values: Vec<Value> = lengths.iter().map(|length| value(*length, 9)).collect();
        let mut shipped = 0;
        for value in &values {
            shipped += usize::from(rig.ship(std::slice::from_ref(value)).is_ok());
        }

        rig.turn();
        for (at, flip) in corruption {
            rig.follower.corruption(RegionId::inbox(LEADER), at, flip);
        }

        // The reader may return any prefix of the records, and then nothing or an error.
        let mut taken = 0;
        for check in 0..20 {
            let now = Nanos(check * MISMATCH_TIMEOUT.0 / 5);
            match rig.reader.poll(&rig.follower, now, &mut rig.accept) {
                Ok(true) => {
                    proptest::prop_assert!(taken < shipped);
                    proptest::prop_assert_eq!(&rig.accept.values, &[values[taken].clone()]);
                    taken += 1;
                }
                Ok(false) => {}
                Err(_) => break,
            }
        }
    }
}

#[test]
fn one_sided_writes_have_the_recorded_format() {
    const RING_BYTES: usize = 4096;
    let mut rig = Rig::new(RING_BYTES);
    // The incarnation enters the checksums, and the network has drawn another one.
    let epoch = Incarnation(77);
    rig.writer.reset(epoch);
    rig.reader.reset(epoch);
    rig.next_slot = 20;
    let contents = |rig: &Rig, region: RegionId, length| {
        let mut bytes = vec![0; length];
        rig.follower.copy_out(region, 0, &mut bytes);
        [&region.0.to_le_bytes()[..], &bytes].concat()
    };

    // A record, a pad record at the end of the ring, and fragments.
    let mut encodings = Vec::new();
    let small = vec![value(9, 1), Value::noop()];
    for values in [small, vec![value(900, 2); 5], vec![value(5000, 3)]] {
        assert_eq!(rig.pass(&values), values);
        encodings.push(contents(&rig, RegionId::inbox(LEADER), RING_BYTES));
    }

    let row = Row {
        promised: BALLOT,
        accepted_ballot: Ballot { round: 6, node: FOLLOWER },
        accepted_slot: Slot(13),
        commit_slot: Slot(12),
        applied_slot: Slot(11),
        heartbeat: 14,
        ping: 15,
        pong: 16,
        lease_asked: 17,
        lease_granted: 18,
        clock_ms: 19 << 32 | 20,
        flags: RowFlags(21),
        incarnation: Incarnation(22),
        versions: (23..=24).into(),
    };
    let region = RegionId::row(LEADER);
    rig.follower.register(region, ROW_BYTES).unwrap();
    rig.follower.grant(region, LEADER).unwrap();
    let (mut writer, mut reader) = (RowWriter::new(LEADER), RowReader::new(LEADER));
    writer.reset(epoch);
    reader.reset(epoch);
    writer.publish(&mut rig.leader, FOLLOWER, &row, 23).unwrap();
    let read = (0..10_000).find_map(|_| {
        rig.turn();
        reader.poll(&rig.follower)
    });
    assert_eq!(read, Some((row, 23)));
    encodings.push(contents(&rig, region, ROW_BYTES));
    quorate_support::assert_recorded("regions.hex", encodings);
}
