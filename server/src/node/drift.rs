//! Reports where the cluster differs from this replica's configuration file.
//!
//! `maxmemory` is replicated, so the file only supplies its initial value. An operator who
//! edits the file would otherwise see a clean restart and assume that it took effect.

use super::problem;
use crate::config::{Config, memory};
use parking_lot::Mutex;
use quorate::status::{Problem, Status};

/// What the configuration file says about the cluster. The default expects nothing.
#[derive(Debug, Default)]
pub struct Drift {
    /// `limits.dataset_bytes_max`, if the file sets it.
    dataset_bytes_max: Option<u64>,
    /// The most data that fits into this replica's memory, in bytes.
    capacity: Option<u64>,
    /// What was wrong with the users file or the secret file at the last check.
    pub(super) file_error: Mutex<Option<String>>,
}

impl Drift {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            dataset_bytes_max: config.limits.dataset_bytes_max,
            capacity: Some(memory::capacity(config)),
            file_error: Mutex::default(),
        }
    }

    /// The differences, the most important first. `maxmemory` is the cluster's current limit.
    pub(super) fn problems(&self, status: &Status, maxmemory: Option<u64>) -> Vec<Problem> {
        let error = self.file_error.lock().clone();
        let mut problems = Vec::from_iter(error.map(|error| Problem::RestartWouldFail { error }));
        // A replica that is still catching up would compare the file with an outdated state.
        let is_current = status.leader.is_some() && status.votes && !status.is_replaying();
        let Some(maxmemory) = maxmemory.filter(|_| is_current) else { return problems };
        if let Some(capacity) = self.capacity.filter(|capacity| maxmemory > *capacity) {
            problems.push(problem::maxmemory_too_high(maxmemory, capacity));
        }
        if let Some(file) = self.dataset_bytes_max.filter(|file| *file != maxmemory) {
            problems.push(problem::maxmemory_differs(maxmemory, file));
        }
        problems
    }
}
