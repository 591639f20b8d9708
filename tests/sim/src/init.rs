//! Sends the init requests that create the cluster. The operator retries at random times and on
//! random replicas, and no more than one cluster may ever come into service (rule N2).

use crate::event::{EventQueue, WorldEvent};
use crate::process::Replica;
use crate::random::Random;
use crate::shape::{MS, Shape};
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
    serving: Option<u64>,
}

impl InitRequests {
    pub(crate) fn new(random: Random) -> Self {
        Self { random, pending: VecDeque::new(), serving: None }
    }

    /// Whether a cluster has come into service.
    pub(crate) fn has_cluster(&self) -> bool {
        self.serving.is_some()
    }

    /// Sends an init request to a random replica. This happens often until a cluster is in service,
    /// and rarely afterwards. Returns the replica that has received a request.
    pub(crate) fn send(
        &mut self,
        now: u64,
        shape: &Shape,
        replicas: &[Replica],
        queue: &mut EventQueue,
    ) -> Option<usize> {
        let is_retry = self.has_cluster();
        let random = &mut self.random;
        let wait = random.exponential(if is_retry { 200 * MS } else { 5 * MS });
        let node = random.below(shape.nodes as u64) as usize;
        let grace = Duration::from_nanos(random.below(2 * MS));
        queue.schedule(now + 1 + wait, WorldEvent::Init);

        // `docs/reference/guarantees.md` excludes this case: none of the members that the replica
        // knows has the bootstrap record, and any fault may keep the rest of the cluster from
        // reaching them.
        let replica = &replicas[node];
        let mut members = replica.known_peers(shape).into_iter().chain([node]);
        if is_retry && !members.any(|member| replicas[member].has_record) {
            return None;
        }
        let process = replica.process.as_ref()?;
        self.pending.push_front(process.handle.init_with(grace, TIMEOUT));
        self.pending.truncate(INIT_REQUESTS_MAX);
        Some(node)
    }

    /// A process has started at `replica`, with the bootstrap record of `cluster` if there is one.
    pub(crate) fn note_start(&mut self, replica: &mut Replica, cluster: Option<u64>) {
        replica.has_record = cluster.is_some();
        if cluster.is_none() && self.serving.is_some() {
            // The pending requests may now fall under the exclusion in `send`, so drop them.
            self.pending.clear();
        }
    }

    /// Checks after a turn of `replica` that it does not serve a second cluster.
    pub(crate) fn check_cluster(&mut self, replica: &mut Replica) -> Result<(), String> {
        let Some(process) = &replica.process else { return Ok(()) };
        let Some((cluster, core)) = process.node.cluster().zip(process.node.core()) else {
            return Ok(());
        };
        let serves = core.commit_slot() > Slot::ZERO;
        replica.has_record = true;
        if serves && *self.serving.get_or_insert(cluster) != cluster {
            return Err(format!("N2: replica {} serves a second cluster", replica.index + 1));
        }
        Ok(())
    }
}
