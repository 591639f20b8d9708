use super::*;
use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use quorate_consensus::{
    Address, Ballot, Entry, Incarnation, Lineage, MemberChange, Message, NodeId, Origin, Run, Slot,
    SourceState, Value, ValueKind,
};

fn member_changes() -> impl Strategy<Value = MemberChange> {
    (0..5, any::<(u16, u16, String, String)>()).prop_map(|(kind, (old, node, peer, client))| {
        let address = Address { node: NodeId(node), peer, client };
        match kind {
            0 => MemberChange::Learner(address),
            1 => MemberChange::Voter(address),
            2 => MemberChange::Replace { old: NodeId(old), new: address },
            3 => MemberChange::Move(address),
            _ => MemberChange::Remove(NodeId(old)),
        }
    })
}

fn ballots() -> impl Strategy<Value = Ballot> {
    (0..=Ballot::ROUND_MAX, any::<u16>())
        .prop_map(|(round, node)| Ballot { round, node: NodeId(node) })
}

fn slots() -> impl Strategy<Value = Slot> {
    any::<u64>().prop_map(Slot)
}

fn blobs() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn values() -> impl Strategy<Value = Value> {
    (0u8..3, blobs()).prop_map(|(kind, bytes)| Value {
        kind: ValueKind::from_u8(kind).unwrap(),
        checksum: quorate_consensus::checksum::of(&bytes),
        bytes: bytes.into(),
    })
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let entry = (slots(), ballots(), values()).prop_map(|(slot, ballot, value)| Entry {
        slot,
        ballot,
        value,
    });
    prop::collection::vec(entry, 0..8)
}

fn runs() -> impl Strategy<Value = Vec<Run>> {
    let run =
        (slots(), slots(), ballots()).prop_map(|(first, last, ballot)| Run { first, last, ballot });
    prop::collection::vec(run, 0..8)
}

