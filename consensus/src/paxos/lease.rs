//! Leader leases. A leader can answer reads locally for as long as a quorum has promised not to
//! elect anyone else.
//!
//! The rules in this file (R7 to R12) are the only ones that depend on clocks. They assume that
//! each clock's *rate* is accurate to within [`Settings::clock_drift_ppm`]. Readings from different
//! clocks are never compared.

use super::state::State;
use crate::role::Role;
use crate::trace::{Trace, trace};
use crate::{Ballot, Nanos, NodeId, Row, ensures};
use alloc::collections::VecDeque;

/// How many pings we remember the send time for. An answer to an older ping does not extend the
/// lease.
const PINGS_MAX: usize = 256;
/// How long a leader stops requesting leases after a clock anomaly.
const SUSPENSION: Nanos = Nanos::from_millis(10_000);

/// The lease that this replica granted as an acceptor, and the lease that it holds as a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// Acceptor: the newest grant.
    grant: Option<Grant>,
    /// Acceptor: when any leases that it granted before a restart will have expired.
    restart_until: Nanos,
    /// Leader: the newest ping, of this or an earlier leadership.
    pub(super) newest_ping: u64,
    /// Leader: the newest pings, each with the time at which it was sent.
    sent: VecDeque<(u64, Nanos)>,
    /// Leader: end of the lease that it holds.
    until: Nanos,
    /// Leader: the newest ballot whose lease it gave up.
    released: Ballot,
    /// Candidate: its own ballot, and the ballot of the leader that asked it to campaign.
    campaign: (Ballot, Ballot),
    /// Leader: no lease is requested or used before this time.
    suspended_until: Nanos,
}

/// While a grant lasts, the acceptor promises no ballot other than `ballot`.
#[derive(Clone, Copy, Debug)]
struct Grant {
    ballot: Ballot,
    length: Nanos,
    /// `None` until the next clock reading, because the current reading may predate the leader's
    /// ping.
    until: Option<Nanos>,
}

impl Lease {
    /// Called on each clock reading. A grant starts at the first reading after its ping arrived.
    pub(super) fn on_time(&mut self, now: Nanos, trace: &Trace) {
        if let Some(grant) = self.grant.as_mut().filter(|grant| grant.until.is_none()) {
            grant.until = Some(now + grant.length);
            trace!(trace, "grant {} {}", now.0, grant.until.unwrap_or_default().0);
        }
    }

    /// Leases that were granted before a restart last until `until`.
    pub(super) fn restore(&mut self, until: Nanos) {
        self.restart_until = until;
    }

    /// Whether a grant forbids promising `ballot`. The owner of `released` gave up all leases that
    /// it held under this ballot or a lower one.
    pub(super) fn binds(&self, now: Nanos, ballot: Ballot, released: Ballot) -> bool {
        let granted = self.grant.is_some_and(|grant| {
            ballot != grant.ballot
                && grant.ballot > released
                && grant.until.is_none_or(|until| now < until)
        });
        granted || now < self.restart_until
    }

    /// When all grants will have expired, as far as we know.
    pub(super) fn binds_until(&self) -> Nanos {
        let granted = self.grant.and_then(|grant| grant.until).unwrap_or_default();
        granted.max(self.restart_until)
    }

    fn grant(&mut self, now: Nanos, ballot: Ballot, length: Nanos) {
        self.grant = Some(Grant { ballot, length, until: None });
        ensures!(
            checked,
            R7,
            self.binds(now, Ballot { round: ballot.round + 1, ..ballot }, Ballot::ZERO),
            "a lease binds from the time of the grant"
        );
    }

    /// Records that the owner of `released` asked this replica to campaign under `ballot`.
    /// `released` is zero if no leader asked.
    pub(super) fn set_released(&mut self, ballot: Ballot, released: Ballot) {
        self.campaign = (ballot, released);
    }

    /// The ballot whose leases a Prepare for `ballot` announces as given up.
    pub(super) fn released_for(&self, ballot: Ballot) -> Ballot {
        let (campaign, released) = self.campaign;
        if campaign == ballot { released } else { Ballot::ZERO }
    }

