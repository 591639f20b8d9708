//! A [`Verdict`] is a replica's assessment of its own health and the cluster's.
//!
//! The server computes it in one place. `quorate status`, `quorate init`, the readiness endpoints
//! and the metrics used by the alerts all just display it, so they can't disagree.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a replica waits for its probe write to commit and replicate. This allows for a slow
/// fsync. It is half the timeout of the Helm chart's readiness probe, so that Kubernetes gets a
/// reason instead of a timeout.
pub const EVIDENCE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A replica's health. A field is only `true` if a write that just committed confirms it; the mere
/// absence of errors is never enough. The default value is the verdict when there is no such
/// evidence.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// A write from this replica has just committed, the data set is below its memory and disk
    /// limits, and clients can connect: the certificate is valid, and new connections don't keep
    /// failing.
    pub accepts_writes: bool,
    /// This replica serves clients, votes, and has made a recent write durable.
    pub ready: bool,
    /// This replica is ready, and every voter is connected to all others, has applied a recent
    /// write and reports nothing worse than a warning. With at least three voters, stopping one
    /// therefore still leaves a majority.
    pub safe_to_stop: bool,
    /// Why `ready` or `safe_to_stop` is false, and what to do. Empty if both are true.
    pub reason: String,
    /// Problems that need attention but don't make a restart unsafe.
    pub warnings: Vec<String>,
    /// Problems that don't make a restart unsafe but do affect clients, because they cannot
    /// connect, writes are rejected or keys expire early.
    pub degradations: Vec<String>,
}
