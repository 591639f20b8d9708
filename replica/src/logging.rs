//! The span that identifies a replica in the logs, and a rate limit for events that can repeat.
//!
//! Events at the debug level record a rare decision and the values behind it. They never contain
//! a command, a reply or a secret.

use quorate_consensus::{Decision, Nanos, NodeId};
use std::mem::{Discriminant, discriminant};
use tracing::Span;

/// The shortest time between two events under the same [`RateLimit`].
const INTERVAL: Nanos = Nanos::from_millis(10_000);

/// Creates the span for one replica. Enter it while you start the replica, and its threads will
/// stay inside it.
///
/// The span has the highest level, so that it is still there if a filter only shows errors.
#[must_use]
pub fn replica_span(node: NodeId, shard: Option<u16>) -> Span {
    tracing::error_span!("replica", id = node.0, shard)
}

/// Limits an event that could happen for every batch. The first one is logged at once, and each
/// later line says how many there were.
#[derive(Debug, Default)]
pub(crate) struct RateLimit {
    total: u64,
    logged: u64,
    next_at: Nanos,
}

impl RateLimit {
    /// Counts `count` occurrences. If a line is due, returns their number since the last one.
    pub(crate) fn add(&mut self, count: u64, now: Nanos) -> Option<u64> {
        self.set_total(self.total + count, now)
    }

    /// Like [`RateLimit::add`], for an event that already has a counter.
    pub(crate) fn set_total(&mut self, total: u64, now: Nanos) -> Option<u64> {
        self.total = total;
        if total == self.logged || now < self.next_at {
            return None;
        }
        self.next_at = now + INTERVAL;
        Some(total - std::mem::replace(&mut self.logged, total))
    }
}

/// The event loop's rate limits, one for each kind of event.
#[derive(Debug, Default)]
pub(crate) struct RateLimits {
    pub(crate) refused_requests: RateLimit,
    pub(crate) failed_requests: RateLimit,
    pub(crate) expired_reads: RateLimit,
    pub(crate) dropped_forwards: RateLimit,
    pub(crate) deferred_commands: RateLimit,
    pub(crate) session_gaps: RateLimit,
    /// Each line names another session, so several are allowed per interval.
    pub(crate) expired_sessions: [RateLimit; 10],
    pub(crate) held_proposals: RateLimit,
    pub(crate) paused_timeouts: RateLimit,
    pub(crate) slow_applies: RateLimit,
    pub(crate) postponed_checkpoints: RateLimit,
    pub(crate) refused_snapshots: RateLimit,
    pub(crate) decisions: RecentDecisions,
}

/// Limits the core's decisions, which repeat with every election timeout during an outage.
#[derive(Debug, Default)]
pub(crate) struct RecentDecisions(Vec<(Subject, Nanos)>);

/// The kind of a decision, the peer that it is about, and its reason.
type Subject = (Discriminant<Decision>, Option<NodeId>, &'static str);

impl RecentDecisions {
    /// Whether to log `decision`, because none with the same subject was logged recently.
    pub(crate) fn admit(&mut self, decision: &Decision, now: Nanos) -> bool {
        use Decision::*;
        let (peer, reason) = match *decision {
            NotCampaigning { reason } => (None, reason),
            PreVoteRequested { .. } => (None, ""),
            PreVoteRefused { ballot, reason, .. } | PromiseRefused { ballot, reason, .. } => {
                (Some(ballot.node), reason)
            }
            PreVoteLost { by: peer, .. }
            | CatchUpSourceChosen { source: peer, .. }
            | CatchUpTimedOut { source: peer, .. } => (Some(peer), ""),
        };
        let subject = (discriminant(decision), peer, reason);

        self.0.retain(|(_, logged_at)| now.since(*logged_at) < INTERVAL);
        let is_new = self.0.iter().all(|(logged, _)| *logged != subject);
        if is_new {
            self.0.push((subject, now));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_summed_up() {
        let mut limit = RateLimit::default();
        assert_eq!(limit.add(0, Nanos(0)), None);
        assert_eq!(limit.add(1, Nanos(0)), Some(1));
        assert_eq!([limit.add(2, Nanos(1)), limit.add(3, Nanos(2))], [None, None]);
        assert_eq!(limit.add(0, INTERVAL), Some(5));
    }

    #[test]
    fn only_new_decisions_are_logged() {
        let mut recent = RecentDecisions::default();
        let mut admit = |reason, now| recent.admit(&Decision::NotCampaigning { reason }, now);
        assert!(admit("one", Nanos(0)) && admit("another", Nanos(0)));
        assert!(!admit("one", Nanos(1)));
        assert!(admit("one", INTERVAL));
    }
}
