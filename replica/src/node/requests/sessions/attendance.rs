//! [`Attendance`] notices when this replica has been absent from its cluster (rule S18).
//!
//! Only a relay knows whether its clients are still there, so we publish the evidence as
//! [`Absences`], and hold relayed commands back while the relay acts on it.
//!
//! # How we tell that the cluster has moved on
//!
//! If the others were frozen too, no client can have written elsewhere, and every waiting command
//! should go through. The log tells the two cases apart. A leader without a quorum steps down
//! within an election timeout, so a frozen cluster leaves no timestamps from the middle of the
//! absence.

use super::expiry::Moment;
use crate::client::absences::Absences;
use quorate_consensus::{Nanos, Slot};
use std::ops::Range;

/// A longer time between two checks is an absence. It is the longest default election timeout.
const PAUSE_MIN: Nanos = Nanos::from_millis(400);
/// A longer time between two checks of a follower is an absence if the cluster has committed since.
/// Shorter gaps are common on a busy host, and each absence delays the relayed commands.
const STALL_MIN: Nanos = Nanos::from_millis(100);
/// How long a follower that has stalled gets to read its peers' rows.
const STALL_WAIT: Nanos = Nanos::from_millis(40);
/// A longer time without a route to a leader is an absence. By then, the leader has been silent for
/// an election timeout too. An ordinary election is over sooner.
const UNROUTED_MIN: Nanos = Nanos::from_millis(200);
/// How long a relay gets to withdraw its commands.
const HOLD_TIME: Nanos = Nanos::from_millis(300);
/// How long a relay gets to empty its listener's backlog.
const SETTLE_TIME: Nanos = Nanos::from_millis(1_000);
/// When a frozen cluster thaws, the others may commit for this long before we hear of their leader.
const THAW_TIME: Nanos = Nanos::from_millis(400);

/// The time between the end of an absence and the release of the relayed commands.
#[derive(Clone, Copy, Debug)]
struct Hold {
    returned_at: Nanos,
    until: Nanos,
    /// The cluster's commit slot when `until` had passed. Once we have applied it, we have seen all
    /// that happened during the absence.
    goal: Option<Slot>,
}

/// A short pause of a follower, which may turn out to be an absence.
#[derive(Clone, Copy, Debug)]
struct Stall {
    /// The cluster's commit slot at the last check before it.
    committed: Slot,
    until: Nanos,
}

/// What the log says about the time since an absence began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Evidence {
    #[default]
    NotNeeded,
    /// We are looking for the first batch that was proposed after this time.
    Awaited(Nanos),
    /// That batch was proposed at this time.
    Found(Nanos),
}

/// Tracks this replica's absences.
#[derive(Debug, Default)]
pub(crate) struct Attendance {
    absences: Absences,
    /// Whether there has ever been a route. The wait for the first leader is no absence.
    has_attended: bool,
    unrouted_since: Option<Nanos>,
    /// Whether this leader is handing over its leadership, and so expects to step down.
    is_transferring: bool,
    /// Whether the replica was quiescent at the last check, and so may have slept since.
    may_sleep: bool,
    /// In this period, a step-down cannot have followed an absence of [`STALL_MIN`].
    present: Range<Nanos>,
    evidence: Evidence,
    hold: Option<Hold>,
    stall: Option<Stall>,
    /// The cluster's commit slot at the last check, if this replica was an active follower.
    followed: Option<Slot>,
    settles_at: Nanos,
}

impl Attendance {
    pub(crate) fn absences(&self) -> Absences {
        self.absences
    }

    /// Whether relayed commands must wait.
    pub(crate) fn is_holding(&self) -> bool {
        self.hold.is_some() || self.stall.is_some()
    }

