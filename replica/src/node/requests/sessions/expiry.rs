//! Decides when to fail a request that has had no reply. It also sets the deadline on each copy of
//! the request that we send, so that the copies expire along with the request.

use crate::client::outcome::Reason;
use crate::client::request::Terms;
use quorate_consensus::Nanos;

/// How long a relayed request waits on an unavailable replica. We wait briefly because the outage
/// may be about to end, and so that clients that retry immediately don't spin.
const OUTAGE_WAIT: Nanos = Nanos::from_millis(200);

/// One instant, as measured by both of a replica's clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// The monotonic clock.
    pub(crate) now: Nanos,
    /// Replicated time, as a timestamp.
    pub(crate) stamp_ms: u64,
}

impl Moment {
    /// The deadline of a copy that is sent now, for a caller that waits until `deadline`.
    #[inline]
    pub(crate) fn deadline_ms(self, deadline: Nanos) -> u64 {
        quorate_consensus::batch::deadline_ms(self.stamp_ms, deadline.since(self.now))
    }
}

/// The single expiry rule for all requests, wherever in the replica they are waiting.
#[derive(Clone, Debug)]
pub(crate) struct Expiry {
    pub(crate) now: Nanos,
    /// What a request that has timed out was waiting for.
    pub(crate) reason: Reason,
    /// Whether this replica is unavailable (rule S16).
    pub(crate) is_outage: bool,
}

impl Expiry {
    /// Why a request should fail now, or `None` if it keeps waiting.
    pub(crate) fn of(&self, terms: &Terms, is_gone: impl FnOnce() -> bool) -> Option<Reason> {
        let is_in_vain = self.is_outage && self.now.since(terms.arrived_at) >= OUTAGE_WAIT;
        let ends = self.now >= terms.deadline() || terms.is_relayed && (is_in_vain || is_gone());
        ends.then(|| self.reason.clone())
    }

    /// Like [`Expiry::of`], for a command that has already been sent. An outage does not fail it
    /// early, because its caller would then see an unknown outcome while the copy could still take
    /// effect.
    pub(crate) fn of_sent(&self, terms: &Terms, is_gone: impl FnOnce() -> bool) -> Option<Reason> {
        let ends = self.now >= terms.deadline() || terms.is_relayed && is_gone();
        ends.then_some(Reason::TimedOut)
    }
}
