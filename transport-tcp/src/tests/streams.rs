//! The receiver with streams that are split and corrupted arbitrarily.

use super::B;
use crate::Statistics;
use crate::receiver::{ReceiveContext, ReceiveError, Receiver};
use crate::wire::{HEADER_BYTES, Header, Kind};
use proptest::prelude::*;
use quorate_consensus::Incarnation;
use quorate_transport::region::RegionTable;
use quorate_transport::row::ROW_BYTES;
use quorate_transport::{Channel, Event, RegionId};
use std::io::{self, IoSliceMut, Read};
use std::ops::Range;

const EPOCH: Incarnation = Incarnation(3);
const GRANTED: RegionId = RegionId(1);
const PRIVATE: RegionId = RegionId(2);
const REGION_BYTES: usize = 200 << 10;

/// Returns its bytes in pieces of the given lengths, repeated cyclically. It blocks between two
/// pieces.
struct Pieces<'a> {
    bytes: &'a [u8],
    lengths: std::iter::Cycle<std::slice::Iter<'a, usize>>,
    pause: bool,
}

impl Read for Pieces<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_vectored(&mut [IoSliceMut::new(buffer)])
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.pause = !self.pause;
        if self.pause || self.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (piece, _) = self.bytes.split_at(self.bytes.len().min(*self.lengths.next().unwrap()));
        let mut taken = 0;
        for buffer in buffers {
            let length = buffer.len().min(piece.len() - taken);
            buffer[..length].copy_from_slice(&piece[taken..taken + length]);
            taken += length;
        }
        self.bytes = &self.bytes[taken..];
        Ok(taken)
    }
}

fn regions() -> RegionTable {
    let mut regions = RegionTable::default();
    for region in [GRANTED, PRIVATE] {
        regions.register(region, REGION_BYTES).unwrap();
    }
    regions.grant(GRANTED, B).unwrap();
    regions
}

fn content(regions: &RegionTable, region: RegionId) -> Vec<u8> {
    let mut bytes = vec![0; REGION_BYTES];
    regions.copy_out(region, 0, &mut bytes);
    bytes
}

/// Receives `bytes` until the end or the first error.
fn receive(
    channel: Channel,
    bytes: &[u8],
    lengths: &[usize],
    regions: &mut RegionTable,
) -> (Result<u64, ReceiveError>, Vec<Event>) {
    let mut stream = Pieces { bytes, lengths: lengths.iter().cycle(), pause: false };
    let mut receiver = Receiver::new(B, channel, EPOCH);
    let mut events = Vec::new();
    let mut statistics = Statistics::default();
    while !stream.bytes.is_empty() {
        let mut context = ReceiveContext {
            regions,
            events: &mut events,
            statistics: &mut statistics,
            side_messages: &mut Vec::new(),
            sent: 0,
        };
        if let Err(error) = receiver.receive(&mut stream, false, &mut context) {
            return (Err(error), events);
        }
    }
    (Ok(receiver.applied()), events)
}

/// A stream of frames, with the expected content of the region and the expected messages.
fn frames(channel: Channel, payloads: &[(usize, usize)]) -> (Vec<u8>, Vec<u8>, Vec<Vec<u8>>) {
    let (mut stream, mut region, mut messages) = (Vec::new(), vec![0; REGION_BYTES], Vec::new());
    for (number, (offset, length)) in payloads.iter().enumerate() {
        let payload: Vec<u8> = (0..*length).map(|at| (at * 7 + number + 1) as u8).collect();
        let kind = if channel == Channel::Data { Kind::Write } else { Kind::Message };
        let header = Header {
            kind,
            length: *length as u32,
            region: GRANTED,
            offset: *offset as u64,
            number: number as u64 + 1,
            ack: 0,
        };
        stream.extend_from_slice(&header.encode(EPOCH));
        stream.extend_from_slice(&payload);
        region[*offset..offset + length].copy_from_slice(&payload);
        messages.push(payload);
    }
    (stream, region, messages)
}

#[test]
fn a_write_over_many_polls_is_reported_with_its_last_byte() {
    let (bytes, expected, _) = frames(Channel::Data, &[(64, 50_000)]);
    let mut regions = regions();
    let mut stream = Pieces { bytes: &bytes, lengths: [997].iter().cycle(), pause: false };
    let mut receiver = Receiver::new(B, Channel::Data, EPOCH);
    let mut statistics = Statistics::default();
    let mut polls = 0;

    while receiver.applied() == 0 {
        let mut events = Vec::new();
        let mut context = ReceiveContext {
            regions: &mut regions,
            events: &mut events,
            statistics: &mut statistics,
            side_messages: &mut Vec::new(),
            sent: 0,
        };
        receiver.receive(&mut stream, false, &mut context).unwrap();
        polls += 1;

        let reported = events.contains(&Event::Written { peer: B, region: GRANTED });
        assert_eq!(reported, receiver.applied() == 1, "poll {polls}: {events:?}");
    }
    assert!(polls > 10, "only {polls} polls: the stream was not split");
    assert_eq!(content(&regions, GRANTED), expected);
}

/// The work that it took to receive a stream.
#[derive(Default, Debug)]
struct Cost {
    reads: usize,
    /// The bytes that were read into the region, and not into the staging buffer.
    direct_bytes: usize,
}

