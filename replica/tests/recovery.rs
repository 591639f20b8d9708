//! Tests which value a recovery from quorum loss keeps in each slot (rule N7).

use bytes::Bytes;
use quorate_consensus::{
    Ballot, BootstrapRecord, Configuration, Entry, Incarnation, LostCluster, Member, NodeId, Slot,
    Value, ValueKind,
};
use quorate_pmem_log::{
    CheckpointId, CheckpointStore, Log, LogOptions, LogReader, Record, StorageBackend, open_medium,
};
use quorate_replica::{RecoverError, Recovery};
use quorate_support::disk::{Disk, Image, PAGED};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const LOST: u64 = 77;

fn value(text: &str) -> Value {
    let bytes = Bytes::copy_from_slice(text.as_bytes());
    Value::new(ValueKind::Commands, bytes)
}

fn voters(count: u16) -> Configuration {
    let voter =
        |node| Member { node: NodeId(node), incarnation: Incarnation(u64::from(node) * 11) };
    Configuration::of_voters(1, (1..=count).map(voter).collect())
}

/// Writes the log of `node` in a cluster of `count` replicas. `slots` are slot, ballot and text.
fn write(
    home: &Path,
    node: u16,
    count: u16,
    commit: u64,
    slots: &[(u64, Ballot, &str)],
) -> PathBuf {
    let entries = slots.iter().map(|(slot, ballot, text)| Entry {
        slot: Slot(*slot),
        ballot: *ballot,
        value: value(text),
    });
    write_entries(home, node, count, commit, &entries.collect::<Vec<_>>())
}

fn write_entries(home: &Path, node: u16, count: u16, commit: u64, entries: &[Entry]) -> PathBuf {
    let options = LogOptions {
        directory: home.join(node.to_string()),
        medium: StorageBackend::File,
        node: NodeId(node),
        segment_bytes: 64 << 10,
    };
    let incarnation = Incarnation(u64::from(node) * 11);
    let (mut log, _) = Log::open(&options, incarnation, Arc::new(|| {})).unwrap();
    let configuration = voters(count);
    let record = BootstrapRecord {
        cluster: LOST,
        configuration,
        recovered_from: None,
        lost_earlier: Vec::new(),
        origin: None,
    };
    log.set_bootstrap_record(record.encode()).unwrap();
    for entry in entries {
        log.append(&Record::Entry(entry.clone()), Slot(commit.min(entry.slot.0 - 1))).unwrap();
    }
    let newest = entries.iter().map(|entry| entry.ballot).max().unwrap();
    log.append(&Record::Promise(newest), Slot(commit)).unwrap();
    log.close().unwrap();
    options.directory
}

fn ballot(round: u64, node: u16) -> Ballot {
    Ballot { round, node: NodeId(node) }
}

