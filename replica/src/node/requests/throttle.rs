//! [`Throttle`] slows down a leader's writes so that a lagging peer can catch up (rule K10).
//!
//! A quorum does not wait for the other replicas. If it writes faster than a peer can catch up,
//! that peer never becomes useful, and the cluster stays one failure away from an outage. The
//! leader therefore keeps a token bucket (an `Account`, in bytes) for each such peer. It only
//! proposes commands while each account either has a positive balance or is temporarily exempt from
//! throttling (see [`Pace`]). Accounts are credited in two ways:
//!
//! * While the peer reads from a log, its account is credited with half of the bytes that it reads,
//!   so its lag shrinks.
//! * While the peer fetches or restores a checkpoint, new writes don't slow it down, but it has to
//!   read them afterwards. We give those writes a budget of four times the checkpoint's size, if
//!   the log can keep that much. The account is credited with a tenth of the remaining budget per
//!   second, so the budget never runs out completely.
//!
//! Only a peer that reports progress has an account, because a failed peer must not slow anything
//! down. In addition, no account blocks commands for longer than a fifth of the request timeout. A
//! peer that reads less than one batch in that time stays behind under load, but that is better
//! than letting requests time out while a majority is healthy.
//!
//! # Why we don't throttle for a slow peer
//!
//! A peer that was offline only has a backlog, so it stays caught up after we have throttled for it
//! once. A peer that is too slow for the load would fall behind again as soon as the throttling
//! stopped, and would set the cluster's pace forever. Such a peer has to wait until the load drops.
//! We recognize it by either of two signs: it fell behind while it was in contact, or it reads less
//! than a quarter of what the clients write when they are not throttled.

use crate::node::checkpoints::Checkpoints;
use crate::node::environment::Environment;
use quorate_consensus::{Nanos, NodeId, Paxos, Row, RowFlags, Slot};
use quorate_pmem_log::Log;

/// A catch-up is not throttled for this long, since most finish sooner.
const GRACE: Nanos = Nanos::from_millis(2_000);
/// Progress counts as recent for this long.
const RECENT: Nanos = Nanos::from_millis(3_000);
/// A peer counts as absent once its newest row has been older than this for this long.
const ABSENCE: Nanos = Nanos::from_millis(500);
/// An account's maximum and initial credit.
const CREDIT_BYTES_MAX: i64 = 2 << 20;
/// A peer that is less than this behind has caught up.
const CAUGHT_UP_BYTES: u64 = 256 << 10;

/// Tracks both ends of a catch-up: this replica's own progress and, on a leader, the peers'
/// accounts.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// When this replica last received some of the data that it is missing, or last made progress
    /// in restoring it.
    progressed_at: Option<Nanos>,
    accounts: Vec<Account>,
    /// The peers that have stayed in contact since they were last caught up.
    present: Vec<Presence>,
    updated_at: Nanos,
}

#[derive(Debug)]
struct Presence {
    peer: NodeId,
    /// The peer's commit slot at the last update. It falls if the peer loses its log.
    slot: Slot,
    heard_at: Nanos,
}

#[derive(Debug)]
struct Account {
    peer: NodeId,
    /// The peer's commit slot at the last update.
    slot: Slot,
    /// When that slot last advanced.
    advanced_at: Option<Nanos>,
    /// Bytes that may be proposed; negative after a large value.
    credit: i64,
    /// When the credit was last positive.
    solvent_at: Nanos,
    /// Bytes proposed since the account was opened.
    proposed: u64,
    pace: Pace,
}

/// Decides for each [`GRACE`] period whether an account throttles writes. It compares the peer's
/// read rate with the clients' demand, which we can only measure in a free (unthrottled) period.
#[derive(Debug)]
struct Pace {
    is_free: bool,
    /// Bytes proposed in the last free period; `None` during the first one.
    demand: Option<u64>,
    /// The start of this period, and the peer's applied slot then.
    began_at: Nanos,
    applied_slot: Slot,
    /// Bytes that the peer has read in this period, and bytes that were proposed.
    read: u64,
    proposed: u64,
}

impl Pace {
    fn new(applied_slot: Slot, now: Nanos) -> Self {
        Self { is_free: true, demand: None, began_at: now, applied_slot, read: 0, proposed: 0 }
    }

