//! Fuzzes the ring and row readers, whose memory a faulty peer can overwrite.

use crate::Input;
use crate::input::overwrite;
use bytes::Bytes;
use quorate_consensus::checksum;
use quorate_consensus::{
    Accept, Ballot, Incarnation, Nanos, NodeId, Row, RowFlags, Slot, Value, ValueKind,
};
use quorate_transport::integrity::mix;
use quorate_transport::region::RegionTable;
use quorate_transport::ring::{RingReader, RingWriter};
use quorate_transport::row::{ROW_BYTES, RowReader, RowWriter};
use quorate_transport::{
    Event, LinkStatus, OpNumber, PostError, RegionError, RegionId, Transport, Wake,
};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

const WRITER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);
const RING_BYTES: usize = 2048;
const HEADER_BYTES: usize = 64;
const TABLE_ENTRY_BYTES: usize = 16;
/// A wall clock reading. With an arbitrary value, its two halves could look like a row from an
/// earlier release.
const CLOCK_MS: u64 = 1_700_000_000_000;
/// Maximum length of a value that fits in the short ring.
const VALUE_BYTES_MAX: usize = 600;

/// Transport that delivers writes only on request, and in parts.
#[derive(Debug, Default)]
struct DelayedTransport {
    memory: RegionTable,
    posted: VecDeque<(RegionId, usize, Vec<u8>)>,
}

impl DelayedTransport {
    fn with(region: RegionId, length: usize) -> Self {
        let mut transport = Self::default();
        transport.memory.register(region, length).expect("the first region, and a small one");
        transport.memory.grant(region, WRITER).expect("the region is registered");
        transport
    }

    /// Delivers the first `length` bytes of the oldest write. The rest stays queued.
    fn deliver(&mut self, length: usize) {
        let Some((region, offset, bytes)) = self.posted.pop_front() else { return };
        let (now, later) = bytes.split_at(length.min(bytes.len()));
        self.write_now(region, offset, now);
        if !later.is_empty() {
            self.posted.push_front((region, offset + now.len(), later.to_vec()));
        }
    }

    fn write_now(&mut self, region: RegionId, offset: usize, bytes: &[u8]) {
        if let Ok(target) = self.memory.admit(WRITER, region, offset as u64, bytes.len()) {
            target.copy_from_slice(bytes);
        }
    }
}

#[derive(Debug)]
struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}

impl Transport for DelayedTransport {
    fn local(&self) -> NodeId {
        READER
    }

    fn peers(&self) -> Vec<NodeId> {
        vec![WRITER]
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.memory.register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.memory.grant(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.memory.revoke(region, peer)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.memory.copy_out(region, offset, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.memory.load(region, offset)
    }

    fn write(
        &mut self,
        _: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        self.posted.push_back((region, offset, pieces.concat()));
        Ok(OpNumber(1))
    }

    fn send(&mut self, peer: NodeId, _: Bytes) -> Result<(), PostError> {
        Err(PostError::Down(peer))
    }

    fn flush(&mut self) {}

    fn poll(&mut self, _: &mut Vec<Event>) {}

    fn park(&mut self, _: Duration) {}

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::new(NoWake)
    }

    fn hints(&self) -> bool {
        false
    }

    fn reset(&mut self, _: NodeId, _: &str) {}

    fn status(&self, _: NodeId) -> LinkStatus {
        LinkStatus::default()
    }
}

/// A shipped record that was not read yet.
#[derive(Debug)]
struct Shipped {
    ballot: Ballot,
    first: Slot,
    commit: Slot,
    values: Vec<Value>,
}

struct Ring {
    transport: DelayedTransport,
    region: RegionId,
    writer: RingWriter,
    reader: RingReader,
    epoch: Incarnation,
    next_slot: Slot,
    now: Nanos,
    shipped: VecDeque<Shipped>,
    /// Whether a record was forged. Records that were never shipped are valid from then on.
    forged: bool,
}

/// Ships, delivers, corrupts and polls. The ring must return exactly the shipped records in order.
/// If records were forged with valid checksums, the returned ones must be well-formed.
pub fn ring_reader(data: &[u8]) {
    let region = RegionId::inbox(WRITER);
    let mut ring = Ring {
        transport: DelayedTransport::with(region, RING_BYTES),
        region,
        writer: RingWriter::new(region, RING_BYTES),
        reader: RingReader::new(region, RING_BYTES),
        epoch: Incarnation(0),
        next_slot: Slot(1),
        now: Nanos(0),
        shipped: VecDeque::new(),
        forged: false,
    };
    ring.begin_epoch();

    let mut input = Input::new(data);
    while !input.is_empty() {
        ring.step(&mut input);
    }
}

impl Ring {
    fn step(&mut self, input: &mut Input<'_>) {
        match input.u8() % 8 {
            0 | 1 => self.ship(input),
            2 => self.transport.deliver(usize::MAX),
            3 => self.transport.deliver(1 + input.below(256)),
            4 => {
                let offset = input.below(RING_BYTES);
                let length = 1 + input.below(63);
                let bytes = input.bytes(length);
                self.transport.write_now(self.region, offset, bytes);
            }
            5 => self.forge(input),
            6 if input.u8() == 0 => self.begin_epoch(),
            _ => self.poll(),
        }
    }

