//! When named sessions expire (rule S21).
//!
//! # Why the time to live has its own clock
//!
//! Replicated time also passes while nothing can commit, when no client can renew its session. The
//! leader therefore plans a timestamp for when half of the earliest deadline's time is left, and a
//! longer step than planned does not count in full. A slow cluster still ends a dead client's
//! session, only later. Renewals come sooner than that timestamp, so live sessions need none.
//!
//! After an election or a long step, clients also have to find a replica again. A session whose
//! time then runs out gets a grace period, but only one until it is renewed. Otherwise frequent
//! elections would keep a dead client's session forever.
//!
//! Entries from before [`PROTOCOL_ONE_GRACE`] were applied with evenly spaced timestamps, and each
//! outage prolonged all sessions. A replay has to reproduce their results.

use super::named::{Named, Names};
use super::{Ended, SessionTable};
use crate::PROTOCOL_ONE_GRACE;
use alloc::vec::Vec;

/// A tick is this part of the shortest time to live. Timestamps are not planned any closer, except
/// at a deadline.
const TICKS_PER_TTL: u64 = 8;
const TICK_MS_MIN: u64 = 5;
const TICK_MS_MAX: u64 = 250;
/// A timestamp that is later than planned by more than this ends an outage.
const OUTAGE_MS: u64 = 1_000;
/// The time that clients get to reconnect after an outage, in addition to their time to live.
pub(super) const GRACE_MS: u64 = 3_000;
/// Before [`PROTOCOL_ONE_GRACE`], an outage gave back up to this much of a time to live.
const RESTART_MS_MAX: u64 = 10_000;
/// Further sessions expire in the next slot, so that their callbacks cannot block a replica.
const EXPIRIES_PER_SLOT: usize = 1_000;

/// The last election or long step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    /// [`Names::clock_ms`] at its end.
    pub(super) clock_ms: u64,
    /// Sessions with a higher ID were opened after it.
    pub(super) last_id: u64,
}

impl Names {
    /// Gives the session its time to live from now on. It may get another grace period for the same
    /// outage, because this renewal may be one that its client sent before that.
    pub(super) fn renew(&mut self, number: u64, named: &mut Named) {
        let deadline_ms = self.clock_ms.saturating_add(named.ttl_ms);
        if core::mem::take(&mut named.is_in_grace) {
            self.set_deadline(number, named, deadline_ms);
        } else {
            self.prolong(number, named, deadline_ms);
        }
    }

    fn prolong(&mut self, number: u64, named: &mut Named, deadline_ms: u64) {
        if deadline_ms > named.deadline_ms {
            self.set_deadline(number, named, deadline_ms);
        }
    }

    fn set_deadline(&mut self, number: u64, named: &mut Named, deadline_ms: u64) {
        self.by_deadline.remove(&(named.deadline_ms, number));
        self.by_deadline.insert((deadline_ms, number));
        named.deadline_ms = deadline_ms;
    }

    /// Starts the grace period of a session whose time has run out, if it is entitled to one.
    fn grant_grace(&mut self, number: u64, named: &mut Named) {
        let is_affected = |outage: &Outage| named.info.id() <= outage.last_id;
        if let Some(outage) = self.outage.filter(is_affected).filter(|_| !named.is_in_grace) {
            named.is_in_grace = true;
            // The longer after the outage it was renewed, the less it needs.
            let from_ms = named.deadline_ms.min(outage.clock_ms.saturating_add(named.ttl_ms));
            self.prolong(number, named, from_ms.saturating_add(GRACE_MS));
        }
    }
}

impl SessionTable {
    /// The length of a tick, and the planned step to the next timestamp. `None` without named
    /// sessions.
    #[inline]
    fn plan(&self) -> Option<(u64, u64)> {
        let (shortest_ms, _) = self.names.by_ttl.first()?;
        let (deadline_ms, _) = self.names.by_deadline.first()?;
        let tick_ms = (shortest_ms / TICKS_PER_TTL).clamp(TICK_MS_MIN, TICK_MS_MAX);
        let left_ms = deadline_ms.saturating_sub(self.names.clock_ms);
        let half_ms = if self.protocol >= PROTOCOL_ONE_GRACE { left_ms / 2 } else { 0 };
        Some((tick_ms, left_ms.clamp(1, tick_ms).max(half_ms)))
    }

    /// When the named sessions need their next timestamp.
    #[inline]
    #[must_use]
    pub fn next_tick_ms(&self) -> Option<u64> {
        self.plan().map(|(_, planned_ms)| self.now_ms.saturating_add(planned_ms))
    }

    /// Advances the clock of the named sessions by one step of replicated time.
    #[inline]
    pub(super) fn advance_names(&mut self, step_ms: u64) {
        let Some((tick_ms, planned_ms)) = self.plan() else { return };
        self.names.clock_ms += step_ms.min(planned_ms.max(2 * tick_ms));
        let expected_ms = if self.protocol >= PROTOCOL_ONE_GRACE { planned_ms } else { 0 };
        if step_ms.saturating_sub(expected_ms) > OUTAGE_MS {
            self.on_outage(self.now_ms);
        }
    }

    /// Notes an outage that began at the replicated time `began_ms`.
    #[cold]
    pub(super) fn on_outage(&mut self, began_ms: u64) {
        let Names { clock_ms, last_id, .. } = self.names;
        if self.protocol >= PROTOCOL_ONE_GRACE {
            self.names.outage = (self.named_count() > 0).then_some(Outage { clock_ms, last_id });
            return;
        }
        for (number, session) in &mut self.sessions {
            let silent_ms = began_ms.saturating_sub(session.last_used_ms);
            if let Some(named) = &mut session.named
                && silent_ms <= named.ttl_ms.saturating_add(GRACE_MS)
            {
                let least_ms = named.ttl_ms.min(RESTART_MS_MAX) + GRACE_MS;
                self.names.prolong(*number, named, clock_ms.saturating_add(least_ms));
            }
        }
    }

    /// Whether [`SessionTable::expire_named`] has work.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.names.by_deadline.first().is_some_and(|(at_ms, _)| *at_ms <= self.names.clock_ms)
    }

    /// Ends the sessions whose time to live and grace period have run out.
    pub fn expire_named(&mut self) {
        let due = self.names.by_deadline.range(..=(self.names.clock_ms, u64::MAX));
        for number in Vec::from_iter(due.take(EXPIRIES_PER_SLOT).map(|(_, number)| *number)) {
            let named = self.sessions.get_mut(&number).and_then(|it| it.named.as_mut());
            let Some(named) = named else { continue };
            self.names.grant_grace(number, named);
            if named.deadline_ms <= self.names.clock_ms {
                self.close(number, Ended::Expired);
            }
        }
    }
}
