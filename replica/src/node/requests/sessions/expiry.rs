//! When a request ends without a reply, and what its copies carry so that they end with it.

use crate::client::outcome::Reason;
use crate::client::request::Terms;
use quorate_consensus::Nanos;

/// How long a relayed request waits at a replica that cannot serve. The outage may be ending just
/// now, and clients that retry at once should not spin.
const OUTAGE_WAIT: Nanos = Nanos::from_millis(200);

/// One instant by both clocks of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// The monotonic clock.
    pub(crate) now: Nanos,
    /// Replicated time, as a time stamp.
    pub(crate) stamp_ms: u64,
}

impl Moment {
    /// The deadline of a copy that is sent now, for a caller that waits until `deadline`.
    #[inline]
    pub(crate) fn deadline_ms(self, deadline: Nanos) -> u64 {
        quorate_consensus::batch::deadline_ms(self.stamp_ms, deadline.since(self.now))
    }
}

/// The one rule by which a request that waits in any part of a replica ends.
#[derive(Clone, Debug)]
pub(crate) struct Expiry {
    pub(crate) now: Nanos,
    /// What a request that has timed out was waiting for.
    pub(crate) reason: Reason,
    /// Whether this replica cannot serve (rule S16).
    pub(crate) is_outage: bool,
}

impl Expiry {
    /// Why a request ends now; `None` if it continues to wait.
    pub(crate) fn of(&self, terms: &Terms, is_gone: impl FnOnce() -> bool) -> Option<Reason> {
        let is_in_vain = self.is_outage && self.now.since(terms.arrived_at) >= OUTAGE_WAIT;
        let ends = self.now >= terms.deadline() || terms.is_relayed && (is_in_vain || is_gone());
        ends.then(|| self.reason.clone())
    }

    /// The same for a command of which a copy has left. An outage does not end it early: its caller
    /// would learn of the unknown outcome while that copy is still valid.
    pub(crate) fn of_sent(&self, terms: &Terms, is_gone: impl FnOnce() -> bool) -> Option<Reason> {
        let ends = self.now >= terms.deadline() || terms.is_relayed && is_gone();
        ends.then_some(Reason::TimedOut)
    }
}
