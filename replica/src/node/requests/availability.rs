//! [`Monitor`] decides whether this replica can serve requests (rule S16).
//!
//! # Why we watch outcomes instead of causes
//!
//! No list of failure causes is ever complete. For example, a wrong MTU lets heartbeats through but
//! drops commands, and a leader whose followers' disks are stalled can still confirm reads. What
//! all causes have in common is that the replica's own commands stop completing, so that is what we
//! measure. If an idle replica notices a possible cause, it only sends a probe to check whether
//! commands still commit.
//!
//! In this module, an "answer" is a command or probe from this replica that was committed and
//! applied here in time.

use crate::client::outcome::Reason;
use crate::status::Availability;
use quorate_consensus::Nanos;

/// How long a replica may be without a leader before it is unavailable. No election takes this long
/// with the default timers, and standard clients expect to fail over soon afterwards.
const LEADERLESS_MIN: Nanos = Nanos::from_millis(3_000);
/// With longer timers, the limit is this many maximum election timeouts instead.
const ELECTION_TIMEOUTS: u64 = 6;
/// How long an answer counts as proof that the replica works. This limits how often a suspect but
/// healthy replica sends probes.
const EVIDENCE_LIFETIME: Nanos = Nanos::from_millis(1_000);

/// If a replica is applying batches that are this old, it is lagging, and its replies would be late
/// too.
const BEHIND_MS: u64 = 1_000;

/// What a replica observes in one of its periodic checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observation {
    /// Whether the replica has failed or was removed, in which case we need no further evidence.
    pub(crate) is_failed_or_removed: bool,
    /// Whether something suggests that commands would not complete.
    pub(crate) is_suspect: bool,
    /// Whether its log has made nothing durable for several seconds.
    pub(crate) is_disk_stalled: bool,
    pub(crate) has_cluster: bool,
    pub(crate) has_leader: bool,
    /// Since when the local session has been waiting without an answer, and when it last got one.
    pub(crate) silent_since: Option<Nanos>,
    pub(crate) answered_at: Option<Nanos>,
    /// The current replicated time, and the newest timestamp that the replica has applied.
    pub(crate) stamp_ms: u64,
    pub(crate) applied_ms: u64,
}

/// Measures how long one long command has been blocking all others (rule S17).
#[derive(Debug, Default)]
pub(crate) struct BusyTimer {
    /// When the blocking began, and the time of the last check during it.
    current: Option<(Nanos, Nanos)>,
}

impl BusyTimer {
    /// Returns how much of the time since the last check should not count toward timeouts. Only the
    /// first `grace` of a long command is exempt, because a hung state machine must not block its
    /// callers forever.
    pub(crate) fn pause(&mut self, is_occupied: bool, now: Nanos, grace: Nanos) -> Nanos {
        let (since, checked_at) = self.current.unwrap_or((now, now));
        self.current = is_occupied.then_some((since, now));
        if is_occupied { now.min(since + grace).since(checked_at) } else { Nanos(0) }
    }
}

/// Tracks this replica's availability.
#[derive(Debug)]
pub(crate) struct Monitor {
    availability: Availability,
    /// How long the replica may go without an answer when there is no leader, and when there is
    /// one.
    leaderless_max: Nanos,
    silent_max: Nanos,
    leaderless_since: Option<Nanos>,
    had_cluster: bool,
    is_failed_or_removed: bool,
    /// [`Observation::applied_ms`] of the last check.
    applied_ms: u64,
    /// The last check that found the replica unavailable. Only a later answer counts as proof of
    /// recovery.
    last_unavailable_at: Option<Nanos>,
    /// When the latest outage began, which is earlier than when we noticed it.
    outage_began_at: Nanos,
    /// When the process last resumed after a pause.
    resumed_at: Nanos,
}

impl Monitor {
    pub(crate) fn new(request_timeout: Nanos, election_timeout_max: Nanos) -> Self {
        let elections = Nanos(election_timeout_max.0.saturating_mul(ELECTION_TIMEOUTS));
        let leaderless_max = LEADERLESS_MIN.max(elections);
        Self {
            availability: Availability::Starting,
            leaderless_max,
            silent_max: request_timeout.max(leaderless_max),
            leaderless_since: None,
            had_cluster: false,
            is_failed_or_removed: false,
            applied_ms: 0,
            last_unavailable_at: None,
            outage_began_at: Nanos(0),
            resumed_at: Nanos(0),
        }
    }

    pub(crate) fn availability(&self) -> Availability {
        self.availability
    }

    /// When the current outage began, or `None` unless the replica is unavailable.
    pub(crate) fn outage_began_at(&self) -> Option<Nanos> {
        (self.availability == Availability::Unavailable).then_some(self.outage_began_at)
    }

    /// [`Observation::is_failed_or_removed`] as of the last check. A replica must not go to sleep
    /// while this is stale, or it would keep refusing requests after being re-added.
    pub(crate) fn is_failed_or_removed(&self) -> bool {
        self.is_failed_or_removed
    }

