//! Tests cluster creation by stepping three replicas. Only an operator's init request creates a
//! cluster (rules N1 and N2), and a replica must persist the bootstrap record before it
//! participates or passes the record on (rule N3).

use quorate_consensus::Nanos;
use quorate_pmem_log::Medium;
use quorate_replica::{Failure, Node, Reason};
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::disk::{DIRECT, Disk};
use quorate_support::network::MemoryNetwork;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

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
    /// Three new replicas. Every fsync on replica `broken` fails from now on.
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
#[ignore = "slow"]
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

const GRACE: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Three connected replicas, with no cluster and no init request. Each iteration takes a
/// millisecond.
fn waiting() -> Driven {
    let network = MemoryNetwork::new(7);
    let start = |node| Start { inits: false, ..Start::of(node) }.node_in(&network, Nothing);
    Driven::new(members().into_iter().map(start), Nanos::from_millis(1))
}

fn clusters(trio: &Driven) -> [Option<u64>; 3] {
    [0, 1, 2].map(|index| trio.node(index).cluster())
}

// Rule N1.
#[test]
fn empty_replicas_create_no_cluster_and_their_errors_state_that() {
    let mut trio = waiting();
    let write = trio.node(0).handle().propose(b"early");
    trio.turns(MANY_TURNS);
    assert_eq!(clusters(&trio), [None; 3]);
    assert_eq!(write.wait(), Err(Failure::Rejected(Reason::NoCluster)));
    assert!(trio.node(0).status().unhealthy_reason().contains("waiting to be initialized"));
}

// Rule N2.
#[test]
fn init_at_several_replicas_creates_one_cluster_after_the_grace_period() {
    for callers in [&[2][..], &[1, 2], &[0, 1, 2]] {
        let mut trio = waiting();
        let init = |trio: &Driven, index| trio.node(index).handle().init_with(GRACE, TIMEOUT);
        let requests: Vec<_> = callers.iter().map(|index| init(&trio, *index)).collect();
        trio.turns(290);
        assert_eq!(clusters(&trio), [None; 3]);
        trio.turns(400);
        let cluster = trio.node(0).cluster().unwrap();
        assert_eq!(clusters(&trio), [Some(cluster); 3]);
        let outcomes: Vec<_> =
            requests.into_iter().map(|request| request.wait().unwrap()).collect();
        assert!(outcomes.iter().all(|outcome| outcome.cluster == cluster));
        assert!(outcomes.iter().any(|outcome| outcome.is_new));

        let repeated = init(&trio, 1);
        trio.turn();
        let repeated = repeated.wait().unwrap();
        assert_eq!((repeated.cluster, repeated.is_new), (cluster, false));
    }
}

// Rule N2.
#[test]
fn init_is_dropped_after_its_timeout_or_when_its_caller_gives_up() {
    let mut trio = waiting();
    trio.pause_only(&[2]);
    let expired = trio.node(0).handle().init_with(GRACE, TIMEOUT);
    let abandoned = trio.node(1).handle().init_with(GRACE, Duration::MAX);
    trio.turns(1_100);
    let failure = expired.wait().unwrap_err();
    assert!(matches!(failure, Failure::Rejected(Reason::NotInitialized(_))), "{failure}");
    assert!(failure.to_string().contains("cannot reach replica 3"), "{failure}");
    drop(abandoned);

    trio.pause_only(&[]);
    trio.turns(2_000);
    assert_eq!(clusters(&trio), [None; 3]);
}
