//! Checks that what replicas send to each other is encoded exactly as recorded for the release.
//!
//! All fields in a sample have different values, so that swapping two of them changes the bytes.
//! Add new samples at the end of their list.

use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::*;
use quorate_consensus::*;
use quorate_support::assert_recorded;
use quorate_transport::codec::{decode, encode};

const ORIGIN: Origin = Origin { slot: Slot(41), digest: 42, protocol: 2, application_version: 43 };

fn address() -> Address {
    Address { node: NodeId(3), peer: "peer:1".into(), client: "client:2".into() }
}

fn configuration() -> Configuration {
    let member =
        |node| Member { node: NodeId(node), incarnation: Incarnation(50 + u64::from(node)) };
    let mut configuration = Configuration::of_voters(7, vec![member(1), member(2), member(3)]);
    configuration.learners = vec![member(4), member(5)];
    configuration.addresses = vec![address()];
    configuration.change_slot = Slot(8);
    configuration.application_version = 43;
    configuration
}

fn messages() -> Vec<Message> {
    use Message::*;
    let [ballot, other] =
        [1, 2].map(|node| Ballot { round: 10 + u64::from(node), node: NodeId(node) });
    let [first, last, slot, commit_slot] = [21, 22, 23, 24].map(Slot);
    let incarnation = Incarnation(31);
    let bytes = || Bytes::from_static(b"bytes");
    let entries = || {
        let commands = Value::new(ValueKind::Commands, bytes());
        let values = [commands, Value::noop(), configuration().to_value()];
        values.map(|value| Entry { slot, ballot: other, value }).to_vec()
    };
    let runs = vec![Run { first, last, ballot }];
    let request = |change| MembersRequest { configuration: 32, change: Box::new(change) };
    vec![
        Fresh { incarnation, origin: None, source: 0, protocol: 3, application: bytes() },
        Fresh { incarnation, origin: Some(ORIGIN), source: 0, protocol: 3, application: bytes() },
        Init { cluster: 32 },
        BootstrapRecord { data_channel: Incarnation(9), document: bytes(), application: bytes() },
        PreVote { ballot, commit_slot },
        PreVoteReply { ballot, granted: true, promised: other, incarnation },
        Prepare { ballot, from: slot, released: other },
        Promise { ballot, from: slot, commit_slot, runs, incarnation, doubted: other },
        Nack { ballot, promised: other },
        Fetch { ballot, first, last },
        Values { ballot, entries: entries() },
        Behind { ballot, first_available: first, commit_slot },
        Forward { groups: bytes() },
        ReadIndex { id: 32 },
        ReadIndexReply { id: 32, slot: Some(slot), newest: last },
        ReadIndexReply { id: 32, slot: None, newest: last },
        CatchUpRequest { first, bytes_max: 32 },
        CatchUpReply { first, commit_slot, log_first: last, entries: entries() },
        SnapshotRequest {
            at_least: first,
            slot,
            digest: 32,
            first: 33,
            bytes_max: 34,
            may_prepare: true,
        },
        SnapshotReply { slot, digest: 32, blocks: 34, first: 33, ballot, bytes: bytes() },
        CopyRequest { slot },
        Copies { entries: entries() },
        VoteSeen { incarnation, ballot, slot },
        Digest {
            slot,
            digest: 32,
            confirmed_slot: first,
            confirmed_digest: 33,
            state_slot: last,
            state_format: 35,
            state_digest: 34,
        },
        request(MemberChange::Learner(address())),
        request(MemberChange::Voter(address())),
        request(MemberChange::Replace { old: NodeId(4), new: address() }),
        request(MemberChange::Move(address())),
        request(MemberChange::Remove(NodeId(4))),
        MembersRefusal { configuration: 32, is_catching_up: true, reason: bytes() },
        Lead { ballot, newest: last },
        Goodbye { to: NodeId(4), reason: bytes() },
        ClientAddress { address: bytes() },
        Activate { configuration: 32, version: 33 },
        SnapshotStatus { state: SourceState::Reading },
        SnapshotStatus { state: SourceState::Preparing { bytes: 32 } },
        SnapshotStatus { state: SourceState::Unavailable },
        Fresh { incarnation, origin: Some(ORIGIN), source: 34, protocol: 3, application: bytes() },
        Lineage(quorate_consensus::Lineage {
            cluster: 35,
            predecessors: vec![36, 37],
            is_restored: true,
            round: 38,
        }),
    ]
}

