//! Sends the init requests that create the cluster. The operator retries at random times and on
//! random replicas, and no more than one cluster may ever come into service (rule N2).

use crate::random::Random;
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::Slot;
use quorate_replica::{Initialized, Pending};
use std::collections::VecDeque;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(300);
/// Beyond this many, older init requests are dropped, which cancels them.
const INIT_REQUESTS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct InitRequests {
    random: Random,
    pending: VecDeque<Pending<Initialized>>,
    /// The cluster that has committed a slot.
    pub(crate) serving: Option<u64>,
}

impl InitRequests {
    pub(crate) fn new(random: Random) -> Self {
        Self { random, pending: VecDeque::new(), serving: None }
    }
}

impl World {
    /// Sends an init request to a random replica. This happens often until a cluster is in service,
    /// and rarely afterwards.
    pub(crate) fn init(&mut self) {
        let is_retry = self.init_requests.serving.is_some();
        if is_retry && !self.core.is_empty() {
            return;
        }
        let random = &mut self.init_requests.random;
        let wait = random.exponential(if is_retry { 200 * MS } else { 5 * MS });
        let node = random.below(self.shape.nodes as u64) as usize;
        let grace = Duration::from_nanos(random.below(2 * MS));
        self.schedule(self.now + 1 + wait, WorldEvent::Init);

        // `docs/reference/guarantees.md` excludes this case: none of the members that the replica
        // knows has the bootstrap record, and any fault may keep the rest of the cluster from
        // reaching them.
        let replica = &self.replicas[node];
        let mut members = replica.known_peers(&self.shape).into_iter().chain([node]);
        if is_retry && !members.any(|member| self.replicas[member].has_record) {
            return;
        }
        let Some(process) = &replica.process else { return };
        self.init_requests.pending.push_front(process.handle.init_with(grace, TIMEOUT));
        self.init_requests.pending.truncate(INIT_REQUESTS_MAX);
        self.wake(node);
    }

    /// A process has started at `node`, with the bootstrap record of `cluster` if there is one.
    pub(crate) fn note_record(&mut self, node: usize, cluster: Option<u64>) {
        self.replicas[node].has_record = cluster.is_some();
        if cluster.is_none() && self.init_requests.serving.is_some() {
            // The pending requests may now fall under the exclusion in `init`, so drop them.
            self.init_requests.pending.clear();
        }
    }

    /// Checks after a turn of `node` that it does not serve a second cluster.
    pub(crate) fn check_cluster(&mut self, node: usize) {
        let Some(process) = &self.replicas[node].process else { return };
        let Some((cluster, core)) = process.node.cluster().zip(process.node.core()) else { return };
        let serves = core.commit_slot() > Slot::ZERO;
        self.replicas[node].has_record = true;
        if serves && *self.init_requests.serving.get_or_insert(cluster) != cluster {
            self.fail(format!("N2: replica {} serves a second cluster", node + 1));
        }
    }
}
