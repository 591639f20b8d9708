//! [`Verdict`]: a replica's judgement of its own health and the cluster's.
//!
//! The server computes it in one place. `quorate status`, `quorate init`, the readiness endpoints
//! and the metrics behind the alerts only present it, so they cannot disagree.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a replica waits for evidence. This allows for a slow fsync, and is half the timeout of
/// the chart's readiness probe, so that the probe gets a reason instead of timing out.
pub const EVIDENCE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What a replica can show about its health. Each `true` rests on a write that has just committed,
/// and never on the absence of errors. The default is what holds without any evidence.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// A write from this replica has just committed, the data is below its memory and disk limits,
    /// and nothing keeps clients away, such as an expired certificate.
    pub accepts_writes: bool,
    /// This replica serves clients, votes, and has made a recent write durable.
    pub ready: bool,
    /// This replica is ready, and every voter is connected to all others, has applied a recent
    /// write and reports nothing worse than a warning. So stopping one voter leaves a majority if
    /// there are at least three.
    pub safe_to_stop: bool,
    /// Why `ready` or `safe_to_stop` is false, and what to do. Empty if both are true.
    pub reason: String,
    /// Problems that make a restart no more dangerous, but need attention.
    pub warnings: Vec<String>,
    /// Problems that make a restart no more dangerous, but that clients notice: writes are
    /// rejected, or keys expire early.
    pub degradations: Vec<String>,
}
