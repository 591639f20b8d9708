//! Fuzzes the consensus core's formats: command batches, session commands and the bootstrap record.

use bytes::{BufMut, BytesMut};
use quorate_consensus::batch::{
    CONTROL_SESSION, Group, GroupHeader, OpenNamed, SessionCommand, groups_are_whole, put_item,
    take_group, take_item,
};
use quorate_consensus::session::{Admission, SessionTable};
use quorate_consensus::{
    BootstrapRecord, Configuration, Incarnation, Member, NodeId, Origin, Slot,
};

/// Decodes groups as forwarded by a peer and applies them to a session table.
pub fn batch_groups(data: &[u8]) {
    let mut extended = SessionTable::new();
    extended.extend();
    extended.set_protocol(quorate_consensus::PROTOCOL_NEWEST);
    apply_groups(data, SessionTable::new());
    apply_groups(data, extended);
}

fn apply_groups(data: &[u8], mut table: SessionTable) {
    let whole = groups_are_whole(data);
    let mut rest = data;
    let mut slot = Slot::ZERO;
    let mut taken = 0;

    while let Some(group) = take_group(&mut rest) {
        slot = slot.next();
        taken += 1;
        apply(&mut table, slot, &group, whole);
        assert!(table.len() <= taken * data.len(), "more sessions than commands");
    }
    assert!(!whole || rest.len() < 32, "complete groups were left over");

    if let Some(command) = SessionCommand::decode(data) {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        let mut encoded = &out[..];
        let item = take_item(&mut encoded).expect("an encoded command is an item");
        assert_eq!((item, SessionCommand::decode(item)), (data, Some(command)));
    }
    if let Some(open) = OpenNamed::decode(data) {
        let mut out = BytesMut::new();
        open.encode(&mut out);
        assert_eq!(OpenNamed::decode(&out), Some(open));
    }
}

fn apply(table: &mut SessionTable, slot: Slot, group: &Group, whole: bool) {
    let header = &group.header;
    let mut items = group.commands;
    if header.session == CONTROL_SESSION {
        while let Some(item) = take_item(&mut items) {
            if let Some(command) = SessionCommand::decode(item) {
                table.control(slot, command);
            } else if let Some(open) = OpenNamed::decode(item).filter(|_| table.is_extended()) {
                table.open_named(slot, &open);
            }
        }
        return;
    }

    let Admission::Apply { known } = table.admit(slot, header) else { return };
    assert!(known < header.count, "an admitted group has no new command");

    let mut replies = BytesMut::new();
    let mut found = 0;
    while let Some(item) = take_item(&mut items).filter(|_| found < header.count) {
        if found >= known {
            put_item(&mut replies, item);
        }
        found += 1;
    }
    assert!(!whole || found == header.count, "the group's count is wrong");

    let first = header.first_sequence + u64::from(known);
    let replies = replies.freeze();
    table.record(header.session, first, header.count - known, replies.clone().into());

    if whole && let Some(outcome) = table.outcome(header.session, first) {
        assert_eq!(
            Some(&outcome[..]),
            take_item(&mut &replies[..]),
            "the outcome differs from the reply"
        );
    }
}

/// Decodes a bootstrap record. A valid one must encode to the same bytes.
pub fn bootstrap_record(data: &[u8]) {
    if let Some(bootstrap_record) = BootstrapRecord::decode(data) {
        assert_eq!(bootstrap_record.encode(), data, "the encoding is not unique");
        let quorum = bootstrap_record.configuration.quorum();
        let voters = bootstrap_record.configuration.voters.len();
        assert!(quorum <= voters && 2 * quorum > voters);
    }
}

pub(crate) fn group_seeds() -> Vec<Vec<u8>> {
    let mut out = BytesMut::new();
    let mut control = BytesMut::new();
    for session in [7, 8] {
        SessionCommand::Open { session, owner: session as u16, idle_ms: session % 3 }
            .encode(&mut control);
    }
    SessionCommand::Close { session: 8 }.encode(&mut control);
    put_group(&mut out, (CONTROL_SESSION, 1), 3, &control);

    for (first, texts) in [(1, ["a", "bc"]), (2, ["bc", "d"]), (4, ["", "0123456789"])] {
        let mut commands = BytesMut::new();
        texts.iter().for_each(|text| put_item(&mut commands, text.as_bytes()));
        put_group(&mut out, (7, first), 2, &commands);
    }

    let mut far = out.clone();
    put_group(&mut far, (7, u64::MAX), 2, b"\0\0");
    let session = control[1..12].to_vec();
    let open =
        OpenNamed { session: 7, ttl_ms: 50, after: Slot(1), name: "a", principal: Some("b") };
    let renewal = SessionCommand::Renew { session: 7, acknowledged_below: 2 }.to_group();
    let rival = OpenNamed { session: 9, ..open }.to_group();
    let named = [&open.to_group()[..], &out, &renewal, &rival].concat();
    let mut opening = BytesMut::new();
    open.encode(&mut opening);
    vec![
        out.to_vec(),
        far.to_vec(),
        session,
        named,
        opening.to_vec(),
        b"\x02\x07\0\0\0\0\0\0\0".to_vec(),
    ]
}

fn put_group(out: &mut BytesMut, (session, first): (u64, u64), count: u32, commands: &[u8]) {
    let length = commands.len() as u32;
    GroupHeader {
        session,
        first_sequence: first,
        acknowledged_below: first,
        deadline_ms: u64::MAX,
        count,
        length,
        is_one_request: false,
    }
    .encode(out);
    out.put_slice(commands);
}

pub(crate) fn bootstrap_record_seeds() -> Vec<Vec<u8>> {
    let member = |node: u16| Member { node: NodeId(node), incarnation: Incarnation(77) };
    let of = |count: u16| BootstrapRecord {
        cluster: 5,
        configuration: Configuration::of_voters(1, (1..=count).map(member).collect()),
        recovered_from: (count == 9).then(Default::default),
        lost_earlier: Vec::new(),
        origin: (count == 3).then_some(Origin {
            slot: Slot(9),
            digest: 5,
            protocol: 2,
            application_version: 1,
        }),
    };
    [1, 3, 9].map(|count| of(count).encode().to_vec()).to_vec()
}
