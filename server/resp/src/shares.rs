//! Nobody takes more than a share: after large work, its payer waits for as long as that took.
//!
//! The payer of a command is its user, or its connection where all clients are one user. Writes,
//! reads, scripts and the commands of the front end are charged alike, by the time that they have
//! really taken at this replica. Every replica applies all writes, so a user gains nothing by
//! connecting to several. While it waits the others run, so it has about half of the time at most.
//!
//! Commands of half a millisecond or more are always charged. Those down to ten microseconds are
//! charged to a user only while other payers send commands, too: the scripts of a queue are among
//! them, and half of an idle cluster would be wasted. So is the whole time of long writes,
//! which occupy links and disks rather than the store. A payer may be
//! [`ALLOWANCE`] ahead.
//!
//! A debt is not paid off while another payer's large command runs. Two payers would otherwise take
//! turns, each working while the other waits, and leave nothing to a third.
//!
//! The writes that a payer has in flight by then are beyond the reach of a wait. The store sends
//! those back, by the *turn* that each command carries (`server/store/src/limits/turns.rs`).

use quorate_store::{Address, Cost, Payer, TURN_SLOTS};
use sha2::{Digest, Sha256};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A debt up to this needs no wait.
const ALLOWANCE: Duration = Duration::from_millis(50);
/// Most debt of earlier commands that a charge carries on, unless its own time is more. A payer
/// that waits has less. But a replica that catches up would add up hours.
const CARRIED_MAX: Duration = Duration::from_secs(1);
/// The work of others prolongs a debt to this multiple of its length at most. So a payer is not
/// kept waiting for ever by many that never pause together.
const PROLONGED_MAX: u32 = 4;
/// A command of the front end that takes less is not charged.
const LOCAL_TIME_MIN: Duration = Duration::from_micros(500);
/// A payer competes for this long after a command. Those that another payer has in flight take up
/// to as long.
const COMPETITION_MS: u32 = 1_000;
/// Writes of this length are charged for their whole time.
pub(crate) const TRANSFER_BYTES_MIN: usize = 1 << 20;
/// The clock is read for every so many short commands. Their time is charged with the next long
/// one.
const UNTIMED_MAX: u8 = 32;
/// In place of a recent payer: one whose time has passed already.
const NOBODY: u64 = COMPETITION_MS.wrapping_neg() as u64;

/// Set in the ID of a connection, and never in that of a user. A client can influence the former
/// through its port, and must not be able to leave its debts to a user.
pub(crate) const CONNECTION_BIT: u32 = 1 << 31;

/// The number by which all replicas know the payer with this name.
pub(crate) fn payer_id(name: &[u8]) -> u32 {
    u32::from_le_bytes(Sha256::digest(name).as_chunks().0[0]) & !CONNECTION_BIT
}

/// The wait of one payer.
#[derive(Clone, Copy, Debug)]
struct Debt {
    end: Instant,
    /// The latest end that the work of others can cause.
    latest: Instant,
}

/// The debts of the payers at this replica.
#[derive(Debug)]
pub struct Shares {
    /// Each charge removes those that had ended before its work began, so there are few.
    debts: Mutex<BTreeMap<u32, Debt>>,
    /// Whether any of them has not ended.
    has_debts: AtomicBool,
    /// See [`Shares::set_replaying`].
    is_replaying: AtomicBool,
    /// The turns as this replica has last seen them. A wrong one costs a second attempt.
    turns: Box<[AtomicU8]>,
    /// The last two payers whose commands this replica has executed, each as its ID above the time
    /// of that command. The time is in milliseconds since `origin`, and wraps around.
    recent: [AtomicU64; 2],
    origin: Instant,
}

impl Default for Shares {
    fn default() -> Self {
        let turns = (0..TURN_SLOTS).map(|_| AtomicU8::new(0)).collect();
        Self {
            debts: Mutex::default(),
            has_debts: AtomicBool::new(false),
            is_replaying: AtomicBool::new(false),
            turns,
            recent: [NOBODY; 2].map(AtomicU64::new),
            origin: Instant::now(),
        }
    }
}