    /// Whether the leader of `ballot` may request and use a lease.
    fn is_available(&self, now: Nanos, ballot: Ballot) -> bool {
        ballot > self.released && now >= self.suspended_until
    }

    fn record_ping(&mut self, ping: u64, now: Nanos) {
        if self.sent.len() == PINGS_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((ping, now));
    }

    fn extend(&mut self, until: Nanos) {
        self.until = self.until.max(until);
    }

    /// Forgets the lease, because grants to an earlier leadership do not count.
    pub(super) fn reset(&mut self) {
        self.sent.clear();
        self.until = Nanos(0);
    }

    fn suspend(&mut self, now: Nanos) {
        self.suspended_until = now + SUSPENSION;
        self.reset();
    }
}

impl Lease {
    /// Answers a ping in which our leader requests a lease. Returns the granted duration in
    /// microseconds. That is the requested duration, or 0 if it is longer than this replica would
    /// wait after a restart.
    pub(super) fn grant_lease(
        &mut self,
        state: &State,
        ballot: Ballot,
        requested_micros: u32,
    ) -> u32 {
        let length = Nanos(u64::from(requested_micros) * 1_000);
        // A restarted replica only waits for old leases if it finds a promise on its disk (rule
        // R10).
        let is_remembered = state.is_promise_durable();
        if requested_micros == 0
            || length > state.settings.lease
            || !state.votes()
            || !is_remembered
        {
            return 0;
        }
        self.grant(state.now, ballot, length);
        requested_micros
    }

    /// The lease that this replica, as leader, requests with its pings, in microseconds.
    pub(super) fn requested_lease(&self, state: &State) -> u32 {
        let is_available =
            state.role.leader().is_some_and(|leader| self.is_available(state.now, leader.ballot));
        if is_available {
            u32::try_from(state.settings.lease.0 / 1_000).unwrap_or(u32::MAX)
        } else {
            0
        }
    }

    /// Creates the ping of the next rows.
    pub(super) fn next_ping(&mut self, state: &mut State) -> u64 {
        let Role::Leader(leader) = &mut state.role else { return 0 };
        leader.ping += 1;
        self.newest_ping = leader.ping;
        self.record_ping(leader.ping, state.now);
        trace!(state.settings.trace, "ping {} {}", leader.ping, state.now.0);
        leader.ping
    }

    /// Handles a row in which `from` answers a ping. We count the lease from when the ping was
    /// sent, which is before the follower received it.
    pub(super) fn on_lease_granted(&mut self, state: &mut State, from: NodeId, row: &Row) {
        let requested = self.requested_lease(state);
        if requested == 0 || row.lease_granted < requested {
            return;
        }
        let sent = self.sent.iter().rev().find(|(ping, _)| *ping == row.pong);
        let Some(&(_, sent_at)) = sent else { return };
        let Some(progress) = state.role.leader_mut().and_then(|leader| leader.progress_mut(from))
        else {
            return;
        };
        if progress.leased_at.is_some_and(|before| before >= sent_at) {
            return;
        }
        progress.leased_at = Some(sent_at);
        self.renew_lease(state);
    }

    /// Extends the lease, counting from the latest time for which a quorum has granted it.
    fn renew_lease(&mut self, state: &State) {
        let Role::Leader(leader) = &state.role else { return };
        let open = state.commit_slot.next();
        let is_granted_since = |since: Nanos| {
            state.configurations.is_quorum_from(open, |member| {
                let granted = leader.progress_of(member).and_then(|progress| progress.leased_at);
                state.is_me(member) || granted >= Some(since)
            })
        };

        let times = leader.progress.iter().filter_map(|progress| progress.leased_at);
        let newest = times.filter(|since| is_granted_since(*since)).max();
        if let Some(since) = newest {
            self.extend(since + self.lease_length(state));
            trace!(state.settings.trace, "lease {}", self.until.0);
        }
    }

