//! Tests when a leader is replaced, and how a new leader takes over a large window from its
//! predecessor.

use quorate_consensus::Nanos;
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members, peers_of};
use quorate_support::network::MemoryNetwork;
use quorate_transport::Channel;

const VALUE_BYTES: usize = 400 << 10;
const VALUES: usize = 60;
/// Payload bytes that a replica may append between two heartbeats.
const TURN_BYTES_MAX: u64 = 9 << 20;

// Rule E5.
#[test]
fn only_the_loss_of_both_channels_to_a_leader_starts_an_election_at_once() {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
    let mut cluster = Driven::new(nodes, Nanos(100_000));
    cluster.within(50_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(1_000);
    let at = cluster.leader().unwrap();
    let ballot = cluster.core(at).leader_ballot();
    let leader = members()[at];

    // This happens when a link switches back to RDMA. The pause keeps the leader's heartbeats from
    // ending a campaign.
    for channel in [Channel::Data, Channel::Control] {
        for follower in peers_of(leader) {
            network.fail(leader, follower, channel);
        }
        cluster.pause_only(&[at]);
        cluster.turns(100);
        cluster.pause_only(&[]);
        cluster.turns(1_000);
        assert!((0..3).all(|at| cluster.core(at).leader_ballot() == ballot), "{channel:?}");
    }

    network.isolate(&[leader]);
    let others = [(at + 1) % 3, (at + 2) % 3];
    cluster.within(100, "a new leader", |cluster| cluster.leader_among(&others).is_some());
}

// Rule E6: the log does not keep a new leader from sending heartbeats.
#[test]
fn a_large_window_is_appended_in_several_turns_after_the_first_heartbeat() {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| {
        let mut start = Start::of(node);
        start.options.ring_bytes = 32 << 20;
        start.node_in(&network, Nothing)
    });
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(100);

    // One follower receives the window, and the leader dies before it counts any vote.
    let first = cluster.leader().unwrap();
    let second = (first + 1) % 3;
    let third = (first + 2) % 3;
    let handle = cluster.node(first).handle();
    // The session admits as much as it has recently seen completed.
    let earlier: Vec<_> = (0..VALUES).map(|_| handle.propose(&vec![7; VALUE_BYTES])).collect();
    cluster.turns(200);
    drop(earlier);
    let committed = cluster.core(first).commit_slot();
    let requests: Vec<_> = (0..VALUES).map(|_| handle.propose(&vec![7; VALUE_BYTES])).collect();
    cluster.pause_only(&[second, third]);
    cluster.turns(20);
    cluster.pause_only(&[first, third]);
    cluster.turns(20);
    assert!(cluster.core(second).last_slot().0 >= committed.0 + VALUES as u64 / 2);
    cluster.nodes[first] = None;
    drop(requests);

    cluster.pause_only(&[]);
    let appended = |cluster: &Driven, at: usize| cluster.node(at).status().log.payload_bytes;
    let mut before = [second, third].map(|at| appended(&cluster, at));
    cluster.within(5_000, "the next leader has a follower", |cluster| {
        for (at, before) in [second, third].into_iter().zip(&mut before) {
            let now = appended(cluster, at);
            assert!(now - *before <= TURN_BYTES_MAX, "{} bytes in one turn", now - *before);
            *before = now;
        }
        let leader = cluster.leader();
        leader.is_some() && cluster.core(second).leader() == cluster.core(third).leader()
    });
    let leader = cluster.leader().unwrap();
    assert!(cluster.core(leader).window_bytes() as u64 > 2 * TURN_BYTES_MAX, "a large window");
    assert!(cluster.core(leader).commit_slot() == committed, "the leader has just begun");
}