fn error(result: Result<Recovery, RecoverError>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn a_recovery_keeps_the_values_with_the_highest_ballots() {
    let home = tempfile::tempdir().unwrap();
    let old = ballot(1, 1);
    let new = ballot(2, 2);
    let of_three: Vec<(u64, Ballot, &str)> =
        (1..=7).map(|slot| (slot, old, if slot <= 5 { "chosen" } else { "old" })).collect();
    let of_two = [&of_three[..5], &[(6, new, "new"), (9, new, "beyond")]].concat();
    let three = write(home.path(), 3, 5, 5, &of_three);
    let two = write(home.path(), 2, 5, 4, &of_two);

    // The recovered replica need not have the highest commit slot.
    let other = Recovery::plan(&two, std::slice::from_ref(&three)).unwrap();
    assert_eq!((other.certain(), other.last(), other.holes()), (Slot(5), Slot(9), 1));
    let plan = Recovery::plan(&three, &[two]).unwrap();
    assert_eq!((plan.cluster(), plan.node()), (LOST, NodeId(3)));
    assert_eq!((plan.certain(), plan.last(), plan.holes()), (Slot(5), Slot(9), 1));
    assert_eq!(plan.missing(), [NodeId(1), NodeId(4), NodeId(5)]);
    assert!(plan.may_lose(), "three of five are a quorum without the survivors");
    // Planning changes nothing.
    assert_eq!(LogReader::open(&three).unwrap().recovered().commit_slot, Slot(5));

    let done = plan.carry_out(78).unwrap();
    assert_eq!((done.cluster, done.through), (78, Slot(10)));
    let log = LogReader::open(&three).unwrap();
    let recovered = log.recovered();
    assert_eq!((recovered.commit_slot, recovered.promised), (Slot(10), ballot(3, 3)));
    let record =
        BootstrapRecord::decode(recovered.identity.bootstrap_record.as_ref().unwrap()).unwrap();
    assert_eq!((record.cluster, record.lost_cluster()), (78, Some(LOST)));
    let mut entries = Vec::new();
    log.read(Slot(5), 1 << 20, &mut entries).unwrap();
    let texts: Vec<&[u8]> = entries[..5].iter().map(|entry| &entry.value.bytes[..]).collect();
    assert_eq!(texts, [&b"chosen"[..], b"new", b"old", b"", b"beyond"]);
    let alone = Configuration::decode(&entries[5].value.bytes).unwrap();
    assert_eq!((alone.id, alone.finalized, &alone.voters), (2, true, &vec![voters(3).voters[2]]));
    drop(log);

    // The new cluster has its quorum.
    let again = Recovery::plan(&three, &[]);
    assert!(error(again).contains("enough for a majority"));
}

// Rule K11.
#[test]
fn a_recovery_continues_only_states_that_its_entries_lead_to() {
    let recover = |slots: &[(u64, Ballot, &str)]| {
        let home = tempfile::tempdir().unwrap();
        let directory = write(home.path(), 1, 3, 1, slots);
        Recovery::plan(&directory, &[]).unwrap().carry_out(78).unwrap();
        let log = LogReader::open(&directory).unwrap();
        let document = log.recovered().identity.bootstrap_record.as_ref().unwrap();
        BootstrapRecord::decode(document).unwrap().recovered_from.unwrap()
    };
    let [first, second, third] = [1, 2, 3].map(|round| ballot(round, 1));

    let lost = recover(&[(1, first, "chosen"), (2, second, "a"), (3, second, "b")]);
    assert!(lost.has_kept(Slot(1), third) && lost.has_kept(Slot(3), second));
    assert!(!lost.has_kept(Slot(2), third), "a later leader may have chosen another value");
    assert!(!lost.has_kept(Slot(4), second), "this slot is one of the new cluster");
    assert!(!recover(&[(1, first, "chosen"), (3, first, "b")]).has_kept(Slot(3), first));
}

#[test]
fn a_majority_is_not_recovered_and_half_of_four_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let slots = [(1, ballot(1, 1), "a"), (2, ballot(1, 1), "b")];
    let [one, two, three] = [1, 2, 3].map(|node| write(home.path(), node, 4, 1, &slots));
    let plan = Recovery::plan(&one, std::slice::from_ref(&two)).unwrap();
    assert!(!plan.may_lose(), "two of four are no quorum");
    let alone = Recovery::plan(&one, &[]).unwrap();
    assert!(alone.may_lose(), "three of four are a quorum");
    let message = error(Recovery::plan(&one, &[two, three.clone()]));
    assert!(message.contains("no recovery is needed"), "{message}");
    let message = error(Recovery::plan(&one, std::slice::from_ref(&one)));
    assert!(message.contains("already given"), "{message}");

    // A replica that the configuration does not list has no vote.
    let outsider = home.path().join("outsider");
    std::fs::create_dir(&outsider).unwrap();
    let more = write(&outsider, 5, 4, 1, &slots);
    assert!(Recovery::plan(&one, &[more]).unwrap().may_lose());
}