    fn update(&mut self, read: u64, applied_slot: Slot, now: Nanos) {
        self.read += read;
        if now.since(self.began_at) < GRACE {
            return;
        }
        let demand = self.demand.filter(|_| !self.is_free).unwrap_or(self.proposed);
        // A load that started during the period is larger than it looks.
        let is_rising = self.demand.is_some_and(|before| demand / 2 > before);
        // A peer that applies nothing is busy with a checkpoint, so we can't judge its speed yet.
        let is_too_slow = applied_slot > self.applied_slot && self.read < demand / 4;
        // A peer earns half of what it reads, so a demand below that needs no limit.
        let is_free = demand <= self.read / 2 || is_rising || is_too_slow;
        *self = Self { is_free, demand: Some(demand), ..Self::new(applied_slot, now) };
    }
}

impl Throttle {
    /// This replica received values or blocks that it lacked, or is restoring them.
    pub(crate) fn on_own_progress(&mut self, now: Nanos) {
        self.progressed_at = Some(now);
    }

    /// Whether the rows of this replica carry [`RowFlags::CATCHING_UP`].
    pub(crate) fn is_catching_up(&self, now: Nanos) -> bool {
        self.progressed_at.is_some_and(|at| now.since(at) < RECENT)
    }

    /// Whether commands may be proposed.
    pub(crate) fn is_open(&self) -> bool {
        self.accounts.iter().all(|account| account.pace.is_free || account.credit > 0)
    }

    /// A peer for which writes are being throttled. Its account hovers around zero in that case, so
    /// a nearly empty account counts too. Otherwise the status would flicker.
    pub(crate) fn slowed_for(&self) -> Option<NodeId> {
        let is_low = |it: &&Account| !it.pace.is_free && it.credit < CREDIT_BYTES_MAX / 16;
        self.accounts.iter().find(is_low).map(|account| account.peer)
    }

    pub(crate) fn on_proposed(&mut self, bytes: usize) {
        for account in &mut self.accounts {
            account.credit -= bytes as i64;
            account.proposed += bytes as u64;
            account.pace.proposed += bytes as u64;
        }
    }

    /// Opens, credits and closes accounts. This is one of the periodic checks.
    pub(crate) fn update(
        &mut self,
        core: &Paxos,
        peers: impl Iterator<Item = NodeId>,
        log: &Log,
        checkpoints: &Checkpoints,
        env: &Environment,
    ) {
        let now = env.now();
        let elapsed = now.since(std::mem::replace(&mut self.updated_at, now));
        if checkpoints.is_restore_progressing(now) {
            self.on_own_progress(now);
        }
        if !core.is_leader() || !env.options.unstable.slow_writes_for_catch_up {
            self.present.clear();
            return self.accounts.clear();
        }

        self.present.retain_mut(|presence| {
            let Some((row, age)) = core.peer_row(presence.peer) else { return false };
            // If the leader itself was asleep, it could not have heard from the peer.
            if age < ABSENCE || elapsed >= ABSENCE {
                presence.heard_at = now;
            }
            let before = std::mem::replace(&mut presence.slot, row.commit_slot);
            before <= row.commit_slot && now.since(presence.heard_at) < ABSENCE
        });

        let row_of = |peer| core.peer_row(peer).filter(|(_, age)| *age < RECENT).map(|it| it.0);
        let has_caught_up = |slot: Slot| {
            slot.next() >= core.log_first()
                && estimated_bytes(log, core, slot, core.commit_slot()) < CAUGHT_UP_BYTES
        };
        for peer in peers {
            let is_present = self.present.iter().any(|presence| presence.peer == peer);
            let Some(row) = row_of(peer).filter(|_| !is_present) else { continue };
            if has_caught_up(row.commit_slot) && core.row_is_current(peer) {
                self.present.push(Presence { peer, slot: row.commit_slot, heard_at: now });
            } else if row.flags.has(RowFlags::CATCHING_UP)
                && self.accounts.iter().all(|account| account.peer != peer)
            {
                self.accounts.push(Account::new(peer, &row, now));
            }
        }

        let hold_max = Nanos(env.shared.request_timeout.0 / 5);
        self.accounts.retain_mut(|account| {
            let Some(row) = row_of(account.peer) else { return false };
            let before = std::mem::replace(&mut account.slot, row.commit_slot);
            if row.commit_slot > before {
                account.advanced_at = Some(now);
            }

            let read = estimated_bytes(log, core, before, row.commit_slot);
            // The jump from a checkpoint to the log says nothing about the peer's speed.
            let has_jumped =
                before.next() < core.log_first() && row.commit_slot.next() >= core.log_first();
            let paced = if has_jumped { 0 } else { read };
            account.pace.update(paced, row.applied_slot, now);

            // A peer whose commit slot stands still is busy with a checkpoint.
            if account.advanced_at.is_some_and(|at| now.since(at) < RECENT) {
                account.earn(read / 2, hold_max, now);
            } else {
                let room = checkpoints.log_bytes_for_peers(log).saturating_sub(account.proposed);
                account.earn(per_second(room / 10, elapsed), hold_max, now);
            }
            !has_caught_up(row.commit_slot) && row.flags.has(RowFlags::CATCHING_UP)
        });
    }
}

