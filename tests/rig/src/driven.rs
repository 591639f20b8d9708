//! Lets a test step replicas by hand on its own thread, in simulated time.

use crate::TIMEOUT;
use quorate_consensus::{Nanos, Paxos};
use quorate_replica::{Clock, Node};
use std::time::Instant;

/// A simulation that advances in turns.
pub trait Turns {
    /// Runs one turn.
    fn turn(&mut self);

    /// Runs `count` turns.
    fn turns(&mut self, count: usize) {
        for _ in 0..count {
            self.turn();
        }
    }

    /// Runs turns until a condition holds. For conditions that depend on turns only.
    ///
    /// # Panics
    /// If the condition does not hold after `count` turns.
    #[track_caller]
    fn within(&mut self, count: usize, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        for _ in 0..count {
            if holds(self) {
                return;
            }
            self.turn();
        }
        assert!(holds(self), "still waiting after {count} turns for: {what}");
    }

    /// Runs turns until a condition holds. For conditions that also need real time, for example for
    /// connections or the thread of a device.
    ///
    /// # Panics
    /// If the condition does not hold within [`TIMEOUT`].
    #[track_caller]
    fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds(self) {
            assert!(Instant::now() < deadline, "timeout after {TIMEOUT:?}: {what}");
            self.turn();
        }
    }
}

/// Replicas that run one after the other at a common simulated time.
#[derive(Debug)]
pub struct Driven {
    /// The replicas; `None` for one that is down.
    pub nodes: Vec<Option<Node>>,
    /// The simulated time.
    pub now: Nanos,
    /// Simulated time per turn.
    pub step: Nanos,
    /// How far each replica's wall clock is ahead, in milliseconds. Missing entries mean 0.
    pub leads_ms: Vec<u64>,
    paused: Vec<usize>,
}

impl Driven {
    /// Starts at time 0.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = Node>, step: Nanos) -> Self {
        let nodes = nodes.into_iter().map(Some).collect();
        Self { nodes, now: Nanos(0), step, leads_ms: Vec::new(), paused: Vec::new() }
    }

    /// Pauses these replicas and resumes all others.
    pub fn pause_only(&mut self, these: &[usize]) {
        self.paused = these.to_vec();
    }

    /// The replica at an index.
    ///
    /// # Panics
    /// If the replica is down.
    #[must_use]
    pub fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().unwrap()
    }

    /// The consensus core of a replica.
    ///
    /// # Panics
    /// If the replica is down or not eligible yet.
    #[must_use]
    pub fn core(&self, at: usize) -> &Paxos {
        self.node(at).core().unwrap()
    }

    /// The index of the first replica that leads.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|at| self.leads(*at))
    }

    /// The first of these replicas that leads.
    #[must_use]
    pub fn leader_among(&self, these: &[usize]) -> Option<usize> {
        these.iter().copied().find(|at| self.leads(*at))
    }

    fn leads(&self, at: usize) -> bool {
        let core = self.nodes[at].as_ref().and_then(Node::core);
        core.is_some_and(|core| core.is_leader())
    }

    /// The time on a wall clock that is not skewed.
    #[must_use]
    pub fn right_ms(&self) -> u64 {
        1_000 + self.now.0 / 1_000_000
    }

    /// Runs one turn of the given duration. The wall clock advances by the same amount, but starts
    /// at 1 s.
    pub fn turn_by(&mut self, step: Nanos) {
        self.now = self.now + step;
        let right_ms = self.right_ms();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if let Some(node) = node.as_mut().filter(|_| !self.paused.contains(&at)) {
                let lead_ms = self.leads_ms.get(at).copied().unwrap_or_default();
                node.step(Clock { now: self.now, wall_ms: right_ms + lead_ms });
            }
        }
    }
}

impl Turns for Driven {
    fn turn(&mut self) {
        self.turn_by(self.step);
    }
}
