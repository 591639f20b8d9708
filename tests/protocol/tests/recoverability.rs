//! Tries every combination of one fault per replica in small clusters. The cluster must become
//! available again whenever `docs/reference/guarantees.md` says that enough data is left.

use quorate_consensus::{Change, Nanos, NodeId, Slot};
use quorate_protocol_tests::script::cluster::{Cluster, Options};
use std::ops::RangeInclusive;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    None,
    Restart,
    /// The entry of this slot is corrupt.
    Entry(u64),
    /// The log is lost from slot [`LATE`] on.
    End,
    Disk,
}

/// Two of the slots that are committed before the faults.
const EARLY: u64 = 3;
const LATE: u64 = 5;

const FAULTS: [Fault; 6] =
    [Fault::None, Fault::Restart, Fault::Entry(EARLY), Fault::Entry(LATE), Fault::End, Fault::Disk];

/// Whether each slot has an intact copy somewhere, and the end of the log is intact on a majority.
fn do_data_suffice(faults: &[Fault]) -> bool {
    let with_end = || faults.iter().filter(|fault| !matches!(fault, Fault::End | Fault::Disk));
    let has_copy = |slot| with_end().any(|fault| *fault != Fault::Entry(slot));
    2 * with_end().count() > faults.len() && has_copy(EARLY) && has_copy(LATE)
}

/// All combinations. The first replica leads, and its followers are alike.
fn combinations(count: usize) -> Vec<Vec<Fault>> {
    let mut all = vec![Vec::new()];
    for _ in 0..count {
        let longer = |some: &Vec<Fault>| FAULTS.map(|fault| [&some[..], &[fault]].concat());
        all = all.iter().flat_map(longer).filter(|some| some[1..].is_sorted()).collect();
    }
    all
}

/// Whether a value is chosen after the faults, and all replicas vote again.
fn recovers(faults: &[Fault], writes_meanwhile: bool) -> bool {
    let mut cluster = Cluster::new(&Options::new(faults.len() as u16));
    cluster.run(Nanos::from_millis(300));
    for text in ["a", "b", "c", "d", "e"] {
        assert!(cluster.propose(NodeId(1), text));
    }
    cluster.run(Nanos::from_millis(100));

    let nodes = cluster.nodes();
    let hit = || nodes.iter().copied().zip(faults).filter(|(_, fault)| **fault != Fault::None);
    hit().for_each(|(node, _)| cluster.crash(node));
    if writes_meanwhile {
        cluster.propose(NodeId(1), "meanwhile");
        cluster.run(Nanos::from_millis(50));
    }
    for (node, fault) in hit() {
        let replica = cluster.replica_mut(node).unwrap();
        match *fault {
            Fault::Entry(slot) => replica.corruption(Slot(slot), true),
            Fault::End => replica.corruption(Slot(LATE), false),
            Fault::Disk => replica.wipe(),
            Fault::None | Fault::Restart => {}
        }
        cluster.restart(node, Slot(u64::MAX));
    }

    let readmit = hit().filter(|(_, fault)| **fault == Fault::Disk).map(|(node, _)| node).collect();
    let change = Change { voters: nodes.clone(), readmit, ..Change::default() };
    let chosen_before = cluster.ledger().chosen().len() + usize::from(writes_meanwhile);
    (0..100).any(|_| {
        cluster.run(Nanos::from_millis(100));
        assert_eq!(cluster.take_violations(), [""; 0], "{faults:?}");
        for leader in cluster.leaders() {
            cluster.change(leader, &change);
            cluster.propose(leader, "last");
        }
        let votes = |node: &NodeId| cluster.replica(*node).unwrap().core().unwrap().votes();
        cluster.ledger().chosen().len() > chosen_before && nodes.iter().all(votes)
    })
}

/// Tries clusters of these sizes. Returns the number of combinations whose data suffice.
fn try_all(sizes: RangeInclusive<usize>) -> usize {
    let mut all: Vec<Vec<Fault>> = sizes.flat_map(combinations).collect();
    all.retain(|faults| do_data_suffice(faults));
    for faults in &all {
        assert!(recovers(faults, false), "{faults:?}");
        assert!(faults[0] != Fault::None || recovers(faults, true), "{faults:?} and a write");
    }
    all.len()
}

// Rules A8, A10.
#[test]
#[ignore = "slow"]
fn service_returns_whenever_the_data_suffice() {
    assert!(try_all(2..=4) > 200);
}

#[test]
#[ignore = "very slow"]
fn long_service_returns_among_five_replicas_whenever_the_data_suffice() {
    assert!(try_all(5..=5) > 200);
}

#[test]
fn service_does_not_return_without_the_data() {
    assert!(!recovers(&[Fault::Entry(LATE); 3], false));
    assert!(!recovers(&[Fault::Restart, Fault::End, Fault::Disk], false));
}

// Rule C5.
#[test]
#[ignore = "slow"]
fn a_new_disk_gets_its_vote_in_an_idle_cluster_with_a_long_log() {
    // The leader no longer has the records, so that the new disk must catch up.
    let mut cluster = Cluster::new(&Options { cache_bytes_max: 8, ..Options::new(3) });
    cluster.run(Nanos::from_millis(300));
    cluster.crash(NodeId(3));
    for _ in 0..1_100 {
        assert!(cluster.propose(NodeId(1), "a"));
        cluster.settle();
    }
    cluster.replica_mut(NodeId(3)).unwrap().wipe();
    cluster.restart(NodeId(3), Slot::ZERO);
    cluster.run(Nanos::from_millis(1_000));

    let change = Change { voters: cluster.nodes(), readmit: vec![NodeId(3)], ..Change::default() };
    assert!(cluster.change(NodeId(1), &change));
}
