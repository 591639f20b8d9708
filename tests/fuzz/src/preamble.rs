//! Fuzzes what a checkpoint holds besides the state machine: sessions, events and their header.

use crate::Input;
use crate::client::event_records;
use crate::input::put_piece;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::batch::{OpenNamed, put_item};
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Configuration, Configurations, Incarnation, Member, NodeId, Slot};
use quorate_pmem_log::{BlockSink, CheckpointId};

/// The tags of the sections, from `pmem-log/checkpoint-format.md`.
const HEAD: u8 = 1;
const SESSION: u8 = 2;
const MACHINE: u8 = 3;
const EXTENSION: u8 = 7;
const EVENTS: u8 = 8;

/// Reads a backup with valid checksums and a valid head. The input is its other sections, each as a
/// tag and a piece.
pub fn checkpoint_image(data: &[u8]) {
    let (mut input, mut image, mut table) = (Input::new(data), head(), SessionTable::new());
    while !input.is_empty() {
        let (tag, section) = (input.u8(), input.piece());
        put_section(&mut image, tag, section);
        if tag == SESSION {
            let _ = table.take_next(Bytes::copy_from_slice(section));
        }
    }
    put_section(&mut image, MACHINE, &[]);
    let verified = quorate::backup::verify(&backup_of(&image)[..]);
    assert!(verified.is_ok() || !seeds().iter().any(|it| it == data), "a valid image is refused");
    check_sessions(table);
}

/// The sessions that were accepted must survive another checkpoint, and must be able to end.
fn check_sessions(mut table: SessionTable) {
    let mut copy = SessionTable::new();
    for row in rows(&table) {
        copy.take_next(row).expect("a session that was written can be read");
    }
    assert_eq!(rows(&copy), rows(&table), "the sessions changed in a round trip");

    table.extend();
    table.advance(500);
    table.expire_named();
    table.enter_new_cluster();
    while table.next_change().is_some() {}
}

fn rows(table: &SessionTable) -> Vec<Bytes> {
    let (mut after, mut out) = (0, BytesMut::new());
    let next = || {
        after = table.put_next(after, &mut out)?;
        Some(out.split().freeze())
    };
    std::iter::from_fn(next).collect()
}

fn put_section(image: &mut Vec<u8>, tag: u8, section: &[u8]) {
    image.put_u8(tag);
    image.put_u32_le(section.len() as u32);
    image.put_slice(section);
}

fn head() -> Vec<u8> {
    let voter = Member { node: NodeId(1), incarnation: Incarnation(9) };
    let configurations = Configurations::new(Configuration::of_voters(1, vec![voter]));
    let mut image = b"QIMAGE03".to_vec();
    put_section(&mut image, HEAD, &[&[0; 76], &configurations.encode()[..]].concat());
    image
}

fn backup_of(image: &[u8]) -> Vec<u8> {
    let mut backup = Vec::new();
    let id = CheckpointId { slot: Slot(0), digest: 0, cluster: 0 };
    let mut sink = BlockSink::new(&mut backup, id);
    sink.write(image).and_then(|()| sink.finish()).expect("writing to memory succeeds");
    backup
}

/// A checkpoint with events, and with named sessions that are open, kept and fenced.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    // The clock and the last ID of the sessions, nanoseconds, one era, the floor and one mark.
    let mut extension = [[1; 16].as_slice(), &[0; 4], &1u32.to_le_bytes()].concat();
    extension.resize(extension.len() + 16 + 12 + 20, 1);
    let mut runs = BytesMut::new();
    put_item(&mut runs, b"topic");
    put_item(&mut runs, &event_records());

    let mut table = SessionTable::new();
    table.extend();
    for (session, principal) in [(3, None), (5, Some("gateway"))] {
        let open = OpenNamed { session, ttl_ms: 50, after: Slot(session), name: "east", principal };
        table.open_named(Slot(session), &open);
    }
    table.hold(Slot(6), "lease", 0);

    let sections = [(EXTENSION, extension.into()), (EVENTS, runs.freeze())];
    let mut seed = Vec::new();
    for (tag, section) in
        sections.into_iter().chain(rows(&table).into_iter().map(|it| (SESSION, it)))
    {
        seed.push(tag);
        put_piece(&mut seed, &section);
    }
    vec![seed]
}
