//! Decides when to take a checkpoint and how much of the log to trim afterwards, and transfers
//! checkpoints between replicas.
//!
//! [`Checkpoints`] makes the decisions. The worker in `crate::checkpoint` does the I/O on another
//! thread, and `steps` connects both to the consensus core, the log and the state machine.

mod comparisons;
mod fetch;
mod history;
mod lull;
mod readers;
mod receivers;
mod replay_time;
mod space;
mod stagger;
mod state;
mod steps;
pub(super) mod storage;
#[cfg(test)]
mod tests;

pub(super) use state::Checkpoints;

use quorate_consensus::Nanos;

/// How long to wait after a checkpoint or a snapshot has failed.
const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);