// Rule C11.
#[test]
fn a_survivor_with_a_gap_does_not_decide_who_is_a_member() {
    let home = tempfile::tempdir().unwrap();
    let five = Configuration { id: 2, ..voters(5) };
    let values = [value("a"), five.to_value(), value("b"), value("c")];
    let entries: Vec<Entry> = (1..)
        .zip(values)
        .map(|(slot, value)| Entry { slot: Slot(slot), ballot: ballot(1, 1), value })
        .collect();
    let complete = write_entries(home.path(), 1, 3, 3, &entries);
    let with_gap = write_entries(home.path(), 2, 3, 4, &entries[2..]);

    let plan = Recovery::plan(&complete, &[with_gap]).unwrap();
    assert_eq!((plan.configuration(), plan.certain()), (&five, Slot(4)));
}

// Rule K4.
#[test]
fn a_log_that_a_lost_snapshot_has_replaced_is_not_recovered() {
    let home = tempfile::tempdir().unwrap();
    let directory = write(home.path(), 1, 3, 0, &[(1, ballot(1, 1), "a")]);
    let medium = open_medium(StorageBackend::File, &directory).unwrap();
    let mut store = CheckpointStore::open(medium, 2).unwrap();
    let id = CheckpointId { slot: Slot(9), digest: 1, cluster: LOST };
    let mut writer = store.create(id).unwrap();
    writer.write(b"a snapshot of a peer").unwrap();
    store.install(writer.finish().unwrap(), Slot(10)).unwrap();
    drop(store);
    corrupt(&directory, b"a snapshot");

    let message = error(Recovery::plan(&directory, &[]));
    assert!(message.contains("state is lost"), "{message}");
}

/// Changes one bit of `text` in the file that contains it.
fn corrupt(directory: &Path, text: &[u8]) {
    for file in std::fs::read_dir(directory).unwrap().flatten() {
        let mut bytes = std::fs::read(file.path()).unwrap();
        if let Some(offset) = bytes.windows(text.len()).rposition(|window| window == text) {
            bytes[offset] ^= 1;
            return std::fs::write(file.path(), bytes).unwrap();
        }
    }
    panic!("no file contains the text");
}

#[test]
fn a_corrupt_log_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let slots: Vec<(u64, Ballot, &str)> =
        (1..=20).map(|slot| (slot, ballot(1, 1), "something of some length")).collect();
    let one = write(home.path(), 1, 3, 10, &slots);
    corrupt(&one, b"something");
    let message = error(Recovery::plan(&one, &[]));
    assert!(message.contains("this log may have lost"), "{message}");
}

/// Entries of one ballot, from slot 1 on.
fn entries_of(values: impl IntoIterator<Item = Value>) -> Vec<Entry> {
    let entry = |(slot, value)| Entry { slot: Slot(slot), ballot: ballot(1, 1), value };
    (1..).zip(values).map(entry).collect()
}

// Rules C3, N7.
#[test]
fn an_accepted_change_counts_for_the_refusal_and_for_the_promise() {
    let plan = |count, survivors: &[u16], change: &Configuration| {
        let home = tempfile::tempdir().unwrap();
        let entries = entries_of([value("a"), change.to_value()]);
        let write = |node: &u16| write_entries(home.path(), *node, count, 1, &entries);
        let directories: Vec<PathBuf> = survivors.iter().map(write).collect();
        Recovery::plan(&directories[0], &directories[1..])
    };
    let change_to = |count| Configuration { id: 2, finalized: false, ..voters(count) };

    // Two of three cannot elect a leader once they have accepted a change to four or five.
    let of_four = plan(3, &[1, 2], &change_to(4)).unwrap();
    assert_eq!((of_four.configuration().id, of_four.missing()), (2, &[NodeId(3), NodeId(4)][..]));
    assert!(!of_four.may_lose());
    assert!(plan(3, &[1, 2], &change_to(5)).unwrap().may_lose());
    assert!(plan(2, &[1], &change_to(3)).unwrap().may_lose(), "2 and 3 may have continued");
    assert!(matches!(plan(3, &[1, 2], &change_to(2)), Err(RecoverError::HasQuorum)));
}

