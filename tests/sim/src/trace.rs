//! Records a run's trace, and dumps the state of all replicas when an invariant is violated.

use crate::world::World;
use quorate_replica::Node;

/// Number of trace lines kept.
const TRACE_LINES: usize = 200_000;

impl World {
    /// Adds a line to the trace.
    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            if trace.len() == TRACE_LINES {
                trace.pop_front();
            }
            trace.push_back(format!("{:>12.6} ms  {}", self.now as f64 / 1e6, line()));
        }
    }

    /// Records a violation, which ends the run.
    pub(crate) fn fail(&mut self, what: String) {
        if self.violation.is_none() && self.trace.is_some() {
            self.log_states();
        }
        self.log(|| format!("VIOLATION: {what}"));
        self.violation.get_or_insert(what);
    }

    fn log_states(&mut self) {
        let channels = self.net.lock().describe();
        for channel in channels {
            self.log(|| channel);
        }

        for node in 0..self.shape.nodes {
            let replica = &self.replicas[node];
            let Some(process) = &replica.process else {
                self.log(|| format!("replica {} is offline", node + 1));
                continue;
            };
            let line = describe(&process.node);
            self.log(|| line);
        }
    }
}

/// The state of a replica in one line.
pub(crate) fn describe(node: &Node) -> String {
    let status = node.status();
    let links: Vec<_> = status
        .peers
        .iter()
        .map(|peer| (peer.node.0, peer.link.control_up, peer.link.data_up, peer.last_contact_ms))
        .collect();
    format!(
        "replica {} is {:?} of {:?} under {}, commit {}, applied {}, last {}, \
         votes {}, {}; {:?}; peers (control, data, last contact in ms) {links:?}",
        status.node,
        status.role,
        status.leader,
        status.ballot,
        status.commit_slot,
        status.applied_slot,
        status.last_slot,
        status.votes,
        status.unhealthy_reason(),
        status.checkpoints,
    )
}
