//! Fair shares of a replica's time: after large work, its payer waits.
//!
//! `Stopwatch` charges the commands of the state machine, and `Shares::meter` the work of
//! connections. A charge becomes a *debt*, a time until which the payer's connections wait in
//! `Shares::wait` before their next call.
//!
//! The payer of a command is its user, or its connection where all clients are one user. Writes,
//! reads, scripts and the commands of the front end are charged alike, by the time that they have
//! really taken at this replica. Every replica applies all writes, so a user gains nothing for them
//! by connecting to several. A payer may be [`ALLOWANCE`] ahead.
//!
//! After a command of half a millisecond or more its payer always waits for as long again, since
//! clients that only read at another replica cannot be seen here. All else applies only to a user
//! that *competes*, because this replica also executes commands of others. Otherwise most of an
//! idle cluster would be wasted. Such a user
//!
//! * waits for [`COMPETING_MULTIPLE`] times the time of such a command;
//! * has one *window* of writes in flight at this replica, however many connections it opens;
//! * pays for *small work*: shorter commands, whatever its connections do in the front end, and the
//!   time in which long writes fill its window, since those occupy links and disks.
//!
//! Small work is what ordinary applications consist of. So it is free again as soon as the others
//! leave a wait unused, until their next command. A monitor that asks once a second therefore costs
//! an application one short wait in that second, and not most of the cluster.
//!
//! A debt is not paid off while another payer's large command runs. Two payers would otherwise take
//! turns, each working while the other waits, and leave nothing to a third.
//!
//! The cost of a command is known only afterwards, and even one window can hold a thousand large
//! ones. The store sends those back, by the *turn* that each command carries
//! (`server/store/src/limits/turns.rs`). If all of them returned at once, one would run and the
//! rest would be postponed again, so the log would grow with the square of their number. A call
//! that was postponed therefore goes through the window, also without a competitor, and takes twice
//! as much of it with each further attempt. New calls wait behind it. Nothing orders the calls of
//! one user at different replicas, so those at the leader can keep the others waiting.

use quorate_store::{Address, Cost, Payer, TURN_SLOTS};
use sha2::{Digest, Sha256};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// A debt up to this needs no wait.
const ALLOWANCE: Duration = Duration::from_millis(50);
/// Most debt of earlier commands that a charge carries on, unless its own price is more. A payer
/// that waits has less. But a replica that catches up would add up hours.
const CARRIED_MAX: Duration = Duration::from_secs(3);
/// A user that competes waits for this multiple of its work.
///
/// An equal wait would leave the others half of each replica, but far less of the cluster. The
/// replicas let the user read at different times, and a request needs several of them to be free at
/// once. With a quarter taken from each, all three are free for 42 percent on average.
const COMPETING_MULTIPLE: u32 = 3;
/// The work of others prolongs a debt to this multiple of its length at most. So a payer is not
/// kept waiting for ever by many that never pause together.
const PROLONGED_MAX: u32 = 4;
/// A shorter stretch of work in the front end is not charged. Usual requests stay below it, and
/// their connections share a thread by taking turns.
pub(crate) const FRONT_END_TIME_MIN: Duration = Duration::from_micros(100);
/// The same as [`COMPETING_MULTIPLE`] for the front end, which delays only its own replica.
const FRONT_END_MULTIPLE: u32 = 2;
/// A payer competes for this long after a command, since its next one may be queued for as long
/// behind the commands of others.
const COMPETITION_MS: u32 = 1_000;
/// The size of a window, and the least that a command takes of it. So it holds 1,024 commands,
/// which is one full batch. A longer call takes all of it.
const WINDOW_BYTES: usize = 1 << 20;
const COMMAND_BYTES_MIN: usize = 1 << 10;
/// A shorter call is not charged for its transfer.
const TRANSFER_BYTES_MIN: usize = 16 << 10;
/// A transfer is charged this much for each byte at most, which is 20 MB/s. Beyond that the call
/// has probably waited for an election, or for the large command of another payer.
const TRANSFER_NS_PER_BYTE_MAX: u64 = 50;
/// The clock is read once for this many short commands. Reads restart it after as many
/// (`Tuning::prepare_queries`), so with a higher number no short read would ever be timed.
const UNTIMED_MAX: u8 = 32;
/// The initial value of a recent payer. Its time is `COMPETITION_MS` before the origin, so it does
/// not count as a competitor.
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

