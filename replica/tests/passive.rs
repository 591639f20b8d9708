//! Tests passive followers (rules B1 to B8), using three replicas and an in-memory transport whose
//! writes complete before they become visible.

use quorate_consensus::{Incarnation, Nanos, NodeId, Slot};
use quorate_pmem_log::{StorageBackend, open_medium};
use quorate_replica::NodeError;
use quorate_rig::machines::CommandLog;
use quorate_rig::{Driven, Start, Turns, peers_of};
use quorate_support::network::{Landing, MemoryNetwork};

struct Three {
    network: MemoryNetwork,
    driven: Driven,
    logs: Vec<CommandLog>,
}

impl Turns for Three {
    fn turn(&mut self) {
        self.driven.turn();
    }
}

fn id(at: usize) -> NodeId {
    NodeId(at as u16 + 1)
}

fn passive(at: usize) -> Start {
    let mut start = Start::of(id(at));
    start.options.unstable.passive = true;
    start
}

impl Three {
    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed);
        let logs: Vec<CommandLog> = (0..3).map(|_| CommandLog::default()).collect();
        let node = |at: usize| passive(at).node_in(&network, logs[at].clone());
        let driven = Driven::new((0..3).map(node), Nanos::MILLISECOND);
        Self { network, driven, logs }
    }

    /// Elects a leader and commits one command everywhere. Returns the leader.
    fn elect_leader(&mut self) -> usize {
        self.within(5_000, "a leader", |three| three.driven.leader().is_some());
        let leader = self.driven.leader().unwrap();
        let done = self.driven.node(leader).handle().propose(b"first");
        self.within(2_000, "the first command is applied everywhere", |three| {
            three.logs.iter().all(|log| log.commands().len() == 1)
        });
        done.wait().unwrap();
        leader
    }

    fn commit(&self, at: usize) -> Slot {
        self.driven.core(at).commit_slot()
    }
}

/// Writes complete at once, and are visible only after 2000 polls.
const LATE: Landing = Landing {
    tear_bytes: None,
    late_polls: 2_000,
    complete_early: true,
    ghosts: true,
    broken_fence: false,
};

/// Commits a command by a completed write that the follower has not seen. Then `disconnect`
/// separates the leader, and the other two replicas must still have the command.
fn commit_unseen(seed: u64, disconnect: impl Fn(&mut Three, usize, usize)) {
    let mut three = Three::new(seed);
    let leader = three.elect_leader();
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    let follower = others[0];
    let third = others[1];
    three.within(1_000, "both followers are passive", |three| {
        let peers = three.driven.node(leader).handle().status().peers;
        peers.iter().filter(|peer| peer.passive).count() == 2
    });

    three.network.cut(id(leader), id(third));
    three.turns(20);
    three.network.set_landing(id(follower), LATE);
    let before = three.commit(leader);
    let done = three.driven.node(leader).handle().propose(b"unseen");
    three.within(20, "a completed write is a vote", |three| three.commit(leader) > before);
    done.wait().unwrap();
    let seen = three.driven.core(follower).last_slot();
    assert!(seen <= before, "the follower has not seen the record");

    disconnect(&mut three, leader, follower);
    three.within(10_000, "another leader", |three| three.driven.leader_among(&others).is_some());
    three.within(5_000, "the acknowledged command is applied", |three| {
        others.iter().all(|at| three.logs[*at].commands().len() == 2)
    });
    for at in others {
        assert_eq!(three.logs[at].commands()[1], b"unseen");
    }
}

// Rules B1, B2, B5: the follower fences its ring before it campaigns or promises.
#[test]
#[ignore = "slow"]
fn an_unseen_acknowledged_write_survives_a_leader_change() {
    for seed in 1..=6 {
        // The channel to the old leader stays up, but delivers nothing.
        commit_unseen(seed, |three, leader, follower| {
            three.network.stall(id(leader), id(follower));
        });
    }
}

// Rules B4, B5: the epoch of the channel ends first.
#[test]
fn an_unseen_acknowledged_write_survives_a_lost_connection() {
    for seed in 1..=6 {
        commit_unseen(seed, |three, leader, follower| {
            three.network.cut(id(leader), id(follower));
        });
    }
}

// Rule B6.
#[test]
fn a_passive_follower_needs_a_log_in_memory() {
    let directory = tempfile::tempdir().unwrap();
    for medium in [StorageBackend::File, StorageBackend::Emulated] {
        let network = MemoryNetwork::new(1);
        let path = directory.path().join(format!("{medium:?}"));
        std::fs::create_dir(&path).unwrap();
        let mut start = passive(0);
        start.medium = open_medium(medium, &path).unwrap();
        let transport = Box::new(network.endpoint(id(0), &peers_of(id(0))));
        let error = start.try_node(transport, CommandLog::default()).err();
        let Some(NodeError::Options(why)) = error else { panic!("{medium:?}: {error:?}") };
        assert!(why.message.contains("memory"), "{why}");
    }
}

// Rule B7.
#[test]
fn a_restarted_passive_follower_does_not_vote() {
    let mut three = Three::new(3);
    let leader = three.elect_leader();
    let follower = (0..3).find(|at| *at != leader).unwrap();
    assert!(three.driven.core(follower).votes());

    three.driven.nodes[follower] = None;
    let mut again = passive(follower);
    again.incarnation = Incarnation(again.incarnation.0 + 100);
    let log = CommandLog::default();
    three.driven.nodes[follower] = Some(again.node_in(&three.network, log.clone()));
    three.within(5_000, "it catches up", |_| log.commands().len() == 1);
    assert!(!three.driven.core(follower).votes(), "another incarnation has no vote");
}