    fn begin_epoch(&mut self) {
        self.epoch = Incarnation(self.epoch.0 + 1);
        self.writer.reset(self.epoch);
        self.reader.reset(self.epoch);
        self.transport.posted.clear();
        self.shipped.clear();
    }

    fn ship(&mut self, input: &mut Input<'_>) {
        let count = 1 + input.below(3);
        let values: Vec<Value> = (0..count)
            .map(|at| {
                let bytes = vec![at as u8 ^ 0x5a; input.below(VALUE_BYTES_MAX)];
                let kind = if bytes.is_empty() { ValueKind::Noop } else { ValueKind::Commands };
                Value::new(kind, bytes)
            })
            .collect();

        let ballot = Ballot { round: 3, node: WRITER };
        let first = self.next_slot;
        let commit = self.next_slot.previous();
        let shipped = self.writer.ship(&mut self.transport, WRITER, ballot, first, commit, &values);
        if let Ok(shipped) = shipped {
            let values = values[..shipped.count].to_vec();
            self.next_slot = Slot(first.0 + shipped.count as u64);
            self.shipped.push_back(Shipped { ballot, first, commit, values });
        }
    }

    /// Writes a forged record with valid checksums to the position that the reader polls next.
    fn forge(&mut self, input: &mut Input<'_>) {
        self.forged = true;
        let position = self.reader.consumed();
        let offset = (position % RING_BYTES as u64) as usize;
        let mut header = [0; HEADER_BYTES];
        let magic = if input.u8().is_multiple_of(4) { *b"QR\x02P" } else { *b"QR\x02A" };

        let (count, payload) = match input.u8() % 4 {
            0 => (input.edge() as u32, input.edge() as u32),
            _ => (input.below(4) as u32, input.below(RING_BYTES) as u32),
        };
        // Any number near the count of records so far may be the expected one.
        let sequence = u64::from(input.u8());

        overwrite(&mut header, 0, &magic);
        overwrite(&mut header, 4, &payload.to_le_bytes());
        overwrite(&mut header, 8, &sequence.to_le_bytes());
        for at in [16, 24, 32] {
            overwrite(&mut header, at, &input.edge().to_le_bytes());
        }
        overwrite(&mut header, 40, &count.to_le_bytes());
        overwrite(&mut header, 48, &position.to_le_bytes());

        let mut table = vec![0; (count as usize).min(8) * TABLE_ENTRY_BYTES];
        for entry in table.as_chunks_mut::<TABLE_ENTRY_BYTES>().0 {
            entry[0] = input.u8() % 4;
            overwrite(entry, 4, &(input.below(RING_BYTES) as u32).to_le_bytes());
        }

        let length = (count as usize).saturating_mul(TABLE_ENTRY_BYTES);
        let trailer = HEADER_BYTES.saturating_add(length).saturating_add(payload as usize);
        let checksum = checksum::seeded(checksum::seeded(self.epoch.0, &header[..56]), &table);
        overwrite(&mut header, 56, &checksum.to_le_bytes());
        self.transport.write_now(self.region, offset, &header);
        self.transport.write_now(self.region, offset + HEADER_BYTES, &table);
        if trailer < RING_BYTES {
            let word = mix(self.epoch.0, sequence, u64::from(payload)).to_le_bytes();
            self.transport.write_now(self.region, offset + trailer.next_multiple_of(8), &word);
        }
    }