/// The part of a window that one call holds. Dropping it charges the transfer, so a client does not
/// escape that by leaving before the reply.
#[derive(Debug)]
pub(crate) struct InFlight<'a> {
    shares: &'a Shares,
    id: u32,
    bytes: usize,
    started: Instant,
    /// Whether its user had to pay for small work at `started`.
    was_paying: bool,
    _permit: OwnedSemaphorePermit,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        // The others may have been held up before the transfer, or by it, so both ends count.
        let is_charged = self.bytes >= TRANSFER_BYTES_MIN
            && (self.was_paying || self.shares.pays_for_small_work(self.id, Instant::now()));
        if !is_charged {
            return;
        }
        // Calls that are in flight together share their time, as they share the window.
        let part = self.bytes.min(WINDOW_BYTES) as f64 / WINDOW_BYTES as f64;
        let most = Duration::from_nanos(TRANSFER_NS_PER_BYTE_MAX * self.bytes as u64);
        let time = self.started.elapsed().mul_f64(part).min(most);
        self.shares.add_debt(self.id, time, COMPETING_MULTIPLE * time);
    }
}

/// The debts of the payers at this replica.
#[derive(Debug)]
pub struct Shares {
    /// Each charge removes those that had ended before its work began, so there are few.
    debts: Mutex<BTreeMap<u32, Debt>>,
    /// Whether any of them may exceed the allowance.
    has_debts: AtomicBool,
    /// The free bytes in the window of each user that has competing or repeated writes in flight.
    windows: Mutex<BTreeMap<u32, Weak<Semaphore>>>,
    /// See [`Shares::set_replaying`].
    is_replaying: AtomicBool,
    /// The turns as this replica has last seen them. A wrong one costs a second attempt.
    turns: Box<[AtomicU8]>,
    /// The last two payers whose commands this replica has executed, each as its ID above the time
    /// of that command. The time is in milliseconds since `origin`, and wraps around.
    recent: [AtomicU64; 2],
    /// When a wait has last ended, in the same unit. One value serves all payers: a payer that has
    /// sent nothing lately needs no room made for it, even if its own wait was the cause.
    waited_ms: AtomicU32,
    origin: Instant,
}

