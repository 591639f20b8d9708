//! Tests what the status says when an outage ends.

use quorate_consensus::Nanos;
use quorate_replica::{Availability, Problem};
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

/// The cause of an outage goes away a moment before a probe confirms that it has.
#[test]
fn recovery_raises_no_new_problem() {
    for phase in 0..20 {
        let network = MemoryNetwork::new(phase as u64);
        let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
        let mut cluster = Driven::new(nodes, Nanos::from_millis(30));
        cluster.within(1_000, "a leader", |cluster| cluster.leader().is_some());
        let survivor = phase % 3;
        cluster.pause_only(&[(survivor + 1) % 3, (survivor + 2) % 3]);
        cluster.turns(250 + 7 * phase);
        assert_eq!(cluster.node(survivor).status().availability, Availability::Unavailable);

        cluster.pause_only(&[]);
        cluster.within(1_000, "the end of the outage", |cluster| {
            let status = cluster.node(survivor).status();
            let is_over = status.availability == Availability::Serving;
            assert!(is_over || status.problem.is_some(), "healthy too early in phase {phase}");
            assert!(!matches!(status.problem, Some(Problem::NoReply { seconds: 0 })), "{phase}");
            is_over && status.problem.is_none()
        });
    }
}
