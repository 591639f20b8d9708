//! Fuzzes the bytes that a replica receives from a peer over TCP.

use crate::Input;
use crate::input::overwrite;
use quorate_consensus::checksum;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::region::RegionTable;
use quorate_transport::{Channel, Event, RegionId};
use quorate_transport_tcp::fuzzing;

const PEER: NodeId = NodeId(2);
const EPOCH: Incarnation = Incarnation(3);
const GRANTED: RegionId = RegionId(1);
const PRIVATE: RegionId = RegionId(2);
const REGION_BYTES: usize = 8 << 10;
const FRAME_HEADER_BYTES: usize = 48;
const HELLO_BYTES: usize = 64;

/// Receives a stream of frames in one piece and in several. Both must give the same events, memory
/// and error, and must not write outside the granted region. The first bytes select the channel,
/// whether checksums are recomputed, and the lengths of the pieces.
pub fn tcp_stream(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let channel = if mode & 1 == 0 { Channel::Data } else { Channel::Control };
    let lengths = [1 + input.below(100), 1 + input.below(3000), 1 + input.below(100)];
    let bytes = if mode & 2 == 0 { input.rest().to_vec() } else { forged_frames(&mut input) };

    let whole = receive(channel, &bytes, &[usize::MAX]);
    let pieces = receive(channel, &bytes, &lengths);
    assert_eq!(whole, pieces, "the result depends on packet boundaries");
    assert!(whole.private.iter().all(|byte| *byte == 0), "a write outside the granted region");

    let messages: usize = whole.messages.iter().map(Vec::len).sum();
    assert!(messages <= bytes.len(), "a message is longer than the stream");
}

#[derive(PartialEq, Eq, Debug)]
struct Received {
    outcome: Result<(u64, u64), String>,
    messages: Vec<Vec<u8>>,
    granted: Vec<u8>,
    private: Vec<u8>,
}

fn receive(channel: Channel, bytes: &[u8], lengths: &[usize]) -> Received {
    let mut regions = RegionTable::default();
    for region in [GRANTED, PRIVATE] {
        regions.register(region, REGION_BYTES).expect("a small region");
    }
    regions.grant(GRANTED, PEER).expect("the region is registered");

    let stream = fuzzing::Pieces::new(bytes, lengths);
    let mut events = Vec::new();
    let outcome = fuzzing::receive((PEER, channel, EPOCH), stream, &mut regions, &mut events);

    let messages = events
        .into_iter()
        .filter_map(|event| match event {
            Event::Control { message, .. } => Some(message.to_vec()),
            _ => None,
        })
        .collect();

    let content = |region| {
        let mut bytes = vec![0; REGION_BYTES];
        regions.copy_out(region, 0, &mut bytes);
        bytes
    };
    let granted = content(GRANTED);
    let private = content(PRIVATE);
    Received { outcome, messages, granted, private }
}

/// Frames with fields chosen by the fuzzer and valid checksums.
fn forged_frames(input: &mut Input<'_>) -> Vec<u8> {
    let mut stream = Vec::new();
    let mut number = 0u64;
    while !input.is_empty() {
        let mut header = [0; FRAME_HEADER_BYTES];
        let kind = input.u8();
        let choice = input.u8();
        let payload = input.piece();
        number += u64::from(kind == 1 || kind == 2);

        let length = if choice & 1 == 0 { payload.len() as u32 } else { input.edge() as u32 };
        let region = if choice & 2 == 0 { GRANTED.0 } else { input.edge() as u32 };
        let offset = if choice & 4 == 0 { input.below(REGION_BYTES) as u64 } else { input.edge() };

        overwrite(&mut header, 0, &0x5146u16.to_le_bytes());
        header[2] = 1;
        header[3] = kind;
        overwrite(&mut header, 4, &length.to_le_bytes());
        overwrite(&mut header, 8, &region.to_le_bytes());
        overwrite(&mut header, 16, &offset.to_le_bytes());
        let operation = if choice & 8 == 0 { number } else { input.edge() };
        overwrite(&mut header, 24, &operation.to_le_bytes());
        let ack = if choice & 16 == 0 { 0 } else { input.edge() };
        overwrite(&mut header, 32, &ack.to_le_bytes());

        let checksum = checksum::seeded(EPOCH.0, &header[..44]) as u32;
        overwrite(&mut header, 44, &checksum.to_le_bytes());
        stream.extend_from_slice(&header);
        stream.extend_from_slice(payload);
    }
    stream
}

/// Decodes the first bytes of a connection. A valid greeting must round-trip. The first byte
/// selects whether the checksum is recomputed.
pub fn tcp_greeting(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else { return };
    let (hello, rest) = data.split_at(data.len().min(HELLO_BYTES));

    let mut bytes = [0; HELLO_BYTES];
    bytes[..hello.len()].copy_from_slice(hello);
    if mode % 2 == 1 {
        overwrite(&mut bytes, 0, b"QUORATE\0");
        let checksum = checksum::of(&bytes[..60]) as u32;
        overwrite(&mut bytes, 60, &checksum.to_le_bytes());
    }

    let (Ok(encoded), text) = fuzzing::greeting(&bytes, rest) else { return };
    assert_eq!(
        fuzzing::greeting(&encoded, rest),
        (Ok(encoded), text),
        "the greeting changed in a round trip"
    );
}

pub(crate) fn stream_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (mode, kind) in [(2, 1), (3, 2), (3, 3), (2, 4), (2, 1)] {
        let mut seed = vec![mode, 10, 0, 200, 1, 30, 0];
        for at in 0..4u8 {
            seed.extend_from_slice(&[kind, 0]);
            crate::put_piece(&mut seed, &vec![at; usize::from(at) * 90]);
            seed.extend_from_slice(&[at, at]);
        }
        let frames = forged_frames(&mut Input::new(&seed[7..]));
        let raw = [&[mode & 1], &seed[1..7], &frames].concat();
        seeds.extend([seed, raw]);
    }
    seeds
}

pub(crate) fn greeting_seeds() -> Vec<Vec<u8>> {
    let mut hello = vec![1; 1 + HELLO_BYTES];
    hello.extend_from_slice(b"the cluster is another");
    let mut rejection = hello.clone();
    overwrite(&mut rejection, 59, &22u16.to_le_bytes());
    vec![hello, rejection]
}