    fn poll(&mut self) {
        let before = self.reader.consumed();
        let mut accept = Accept {
            ballot: Ballot::ZERO,
            first: Slot::ZERO,
            commit_slot: Slot::ZERO,
            values: Vec::new(),
        };
        self.now = self.now + Nanos::from_millis(10);
        let taken = match self.reader.poll(&self.transport, self.now, &mut accept) {
            Ok(taken) => taken,
            Err(_) => return self.begin_epoch(),
        };

        let consumed = self.reader.consumed();
        assert!(consumed >= before && consumed <= before + 2 * RING_BYTES as u64);
        let checked = |value: &Value| checksum::of(&value.bytes) == value.checksum;
        if taken && self.forged {
            assert!(!accept.values.is_empty() && accept.values.iter().all(checked));
        } else if taken {
            let expected = self
                .shipped
                .pop_front()
                .expect("the ring returned a record that was never shipped");
            assert_eq!((accept.ballot, accept.first), (expected.ballot, expected.first));
            assert_eq!((accept.commit_slot, &accept.values), (expected.commit, &expected.values));
        }
        if !self.forged {
            assert!(
                self.writer.set_consumed(consumed),
                "the reader consumed more than was shipped"
            );
        }
    }
}

/// Publishes, delivers and corrupts. The reader must return only rows published in this epoch, in
/// order and each at most once, unless rows were forged.
pub fn row_reader(data: &[u8]) {
    let region = RegionId::row(WRITER);
    let mut transport = DelayedTransport::with(region, ROW_BYTES);
    let mut writer = RowWriter::new(WRITER);
    let mut reader = RowReader::new(WRITER);
    let mut epoch = Incarnation(1);

    writer.reset(epoch);
    reader.reset(epoch);
    let (mut published, mut taken, mut forged): (Vec<(Row, u64)>, usize, bool) =
        (Vec::new(), 0, false);
    let mut input = Input::new(data);
    while !input.is_empty() {
        match input.u8() % 8 {
            0 | 1 => {
                let row = row(&mut input);
                let consumed = input.edge();
                let posted = writer.publish(&mut transport, WRITER, &row, consumed);
                posted.expect("the transport accepts every write");
                published.push((row, consumed));
            }
            2 => transport.deliver(ROW_BYTES),
            3 => transport.deliver(1 + input.below(ROW_BYTES)),
            4 => {
                let offset = input.below(ROW_BYTES);
                let length = 1 + input.below(63);
                let bytes = input.bytes(length);
                transport.write_now(region, offset, bytes);
            }
            5 => {
                forged = true;
                forge_row(&mut transport, region, epoch, &mut input);
            }
            6 if input.u8() == 0 => {
                epoch = Incarnation(epoch.0 + 1);
                writer.reset(epoch);
                reader.reset(epoch);
                transport.posted.clear();
                (taken, published) = (0, Vec::new());
            }
            _ => {
                let Some(row) = reader.poll(&transport).filter(|_| !forged) else { continue };
                let later = published[taken..].iter().position(|known| *known == row);
                taken += later.expect("the row was published after the previous one") + 1;
            }
        }
    }
}

fn row(input: &mut Input<'_>) -> Row {
    Row {
        promised: Ballot::unpack(input.edge()),
        accepted_ballot: Ballot::unpack(input.edge()),
        accepted_slot: Slot(input.edge()),
        commit_slot: Slot(input.edge()),
        applied_slot: Slot(input.edge()),
        heartbeat: input.edge(),
        ping: input.edge(),
        pong: input.edge(),
        lease_asked: input.edge() as u32,
        lease_granted: input.edge() as u32,
        clock_ms: CLOCK_MS,
        incarnation: Incarnation(input.edge()),
        flags: RowFlags(input.edge()),
        versions: (input.edge() as u32..=input.edge() as u32).into(),
    }
}

fn forge_row(
    transport: &mut DelayedTransport,
    region: RegionId,
    epoch: Incarnation,
    input: &mut Input<'_>,
) {
    let sequence = input.edge();
    let mut row = [0; ROW_BYTES];
    for at in (16..row.len()).step_by(8) {
        overwrite(&mut row, at, &input.edge().to_le_bytes());
    }
    overwrite(&mut row, 8, &sequence.to_le_bytes());
    let checksum = checksum::seeded(epoch.0, &row[8..]);
    overwrite(&mut row, 0, &checksum.to_le_bytes());
    transport.write_now(region, 0, &row);
}

pub(crate) fn ring_seeds() -> Vec<Vec<u8>> {
    let ship = [0u8, 1, 0, 100, 0, 50, 0];
    let deliver = [2u8];
    let poll = [7u8];
    let round = [&ship[..], &deliver, &poll].concat();
    let torn =
        [&ship[..], &[3, 70, 0], &poll, &[4, 10, 0, 3, 1, 2, 3, 4], &deliver, &poll].concat();
    let forged = [5u8, 1, 1, 1, 0, 8, 0, 1, 1, 0, 1, 0, 1, 0, 1, 8, 0, 7];
    vec![round.repeat(12), torn.repeat(4), forged.to_vec(), [&round[..], &[6, 0], &torn].concat()]
}

pub(crate) fn row_seeds() -> Vec<Vec<u8>> {
    let publish: Vec<u8> = [0].into_iter().chain((1..=20).flat_map(|at| [at, 0])).collect();
    let round = [&publish[..], &[2, 7]].concat();
    let torn = [&publish[..], &publish, &[3, 70, 0, 7, 2, 7]].concat();
    let forged: Vec<u8> = [5].into_iter().chain([3; 40]).chain([7]).collect();
    vec![round.repeat(5), torn, forged]
}