    /// Whether [`Attendance::update`] has nothing to do.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_holding() && !self.absences.is_recent()
    }

    /// Called when the route to the leader has changed.
    pub(crate) fn on_route(&mut self, exists: bool, now: Nanos) {
        if exists {
            self.has_attended = true;
            let Some(since) = self.unrouted_since.take() else { return };
            if now.since(since) >= UNROUTED_MIN {
                self.on_return(now);
            } else if self.hold.is_none() {
                self.evidence = Evidence::NotNeeded;
            }
        } else if self.has_attended && self.unrouted_since.is_none() {
            self.unrouted_since = Some(now);
            self.await_evidence(now);
        }
    }

    /// Notices a pause from the `gap` since the last periodic check. Call this before
    /// [`Attendance::on_progress`].
    pub(crate) fn on_check(
        &mut self,
        gap: Nanos,
        is_quiescent: bool,
        election_timeout: Nanos,
        now: Nanos,
    ) {
        if gap >= STALL_MIN || is_quiescent || election_timeout >= STALL_MIN {
            self.present.start = now + STALL_MIN;
        }
        self.present.end = if is_quiescent { now } else { now + STALL_MIN };
        if !std::mem::replace(&mut self.may_sleep, is_quiescent) && gap >= PAUSE_MIN {
            tracing::debug!(ms = gap.0 / 1_000_000, "this replica's event loop was paused");
            // A paused leader proposes nothing, so any later batch is from its successor.
            let in_office = if self.followed.is_some() { election_timeout } else { STALL_MIN };
            self.on_pause(now.since(gap) + in_office, now);
        }
    }

    /// Notices a pause that is too short for an election. A client can still have used it to write
    /// through the leader. `committed` is `None` unless this replica is an active follower.
    pub(crate) fn on_progress(&mut self, gap: Nanos, committed: Option<Slot>, now: Nanos) {
        if let Some(before) = std::mem::replace(&mut self.followed, committed)
            && (STALL_MIN..PAUSE_MIN).contains(&gap)
        {
            let committed = self.stall.map_or(before, |stall| stall.committed);
            self.stall = Some(Stall { committed, until: now + STALL_WAIT });
        }
        let Some(stall) = self.stall else { return };
        if committed.is_some_and(|slot| slot > stall.committed) {
            self.stall = None;
            self.on_return(now);
        } else if now >= stall.until {
            self.stall = None;
        }
    }

    /// Called when the process resumes. No leader that depended on this replica can have proposed
    /// anything after `alone_from`.
    pub(crate) fn on_pause(&mut self, alone_from: Nanos, now: Nanos) {
        self.await_evidence(alone_from);
        self.on_return(now);
    }

    pub(crate) fn set_transferring(&mut self, is_transferring: bool) {
        self.is_transferring = is_transferring;
    }

    /// A leader can be replaced during a pause or a cut that is too short to notice, or while it is
    /// quiescent. With short timers, it also steps down without having been away for long.
    pub(crate) fn on_stepped_down(&mut self, now: Nanos) {
        if !std::mem::take(&mut self.is_transferring) && !self.present.contains(&now) {
            self.on_return(now);
        }
    }

    /// Called for each applied batch, with the state's time after it.
    #[inline]
    pub(crate) fn on_applied(&mut self, time_ms: u64, at: Moment) {
        if let Evidence::Awaited(from) = self.evidence {
            let age = Nanos::from_millis(at.stamp_ms.saturating_sub(time_ms).min(u32::MAX.into()));
            if at.now.since(from) > age {
                self.evidence = Evidence::Found(at.now.since(age));
            }
        }
    }

    /// A checkpoint hides the batches that it covers, so we assume the worst.
    pub(crate) fn on_restored(&mut self) {
        if let Evidence::Awaited(from) = self.evidence {
            self.evidence = Evidence::Found(from);
        }
    }

    /// An absence that begins before the last one is resolved continues it.
    fn await_evidence(&mut self, from: Nanos) {
        if self.evidence == Evidence::NotNeeded {
            self.evidence = Evidence::Awaited(from);
        }
    }

    fn on_return(&mut self, now: Nanos) {
        if self.has_attended {
            self.absences.count += 1;
            self.hold = Some(Hold { returned_at: now, until: now + HOLD_TIME, goal: None });
            self.settles_at = now + SETTLE_TIME;
        } else {
            self.evidence = Evidence::NotNeeded;
        }
    }

    /// Runs with the periodic checks. `committed` returns the newest slot that any replica is known
    /// to have committed.
    pub(crate) fn update(&mut self, now: Nanos, applied: Slot, committed: impl FnOnce() -> Slot) {
        if now >= self.settles_at {
            self.absences.settled = self.absences.count;
        }
        let Some(hold) = self.hold.as_mut().filter(|_| self.unrouted_since.is_none()) else {
            return;
        };
        let was_before_return = |time: Nanos| time + THAW_TIME < hold.returned_at;
        let may_have_missed = match self.evidence {
            Evidence::Found(proposed_at) if was_before_return(proposed_at) => {
                tracing::warn!(
                    "the cluster went on while this replica was paused or cut off. If this recurs, \
                     check the network, and the host for swapping, CPU starvation or VM pauses"
                );
                self.absences.missed = self.absences.count;
                self.evidence = Evidence::NotNeeded;
                hold.until = now + HOLD_TIME;
                return;
            }
            Evidence::Awaited(from) => was_before_return(from),
            Evidence::Found(_) | Evidence::NotNeeded => false,
        };
        if now >= hold.until
            && (!may_have_missed || applied >= *hold.goal.get_or_insert_with(committed))
        {
            self.hold = None;
            self.evidence = Evidence::NotNeeded;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::requests::sessions::fixtures::at;

    const MS: fn(u64) -> Nanos = Nanos::from_millis;

    /// A replica that had no route from 1 s until `until_ms`.
    fn cut_off(until_ms: u64) -> Attendance {
        let mut attendance = Attendance::default();
        attendance.on_route(true, MS(0));
        attendance.on_route(false, MS(1_000));
        attendance.on_route(true, MS(until_ms));
        attendance
    }

    /// Runs a check in a cluster that has committed slot 9. Returns whether commands are held.
    fn check(attendance: &mut Attendance, ms: u64, applied: u64) -> bool {
        attendance.update(MS(ms), Slot(applied), || Slot(9));
        attendance.is_holding()
    }

    // Rule S18.
    #[test]
    fn step_down_is_an_absence_only_after_100_ms() {
        // The election timeout, the gap before the last check and since it, and the verdict.
        for (timeout, gap, since, is_absence) in
            [(3, 10, 5, false), (400, 10, 5, true), (3, 150, 5, true), (3, 10, 150, true)]
        {
            let mut attendance = Attendance::default();
            attendance.on_route(true, MS(0));
            attendance.on_check(MS(gap), false, MS(timeout), MS(1_000));
            attendance.on_stepped_down(MS(1_000 + since));
            assert_eq!(attendance.is_holding(), is_absence, "{timeout} {gap} {since}");
        }
    }

    #[test]
    fn startup_is_no_absence() {
        let mut attendance = Attendance::default();
        attendance.on_route(false, MS(0));
        attendance.on_pause(MS(0), MS(5_000));
        attendance.on_route(true, MS(9_000));
        assert!(attendance.is_idle());
    }

    #[test]
    fn election_is_no_absence() {
        assert!(cut_off(1_150).is_idle());
    }

    // Rule S18.
    #[test]
    fn only_an_unplanned_step_down_counts() {
        let mut attendance = cut_off(1_000);
        attendance.set_transferring(true);
        attendance.on_stepped_down(MS(2_000));
        assert!(attendance.is_idle());
        attendance.on_stepped_down(MS(3_000));
        assert!(check(&mut attendance, 3_280, 0) && !check(&mut attendance, 3_300, 0));
        assert!(attendance.absences().is_recent());
        check(&mut attendance, 4_000, 0);
        assert_eq!(attendance.absences(), Absences { count: 1, settled: 1, missed: 0 });
    }

    // Rule S18.
    #[test]
    fn frozen_cluster_has_not_moved_on() {
        let mut attendance = cut_off(8_000);
        for stamp_ms in [900, 7_900] {
            attendance.on_applied(at(stamp_ms).stamp_ms, at(8_100));
        }
        assert!(!check(&mut attendance, 8_300, 9));
        assert_eq!(attendance.absences().missed, 0);
    }

    // Rule S18.
    #[test]
    fn commands_wait_for_the_verdict() {
        let mut attendance = cut_off(8_000);
        assert!(check(&mut attendance, 9_000, 8), "the rest of the log may show a write");
        attendance.on_applied(at(3_000).stamp_ms, at(9_010));
        assert!(check(&mut attendance, 9_020, 9) && check(&mut attendance, 9_300, 9));
        assert_eq!(attendance.absences().missed, 1);
        assert!(!check(&mut attendance, 9_320, 9));
    }

    // Rule S18.
    #[test]
    fn short_pause_counts_if_the_cluster_committed() {
        for (gap_ms, slot, count) in [(120, 10, 1), (120, 9, 0), (80, 10, 0)] {
            let mut attendance = cut_off(1_000);
            attendance.on_progress(MS(20), Some(Slot(9)), MS(2_000 - gap_ms));
            // The leader's row is only read after the first check.
            attendance.on_progress(MS(gap_ms), Some(Slot(9)), MS(2_000));
            assert_eq!(attendance.is_holding(), gap_ms >= 100);
            for ms in [2_020, 2_040] {
                attendance.on_progress(MS(20), Some(Slot(slot)), MS(ms));
            }
            assert_eq!(attendance.absences().count, count);
            assert_eq!(check(&mut attendance, 2_300, 9), count == 1);
            assert!(!check(&mut attendance, 2_320, 9));
        }
    }

    // Rule S18.
    #[test]
    fn successor_moves_on_sooner_than_a_frozen_leader_steps_down() {
        for (followed, missed) in [(None, 1), (Some(Slot(8)), 0)] {
            let mut attendance = cut_off(1_000);
            attendance.on_progress(MS(20), followed, MS(2_000));
            attendance.on_check(MS(3_000), false, MS(400), MS(5_000));
            attendance.on_applied(at(2_250).stamp_ms, at(5_010));
            check(&mut attendance, 5_020, 9);
            assert_eq!(attendance.absences().missed, missed);
        }
    }

    /// The peers' connections can take longer to recover than a frozen VM does.
    #[test]
    fn cut_after_a_pause_continues_the_absence() {
        let mut attendance = cut_off(1_000);
        attendance.on_pause(MS(2_000), MS(8_000));
        attendance.on_route(false, MS(8_000));
        assert!(check(&mut attendance, 8_500, 9));
        attendance.on_route(true, MS(8_600));
        attendance.on_restored();
        check(&mut attendance, 8_620, 9);
        assert_eq!(attendance.absences(), Absences { count: 2, settled: 0, missed: 2 });
    }
}