/// Every variant. `every_kind_is_generated` fails if one is missing.
fn messages() -> impl Strategy<Value = Message> {
    let elections = prop_oneof![
        (ballots(), slots())
            .prop_map(|(ballot, commit_slot)| Message::PreVote { ballot, commit_slot }),
        (ballots(), any::<bool>(), ballots(), any::<u64>()).prop_map(
            |(ballot, granted, promised, word)| {
                let incarnation = Incarnation(word);
                Message::PreVoteReply { ballot, granted, promised, incarnation }
            }
        ),
        (ballots(), slots(), ballots()).prop_map(|(ballot, from, released)| Message::Prepare {
            ballot,
            from,
            released
        }),
        (ballots(), slots()).prop_map(|(ballot, newest)| Message::Lead { ballot, newest }),
        (ballots(), slots(), slots(), runs(), any::<u64>(), ballots()).prop_map(
            |(ballot, from, commit_slot, runs, word, doubted)| {
                let incarnation = Incarnation(word);
                Message::Promise { ballot, from, commit_slot, runs, incarnation, doubted }
            }
        ),
        (ballots(), ballots()).prop_map(|(ballot, promised)| Message::Nack { ballot, promised }),
        (ballots(), slots(), slots()).prop_map(|(ballot, first, last)| Message::Fetch {
            ballot,
            first,
            last
        }),
        (ballots(), entries()).prop_map(|(ballot, entries)| Message::Values { ballot, entries }),
        (ballots(), slots(), slots()).prop_map(|(ballot, first_available, commit_slot)| {
            Message::Behind { ballot, first_available, commit_slot }
        }),
    ];

    let others = prop_oneof![
        (slots(), any::<u32>())
            .prop_map(|(first, bytes_max)| Message::CatchUpRequest { first, bytes_max }),
        (slots(), slots(), slots(), entries()).prop_map(
            |(first, commit_slot, log_first, entries)| {
                Message::CatchUpReply { first, commit_slot, log_first, entries }
            }
        ),
        blobs().prop_map(|groups| Message::Forward { groups }),
        any::<u64>().prop_map(|id| Message::ReadIndex { id }),
        (any::<u64>(), prop::option::of(slots()), slots())
            .prop_map(|(id, slot, newest)| Message::ReadIndexReply { id, slot, newest }),
        (any::<u64>(), prop::option::of((1..u64::MAX >> 2, any::<u64>(), 1..9_u16))).prop_map(
            |(word, origin)| Message::Fresh {
                incarnation: Incarnation(word),
                origin: origin.map(|(slot, digest, protocol)| Origin {
                    slot: Slot(slot),
                    digest,
                    protocol,
                    application_version: word as u32,
                }),
                source: origin.map_or(0, |(_, digest, _)| digest),
                protocol: word as u16,
                application: word.to_string().into(),
            }
        ),
        any::<u64>().prop_map(|cluster| Message::Init { cluster }),
        any::<(u64, Vec<u64>, bool, u64)>().prop_map(
            |(cluster, predecessors, is_restored, round)| {
                let lineage = Lineage { cluster, predecessors, is_restored, round };
                Message::Lineage(lineage)
            }
        ),
        blobs().prop_map(|address| Message::ClientAddress { address }),
        (any::<u64>(), blobs()).prop_map(|(epoch, document)| Message::BootstrapRecord {
            data_channel: Incarnation(epoch),
            document,
            application: epoch.to_string().into(),
        }),
        (any::<u16>(), blobs())
            .prop_map(|(to, reason)| Message::Goodbye { to: NodeId(to), reason }),
    ];

    let snapshots = prop_oneof![
        (slots(), slots(), any::<u64>(), any::<u64>(), any::<u32>(), any::<bool>()).prop_map(
            |(at_least, slot, digest, first, bytes_max, may_prepare)| {
                Message::SnapshotRequest { at_least, slot, digest, first, bytes_max, may_prepare }
            }
        ),
        prop_oneof![
            Just(SourceState::Reading),
            any::<u64>().prop_map(|bytes| SourceState::Preparing { bytes }),
            Just(SourceState::Unavailable),
        ]
        .prop_map(|state| Message::SnapshotStatus { state }),
        (slots(), any::<u64>(), any::<u64>(), any::<u64>(), ballots(), blobs()).prop_map(
            |(slot, digest, blocks, first, ballot, bytes)| {
                Message::SnapshotReply { slot, digest, blocks, first, ballot, bytes }
            }
        ),
    ];

    let repairs = prop_oneof![
        slots().prop_map(|slot| Message::CopyRequest { slot }),
        entries().prop_map(|entries| Message::Copies { entries }),
        (any::<u64>(), member_changes()).prop_map(|(configuration, change)| {
            Message::MembersRequest { configuration, change: Box::new(change) }
        }),
        any::<(u64, bool, String)>().prop_map(|(configuration, is_catching_up, reason)| {
            Message::MembersRefusal { configuration, is_catching_up, reason: reason.into() }
        }),
        any::<(u64, u32)>()
            .prop_map(|(configuration, version)| Message::Activate { configuration, version }),
        (any::<u64>(), ballots(), slots()).prop_map(|(word, ballot, slot)| {
            Message::VoteSeen { incarnation: Incarnation(word), ballot, slot }
        }),
        (slots(), any::<u64>(), slots(), any::<u64>(), slots(), any::<(u32, u64)>()).prop_map(
            |(
                slot,
                digest,
                confirmed_slot,
                confirmed_digest,
                state_slot,
                (state_format, state_digest),
            )| {
                Message::Digest {
                    slot,
                    digest,
                    confirmed_slot,
                    confirmed_digest,
                    state_slot,
                    state_format,
                    state_digest,
                }
            }
        ),
    ];

    prop_oneof![elections, others, snapshots, repairs]
}

fn encoded(message: &Message) -> Bytes {
    let mut bytes = BytesMut::new();
    encode(message, &mut bytes).unwrap();
    bytes.freeze()
}