    /// Recomputes the lease when a new configuration takes over, because grants from the previous
    /// members do not bind the new ones (rule C10).
    pub(super) fn restart_lease(&mut self, state: &State) {
        self.until = Nanos(0);
        self.renew_lease(state);
        ensures!(
            checked,
            C10,
            self.until <= state.now + state.settings.lease,
            "a lease is counted from the grants of the current members"
        );
    }

    /// The lease duration by the leader's clock. It is shortened so that it expires before the
    /// followers' grants, even if their clocks run as fast, and the leader's as slow, as the
    /// assumed drift allows.
    fn lease_length(&self, state: &State) -> Nanos {
        let lease = state.settings.lease.0;
        let drift = u64::from(state.settings.clock_drift_ppm.min(999_999));
        let micros = (lease / 1_000).min(u64::from(u32::MAX));
        let slowest = micros * (1_000_000 - drift) / (1_000_000 + drift) * 1_000;
        Nanos(slowest - slowest / 100)
    }

    /// See [`Paxos::holds_lease`](super::Paxos::holds_lease).
    pub(super) fn holds_lease(&self, state: &State) -> bool {
        self.lease_until(state).is_some_and(|until| state.now < until)
    }

    /// See [`Paxos::lease_until`](super::Paxos::lease_until).
    pub(super) fn lease_until(&self, state: &State) -> Option<Nanos> {
        if self.requested_lease(state) == 0 {
            return None;
        }
        let leader = state.role.leader()?;
        let in_force =
            leader.ballot == state.acceptor.promised() && state.commit_slot >= leader.barrier;
        let alone = leader.progress.is_empty();
        in_force.then_some(if alone { Nanos::MAX } else { self.until })
    }

    /// Renews the leader's lease request. Runs on every heartbeat.
    pub(super) fn request_lease(&mut self, state: &mut State) {
        if self.requested_lease(state) > 0 {
            self.next_ping(state);
        }
    }

    /// Gives up the leader's lease. It will not request another one under this ballot.
    pub(super) fn release_lease(&mut self, state: &State) {
        if let Some(leader) = state.role.leader() {
            trace!(state.settings.trace, "give_up_lease {}", leader.ballot);
            self.released = leader.ballot;
        }
        self.reset();
    }

    /// See [`Paxos::on_clock_anomaly`](super::Paxos::on_clock_anomaly).
    pub(super) fn on_clock_anomaly(&mut self, state: &State) {
        self.suspend(state.now);
    }

    /// See [`Paxos::is_lease_suspended`](super::Paxos::is_lease_suspended).
    pub(super) fn is_lease_suspended(&self, state: &State) -> bool {
        state.settings.lease > Nanos(0) && state.now < self.suspended_until
    }

    /// Compares the rate of `from`'s heartbeats with the local clock.
    pub(super) fn check_heartbeat_rate(
        &mut self,
        state: &mut State,
        from: NodeId,
        heartbeats: u64,
    ) {
        let Some(peer) = state.peers.get_mut(from) else { return };
        if peer.heartbeat_rate.is_too_high(state.now, heartbeats, &state.settings) {
            self.on_clock_anomaly(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ballot(round: u64) -> Ballot {
        Ballot { round, node: NodeId(1) }
    }

    // Rule R7.
    #[test]
    fn grant_starts_at_the_next_clock_reading() {
        let mut lease = Lease::default();
        lease.grant(Nanos(100), ballot(1), Nanos(50));
        assert!(lease.binds(Nanos(1_000), ballot(2), Ballot::ZERO));

        lease.on_time(Nanos(1_000), &Trace::default());
        assert!(lease.binds(Nanos(1_049), ballot(2), Ballot::ZERO));
        assert!(!lease.binds(Nanos(1_049), ballot(1), Ballot::ZERO), "the leader itself");
        assert!(!lease.binds(Nanos(1_049), ballot(2), ballot(1)), "released");
        assert!(!lease.binds(Nanos(1_050), ballot(2), Ballot::ZERO));
    }
}
