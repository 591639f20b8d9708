//! Fuzzes the decoder for control channel messages.

use crate::input::overwrite;
use bytes::{Bytes, BytesMut};
use quorate_consensus::{
    Ballot, Entry, Incarnation, Message, NodeId, Origin, Run, Slot, SourceState, Value, ValueKind,
};
use quorate_transport::codec::{ENTRY_OVERHEAD_BYTES, decode, encode, encoded_len};

const PREFIX_BYTES: usize = 16;
/// Message types that end with a table of values, and the number of bytes before its count.
const WITH_VALUES: [(u8, usize); 2] = [(7, 8), (10, 24)];

/// Decodes a message from a peer. A valid one must round-trip. The first byte selects whether all
/// checksums are recomputed.
pub fn wire_message(data: &[u8]) {
    let Some((mode, bytes)) = data.split_first() else { return };
    let bytes = if mode % 2 == 0 { bytes.to_vec() } else { with_checksums(bytes) };
    let Ok(message) = decode(Bytes::from(bytes)) else { return };

    let mut again = BytesMut::new();
    encode(&message, &mut again).expect("a decoded message fits");
    assert_eq!(again.len(), encoded_len(&message), "`encoded_len` is wrong");
    assert_eq!(
        decode(again.freeze()).as_ref(),
        Ok(&message),
        "the message changed in a round trip"
    );
}

/// Builds a message with valid checksums from a type, the length of the fixed part as u16, that
/// part, and the payloads.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut input = crate::Input::new(bytes);
    let kind = input.u8();
    let length = usize::from(input.u16());

    let mut message = vec![b'Q', b'M', 3, kind];
    message.resize(PREFIX_BYTES, 0);
    message.extend_from_slice(input.bytes(length));
    let fixed_end = message.len();
    message.extend_from_slice(input.rest());
    overwrite(&mut message, 4, &((fixed_end - PREFIX_BYTES) as u32).to_le_bytes());

    if let Some((_, before)) = WITH_VALUES.iter().find(|(with, _)| *with == kind) {
        set_value_checksums(&mut message, PREFIX_BYTES + before + 4, fixed_end);
    }

    let seed = u64::from_le_bytes(*message.first_chunk().expect("a prefix"));
    let checksum = quorate_consensus::checksum::seeded(seed, &message[PREFIX_BYTES..fixed_end]);
    overwrite(&mut message, 8, &checksum.to_le_bytes());
    message
}

/// Sets the checksum of each table entry whose payload is complete.
fn set_value_checksums(message: &mut [u8], table: usize, fixed_end: usize) {
    let mut payload = fixed_end;
    let mut at = table;
    while at + ENTRY_OVERHEAD_BYTES <= fixed_end {
        let mut word = [0; 4];
        word.copy_from_slice(&message[at + 20..at + 24]);
        let length = u32::from_le_bytes(word) as usize;
        let Some(bytes) = message.get(payload..payload + length) else { return };
        let checksum = quorate_consensus::checksum::of(bytes);
        overwrite(message, at + 24, &checksum.to_le_bytes());
        payload += length;
        at += ENTRY_OVERHEAD_BYTES;
    }
}

/// One message of each type, unchanged and with recomputed checksums.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for message in messages() {
        let mut bytes = BytesMut::new();
        encode(&message, &mut bytes).expect("a short message");
        seeds.push([&[0], &bytes[..]].concat());
        let fixed = [bytes[8], bytes[9]];
        seeds.push([&[1, bytes[3]], &fixed[..], &bytes[PREFIX_BYTES..]].concat());
    }
    seeds
}

fn messages() -> Vec<Message> {
    let ballot = Ballot { round: 7, node: NodeId(2) };
    let promised = Ballot { round: 8, node: NodeId(3) };
    let slot = Slot(11);
    let value = |kind, text: &'static [u8]| {
        let bytes = Bytes::from_static(text);
        Value::new(kind, bytes)
    };
    let entries = vec![
        Entry { slot, ballot, value: value(ValueKind::Commands, b"a batch of commands") },
        Entry { slot: Slot(12), ballot, value: Value::noop() },
        Entry { slot: Slot(13), ballot, value: value(ValueKind::Configuration, b"members") },
    ];
    let run = Run { first: slot, last: Slot(20), ballot };
    vec![
        Message::PreVote { ballot, commit_slot: slot },
        Message::PreVoteReply { ballot, promised, granted: true, incarnation: Incarnation(9) },
        Message::Prepare { ballot, from: slot, released: ballot },
        Message::Lead { ballot, newest: slot },
        Message::Promise {
            ballot,
            from: slot,
            commit_slot: slot,
            runs: vec![run, run],
            doubted: ballot,
            incarnation: Incarnation(9),
        },
        Message::Nack { ballot, promised },
        Message::Fetch { ballot, first: slot, last: Slot(20) },
        Message::Values { ballot, entries: entries.clone() },
        Message::Behind { ballot, first_available: slot, commit_slot: slot },
        Message::Copies { entries: entries.clone() },
        Message::CatchUpRequest { first: slot, bytes_max: 1 << 20 },
        Message::CatchUpReply { first: slot, commit_slot: slot, log_first: slot, entries },
        Message::Forward { groups: Bytes::from_static(b"groups") },
        Message::ReadIndex { id: 5 },
        Message::ReadIndexReply { id: 5, slot: Some(slot), newest: Slot(20) },
        Message::Fresh {
            source: 0,
            incarnation: Incarnation(99),
            origin: Some(Origin { slot, digest: 5, protocol: 2, application_version: 1 }),
            protocol: 3,
            application: Bytes::from_static(b"application"),
        },
        Message::CopyRequest { slot },
        Message::VoteSeen { incarnation: Incarnation(99), ballot, slot },
        Message::Digest {
            slot,
            digest: 5,
            confirmed_slot: Slot(3),
            confirmed_digest: 6,
            state_slot: Slot(2),
            state_format: 8,
            state_digest: 7,
        },
        Message::Init { cluster: 77 },
        Message::BootstrapRecord {
            data_channel: Incarnation(9),
            document: Bytes::from_static(b"document"),
            application: Bytes::from_static(b"application"),
        },
        Message::SnapshotRequest {
            at_least: Slot(7),
            slot: Slot(9),
            digest: 5,
            first: 2,
            bytes_max: 1 << 20,
            may_prepare: true,
        },
        Message::SnapshotStatus { state: SourceState::Preparing { bytes: 5 } },
        Message::SnapshotReply {
            slot: Slot(9),
            digest: 5,
            blocks: 3,
            first: 2,
            ballot,
            bytes: Bytes::from_static(b"a block"),
        },
        Message::Goodbye { to: NodeId(3), reason: Bytes::from_static(b"restarting") },
    ]
}