/// A message with the given type and fixed part, and a valid checksum.
fn forged(kind: u8, fixed: &[u8], payload: &[u8]) -> Bytes {
    let mut bytes = BytesMut::from(&[MAGIC[0], MAGIC[1], VERSION, kind][..]);
    bytes.extend_from_slice(&(fixed.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(fixed);
    let checksum = decode::checksum(&bytes);
    bytes[8..16].copy_from_slice(&checksum.to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes.freeze()
}

proptest! {
    #[test]
    fn every_message_round_trips(message in messages()) {
        let bytes = encoded(&message);
        prop_assert_eq!(bytes.len(), encoded_len(&message));
        prop_assert_eq!(decode(bytes).unwrap(), message);
    }

    #[test]
    fn arbitrary_bytes_are_rejected_without_a_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        prop_assert!(decode(Bytes::from(bytes)).is_err());
    }

    #[test]
    fn arbitrary_fixed_parts_with_a_valid_checksum_cause_no_panic(
        kind in 0u8..20,
        fixed in prop::collection::vec(any::<u8>(), 0..200),
        payload in prop::collection::vec(any::<u8>(), 0..50),
    ) {
        // An accepted message must encode to the same bytes.
        let bytes = forged(kind, &fixed, &payload);
        if let Ok(message) = decode(bytes.clone()) {
            prop_assert_eq!(encoded_len(&message), bytes.len());
        }
    }

    #[test]
    fn every_truncation_is_an_error(message in messages()) {
        let bytes = encoded(&message);
        for length in 0..bytes.len() {
            prop_assert!(decode(bytes.slice(..length)).is_err(), "cut to {}", length);
        }
    }

    #[test]
    fn every_flipped_bit_is_an_error(message in messages(), at in any::<prop::sample::Index>()) {
        let mut bytes = BytesMut::from(&encoded(&message)[..]);
        let bit = at.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(decode(bytes.freeze()).is_err());
    }
}

#[test]
fn every_kind_is_generated() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut seen = [false; 256];
    for _ in 0..1000 {
        let message = messages().new_tree(&mut runner).unwrap().current();
        seen[encoded(&message)[3] as usize] = true;
    }
    assert!(seen[1..19].iter().all(|seen| *seen), "{seen:?}");
    assert!(seen[kind::LEAD as usize]);
}

#[test]
fn unknown_versions_types_and_magics_are_reported() {
    let bytes = encoded(&Message::ReadIndex { id: 7 });
    let with = |at: usize, byte: u8| {
        let mut bytes = BytesMut::from(&bytes[..]);
        bytes[at] = byte;
        decode(bytes.freeze())
    };
    assert_eq!(with(0, b'X'), Err(DecodeError::Magic));
    assert_eq!(with(2, 9), Err(DecodeError::Version(9)));
    assert_eq!(decode(forged(77, &[], &[])), Err(DecodeError::Kind(77)));
    assert_eq!(decode(forged(kind::READ_INDEX, &[0; 9], &[])), Err(DecodeError::Trailing(1)));
    assert_eq!(decode(forged(kind::READ_INDEX, &[0; 8], &[1])), Err(DecodeError::Trailing(1)));
}

#[test]
fn invalid_counts_are_rejected_before_an_allocation() {
    let mut fixed = vec![0; 8];
    fixed.extend_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(decode(forged(kind::VALUES, &fixed, &[])), Err(DecodeError::Truncated));
}

#[test]
fn the_error_of_a_corrupt_value_contains_its_slot() {
    let bytes = Bytes::from_static(b"hello");
    let value = Value::new(ValueKind::Commands, bytes);
    let entry = Entry { slot: Slot(9), ballot: Ballot::ZERO, value };
    let message = Message::Values { ballot: Ballot::ZERO, entries: vec![entry] };
    let mut bytes = BytesMut::from(&encoded(&message)[..]);
    *bytes.last_mut().unwrap() ^= 1;
    assert_eq!(decode(bytes.freeze()), Err(DecodeError::ValueChecksum(Slot(9))));
}

#[test]
fn a_message_above_the_size_limit_is_not_encoded() {
    let message = Message::Forward { groups: Bytes::from(vec![0; MESSAGE_BYTES_MAX]) };
    let mut bytes = BytesMut::new();
    assert!(encode(&message, &mut bytes).is_err());
    assert!(bytes.is_empty());
}

#[test]
fn values_are_slices_of_the_message() {
    let bytes = Bytes::from(vec![7; 1000]);
    let value = Value::new(ValueKind::Commands, bytes);
    let entry = Entry { slot: Slot(1), ballot: Ballot::ZERO, value };
    let message = encoded(&Message::Values { ballot: Ballot::ZERO, entries: vec![entry] });
    let range = message.as_ptr_range();
    let Message::Values { entries, .. } = decode(message.clone()).unwrap() else { panic!() };
    assert!(range.contains(&entries[0].value.bytes.as_ptr()));
}

#[test]
fn large_value_shares_a_message_only_if_it_is_half_of_it() {
    let bytes = Bytes::from(vec![7; Value::LARGE_BYTES]);
    let value = Value::new(ValueKind::Commands, bytes);
    for count in [1, 2] {
        let sent = vec![Entry { slot: Slot(1), ballot: Ballot::ZERO, value: value.clone() }; count];
        let message = encoded(&Message::Values { ballot: Ballot::ZERO, entries: sent.clone() });
        let Message::Values { entries, .. } = decode(message.clone()).unwrap() else { panic!() };
        assert!(entries == sent);
        assert_eq!(message.as_ptr_range().contains(&entries[0].value.bytes.as_ptr()), count == 1);
    }
}

#[test]
fn every_kind_has_a_recorded_format() {
    let text = std::fs::read_to_string(quorate_support::recorded("messages-5.hex")).unwrap();
    for kind in 0..=u8::MAX {
        let exists = decode(forged(kind, &[], &[])) != Err(DecodeError::Kind(kind));
        let is_recorded = text.lines().any(|line| line[6..8] == format!("{kind:02x}"));
        assert_eq!(exists, is_recorded, "kind {kind}: see transport/tests/formats.rs");
    }
}