    /// Whether an answer at this time proves that the replica is serving, while the published
    /// availability still says otherwise.
    #[inline]
    pub(crate) fn is_outdated_by(&self, answered_at: Option<Nanos>) -> bool {
        self.availability != Availability::Serving && answered_at > self.last_unavailable_at
    }

    /// The reason to give for a request that fails now without a reply.
    pub(crate) fn reason(&self) -> Reason {
        if !self.had_cluster {
            Reason::NoCluster
        } else if self.leaderless_since.is_some() && !self.is_failed_or_removed {
            // A removed replica doesn't hear from a leader either, but its client must not wait for
            // one.
            Reason::NoLeader
        } else if self.availability == Availability::Unavailable {
            Reason::Unavailable
        } else {
            Reason::TimedOut
        }
    }

    /// Called when the process resumes after a pause. The pause may still make the replica
    /// unavailable, but that outage is not backdated to before `now`. An outage that began before
    /// the pause keeps counting.
    pub(crate) fn skip_process_pause(&mut self, now: Nanos) {
        self.resumed_at = now;
    }

    /// Updates the availability. Returns whether the session should send a probe to check that
    /// commands complete.
    pub(crate) fn update(&mut self, now: Nanos, seen: &Observation) -> bool {
        if seen.has_cluster && !std::mem::replace(&mut self.had_cluster, true) {
            // Give the first election its full time, however long the replica has waited for a
            // cluster.
            self.availability = Availability::Starting;
            self.leaderless_since = None;
        }
        self.is_failed_or_removed = seen.is_failed_or_removed;
        self.leaderless_since = (!seen.has_leader).then(|| self.leaderless_since.unwrap_or(now));

        let age = |since: Option<Nanos>| now.since(since.unwrap_or(now));
        let leaderless_for = age(self.leaderless_since);
        let silent_for = age(seen.silent_since);
        // A replica without a leader may still be served through a peer (rule R14). We only start
        // probing halfway through, so that an ordinary election does not cause a probe.
        let halfway = Nanos(self.leaderless_max.0 / 2);
        // This is how long the replica has had neither a leader nor an answer.
        let unserved_for =
            seen.answered_at.map_or(leaderless_for, |at| leaderless_for.min(now.since(at)));
        // Having no answer proves nothing until a probe or a command has had time to complete.
        let probe_time = Nanos(self.leaderless_max.0 / 4);
        let is_cut_off = unserved_for >= self.leaderless_max && silent_for >= probe_time;
        let has_waited_too_long = if seen.has_cluster {
            is_cut_off || silent_for >= self.silent_max
        } else {
            leaderless_for >= self.silent_max
        };

        // A follower with a stalled disk may still apply a few slots now and then. If such an
        // answer ended the outage, the replica would attract clients again, only to make them wait
        // for another timeout.
        let is_still_out = seen.is_disk_stalled && self.availability == Availability::Unavailable;
        if seen.is_failed_or_removed || has_waited_too_long || is_still_out {
            if self.availability != Availability::Unavailable {
                let waited = silent_for.max(unserved_for).min(now.since(self.resumed_at));
                self.outage_began_at = Nanos(now.0 - waited.0);
            }
            self.availability = Availability::Unavailable;
            self.last_unavailable_at = Some(now);
        } else if seen.answered_at > self.last_unavailable_at {
            self.availability = Availability::Serving;
        }

        let is_proved = seen.answered_at.is_some_and(|at| now.since(at) < EVIDENCE_LIFETIME);
        let has_applied =
            seen.applied_ms > std::mem::replace(&mut self.applied_ms, seen.applied_ms);
        let is_behind = has_applied && seen.stamp_ms.saturating_sub(seen.applied_ms) >= BEHIND_MS;
        let is_suspect = (seen.is_suspect || is_behind || leaderless_for >= halfway) && !is_proved;
        seen.has_cluster
            && !seen.is_failed_or_removed
            && (is_suspect || self.availability == Availability::Unavailable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Availability::{Serving, Starting, Unavailable};

    const MS: fn(u64) -> Nanos = Nanos::from_millis;

    /// A monitor with the default timers, and a replica whose session was opened at time 0.
    fn serving() -> (Monitor, Observation) {
        let mut monitor = Monitor::new(MS(5_000), MS(400));
        let mut seen = Observation { has_cluster: true, has_leader: true, ..Default::default() };
        assert_eq!(run(&mut monitor, &mut seen, 0..1), Starting);
        seen.answered_at = Some(MS(0));
        assert_eq!(run(&mut monitor, &mut seen, 0..1), Serving);
        (monitor, seen)
    }

    // Rule S17.
    #[test]
    fn a_long_command_pauses_timeouts_for_at_most_the_grace_period() {
        let mut busy_timer = BusyTimer::default();
        let checks = [(0, true), (60, true), (120, true), (180, true), (200, false), (220, true)];
        let checks = checks.into_iter().chain([(240, true)]);
        let pauses = checks.map(|(ms, is_occupied)| busy_timer.pause(is_occupied, MS(ms), MS(100)));
        assert!(pauses.eq([0, 60, 40, 0, 0, 0, 20].map(MS)));
    }

    #[test]
    fn a_removed_replica_does_not_blame_the_leader() {
        let (mut monitor, seen) = serving();
        monitor
            .update(MS(20), &Observation { is_failed_or_removed: true, has_leader: false, ..seen });
        assert_eq!(monitor.reason(), Reason::Unavailable);
    }

    /// Runs the periodic checks for this long, without any answer.
    fn run(
        monitor: &mut Monitor,
        seen: &mut Observation,
        ms: std::ops::Range<u64>,
    ) -> Availability {
        for now in ms.step_by(20).map(MS) {
            if monitor.update(now, seen) {
                seen.silent_since.get_or_insert(now);
            }
        }
        monitor.availability()
    }

    // Rule S16.
    #[test]
    fn neither_idleness_nor_an_election_is_an_outage_or_costs_a_probe() {
        let (mut monitor, mut seen) = serving();
        assert_eq!(run(&mut monitor, &mut seen, 0..60_000), Serving);
        seen.has_leader = false;
        assert_eq!(run(&mut monitor, &mut seen, 60_000..61_400), Serving);
        assert_eq!(seen.silent_since, None);
    }

    // Rule S16.
    #[test]
    fn an_outage_ends_with_an_answer_and_not_with_a_leader() {
        let (mut monitor, mut seen) = serving();
        seen.has_leader = false;
        assert_eq!(run(&mut monitor, &mut seen, 0..3_000), Serving);
        assert_eq!(run(&mut monitor, &mut seen, 3_000..3_020), Unavailable);
        assert_eq!(monitor.reason(), Reason::NoLeader);

        seen.has_leader = true;
        assert_eq!(run(&mut monitor, &mut seen, 3_020..4_000), Unavailable);
        assert_eq!(monitor.reason(), Reason::Unavailable);
        (seen.silent_since, seen.answered_at) = (None, Some(MS(4_000)));
        assert_eq!(run(&mut monitor, &mut seen, 4_000..4_020), Serving);
    }

    #[test]
    fn outage_begins_before_it_is_noticed() {
        for has_leader in [false, true] {
            let (mut monitor, mut seen) = serving();
            (seen.has_leader, seen.silent_since) = (has_leader, Some(MS(1_000)));
            run(&mut monitor, &mut seen, 1_000..3_000);
            assert_eq!(monitor.outage_began_at(), None);
            run(&mut monitor, &mut seen, 3_000..9_000);
            assert_eq!(monitor.outage_began_at(), Some(MS(1_000)));
        }
    }

    // Rule S17.
    #[test]
    fn process_pause_is_not_part_of_an_outage() {
        let (mut monitor, mut seen) = serving();
        seen.silent_since = Some(MS(0));
        monitor.skip_process_pause(MS(60_000));
        run(&mut monitor, &mut seen, 60_000..60_020);
        assert_eq!(monitor.outage_began_at(), Some(MS(60_000)));
    }

    // Rule S16.
    #[test]
    fn an_answer_ends_no_outage_while_the_disk_hangs() {
        let (mut monitor, mut seen) = serving();
        (seen.is_suspect, seen.is_disk_stalled) = (true, true);
        assert_eq!(run(&mut monitor, &mut seen, 0..6_020), Unavailable);
        (seen.silent_since, seen.answered_at) = (None, Some(MS(6_020)));
        assert_eq!(run(&mut monitor, &mut seen, 6_020..6_040), Unavailable);

        (seen.is_disk_stalled, seen.silent_since) = (false, None);
        seen.answered_at = Some(MS(6_040));
        assert_eq!(run(&mut monitor, &mut seen, 6_040..6_060), Serving);
    }

    // Rule S16.
    #[test]
    fn a_replica_that_is_served_through_a_peer_may_be_slow() {
        let (mut monitor, mut seen) = serving();
        seen.has_leader = false;
        run(&mut monitor, &mut seen, 0..2_000);
        (seen.silent_since, seen.answered_at) = (None, Some(MS(2_000)));
        assert_eq!(run(&mut monitor, &mut seen, 2_000..5_000), Serving);
        assert_eq!(run(&mut monitor, &mut seen, 5_000..5_020), Unavailable);
    }

    // Rule S16.
    #[test]
    fn an_idle_replica_probes_when_it_applies_old_batches() {
        let (mut monitor, mut seen) = serving();
        (seen.stamp_ms, seen.applied_ms) = (5_000, 4_900);
        assert!(!monitor.update(MS(5_000), &seen));
        seen.stamp_ms = 9_000;
        assert!(!monitor.update(MS(9_000), &seen), "the cluster may be idle");
        seen.applied_ms = 5_000;
        assert!(monitor.update(MS(9_020), &seen));
    }

    // Rule S16.
    #[test]
    fn a_suspicion_is_settled_by_a_probe() {
        let (mut monitor, mut seen) = serving();
        seen.is_suspect = true;
        assert_eq!(run(&mut monitor, &mut seen, 0..6_000), Serving);
        assert_eq!(run(&mut monitor, &mut seen, 6_000..6_020), Unavailable);
    }
}
