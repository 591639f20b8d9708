//! Classifies problems by the health checks that they fail.

use super::Problem;
use serde::{Deserialize, Serialize};

/// Which parts of the [`crate::Verdict`] a problem fails. The variants are ordered by urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// It needs attention, but affects nobody yet, and fails no check.
    Warning,
    /// It affects clients, but fails no check.
    Degraded,
    /// Clients cannot write, so `accepts_writes` is false. A restart is still safe.
    WritesRejected,
    /// The replica works until its next restart or reconnect, so it is not safe to stop any voter.
    /// It stays ready: a bad certificate renewal hits all replicas at once, and a load balancer
    /// must not drop them all.
    UnsafeToRestart,
    /// The replica cannot be relied on, and fails every check.
    NotReady,
}

impl Problem {
    /// Which health checks this problem fails.
    #[must_use]
    pub fn severity(&self) -> Severity {
        use Problem::*;
        match self {
            Application(problem) => problem.severity,

            // Anyone who can reach the port can cause these, so they must not affect readiness.
            ClientsLockedOut { is_outage: true, .. } => Severity::WritesRejected,
            ClientsLockedOut { .. } | ClientsRejected { .. } => Severity::Warning,

            CertificateExpires { seconds_left: 0.., .. } => Severity::Warning,
            // Replicas still accept an expired CA, and clients have their own copy of it.
            CertificateExpires { key, .. } if key.ends_with(".tls_ca") => Severity::UnsafeToRestart,

            // It takes three voters to survive the loss of one.
            RecoveryUnfinished { voters: 3.., .. } => Severity::Warning,
            RecoveryUnfinished { .. }
            | CertificateUnusable { .. }
            | PeerHandshakeFails { .. }
            | RestartWouldFail { .. } => Severity::UnsafeToRestart,

            TimeAhead { .. } => Severity::Degraded,
            LogUnreadable { .. }
            | ScrubFoundCorruption
            | StateReplaced { .. }
            | CheckpointFailed { .. }
            | LogHeld { .. }
            | WritesSlowed { .. }
            | LeasesSuspended
            | ClockSkew { .. }
            | TransportFallback { .. } => Severity::Warning,
            _ => Severity::NotReady,
        }
    }

    /// Whether the replica still serves clients and counts toward a majority, even if it or another
    /// replica restarts.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        self.severity() < Severity::UnsafeToRestart
    }

    /// Whether this problem affects clients, even though it does not make a restart unsafe.
    #[must_use]
    pub fn is_degradation(&self) -> bool {
        matches!(self.severity(), Severity::Degraded | Severity::WritesRejected)
    }
}
