//! The act that creates the cluster. The operator repeats it at random moments and replicas, and
//! only one cluster may ever serve (rule N2).

use crate::random::Random;
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::Slot;
use quorate_replica::{Initialized, Pending};
use std::collections::VecDeque;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(300);
/// Older acts are dropped, which ends them.
const ACTS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct Acts {
    random: Random,
    pending: VecDeque<Pending<Initialized>>,
    /// The cluster that has committed a slot.
    pub(crate) serving: Option<u64>,
}

impl Acts {
    pub(crate) fn new(random: Random) -> Self {
        Self { random, pending: VecDeque::new(), serving: None }
    }
}

impl World {
    /// Performs the act at a random replica, often until a cluster serves, and rarely afterwards.
    pub(crate) fn init(&mut self) {
        let is_repetition = self.acts.serving.is_some();
        if is_repetition && !self.core.is_empty() {
            return;
        }
        let random = &mut self.acts.random;
        let wait = random.exponential(if is_repetition { 200 * MS } else { 5 * MS });
        let node = random.below(self.shape.nodes as u64) as usize;
        let grace = Duration::from_nanos(random.below(2 * MS));
        self.schedule(self.now + 1 + wait, WorldEvent::Init);

        // The limit in `docs/guarantees.md`: none of the replica's members has the record, and any
        // fault may keep the rest of the cluster from reaching them.
        let replica = &self.replicas[node];
        let mut members = replica.known_peers(&self.shape).into_iter().chain([node]);
        if is_repetition && !members.any(|member| self.replicas[member].has_record) {
            return;
        }
        let Some(process) = &replica.process else { return };
        self.acts.pending.push_front(process.handle.init_with(grace, TIMEOUT));
        self.acts.pending.truncate(ACTS_MAX);
        self.wake(node);
    }

    /// A process has started at `node`, with the bootstrap record of `cluster` if there is one.
    pub(crate) fn note_record(&mut self, node: usize, cluster: Option<u64>) {
        self.replicas[node].has_record = cluster.is_some();
        if cluster.is_none() && self.acts.serving.is_some() {
            // They may now be within that limit.
            self.acts.pending.clear();
        }
    }

    /// Checks after a turn of `node` that it does not serve a second cluster.
    pub(crate) fn check_cluster(&mut self, node: usize) {
        let Some(process) = &self.replicas[node].process else { return };
        let Some((cluster, core)) = process.node.cluster().zip(process.node.core()) else { return };
        let serves = core.commit_slot() > Slot::ZERO;
        self.replicas[node].has_record = true;
        if serves && *self.acts.serving.get_or_insert(cluster) != cluster {
            self.fail(format!("N2: replica {} serves a second cluster", node + 1));
        }
    }
}
