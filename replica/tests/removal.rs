//! Tests what happens to a replica's callers while it is being removed.

use quorate_consensus::Nanos;
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

// Rule C8.
#[test]
fn commands_from_before_a_removal_get_their_replies() {
    for after_leader in [0, 1] {
        let network = MemoryNetwork::new(1);
        let nodes = members().into_iter().map(|node| {
            let mut start = Start::of(node);
            start.options.unstable.quiesce_after_heartbeats = 2;
            start.node_in(&network, Nothing)
        });
        let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
        cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
        cluster.turns(100);
        let leaving = (cluster.leader().unwrap() + after_leader) % 3;
        let staying = (leaving + 1) % 3;

        let removal = cluster.node(staying).handle().remove_member(members()[leaving]);
        let mut commands = Vec::new();
        cluster.within(5_000, "it learns of its removal", |cluster| {
            commands.push(cluster.node(leaving).handle().propose(b"command"));
            cluster.core(leaving).is_removed()
        });
        cluster.within(20_000, "the others drop it, and rest", |cluster| {
            cluster.core(staying).peer_nodes().count() == 1 && cluster.core(staying).is_quiescent()
        });

        // This fails what is still open, so that nothing below can hang.
        drop(cluster);
        removal.wait().unwrap();
        for command in commands {
            command.wait().unwrap();
        }
    }
}