// Rule C7.
#[test]
fn the_members_before_a_finalized_change_are_not_needed() {
    let home = tempfile::tempdir().unwrap();
    let change = Configuration { id: 2, finalized: false, ..voters(1) };
    let finalized = Configuration { finalized: true, change_slot: Slot(2), ..change.clone() };
    let entries = entries_of([value("a"), change.to_value(), finalized.to_value()]);
    let directory = write_entries(home.path(), 1, 3, 1, &entries);
    assert!(matches!(Recovery::plan(&directory, &[]), Err(RecoverError::HasQuorum)));
}

// Rule N7.
#[test]
fn an_interrupted_recovery_is_repeated_with_the_same_survivors() {
    let home = tempfile::tempdir().unwrap();
    let slots = [(1, ballot(1, 1), "a"), (2, ballot(1, 1), "only at two")];
    let one = write(home.path(), 1, 4, 1, &slots[..1]);
    let two = write(home.path(), 2, 4, 1, &slots);

    // The first step of a recovery, and no other.
    let options = LogOptions {
        directory: one.clone(),
        medium: StorageBackend::File,
        node: NodeId(1),
        segment_bytes: 64 << 10,
    };
    let (mut log, _) = Log::open(&options, Incarnation(0), Arc::new(|| {})).unwrap();
    let lost = LostCluster { cluster: LOST, certain: Slot(1), last: Slot(2), ..Default::default() };
    let recovered_from = Some(lost);
    let record = BootstrapRecord {
        cluster: 78,
        configuration: voters(1),
        recovered_from,
        lost_earlier: Vec::new(),
        origin: None,
    };
    log.replace_bootstrap_record(record.encode()).unwrap();
    log.close().unwrap();

    let plan = Recovery::plan(&one, &[two]).unwrap();
    assert_eq!((plan.cluster(), plan.last()), (LOST, Slot(2)));
    assert_eq!(plan.carry_out(79).unwrap().through, Slot(3));
}

// Rules C7, N7.
#[test]
fn no_interruption_loses_the_proof_that_slots_are_chosen() {
    let home = tempfile::tempdir().unwrap();
    let change = Configuration { id: 2, finalized: false, ..voters(5) };
    let finalized = Configuration { finalized: true, change_slot: Slot(2), ..change.clone() };
    let entries = entries_of([value("a"), change.to_value(), finalized.to_value(), value("b")]);
    // Only the finalizing entry connects the commit slot of the first log to the other log.
    let first = write_entries(home.path(), 1, 3, 0, &entries[..3]);
    let others = [write_entries(home.path(), 2, 3, 4, &entries[2..])];
    let files = std::fs::read_dir(&first).unwrap().map(Result::unwrap);
    let image: Image = files
        .map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap()))
        .collect();
    let plan = |disk: &Arc<Disk>| {
        Recovery::plan_with(&first, &others, |directory| match directory == first {
            true => LogReader::open_on(disk.copy()),
            false => LogReader::open(directory),
        })
    };

    for operations in 0..1_000 {
        let disk = Disk::holding(PAGED, &image);
        disk.control.crash_at.store(operations, Ordering::SeqCst);
        let _ = plan(&disk).unwrap().carry_out_with(78, |options| {
            Log::open_on(Arc::<Disk>::clone(&disk), options, Incarnation(0), Arc::new(|| {}))
        });

        let disk = disk.crashed(|| false);
        if LogReader::open_on(disk.copy()).unwrap().recovered().commit_slot == Slot(5) {
            return;
        }
        assert_eq!(plan(&disk).unwrap().certain(), Slot(4), "after {operations} operations");
    }
    panic!("no recovery was completed");
}
