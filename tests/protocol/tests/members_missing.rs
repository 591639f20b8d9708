//! Tests a replica that lost its newest checkpoint, and may have lost a membership change with it.

use quorate_consensus::{
    Ballot, Configuration, Configurations, Incarnation, Member, Message, Nanos, NodeId, Paxos,
    Restored, Settings, Slot,
};

fn member(node: u16) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation(node.into()) }
}

/// A core that has committed slot 20 but only knows the configurations as of slot 5.
fn core() -> Paxos {
    let bootstrap = Configuration::of_voters(1, (1..=3).map(member).collect());
    let restored = Restored {
        promised: Ballot { round: 1, node: NodeId(2) },
        commit_slot: Slot(20),
        log_first: Slot(15),
        accepted: Vec::new(),
        configurations: Configurations::new(bootstrap),
        state_intact: true,
    };
    Paxos::new(Settings::new(NodeId(1), Incarnation(1)), restored, Nanos(0))
}

/// The replicas from which it requests pre-votes, during an election timeout from `begin` on.
fn asks(core: &mut Paxos, begin: u64) -> Vec<NodeId> {
    let mut asked = Vec::new();
    for time in begin..begin + 5_000 {
        core.on_time(Nanos::from_millis(time));
        while core.poll_persist().is_some() {}
        while let Some((to, message)) = core.poll_message() {
            if matches!(message, Message::PreVote { .. }) && !asked.contains(&to) {
                asked.push(to);
            }
        }
    }
    asked
}

// Rule C11.
#[test]
fn incomplete_membership_history_prevents_campaigns() {
    assert_eq!(asks(&mut core(), 0).len(), 2, "it would stand");
    let mut core = core();
    core.on_membership_history_lost(Slot(15));
    assert_eq!(asks(&mut core, 0), []);
    // A checkpoint below the log does not close the gap.
    let now = Nanos::from_millis(5_000);
    let bootstrap = Configuration::of_voters(1, (1..=3).map(member).collect());
    core.on_checkpoint(now, Slot(9), Configurations::new(bootstrap));
    assert_eq!(asks(&mut core, 5_000), []);
    // The snapshot of a peer, at a slot that is known chosen, contains the configurations.
    let later = Configuration::of_voters(2, [1, 4].map(member).to_vec());
    let mut configurations = Configurations::new(later.clone());
    configurations.forget_below(Slot(14));
    core.on_checkpoint(Nanos::from_millis(10_000), Slot(14), configurations);
    assert_eq!(core.configurations().latest(), &later);
    assert_eq!(asks(&mut core, 10_000), [NodeId(4)]);
}

// Rule N10.
#[test]
fn incomplete_membership_history_admits_unknown_peers() {
    let now = Nanos::from_millis(1);
    assert!(!core().on_unknown_peer(now, NodeId(9)));
    let mut core = core();
    core.on_membership_history_lost(Slot(15));
    assert!(core.on_unknown_peer(now, NodeId(9)), "it may be a member that the gap has added");
}

// Rule C11.
#[test]
fn applied_state_beyond_the_gap_restores_the_membership_history() {
    let later = Configuration::of_voters(2, [1, 4].map(member).to_vec());
    let configurations = Configurations::new(later);

    for (applied, asked) in [(13, vec![]), (14, vec![NodeId(4)])] {
        let mut core = core();
        core.on_membership_history_lost(Slot(15));
        core.on_applied(Slot(applied));
        core.on_applied_configurations(&configurations);
        assert_eq!(asks(&mut core, 0), asked, "applied slot {applied}");
    }
}
