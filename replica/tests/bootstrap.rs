//! A replica participates and passes the bootstrap record on only after it persisted the record
//! (rule N3). The test steps three replicas; fsync of the superblock, which contains the record,
//! fails at one of them.

use quorate_consensus::Nanos;
use quorate_pmem_log::Medium;
use quorate_replica::Node;
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support_disk::{DIRECT, Disk};
use quorate_support_network::MemoryNetwork;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Far more than a bootstrap needs.
const MANY_TURNS: usize = 20_000;

struct Trio {
    network: MemoryNetwork,
    disks: [Arc<Disk>; 3],
    driven: Driven,
}

impl Turns for Trio {
    fn turn(&mut self) {
        self.driven.turn();
    }
}

impl Trio {
    /// Three new replicas. Each fsync fails at `broken` from now on.
    fn fresh(broken: usize) -> Self {
        let network = MemoryNetwork::new(7);
        let disks = [(); 3].map(|()| Disk::new(DIRECT));
        let mut trio = Self { network, disks, driven: Driven::new([], Nanos(100_000)) };
        trio.driven.nodes = (0..3).map(|index| Some(trio.start(index))).collect();
        trio.disks[broken].control.fail_persist.store(true, Ordering::Relaxed);
        trio
    }

    fn start(&self, index: usize) -> Node {
        let mut start = Start::of(members()[index]);
        start.medium = Arc::clone(&self.disks[index]) as Arc<dyn Medium>;
        start.node_in(&self.network, Nothing)
    }

    /// Restarts a replica with a working disk.
    fn restart(&mut self, index: usize) {
        self.driven.nodes[index] = None;
        self.disks[index].control.fail_persist.store(false, Ordering::Relaxed);
        self.driven.nodes[index] = Some(self.start(index));
    }

    fn node(&self, index: usize) -> &Node {
        self.driven.node(index)
    }

    fn participates(&self, index: usize) -> bool {
        self.node(index).core().is_some()
    }
}

// Rule N3.
#[test]
fn no_bootstrap_without_a_durable_record_at_its_writer() {
    let mut trio = Trio::fresh(0);
    for _ in 0..MANY_TURNS {
        trio.turn();
        for index in 0..3 {
            assert!(!trio.participates(index), "replica {} participates", index + 1);
            assert_eq!(trio.node(index).status().cluster, None);
        }
    }
    let reason = trio.node(0).status().unhealthy_reason();
    assert!(reason.contains("failed to sync"), "{reason}");

    // With a working disk the bootstrap succeeds.
    trio.restart(0);
    trio.within(MANY_TURNS, "all participate", |trio| (0..3).all(|index| trio.participates(index)));
    let clusters: Vec<_> = (0..3).map(|index| trio.node(index).status().cluster).collect();
    assert!(clusters[0].is_some() && clusters.iter().all(|it| *it == clusters[0]), "{clusters:?}");
}

// Rule N3.
#[test]
fn a_member_without_a_durable_record_does_not_participate() {
    let mut trio = Trio::fresh(2);
    trio.within(MANY_TURNS, "the other two elect a leader", |trio| {
        (0..2).any(|index| trio.node(index).status().leader.is_some())
    });
    for _ in 0..MANY_TURNS {
        trio.turn();
        assert!(!trio.participates(2), "it participates");
    }
    let reason = trio.node(2).status().unhealthy_reason();
    assert!(reason.contains("failed to sync"), "{reason}");

    trio.restart(2);
    trio.within(MANY_TURNS, "it participates", |trio| trio.participates(2));
    assert_eq!(trio.node(2).status().cluster, trio.node(0).status().cluster);
}