/// A socket that has received `bytes`, and records the cost of reading them.
struct Metered<'a> {
    bytes: &'a [u8],
    region: Range<*const u8>,
    cost: &'a mut Cost,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_vectored(&mut [IoSliceMut::new(buffer)])
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.cost.reads += 1;
        if self.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let available = self.bytes.len();
        for buffer in buffers {
            let length = self.bytes.read(buffer)?;
            if self.region.contains(&buffer.as_ptr()) {
                self.cost.direct_bytes += length;
            }
        }
        Ok(available - self.bytes.len())
    }
}

/// Receives bursts of writes with the given lengths, and returns the cost of each burst.
fn costs(bursts: &[&[usize]]) -> Vec<Cost> {
    let writes: Vec<_> = bursts.concat().into_iter().map(|length| (0, length)).collect();
    let (stream, expected, _) = frames(Channel::Data, &writes);
    let mut regions = regions();
    let region = regions.bytes_mut(GRANTED).unwrap().as_ptr_range();
    let mut receiver = Receiver::new(B, Channel::Data, EPOCH);
    let mut context = ReceiveContext {
        regions: &mut regions,
        events: &mut Vec::new(),
        statistics: &mut Statistics::default(),
        side_messages: &mut Vec::new(),
        sent: 0,
    };

    let mut rest = &stream[..];
    let mut costs = Vec::new();
    for burst in bursts {
        let length = burst.iter().map(|length| HEADER_BYTES + length).sum();
        let bytes = rest.split_off(..length).unwrap();
        let mut cost = Cost::default();
        let mut socket = Metered { bytes, region: region.clone(), cost: &mut cost };
        while receiver.receive(&mut socket, false, &mut context).unwrap() {}
        costs.push(cost);
    }
    assert_eq!(receiver.applied(), writes.len() as u64);
    assert!(content(&regions, GRANTED) == expected);
    costs
}

#[test]
fn long_writes_bypass_staging() {
    for length in [4 << 10, 32 << 10, 128 << 10] {
        // The leader's row travels between its records.
        let burst = [ROW_BYTES, length];
        for cost in &costs(&[&burst[..]; 5])[1..] {
            assert!(cost.direct_bytes >= length - 512, "{length} bytes: {cost:?}");
            assert_eq!(cost.reads, 2, "{length} bytes");
        }
    }
}

#[test]
fn short_writes_share_a_read() {
    let costs = costs(&[&[100; 400], &[4_000], &[4_000; 16]]);
    assert!(costs.iter().all(|cost| cost.reads == 1), "{costs:?}");
}

#[test]
fn read_ahead_recovers_quickly() {
    let costs = costs(&[&[32 << 10], &[100; 440], &[100; 440]]);
    assert!(costs[1].reads <= 8, "{costs:?}");
    assert_eq!(costs[2].reads, 1);
}

fn payloads() -> impl Strategy<Value = Vec<(usize, usize)>> {
    let lengths = prop_oneof![0usize..200, 0usize..100_000];
    prop::collection::vec((0usize..1000, lengths), 1..8)
}

fn lengths() -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(prop_oneof![1usize..60, 1usize..100_000], 1..10)
}

proptest! {
    #[test]
    fn writes_do_not_depend_on_how_the_stream_is_split(
        payloads in payloads(),
        lengths in lengths(),
    ) {
        let (stream, expected, _) = frames(Channel::Data, &payloads);
        let mut regions = regions();
        let (outcome, _) = receive(Channel::Data, &stream, &lengths, &mut regions);
        prop_assert_eq!(outcome.unwrap(), payloads.len() as u64);
        prop_assert!(content(&regions, GRANTED) == expected);
    }

    #[test]
    fn messages_do_not_depend_on_how_the_stream_is_split(
        payloads in payloads(),
        lengths in lengths(),
    ) {
        let (stream, _, expected) = frames(Channel::Control, &payloads);
        let (outcome, events) = receive(Channel::Control, &stream, &lengths, &mut regions());
        prop_assert!(outcome.is_ok());
        let messages: Vec<_> = events
            .iter()
            .map(|event| match event {
                Event::Control { message, .. } => &message[..],
                other => panic!("{other:?}"),
            })
            .collect();
        prop_assert!(messages == expected);
    }

    #[test]
    fn corruption_causes_no_panic_and_no_access_to_other_regions(
        payloads in payloads(),
        lengths in lengths(),
        corruption in prop::collection::vec((any::<prop::sample::Index>(), 1u8..=255), 1..10),
        channel in prop_oneof![Just(Channel::Data), Just(Channel::Control)],
    ) {
        let (mut stream, ..) = frames(channel, &payloads);
        for (at, flip) in corruption {
            let at = at.index(stream.len());
            stream[at] ^= flip;
        }
        let mut regions = regions();
        let _ = receive(channel, &stream, &lengths, &mut regions);
        prop_assert!(content(&regions, PRIVATE).iter().all(|byte| *byte == 0));
    }

    #[test]
    fn arbitrary_bytes_are_rejected(
        bytes in prop::collection::vec(any::<u8>(), 48..2000),
        lengths in lengths(),
    ) {
        let (outcome, events) = receive(Channel::Data, &bytes, &lengths, &mut regions());
        prop_assert!(outcome.is_err() && events.is_empty());
        if let Some(bytes) = bytes.first_chunk() {
            prop_assert!(crate::wire::Hello::decode(bytes).is_err());
        }
    }
}