impl Shares {
    fn debts(&self) -> MutexGuard<'_, BTreeMap<u32, Debt>> {
        self.debts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether the replica applies its log after a start. Nothing is charged meanwhile: the
    /// payers of those commands have waited for them long ago.
    pub fn set_replaying(&self, is_replaying: bool) {
        self.is_replaying.store(is_replaying, Ordering::Relaxed);
    }

    /// Charges a large command that has just ended, and has taken `time`. `payer` has the turn that
    /// its next commands need.
    pub(crate) fn charge(&self, payer: Payer, time: Duration) {
        self.learn_turn(payer);
        // A debt that has ended during this work begins again. Its payer may have sent its next
        // command by now, and then carries the rest on behind that.
        let now = Instant::now();
        for (_, debt) in self.debts().iter_mut().filter(|(id, _)| **id != payer.id) {
            if debt.end + time > now {
                debt.end = debt.latest.min(debt.end + time);
            }
        }
        self.charge_time(payer.id, time);
    }

    /// Charges a command of the front end, if it was large.
    pub(crate) fn charge_local(&self, id: u32, time: Duration) {
        if time >= LOCAL_TIME_MIN {
            self.charge_time(id, time);
        }
    }

    /// Charges long writes that began at `started`. Several of them at once
    /// count once, and so does what the store has charged for the same call.
    #[inline]
    pub(crate) fn charge_transfer(&self, id: u32, started: Instant) {
        if self.has_competitor(id, Instant::now()) {
            self.extend_debt(id, Instant::now() + started.elapsed(), Duration::ZERO);
        }
    }

    fn time_ms(&self, at: Instant) -> u32 {
        (at - self.origin).as_millis() as u32
    }

    /// Whether this is a user beside whom another payer sends commands. The connections of one
    /// user are one application, which may spend its share as it likes.
    fn has_competitor(&self, id: u32, now: Instant) -> bool {
        let is_competitor = |word: u64| {
            (word >> 32) as u32 != id
                && self.time_ms(now).wrapping_sub(word as u32) < COMPETITION_MS
        };
        let mut recent = self.recent.iter().map(|word| word.load(Ordering::Relaxed));
        id & CONNECTION_BIT == 0 && recent.any(is_competitor)
    }

    fn charge_time(&self, id: u32, time: Duration) {
        let now = Instant::now();
        // What was left of an earlier debt when this command began, `time` ago. For one that had
        // ended by then the difference of instants saturates to zero.
        let left = self.debts().get(&id).map_or(Duration::ZERO, |debt| (debt.end + time) - now);
        self.extend_debt(id, now + time + left.min(CARRIED_MAX.max(time)), time);
    }

    /// Lets the debt of a payer last until `end` at least, after work that has taken `time`.
    fn extend_debt(&self, id: u32, end: Instant, time: Duration) {
        if self.is_replaying.load(Ordering::Relaxed) {
            return;
        }
        let now = Instant::now();
        let mut debts = self.debts();
        debts.retain(|_, debt| debt.end + time > now);
        let end = debts.get(&id).map_or(end, |earlier| end.max(earlier.end));
        // Only the payer's own work gets here. So the bound does not grow while the payer waits,
        // but only with its next command.
        debts.insert(id, Debt { end, latest: now + PROLONGED_MAX * (end - now) });
        self.has_debts.store(true, Ordering::Release);
    }

