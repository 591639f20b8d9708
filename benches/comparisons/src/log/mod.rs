//! Compares the durable log with raft-engine, and with a baseline that only writes the same bytes
//! and makes them durable.
//!
//! The candidates run in rounds of a few milliseconds each. We compute ratios within a round, so
//! that changes in the machine's speed affect all candidates equally.

mod baseline;
mod peers;
mod quorate;

use bytes::Bytes;
use quorate_pmem_log::StorageBackend;
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::time::{Duration, Instant};

pub use quorate::{Recovery, recovery_log};

/// Maximum size of a slot's value. Corresponds to `batch_bytes_max` of a replica.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Size of a segment. Each candidate overwrites the space of three segments in a cycle.
const SEGMENT_BYTES: u64 = 64 << 20;
const CYCLE_BYTES: usize = 3 * SEGMENT_BYTES as usize;
/// Duration of a round of one candidate.
const ROUND: Duration = Duration::from_millis(2);

/// Workload: what is appended and made durable at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Load {
    /// Bytes per command.
    pub bytes: usize,
    /// Commands per commit.
    pub batch: usize,
    /// Whether each command gets its own entry. Otherwise the commands share as few entries as
    /// possible, as in a replica.
    pub separate: bool,
}

impl Load {
    /// Bytes per commit.
    #[must_use]
    pub fn commit_bytes(&self) -> usize {
        self.bytes * self.batch
    }

    /// The values of one commit.
    fn values(&self) -> Vec<Bytes> {
        let whole = vec![0xa5; self.commit_bytes()];
        let each = if self.separate { self.bytes } else { VALUE_BYTES_MAX };
        whole.chunks(each).map(Bytes::copy_from_slice).collect()
    }
}

/// Clock that measures a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Clock {
    /// CPU time of this thread, which excludes other load. For candidates that never wait.
    Thread,
    /// Elapsed time.
    Wall,
}

impl Clock {
    fn now(self) -> Duration {
        let id = match self {
            Self::Thread => ClockId::ThreadCPUTime,
            Self::Wall => ClockId::Monotonic,
        };
        let now = clock_gettime(id);
        Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
    }
}

/// An implementation that makes commits durable.
trait Candidate: std::fmt::Debug {
    /// Appends one batch and waits until it is durable.
    fn commit(&mut self);
}

/// A comparison of candidates on one workload.
#[derive(Debug)]
pub struct Comparison {
    clock: Clock,
    candidates: Vec<Box<dyn Candidate>>,
    /// Nanoseconds per commit: one row per round, one column per candidate.
    rounds: Vec<Vec<f64>>,
    /// Commits per round of each candidate.
    commits_per_round: Vec<u64>,
}

/// Column of Quorate's log.
pub const LOG: usize = 0;
/// Column of the baseline without a log.
pub const BASELINE: usize = 1;
/// Column of raft-engine.
pub const PEER: usize = 2;

impl Comparison {
    /// Creates the candidates with files below `directory`, which must match `medium`.
    ///
    /// # Panics
    /// If a candidate cannot be created.
    #[must_use]
    pub fn new(medium: StorageBackend, directory: &Path, load: Load) -> Self {
        let values = load.values();
        let baseline: Box<dyn Candidate> = match medium {
            StorageBackend::File => Box::new(baseline::Synced::new(directory, load.commit_bytes())),
            _ => Box::new(baseline::Flushed::new(load.commit_bytes())),
        };

        let log = quorate::QuorateLog::new(medium, &directory.join("log"), &values);
        let peer = peers::RaftEngine::new(&directory.join("raft-engine"), &values);
        let mut candidates: Vec<Box<dyn Candidate>> = vec![Box::new(log), baseline, Box::new(peer)];

        // Overwrite the whole space once, so that all files and pages exist. Then measure the
        // speed.
        let around = CYCLE_BYTES / load.commit_bytes() + 1;
        let commits_per_round = candidates.iter_mut().map(|candidate| {
            let warming = Instant::now();
            for commit in 1..=around {
                candidate.commit();
                if commit % 16 == 0 && warming.elapsed() > WARM_UP_MAX {
                    break;
                }
            }

            let (begin, mut commits) = (Instant::now(), 0);
            while begin.elapsed() < ROUND {
                candidate.commit();
                commits += 1;
            }
            commits
        });
        let commits_per_round = commits_per_round.collect();

        let clock = if medium == StorageBackend::File { Clock::Wall } else { Clock::Thread };
        Self { clock, candidates, rounds: Vec::new(), commits_per_round }
    }

    /// Runs rounds until the log has done `commits`. Returns the time that the log took.
    pub fn run(&mut self, commits: u64) -> Duration {
        let mut spent = Duration::ZERO;
        let mut left = commits;
        while left > 0 {
            let log = left.min(self.commits_per_round[LOG]);
            let whole = log == self.commits_per_round[LOG];
            left -= log;
            // Rotate which candidate goes first in each round.
            let count = self.candidates.len();
            let first = self.rounds.len() % count;
            let mut round = vec![0.0; count];

            for index in (0..count).map(|index| (first + index) % count) {
                let commits = if index == LOG { log } else { self.commits_per_round[index] };
                if index != LOG && !whole {
                    continue;
                }

                let begin = self.clock.now();
                for _ in 0..commits {
                    self.candidates[index].commit();
                }
                let taken = self.clock.now() - begin;
                round[index] = taken.as_nanos() as f64 / commits as f64;
                if index == LOG {
                    spent += taken;
                }
            }

            if whole {
                self.rounds.push(round);
            }
        }
        spent
    }

    /// Runs more rounds until there are `rounds` of them or `limit` has passed. Medians over slow
    /// syncs need more samples than criterion takes.
    pub fn run_rounds(&mut self, rounds: usize, limit: Duration) {
        let begin = Instant::now();
        while self.rounds.len() < rounds && begin.elapsed() < limit {
            self.run(self.commits_per_round[LOG]);
        }
    }

    /// Median time per commit of a candidate in nanoseconds. `None` if it did not run.
    #[must_use]
    pub fn nanos(&self, candidate: usize) -> Option<f64> {
        median(self.rounds.iter().filter_map(|round| round.get(candidate).copied()).collect())
    }

    /// The log's time divided by another candidate's time, as the median over all rounds.
    #[must_use]
    pub fn ratio(&self, candidate: usize) -> Option<f64> {
        median(
            self.rounds
                .iter()
                .filter_map(|round| Some(round[LOG] / round.get(candidate)?))
                .collect(),
        )
    }
}

/// Maximum duration of a candidate's warm-up.
const WARM_UP_MAX: Duration = Duration::from_millis(2500);

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
