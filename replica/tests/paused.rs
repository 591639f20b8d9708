//! A replica whose process was paused must read the waiting heartbeats before it runs its timers.

use quorate_consensus::{Nanos, RoleName};
use quorate_replica::LocalClient;
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

/// An iteration that reacts to a proposal polls last, and leaves those events for the next
/// iteration.
#[test]
fn a_follower_that_was_paused_right_after_a_proposal_starts_no_election() {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
    let mut cluster = Driven::new(nodes, Nanos::from_millis(5));
    cluster.within(10_000, "a leader", |cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    let mut client = LocalClient::default();

    for round in 0..12 {
        cluster.turns(50);
        // The leader is briefly silent, so that no leftover event is a heartbeat.
        cluster.pause_only(&[leader]);
        cluster.turns(1 + round);
        client.propose(round as u64, b"x");
        cluster.nodes[follower].as_mut().unwrap().exchange(&mut client);
        cluster.turn();

        cluster.pause_only(&[follower]);
        cluster.turns(200);
        cluster.pause_only(&[]);
        cluster.turn();
        assert_eq!(cluster.core(follower).role(), RoleName::Follower, "round {round}");
    }
}
