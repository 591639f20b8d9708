//! Reports where the cluster differs from this replica's configuration file.
//!
//! The members and `maxmemory` are replicated, so the file only supplies their initial values. An
//! operator who edits the file would otherwise see a clean restart and assume that it took effect.

use parking_lot::Mutex;
use quorate::NodeId;
use quorate::status::Status;
use quorate_cli::config::{Config, memory};
use quorate_cli::problem::ServerProblem;

/// What the configuration file says about the cluster. The default expects nothing.
#[derive(Debug, Default)]
pub struct Drift {
    /// `limits.dataset_bytes_max`, if the file sets it.
    dataset_bytes_max: Option<u64>,
    /// The most data that fits into this replica's memory, in bytes.
    capacity: Option<u64>,
    /// The members in the file that have never been voters since this process started. This way we
    /// don't report a member that an operator removes later.
    awaited: Mutex<Vec<NodeId>>,
    /// What was wrong with the users file or the secret file at the last check.
    pub(super) file_error: Mutex<Option<String>>,
}

impl Drift {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            dataset_bytes_max: config.limits.dataset_bytes_max,
            capacity: Some(memory::capacity(config)),
            awaited: Mutex::new(config.members.iter().map(|it| NodeId(it.node)).collect()),
            file_error: Mutex::default(),
        }
    }

    /// The differences, the most important first. `maxmemory` is the cluster's current limit.
    pub(super) fn problems(&self, status: &Status, maxmemory: Option<u64>) -> Vec<ServerProblem> {
        let error = self.file_error.lock().clone();
        let mut problems =
            Vec::from_iter(error.map(|error| ServerProblem::RestartWouldFail { error }));
        // A replica that is still catching up would compare the file with an outdated state.
        let is_current = status.leader.is_some() && status.votes && !status.is_replaying();
        let Some(members) = status.configuration.as_ref().filter(|_| is_current) else {
            return problems;
        };

        let mut awaited = self.awaited.lock();
        awaited.retain(|node| members.voters.iter().all(|voter| voter.node != *node));
        if status.recovered_from.is_some() && !awaited.is_empty() {
            let (voters, missing) = (members.voters.len(), awaited.clone());
            problems.push(ServerProblem::RecoveryUnfinished { voters, missing });
        }

        let Some(maxmemory) = maxmemory else { return problems };
        if let Some(capacity) = self.capacity.filter(|capacity| maxmemory > *capacity) {
            problems.push(ServerProblem::MaxmemoryTooHigh { maxmemory, capacity });
        }
        if let Some(file) = self.dataset_bytes_max.filter(|file| *file != maxmemory) {
            problems.push(ServerProblem::MaxmemoryDiffers { maxmemory, file });
        }
        problems
    }
}
