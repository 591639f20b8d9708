//! Nobody takes more than a share: after large work, its payer waits for as long as that took.
//!
//! The payer of a command is its user, or its connection where all clients are one user. Writes,
//! reads, scripts and the commands of the front end are charged alike, by the time that they have
//! really taken at this replica. Every replica applies all writes, so a user gains nothing by
//! connecting to several. While it waits the others run, so it has about half of the time at most.
//!
//! Only commands of half a millisecond or more are charged, and a payer may be [`ALLOWANCE`] ahead.
//! Usual load therefore never waits.
//!
//! The writes that a payer has in flight by then are beyond the reach of a wait. The store sends
//! those back, by the *turn* that each command carries (`server/store/src/limits/turns.rs`).

use quorate_store::{Payer, TURN_SLOTS};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A debt up to this needs no wait.
const ALLOWANCE: Duration = Duration::from_millis(50);
/// Most debt of earlier commands that a charge carries on. A payer that waits has less. But a
/// replica that applies its log after a restart would add up the work of hours.
const CARRIED_MAX: Duration = Duration::from_secs(1);
/// A command of the front end that takes less is not charged.
const LOCAL_TIME_MIN: Duration = Duration::from_micros(500);

/// Set in the ID of a connection, and never in that of a user. A client can influence the former
/// through its port, and must not be able to leave its debts to a user.
pub(crate) const CONNECTION_BIT: u32 = 1 << 31;

/// The number by which all replicas know the payer with this name.
pub(crate) fn payer_id(name: &[u8]) -> u32 {
    u32::from_le_bytes(Sha256::digest(name).as_chunks().0[0]) & !CONNECTION_BIT
}

/// The debts of the payers at this replica.
#[derive(Debug)]
pub struct Shares {
    /// When each debt ends. An entry lasts about as long as the work that made it took, so there
    /// are few.
    debts: Mutex<BTreeMap<u32, Instant>>,
    has_debts: AtomicBool,
    /// The turns as this replica has last seen them. A wrong one costs a second attempt.
    turns: Box<[AtomicU8]>,
}

impl Default for Shares {
    fn default() -> Self {
        let turns = (0..TURN_SLOTS).map(|_| AtomicU8::new(0)).collect();
        Self { debts: Mutex::default(), has_debts: AtomicBool::new(false), turns }
    }
}

impl Shares {
    fn debts(&self) -> MutexGuard<'_, BTreeMap<u32, Instant>> {
        self.debts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Charges a large command that has just ended, and has taken `time`. `payer` has the turn that
    /// its next commands need.
    pub fn charge(&self, payer: Payer, time: Duration) {
        self.learn_turn(payer);
        self.charge_time(payer.id, time);
    }

    /// Charges a command of the front end, if it was large.
    pub(crate) fn charge_local(&self, id: u32, time: Duration) {
        if time >= LOCAL_TIME_MIN {
            self.charge_time(id, time);
        }
    }

    fn charge_time(&self, id: u32, time: Duration) {
        let now = Instant::now();
        let mut debts = self.debts();
        // What was left of an earlier debt when this command began.
        let left = debts.get(&id).map_or(Duration::ZERO, |end| (*end + time) - now);
        debts.retain(|_, end| *end > now);

        let end = now + time + left.min(CARRIED_MAX);
        debts.entry(id).and_modify(|earlier| *earlier = end.max(*earlier)).or_insert(end);
        self.has_debts.store(true, Ordering::Release);
    }

    /// Until when the payer with this ID must wait, if it must.
    #[inline]
    pub fn waits_until(&self, id: u32) -> Option<Instant> {
        if !self.has_debts.load(Ordering::Acquire) {
            return None;
        }
        let now = Instant::now();
        let mut debts = self.debts();
        if debts.values().all(|end| *end <= now) {
            debts.clear();
            self.has_debts.store(false, Ordering::Release);
        }
        debts.get(&id).filter(|end| **end > now + ALLOWANCE).map(|end| *end - ALLOWANCE)
    }

    /// Resolves when the payer with this ID may send commands.
    #[inline]
    pub(crate) async fn wait(&self, id: u32) {
        while let Some(until) = self.waits_until(id) {
            // Boxed, since every connection would otherwise take the memory of a timer.
            Box::pin(sleep_until(until)).await;
        }
    }

    /// The payer with this ID, in its present turn.
    #[inline]
    pub(crate) fn payer(&self, id: u32) -> Payer {
        let payer = Payer { id, turn: 0 };
        Payer { turn: self.turns[payer.slot()].load(Ordering::Relaxed), ..payer }
    }

    pub(crate) fn learn_turn(&self, payer: Payer) {
        self.turns[payer.slot()].store(payer.turn, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_payer_that_never_pauses_has_half_of_the_time_and_others_never_wait() {
        for time in [1, 30, 3_000].map(Duration::from_millis) {
            let shares = Shares::default();
            let started = Instant::now();
            for _ in 0..1_000 {
                shares.wait(1).await;
                tokio::time::advance(time).await;
                shares.charge(Payer { id: 1, turn: 0 }, time);
                assert_eq!(shares.waits_until(2), None);
            }
            let share = (1_000 * time).div_duration_f64(started.elapsed());
            assert!((0.45..0.55).contains(&share), "{share} with commands of {time:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_replay_of_a_long_log_leaves_a_short_debt() {
        let shares = Shares::default();
        for _ in 0..1_000 {
            tokio::time::advance(Duration::from_millis(100)).await;
            shares.charge(Payer { id: 1, turn: 0 }, Duration::from_millis(100));
        }
        assert!(shares.waits_until(1) < Some(Instant::now() + 2 * CARRIED_MAX));
    }
}