impl Default for Shares {
    fn default() -> Self {
        let turns = (0..TURN_SLOTS).map(|_| AtomicU8::new(0)).collect();
        Self {
            debts: Mutex::default(),
            has_debts: AtomicBool::new(false),
            windows: Mutex::default(),
            is_replaying: AtomicBool::new(false),
            turns,
            recent: [NOBODY; 2].map(AtomicU64::new),
            waited_ms: AtomicU32::new(NOBODY as u32),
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
    /// its next commands need, and owes a wait of `price`.
    pub(crate) fn charge(&self, payer: Payer, time: Duration, price: Duration) {
        self.learn_turn(payer);
        // A debt that has ended during this work begins again. Its payer may have sent its next
        // command by now, and `add_debt` then adds the renewed debt to the price of that command.
        let now = Instant::now();
        for (_, debt) in self.debts().iter_mut().filter(|(id, _)| **id != payer.id) {
            if debt.end + time > now {
                debt.end = debt.latest.min(debt.end + time);
                self.has_debts.store(true, Ordering::Release);
            }
        }
        self.add_debt(payer.id, time, price);
    }

    /// Runs one step of a connection, and charges its time. So nothing that the front end does
    /// needs a price of its own: parsing, its own commands, encryption and sending all count.
    #[inline]
    pub(crate) fn meter<T>(&self, id: u32, step: impl FnOnce() -> T) -> T {
        if id & CONNECTION_BIT != 0 {
            return step();
        }
        let started = Instant::now();
        let result = step();
        let time = started.elapsed();
        if time >= FRONT_END_TIME_MIN && self.pays_for_small_work(id, started) {
            self.add_debt(id, time, FRONT_END_MULTIPLE * time);
        }
        result
    }

    fn time_ms(&self, at: Instant) -> u32 {
        (at - self.origin).as_millis() as u32
    }

    /// Whether this is a user beside whom another payer sends commands. The connections of one
    /// user are one application, which may spend its share as it likes.
    fn has_competitor(&self, id: u32, at: Instant) -> bool {
        self.has_competitor_within(COMPETITION_MS, id, at)
    }

    /// Whether this user has a competitor that has sent a command in the last [`ALLOWANCE`] of the
    /// latest wait, or since. Every wait is at least that long.
    fn pays_for_small_work(&self, id: u32, at: Instant) -> bool {
        // A wait may have ended after `at`, on another thread.
        let distance_ms = self.time_ms(at).wrapping_sub(self.waited_ms.load(Ordering::Relaxed));
        let span_ms = distance_ms.cast_signed().unsigned_abs() + ALLOWANCE.as_millis() as u32;
        self.has_competitor_within(span_ms.min(COMPETITION_MS), id, at)
    }

    fn has_competitor_within(&self, span_ms: u32, id: u32, at: Instant) -> bool {
        let is_competitor = |word: u64| {
            // The other command may also be later than `at`, if another thread has executed it.
            let distance_ms = self.time_ms(at).wrapping_sub(word as u32).cast_signed();
            (word >> 32) as u32 != id && distance_ms.unsigned_abs() < span_ms
        };
        let mut recent = self.recent.iter().map(|word| word.load(Ordering::Relaxed));
        id & CONNECTION_BIT == 0 && recent.any(is_competitor)
    }

    /// Adds `price` to the debt of a payer, after work that has taken `time`.
    fn add_debt(&self, id: u32, time: Duration, price: Duration) {
        if self.is_replaying.load(Ordering::Relaxed) {
            return;
        }
        let now = Instant::now();
        let mut debts = self.debts();
        debts.retain(|_, debt| debt.end + time > now);

        let mut end = now + price;
        if let Some(earlier) = debts.get(&id) {
            // The work itself has paid nothing off, so this is what was left when it began.
            let left = (earlier.end + time) - now;
            // The cap rises with the price, or of two long commands in a row one would be cheap.
            end = earlier.end.max(end + left.min(CARRIED_MAX.max(price)));
        }
        // Only the payer's own work gets here. So the bound does not grow while the payer waits,
        // but only with its next command.
        debts.insert(id, Debt { end, latest: now + PROLONGED_MAX * (end - now) });
        if end > now + ALLOWANCE {
            self.has_debts.store(true, Ordering::Release);
        }
    }

    /// Until when the payer with this ID must wait, if it must.
    #[inline]
    pub fn waits_until(&self, id: u32) -> Option<Instant> {
        if !self.has_debts.load(Ordering::Acquire) {
            return None;
        }
        let now = Instant::now();
        let debts = self.debts();
        if debts.values().all(|debt| debt.end <= now + ALLOWANCE) {
            self.has_debts.store(false, Ordering::Release);
        }
        // A connection that has to wait sits out the whole debt. Otherwise it would return after a
        // single command, and the others would never have the replica to themselves.
        Some(debts.get(&id)?.end).filter(|end| *end > now + ALLOWANCE)
    }

    /// Resolves when the payer with this ID may send commands.
    #[inline]
    pub(crate) async fn wait(&self, id: u32) {
        while let Some(until) = self.waits_until(id) {
            // Boxed, since every connection would otherwise take the memory of a timer.
            Box::pin(sleep_until(until)).await;
            self.waited_ms.store(self.time_ms(until), Ordering::Relaxed);
        }
    }

    /// Resolves when the payer with this ID may send `count` writes, which have `bytes` together.
    /// The store has postponed them `repeats` times. The caller keeps the result until they are
    /// answered.
    #[inline]
    pub(crate) async fn admit(
        &self,
        id: u32,
        count: usize,
        bytes: usize,
        repeats: u32,
    ) -> Option<InFlight<'_>> {
        // A payer that is one connection has only one call in flight anyway.
        if id & CONNECTION_BIT != 0 {
            self.wait(id).await;
            return None;
        }
        let size = bytes.max(count * COMMAND_BYTES_MIN);
        let taken = size.saturating_mul(2_usize.saturating_pow(repeats)).min(WINDOW_BYTES);

        // A repeated call takes its place in the queue at once, and so ahead of the new ones.
        if repeats == 0 {
            self.wait(id).await;
            if !self.has_competitor(id, Instant::now()) {
                self.follow_queue(id, taken).await;
                return None;
            }
        }
        // Fails only for a semaphore that is closed, and none ever is.
        let permit = self.window(id).acquire_many_owned(taken as u32).await.ok()?;
        // The calls that held the window until now have been charged meanwhile.
        self.wait(id).await;
        let started = Instant::now();
        let was_paying = self.pays_for_small_work(id, started);
        Some(InFlight { shares: self, id, bytes, started, was_paying, _permit: permit })
    }

    /// Waits behind the calls that are queued for the window of this user, if it has one. It keeps
    /// no part of the window, which would otherwise last for as long as the user is busy.
    async fn follow_queue(&self, id: u32, bytes: usize) {
        let Some(window) = self.windows().get(&id).and_then(Weak::upgrade) else { return };
        drop(window.acquire_many_owned(bytes as u32).await);
        self.wait(id).await;
    }

    fn windows(&self) -> MutexGuard<'_, BTreeMap<u32, Weak<Semaphore>>> {
        self.windows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn window(&self, id: u32) -> Arc<Semaphore> {
        let mut windows = self.windows();
        if let Some(window) = windows.get(&id).and_then(Weak::upgrade) {
            return window;
        }
        windows.retain(|_, window| window.strong_count() > 0);
        let window = Arc::new(Semaphore::new(WINDOW_BYTES));
        windows.insert(id, Arc::downgrade(&window));
        window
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

    /// Starts the clock for the commands that follow. The time until now is charged to no payer.
    #[inline]
    pub fn restart(&self) {
        self.started.set(Instant::now());
        self.started_ms.set(self.shares.time_ms(self.started.get()));
        self.untimed.set(0);
    }

    /// Notes the sender of an encoded command that has just ended, and charges its time.
    #[inline]
    pub fn lap(&self, command: &[u8], cost: Cost) {
        let sender = Address::split(command).0.payer;
        if let Some(Payer { id, .. }) = sender {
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
        // The time of short commands goes to the sender of the one at which the clock is read. That
        // is right on average, and wrong by a few hundred microseconds at most.
        let Some(payer) = cost.payer.or(sender) else { return };
        let time = self.started.get() - started;
        let is_competing = self.shares.has_competitor(payer.id, started);

        // The leader has run a script before it entered the log, where this clock did not see it.
        // That time counts once: it is the same stretch for all replicas, and it is most of what a
        // job queue's scripts cost. Waiting as long as it has worked leaves such an application
        // half of a cluster beside another user, where the multiple would leave it a quarter.
        let price = cost.ahead + if is_competing { COMPETING_MULTIPLE * time } else { time };
        if cost.is_large {
            self.shares.charge(payer, cost.ahead + time, price);
        } else if is_competing && self.shares.pays_for_small_work(payer.id, started) {
            self.shares.add_debt(payer.id, cost.ahead + time, price);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn many_commands_below_half_a_millisecond_are_charged_while_users_compete() {
        let stopwatch = Stopwatch::new(Arc::default());
        let run = |id, work| execute(&stopwatch, id, work);
        for is_competing in [false, true] {
            for _ in 0..1_000 {
                run(1, Duration::from_micros(400)).await;
            }
            assert_eq!(stopwatch.shares().waits_until(1).is_some(), is_competing);
            run(2, Duration::ZERO).await;
        }
        assert_eq!(stopwatch.shares().waits_until(2), None);
    }

    #[tokio::test(start_paused = true)]
    async fn small_work_gives_way_to_a_busy_user_and_hardly_to_a_monitor() {
        for (interval_ms, expected) in [(5, 0.2..0.3), (900, 0.85..1.0)] {
            let stopwatch = Stopwatch::new(Arc::default());
            let other = async {
                // With a clock of its own, since its commands fall into those of the first user.
                let stopwatch = Stopwatch::new(Arc::clone(&stopwatch.shares));
                loop {
                    execute(&stopwatch, 2, Duration::ZERO).await;
                    tokio::time::sleep(Duration::from_millis(interval_ms)).await;
                }
            };
            let work = async {
                for _ in 0..10_000 {
                    stopwatch.shares().wait(1).await;
                    execute(&stopwatch, 1, Duration::from_micros(400)).await;
                }
            };
            let started = Instant::now();
            tokio::select! { biased; () = other => {}, () = work => {} }
            let share = Duration::from_secs(4).div_duration_f64(started.elapsed());
            assert!(expected.contains(&share), "{share} beside a command each {interval_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_front_end_charges_only_a_user_that_competes() {
        let stopwatch = Stopwatch::new(Arc::default());
        let has_to_wait = |id| {
            // The first poll moves the paused clock.
            let step = std::pin::pin!(tokio::time::advance(ALLOWANCE));
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            let _ = stopwatch.shares().meter(id, || step.poll(&mut context));
            stopwatch.shares().waits_until(id).is_some()
        };
        assert!(!has_to_wait(1));
        execute(&stopwatch, 2, Duration::ZERO).await;
        assert!(has_to_wait(1) && !has_to_wait(1 | CONNECTION_BIT));
    }

    /// Lets the stopwatch see a command of this user.
    async fn execute(stopwatch: &Stopwatch, id: u32, work: Duration) {
        let payer = Some(Payer { id, turn: 0 });
        let mut command = bytes::BytesMut::new();
        Address { payer, database: 0 }.encode(&mut command);
        stopwatch.restart();
        tokio::time::advance(work).await;
        let is_large = work >= Duration::from_micros(500);
        stopwatch.lap(&command, Cost { work, payer, is_large, ..Cost::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_waits_as_long_as_its_command_and_three_times_as_long_beside_another() {
        let stopwatch = Stopwatch::new(Arc::default());
        let time = Duration::from_secs(2);
        for wait in [time, 3 * time] {
            execute(&stopwatch, 1, time).await;
            assert_eq!(stopwatch.shares().waits_until(1), Some(Instant::now() + wait));
            tokio::time::advance(wait).await;
            execute(&stopwatch, 2, Duration::ZERO).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_that_competes_has_one_window_of_writes_and_pays_for_filling_it() {
        let stopwatch = Stopwatch::new(Arc::default());
        let shares = stopwatch.shares();
        let admit = |id, count, bytes| timeout(Duration::ZERO, shares.admit(id, count, bytes, 0));
        assert!(matches!(admit(1, 1_024, 8 << 20).await, Ok(None)));

        execute(&stopwatch, 3, Duration::ZERO).await;
        let first = admit(1, 1_000, 10_000).await.unwrap();
        assert!(admit(1, 24, 240).await.is_ok() && admit(1, 25, 250).await.is_err());
        assert!(admit(2, 1_000, 10_000).await.is_ok());
        drop(first);

        // A transfer is paid for, but not a minute without a leader.
        for (id, time_ms, wait_ms) in [(1, 40, 120), (2, 60_000, 750)] {
            let in_flight = admit(id, 1, 5_000_000).await.unwrap();
            tokio::time::advance(Duration::from_millis(time_ms)).await;
            drop(in_flight);
            assert_eq!((shares.waits_until(id).unwrap() - Instant::now()).as_millis(), wait_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_call_does_not_overtake_one_that_was_postponed() {
        let shares = Shares::default();
        let admit = |repeats| timeout(Duration::ZERO, shares.admit(1, 1, 600_000, repeats));
        let repeated = admit(1).await.unwrap();
        assert!(admit(0).await.is_err());
        drop(repeated);
        assert!(matches!(admit(0).await, Ok(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_payer_that_never_pauses_has_half_of_the_time_and_others_never_wait() {
        for time in [1, 30, 3_000].map(Duration::from_millis) {
            let shares = Shares::default();
            let started = Instant::now();
            for _ in 0..1_000 {
                shares.wait(1).await;
                tokio::time::advance(time).await;
                shares.charge(Payer { id: 1, turn: 0 }, time, time);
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
                    shares.charge(Payer { id, turn: 0 }, time, time);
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
        shares.charge(Payer { id: 1, turn: 0 }, Duration::from_secs(3), Duration::from_secs(3));
        shares.set_replaying(false);
        assert_eq!(shares.waits_until(1), None);

        for _ in 0..1_000 {
            tokio::time::advance(Duration::from_millis(100)).await;
            shares.charge(
                Payer { id: 1, turn: 0 },
                Duration::from_millis(100),
                Duration::from_millis(100),
            );
        }
        assert!(shares.waits_until(1) < Some(Instant::now() + 2 * CARRIED_MAX));
    }
}