impl Account {
    fn new(peer: NodeId, row: &Row, now: Nanos) -> Self {
        Self {
            peer,
            slot: row.commit_slot,
            advanced_at: None,
            credit: CREDIT_BYTES_MAX,
            solvent_at: now,
            proposed: 0,
            pace: Pace::new(row.applied_slot, now),
        }
    }

    fn earn(&mut self, bytes: u64, hold_max: Nanos, now: Nanos) {
        // What was proposed in a free period is not charged to the next period.
        let bytes = if self.pace.is_free { u64::MAX } else { bytes };
        self.credit = self.credit.saturating_add_unsigned(bytes).min(CREDIT_BYTES_MAX);
        if self.credit > 0 || now.since(self.solvent_at) >= hold_max {
            self.credit = self.credit.max(1);
            self.solvent_at = now;
        }
    }
}

/// Estimates the size of the slots after `above`, up to `through`. Slots that `log` has trimmed
/// count at its average size.
fn estimated_bytes(log: &Log, core: &Paxos, above: Slot, through: Slot) -> u64 {
    let first = core.log_first();
    let kept_slots = core.commit_slot().0.saturating_sub(first.0).max(1);
    let average = log.bytes_between(first, core.commit_slot()) / kept_slots;
    let trimmed_slots = through.min(first).0.saturating_sub(above.0);
    let kept = if through > first { log.bytes_between(above.max(first), through) } else { 0 };
    kept + trimmed_slots * average
}

/// What a rate of `bytes` per second amounts to in `elapsed`.
fn per_second(bytes: u64, elapsed: Nanos) -> u64 {
    (bytes / 1_000).saturating_mul(elapsed.0 / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes proposed in each second, when clients try to write 100,000 per millisecond
    /// starting at `load_from_ms`. The peer reads `read_per_ms`, and applies it unless it is
    /// restoring.
    fn rates(read_per_ms: u64, is_restoring: bool, load_from_ms: u64) -> [u64; 10] {
        let accounts = vec![Account::new(NodeId(2), &Row::default(), Nanos(0))];
        let mut throttle = Throttle { accounts, ..Throttle::default() };
        let mut rates = [0; 10];
        for ms in 0..10_000 {
            let now = Nanos::from_millis(ms);
            let account = &mut throttle.accounts[0];
            account.pace.update(read_per_ms, Slot(if is_restoring { 0 } else { ms }), now);
            account.earn(read_per_ms / 2, Nanos::from_millis(1_000), now);
            if ms >= load_from_ms && throttle.is_open() {
                throttle.on_proposed(100_000);
                rates[ms as usize / 1_000] += 100_000;
            }
        }
        rates
    }

    // Rule K10.
    #[test]
    fn writes_follow_what_a_peer_earns_after_the_grace_period() {
        let rates = rates(30_000, false, 0);
        assert_eq!(rates[..2], [100_000_000; 2]);
        assert_eq!(rates[3..], [15_000_000; 7]);
    }

    // Rule K10.
    #[test]
    fn a_free_period_passes_any_amount_between_two_updates() {
        let accounts = vec![Account::new(NodeId(2), &Row::default(), Nanos(0))];
        let mut throttle = Throttle { accounts, ..Throttle::default() };
        throttle.on_proposed(100 << 20);
        assert!(throttle.is_open() && throttle.slowed_for().is_none());
    }

    // Rule K10.
    #[test]
    fn a_batch_passes_each_second_while_a_peer_earns_nothing() {
        assert_eq!(rates(0, true, 0)[5..], [100_000; 5]);
    }

    // Rule K10.
    #[test]
    fn a_peer_that_reads_less_than_a_quarter_of_the_writes_slows_none() {
        for load_from_ms in [0, 2_500, 3_500, 3_900] {
            assert_eq!(rates(20_000, false, load_from_ms)[5..], [100_000_000; 5], "{load_from_ms}");
        }
    }
}
