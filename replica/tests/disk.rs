//! Tests with full and stalled disks.

use crate::runner::Runner;
use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_pmem_log::Medium;
use quorate_replica::{Consistency, LeaderEligibility, Node, NodeOptions, Problem};
use quorate_rig::machines::Counter;
use quorate_rig::{Driven, Start, Turns, members, until};
use quorate_support::disk::{Disk, GROUPED};
use quorate_support::network::MemoryNetwork;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[test]
#[ignore = "slow"]
fn replicas_report_full_disks_until_there_is_space() {
    let network = MemoryNetwork::new(1);
    let disks = [(); 3].map(|()| Disk::new(GROUPED));
    let set_full = |is_full| {
        disks.iter().for_each(|disk| disk.control.full.store(is_full, Ordering::Relaxed));
    };
    let nodes = members().into_iter().zip(disks.clone()).map(|(node, medium)| {
        Start { medium, ..Start::of(node) }.node_in(&network, Counter::default())
    });
    let mut cluster = Driven::new(nodes.collect::<Vec<Node>>(), Nanos::from_millis(1));
    // A log that still had to write the barrier would be full before the command, and a leader
    // with such a log would not send that command to the others.
    let has_barrier = |node: &Node| {
        node.core().is_some_and(|core| core.commit_slot() > Slot::ZERO && core.is_durable())
    };
    cluster.until("a barrier in each log", |it| (0..3).all(|at| has_barrier(it.node(at))));

    set_full(true);
    let leader = cluster.leader().unwrap();
    let write = cluster.node(leader).handle().propose(b"add");
    let reports = |cluster: &Driven| {
        let count = |at: &usize| {
            matches!(cluster.node(*at).status().problem, Some(Problem::LogFull { .. }))
        };
        (0..3).filter(count).count()
    };
    cluster.until("reports of all replicas", |cluster| reports(cluster) == 3);
    for _ in 0..3_000 {
        cluster.turn();
        assert_eq!(reports(&cluster), 3);
    }

    set_full(false);
    cluster.until("healthy replicas", |cluster| reports(cluster) == 0);
    cluster.until("a leader", |cluster| cluster.leader().is_some());
    // Whether or not it was rejected, it has an outcome.
    drop(write);
}

// Rule P9.
#[test]
fn leader_serves_while_its_fsync_hangs() {
    /// Ends the hang before the replicas stop, also after a panic.
    struct Repair(Arc<Disk>);

    impl Drop for Repair {
        fn drop(&mut self) {
            self.0.control.open_gate();
        }
    }

    let network = MemoryNetwork::new(1);
    let disk = Disk::new(GROUPED);
    let start = |node: NodeId| {
        let mut start = Start::at_random(node);
        if node == NodeId(1) {
            start.medium = disk.clone();
        }
        start.options.internal.leader_eligible = LeaderEligibility::new(move || node == NodeId(1));
        // An overloaded host must not cause an election, because the leader could not persist a
        // promise.
        start.options.election_timeout_min = Duration::from_millis(1_000);
        start.options.unstable.election_timeout_max = Some(Duration::from_millis(1_100));
        Runner::start(start.node_in(&network, Counter::default()), Duration::ZERO).unwrap()
    };
    let replicas: Vec<Runner> = members().into_iter().map(start).collect();
    let leader = replicas[0].handle();
    until("a leader", || leader.leader() == Some(NodeId(1)));
    let mut count = 0;
    let mut write = || {
        count += 1;
        assert_eq!(leader.propose(b"add").wait().unwrap(), count.to_string());
    };

    let repair = Repair(Arc::clone(&disk));
    disk.control.close_gate();
    until("an fsync that hangs", || {
        write();
        disk.control.blocked.load(Ordering::Relaxed) > 0
    });
    (0..100).for_each(|_| write());
    leader.query(b"", Consistency::Linearizable).wait().unwrap();

    let flushes = leader.status().log.flushes;
    drop(repair);
    until("further fsyncs", || {
        write();
        leader.status().log.flushes > flushes + 100
    });
}

#[test]
#[ignore = "slow"]
fn the_scrub_reports_corruption_while_the_replica_runs() {
    let network = MemoryNetwork::new(1);
    let medium = Disk::new(GROUPED);
    let mut start = Start { medium: medium.clone(), ..Start::of(NodeId(1)) };
    start.options = NodeOptions::new(NodeId(1), vec![NodeId(1)], 1);
    start.options.unstable.scrub_interval = Duration::from_millis(10);
    let mut cluster =
        Driven::new([start.node_in(&network, Counter::default())], Nanos::MILLISECOND);
    let worker = cluster.node(0).checkpoint_steps();
    let counters = |cluster: &Driven| {
        worker.step();
        cluster.node(0).status().counters
    };
    cluster.until("a leader", |cluster| cluster.node(0).status().commit_slot > Slot::ZERO);
    let passes = counters(&cluster).scrub_passes;
    cluster.until("two passes", |cluster| counters(cluster).scrub_passes > passes + 1);
    assert_eq!(counters(&cluster).scrub_corruptions, 0);

    let mut newest = None;
    quorate_pmem_log::inspect_on(&(medium.copy() as _), &mut |record, _| {
        if record.value_kind.is_some() {
            newest = Some((record.segment, record.offset));
        }
    })
    .unwrap();
    let (segment, offset) = newest.expect("a committed entry");
    medium.open(&format!("segment-{segment:016x}")).unwrap().write(offset, &[0xff; 64]).unwrap();
    cluster.until("the corruption is found", |cluster| counters(cluster).scrub_corruptions > 0);
}
