//! Tracks commands that keep exceeding a hard limit on time or memory.
//!
//! Such a command has no effect, so a job queue keeps retrying it while its backlog grows. The
//! client library may swallow the error, so we also report the problem to the operator in the
//! replica's status.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A command is reported after this many failures, each within [`FORGOTTEN_AFTER`] of the last.
const REPETITIONS: u32 = 3;
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Series {
    count: u32,
    last_at: Instant,
    error: String,
}

/// Recent hard limit errors returned to this replica's clients, by command name.
#[derive(Debug, Default)]
pub struct HardLimitErrors(Mutex<BTreeMap<&'static str, Series>>);

impl HardLimitErrors {
    fn recent(&self) -> MutexGuard<'_, BTreeMap<&'static str, Series>> {
        let mut all = self.0.lock();
        all.retain(|_, series| series.last_at.elapsed() < FORGOTTEN_AFTER);
        all
    }

    #[cold]
    pub(crate) fn note(&self, command: &'static str, error: &[u8]) {
        let mut recent = self.recent();
        let count = recent.get(command).map_or(0, |series| series.count).saturating_add(1);
        let error = String::from_utf8_lossy(error).into_owned();
        recent.insert(command, Series { count, last_at: Instant::now(), error });
    }

    /// Forgets the commands that have not failed since `time`. Call this when a hard limit was
    /// changed at that time.
    pub fn forget_before(&self, time: Instant) {
        self.recent().retain(|_, series| series.last_at >= time);
    }

    /// Returns the command that has failed most often and its latest error, provided that it has
    /// failed repeatedly.
    pub fn repeated(&self) -> Option<(&'static str, String)> {
        let recent = self.recent();
        let (command, series) = recent.iter().max_by_key(|(_, series)| series.count)?;
        (series.count >= REPETITIONS).then(|| (*command, series.error.clone()))
    }
}
