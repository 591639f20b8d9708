//! Tests how soon a follower learns of a commit (rule L2).

use quorate_consensus::Nanos;
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

/// A number of 10 µs iterations that is well within the 1 ms commit notice delay.
const SOON: usize = 50;
const LATE: usize = 300;

/// An idle cluster, and the index of its leader.
fn start() -> (Driven, usize) {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
    let mut cluster = Driven::new(nodes, Nanos(10_000));
    cluster.within(1_000_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(10_000);
    let leader = cluster.leader().unwrap();
    (cluster, leader)
}

#[test]
#[ignore = "slow"]
fn a_follower_that_forwarded_a_command_learns_of_its_commit_at_once() {
    let (mut cluster, leader) = start();
    let follower = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let applied = |cluster: &Driven, at: usize| cluster.node(at).handle().applied_slot();

    let before = applied(&cluster, leader);
    let reply = cluster.node(follower).handle().propose(b"x");
    cluster.within(SOON, "its reply", |cluster| applied(cluster, follower) > before);
    assert_eq!(applied(&cluster, other), before, "it does not wait, and no record follows");
    cluster.within(LATE, "a row", |cluster| applied(cluster, other) > before);
    reply.wait().unwrap();
}

#[test]
#[ignore = "slow"]
fn records_for_a_follower_outside_the_quorum_travel_with_its_commit_notice() {
    let (mut cluster, leader) = start();
    let last = |cluster: &Driven, at: usize| cluster.node(at).status().last_slot;
    let up_to_date =
        |cluster: &Driven| (0..3).filter(|at| last(cluster, *at) == last(cluster, leader)).count();

    // A heartbeat may carry the records of one write earlier.
    let mut copies = Vec::new();
    for _ in 0..4 {
        let handle = cluster.node(leader).handle();
        let (before, _reply) = (handle.applied_slot(), handle.propose(b"x"));
        cluster.within(SOON, "the commit", |_| handle.applied_slot() > before);
        copies.push(up_to_date(&cluster));
    }
    assert!(copies.contains(&2), "{copies:?}");
    cluster.within(LATE, "the records", |cluster| up_to_date(cluster) == 3);
}
