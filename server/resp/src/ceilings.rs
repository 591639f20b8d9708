//! Commands that keep meeting a ceiling of time or memory.
//!
//! Such a command has no effect, so a queue repeats it, and its backlog only grows. The error goes
//! to a library that may hide it. The operator therefore learns of it from the status.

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

/// The recent failures of the clients of this replica, by the name of their command.
#[derive(Debug, Default)]
pub struct Ceilings(Mutex<BTreeMap<&'static str, Series>>);

impl Ceilings {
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

    /// Forgets the commands that have not failed since `time`, after which a ceiling has changed.
    pub fn forget_before(&self, time: Instant) {
        self.recent().retain(|_, series| series.last_at >= time);
    }

    /// The name of the command that has failed most often, if repeatedly, and its last error.
    pub fn repeated(&self) -> Option<(&'static str, String)> {
        let recent = self.recent();
        let (command, series) = recent.iter().max_by_key(|(_, series)| series.count)?;
        (series.count >= REPETITIONS).then(|| (*command, series.error.clone()))
    }
}
