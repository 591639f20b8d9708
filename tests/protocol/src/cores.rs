//! Creates bare consensus cores, with no replica around them, for tests and benchmarks.

use quorate_consensus::{
    Ballot, Configuration, Configurations, Incarnation, Member, Nanos, NodeId, Paxos, Restored,
    Settings, Slot,
};

/// Three voters with empty logs. The election timeout of the first one expires first.
#[must_use]
pub fn three_cores() -> Vec<Paxos> {
    let member = |node| Member { node: NodeId(node), incarnation: Incarnation(node.into()) };
    let bootstrap = Configuration::of_voters(1, (1..=3).map(member).collect());
    let start = |node: u16| {
        let mut settings = Settings::new(NodeId(node), Incarnation(node.into()));
        settings.commit_notice_delay = Nanos(0);
        settings.election_timeout_min = Nanos::from_millis(200 * u64::from(node));
        settings.election_timeout_max = Nanos::from_millis(200 * u64::from(node) + 10);
        let restored = Restored {
            promised: Ballot::ZERO,
            commit_slot: Slot::ZERO,
            log_first: Slot(1),
            accepted: Vec::new(),
            configurations: Configurations::new(bootstrap.clone()),
            state_intact: true,
        };
        Paxos::new(settings, restored, Nanos(0))
    };
    (1..=3).map(start).collect()
}