    /// Until when the payer with this ID must wait, if it must.
    #[inline]
    pub fn waits_until(&self, id: u32) -> Option<Instant> {
        if !self.has_debts.load(Ordering::Acquire) {
            return None;
        }
        let now = Instant::now();
        let debts = self.debts();
        if debts.values().all(|debt| debt.end <= now) {
            self.has_debts.store(false, Ordering::Release);
        }
        // A payer that has to wait pays all of its debt. Otherwise it would return after each
        // single command, and the others would never have the replica to themselves.
        Some(debts.get(&id)?.end).filter(|end| *end > now + ALLOWANCE)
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

/// Times the commands of a state machine, and charges them. The clock decides only how long a payer
/// waits at this replica, and never what a command does.
#[derive(Debug)]
pub struct Stopwatch {
    shares: Arc<Shares>,
    /// When the clock was read last, and the number of commands since.
    started: Cell<Instant>,
    untimed: Cell<u8>,
    /// The same time for [`Shares::recent`].
    started_ms: Cell<u32>,
}

impl Stopwatch {
    /// A stopwatch that charges the payers of `shares`.
    pub fn new(shares: Arc<Shares>) -> Self {
        Self {
            shares,
            started: Instant::now().into(),
            untimed: Cell::default(),
            started_ms: Cell::default(),
        }
    }

    /// The debts.
    pub fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Commands begin to run, one after the other. The time until now is nobody's.
    #[inline]
    pub fn restart(&self) {
        self.started.set(Instant::now());
        self.started_ms.set(self.shares.time_ms(self.started.get()));
        self.untimed.set(0);
    }

    /// This encoded command has just ended.
    #[inline]
    pub fn lap(&self, command: &[u8], cost: Cost) {
        if let Some(Payer { id, .. }) = Address::split(command).0.payer {
            // Only one thread at a time executes commands, so nothing comes between these steps.
            let [last, other] = &self.shares.recent;
            let before = last.load(Ordering::Relaxed);
            if (before >> 32) as u32 != id {
                other.store(before, Ordering::Relaxed);
            }
            last.store(u64::from(id) << 32 | u64::from(self.started_ms.get()), Ordering::Relaxed);
        }
        self.untimed.update(|count| count + 1);
        if cost.work.is_zero() && self.untimed.get() < UNTIMED_MAX {
            return;
        }

        let started = self.started.get();
        self.restart();
        // A short command has no payer in its cost, though it counts as a competitor above. Its
        // time is dropped, or added to that of the next long one, whoever sent it: a few hundred
        // microseconds at most, which is the price of not reading the clock for each.
        let Some(payer) = cost.payer else { return };
        // The leader has run a script before it entered the log, where this clock did not see it.
        let time = self.started.get() - started + cost.ahead;
        if cost.is_large {
            self.shares.charge(payer, time);
        } else if self.shares.has_competitor(payer.id, started) {
            self.shares.charge_time(payer.id, time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_commands_below_half_a_millisecond_are_charged_while_users_compete() {
        let stopwatch = Stopwatch::new(Arc::default());
        let run = async |id, work| {
            let payer = Some(Payer { id, turn: 0 });
            let mut command = bytes::BytesMut::new();
            Address { payer, database: 0 }.encode(&mut command);
            tokio::time::advance(work).await;
            stopwatch.lap(&command, Cost { work, payer, ..Cost::default() });
        };
        for is_competing in [false, true] {
            for _ in 0..1_000 {
                run(1, Duration::from_micros(400)).await;
            }
            assert_eq!(stopwatch.shares().waits_until(1).is_some(), is_competing);
            run(2, Duration::ZERO).await;
        }
        assert_eq!(stopwatch.shares().waits_until(2), None);

        let started = Instant::now();
        tokio::time::advance(Duration::from_millis(200)).await;
        stopwatch.shares().charge_transfer(3, started);
        assert!(stopwatch.shares().waits_until(3).is_some());
    }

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
    async fn two_payers_that_never_pause_leave_a_quarter_of_the_time_to_others() {
        for time in [100, 3_000].map(Duration::from_millis) {
            let shares = Shares::default();
            let machine = tokio::sync::Mutex::new(());
            let send = async |id| {
                for _ in 0..100 {
                    shares.wait(id).await;
                    let _executing = machine.lock().await;
                    tokio::time::sleep(time).await;
                    shares.charge(Payer { id, turn: 0 }, time);
                }
            };
            let started = Instant::now();
            tokio::join!(send(1), send(2));
            let share = (200 * time).div_duration_f64(started.elapsed());
            assert!((0.4..0.75).contains(&share), "{share} with commands of {time:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_leaves_no_debt_and_a_long_catch_up_a_short_one() {
        let shares = Shares::default();
        shares.set_replaying(true);
        shares.charge(Payer { id: 1, turn: 0 }, Duration::from_secs(3));
        shares.set_replaying(false);
        assert_eq!(shares.waits_until(1), None);

        for _ in 0..1_000 {
            tokio::time::advance(Duration::from_millis(100)).await;
            shares.charge(Payer { id: 1, turn: 0 }, Duration::from_millis(100));
        }
        assert!(shares.waits_until(1) < Some(Instant::now() + 2 * CARRIED_MAX));
    }
}
