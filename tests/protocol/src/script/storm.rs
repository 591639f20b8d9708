//! Election storms: many short-lived leaders, each of which leaves its entries on a random set of
//! replicas.
//!
//! A random walk rarely produces more than two leaders in a row that fail before finishing their
//! work. In a storm, each leader is elected by a random group, retries the same membership change,
//! and is then cut short by a crash of all replicas. The logs end up as mixtures of many ballots,
//! and every restart has to read such a mixture. Under the last leader, one follower loses the tail
//! of its log and repairs it. After every eighth storm, we also check that the cluster becomes
//! available again.

use super::cluster::{Cluster, Options};
use super::network::Channel;
use super::walk::{Walked, recover};
use quorate_consensus::prng::Prng;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Change, Nanos, NodeId, Slot};

const LEADERSHIPS: u32 = 12;
const VOTERS: u16 = 5;
/// The replica that each change makes a voter or a learner.
const SPARE: NodeId = NodeId(VOTERS + 1);

struct Storm {
    cluster: Cluster,
    random: Prng,
    proposals: u64,
}

/// Runs the storm for `seed`. Takes the same arguments as [`super::walk::walk`].
#[must_use]
pub fn storm(seed: u64, aloud: bool, steps: Trace) -> Walked {
    let options = Options { spares: 1, record_bytes: 1, steps, ..Options::new(VOTERS) };
    let mut storm =
        Storm { cluster: Cluster::new(&options), random: Prng::new(seed), proposals: 0 };
    storm.cluster.set_chatty(aloud);
    storm.cluster.set_aloud(aloud);
    storm.cluster.run(Nanos::from_millis(250));
    storm.cluster.change(NodeId(1), &change(false));
    storm.cluster.run(Nanos::from_millis(100));

    for _ in 0..LEADERSHIPS {
        if let Some(leader) = storm.elect() {
            storm.lead(leader);
        }
    }
    if let Some(leader) = storm.cluster.leaders().pop() {
        storm.corrupt_a_follower(leader);
    }
    let chosen = storm.cluster.ledger().chosen().len() as u64;
    // Recovery takes longer than the storm itself, and we need many seeds to hit the rare mixtures.
    let wrong = if seed.is_multiple_of(8) {
        recover(storm.cluster)
    } else {
        storm.cluster.take_violations()
    };
    Walked { wrong, chosen, ..Walked::default() }
}

fn change(spare_votes: bool) -> Change {
    let mut change = Change { voters: (1..=VOTERS).map(NodeId).collect(), ..Change::default() };
    if spare_votes { &mut change.voters } else { &mut change.learners }.push(SPARE);
    change
}

impl Storm {
    /// Restarts all replicas, and lets one campaign among some of the others.
    fn elect(&mut self) -> Option<NodeId> {
        let nodes = self.cluster.nodes();
        let candidate = NodeId(1 + self.random.below(VOTERS.into()) as u16);
        nodes.iter().for_each(|node| self.cluster.crash(*node));
        for &node in &nodes {
            for &other in nodes.iter().filter(|other| **other != node) {
                self.cluster.set_link(node, other, false);
            }
            let commit = if self.random.below(2) == 0 { u64::MAX } else { 0 };
            self.cluster.restart(node, Slot(commit));
        }
        for node in nodes.into_iter().filter(|node| *node != candidate) {
            self.cluster.set_link(candidate, node, self.random.below(5) < 3);
        }
        self.deliver_all_but_records();
        for _ in 0..2 {
            if self.cluster.leaders().is_empty() {
                self.cluster.tick(Nanos::from_millis(400), &[candidate]);
                self.deliver_all_but_records();
            }
        }
        self.cluster.leaders().pop()
    }

    fn lead(&mut self, leader: NodeId) {
        for node in self.cluster.nodes().into_iter().filter(|node| *node != leader) {
            self.cluster.set_link(leader, node, true);
        }
        self.deliver_all_but_records();
        if self.random.below(3) > 0 {
            self.cluster.settle();
            self.propose(leader);
            let core = self.cluster.replica(leader).and_then(|replica| replica.core());
            let is_learner =
                core.is_some_and(|core| !core.configurations().latest().learners.is_empty());
            self.cluster.change(leader, &change(is_learner));
            self.propose(leader);
        }
        for _ in 0..self.random.below(3) {
            for node in self.cluster.nodes() {
                let most = [1, 3, 3, 12][self.random.below(4) as usize];
                for _ in 0..self.random.below(most + 1) {
                    self.cluster.deliver(leader, node, Channel::Records);
                }
                self.deliver_all_but_records();
            }
        }
    }

    /// The follower loses entries that it has voted for, and that may not be chosen yet. The leader
    /// answers the follower's question (rule A10) before the records arrive again. In a random walk
    /// the records nearly always arrive first, which would hide a repair that finishes too early.
    fn corrupt_a_follower(&mut self, leader: NodeId) {
        let mut followers = self.cluster.nodes();
        followers.retain(|node| *node != leader);
        let follower = followers[self.random.below(followers.len() as u64) as usize];

        self.cluster.crash(follower);
        let Some(replica) = self.cluster.replica_mut(follower) else { return };
        let also_lost = self.random.below(3) as usize;
        if let Some(&first_lost) = replica.disk.log.keys().nth_back(also_lost) {
            replica.corruption(first_lost, false);
        }
        self.cluster.restart(follower, Slot(u64::MAX));

        for _ in 0..3 {
            self.deliver_all_but_records();
            self.cluster.tick(Nanos::from_millis(50), &[leader, follower]);
        }
        self.cluster.settle();
    }

    fn propose(&mut self, leader: NodeId) {
        for _ in 0..self.random.below(5) {
            self.proposals += 1;
            self.cluster.propose(leader, &format!("v{}", self.proposals));
        }
    }

    fn deliver_all_but_records(&mut self) {
        loop {
            let able = self.cluster.network().deliverable();
            let next = able.filter(|(.., channel)| *channel != Channel::Records).min();
            let Some((_, from, to, channel)) = next else { return };
            self.cluster.deliver(from, to, channel);
        }
    }
}