fn encoded(message: &Message) -> Bytes {
    let mut bytes = BytesMut::new();
    encode(message, &mut bytes).unwrap();
    bytes.freeze()
}

#[test]
fn messages_have_the_recorded_format() {
    assert_recorded("messages-5.hex", messages().iter().map(encoded));
    for message in messages() {
        assert_eq!(decode(encoded(&message)), Ok(message));
    }
}

#[test]
fn contents_of_log_entries_have_the_recorded_format() {
    let mut header = BytesMut::new();
    let plain = GroupHeader::new(1, 2, 3, 4);
    GroupHeader { acknowledged_below: 5, deadline_ms: 6, is_one_request: true, ..plain }
        .encode(&mut header);

    let ballot_min = Ballot { round: 4, node: NodeId(5) };
    let lost = Some(LostCluster { cluster: 1, certain: Slot(2), last: Slot(3), ballot_min });
    let record = |recovered_from, origin| {
        BootstrapRecord {
            cluster: 6,
            configuration: configuration(),
            recovered_from,
            lost_earlier: Vec::new(),
            origin,
        }
        .encode()
    };
    let mut changing = Configurations::new(configuration());
    changing.note(Slot(9), Some(Configuration { finalized: false, ..configuration() }));
    let mut sessions = session::SessionTable::restored((5, 0));
    sessions.control(Slot(4), SessionCommand::Open { session: 2, owner: 3, idle_ms: 6 });
    let mut stored_session = BytesMut::new();
    sessions.put_next(0, &mut stored_session).unwrap();

    let open_named = |principal| {
        OpenNamed { session: 1, ttl_ms: 2, after: Slot(3), name: "name", principal }.to_group()
    };

    let encodings = [
        header.freeze(),
        SessionCommand::Open { session: 1, owner: 2, idle_ms: 0 }.to_group(),
        SessionCommand::Open { session: 1, owner: 2, idle_ms: 3 }.to_group(),
        SessionCommand::Close { session: 1 }.to_group(),
        NewCluster { cluster: 1, uncertain_after: None }.to_group(),
        ResetTime { set_back_ms: 1 }.to_group(),
        CommandLimit { number: 1, bytes: 2 }.to_group(),
        CompareStates.to_group(),
        Part { total: 9, offset: 2, bytes: b"part" }.to_batch(),
        padding(3),
        Configurations::new(configuration()).encode(),
        record(lost, None),
        record(None, Some(ORIGIN)),
        record(lost, Some(ORIGIN)),
        changing.encode(),
        stored_session.freeze(),
        SessionCommand::Open { session: 1, owner: 2, idle_ms: session::EPOCH_IDLE_MS }.to_group(),
        SessionCommand::Renew { session: 1, acknowledged_below: 2 }.to_group(),
        open_named(None),
        open_named(Some("principal")),
        Bytes::copy_from_slice(&Stamp::from_nanos(1_800_000_000_123_456_789).to_bytes()),
        NewCluster { cluster: 1, uncertain_after: Some(Slot(2)) }.to_group(),
    ];
    assert_recorded("entries.hex", encodings);
}

#[test]
fn flags_of_rows_have_the_recorded_format() {
    let fields = RowFlags(0x0807_0605_0403_0201);
    let words = [
        fields.priority().into(),
        fields.protocol().into(),
        fields.app_tag().into(),
        RowFlags::LEADING,
        RowFlags::QUORUM_CONNECTED,
        RowFlags::STATE_LOST,
        RowFlags::LOG_FAILED,
        RowFlags::NOT_ELIGIBLE,
        RowFlags::QUIESCENT,
        RowFlags::PROBE_REQUESTED,
        RowFlags::FULL,
        RowFlags::PASSIVE,
        RowFlags::FOLLOWING,
        RowFlags::CATCHING_UP,
        RowFlags::COUNTING_WRITES,
        RowFlags::STATE_MACHINE_FAILED,
        RowFlags::OCCUPIED,
        RowFlags::RECORDS_UNREAD,
        RowFlags::CHECKPOINTING,
    ];
    assert_recorded("row-flags.hex", words.map(u64::to_le_bytes));
}
