//! Counts subscribers across all replicas.
//!
//! Each replica reports changes to its subscriber counts through the log, one command at a time. It
//! confirms a subscribe or unsubscribe request only after the report is committed, so a later
//! `PUBLISH` or `PUBSUB` on any replica reflects the change.
//!
//! The leader clears the counts of any replica that it is not connected to. If a replica finds that
//! the store's counts differ from what it reported, or cannot be sure of them, it reports all of
//! its counts again.

use super::{Broker, Kind};
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use quorate_store::{Command, PackedItems, Subscriptions, glob};
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// How often we check the stored reports, as long as there are any.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to back off after a report fails.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a connection waits for its report at most. Its subscriptions work even if the report is
/// late.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The step budgets for matching a channel against one of the other replicas' patterns, and against
/// all of them.
const PATTERN_STEPS: u64 = 1_024;
const STEPS_MAX: u64 = 500_000;

/// The reports held in the store, and the progress of this replica's own reporting.
#[derive(Debug, Default)]
pub(super) struct Reports {
    stored: Mutex<Subscriptions>,
    /// [`Subscriptions::identity`] of `stored`.
    identity: AtomicUsize,
    /// The most steps for matching a channel against the patterns in `stored`.
    pub(super) match_steps: AtomicU64,
    /// This replica's ID, set once reporting has started.
    replica: OnceLock<u16>,
    /// Notified when there may be something to report or check.
    pub(super) wake: Notify,
    /// The number of registry changes that have been reported, or whose report failed.
    reported: AtomicU64,
    /// `Notify` wakes waiters in FIFO order, which keeps simulations reproducible. Tokio's `watch`
    /// channel does not.
    on_reported: Notify,
}

impl Reports {
    fn stored(&self) -> MutexGuard<'_, Subscriptions> {
        self.stored.lock()
    }

    fn set_reported(&self, changes: u64) {
        self.reported.store(changes, Ordering::Release);
        self.on_reported.notify_waiters();
    }

    /// Returns a clone of the reports along with this replica's ID, whose own counts the caller
    /// must skip.
    pub(super) fn of_others(&self) -> (Subscriptions, u16) {
        (self.stored().clone(), self.replica.get().copied().unwrap_or(0))
    }

    /// Copies the store's reports. This runs before the reply to the store's latest command is
    /// sent.
    #[inline]
    pub(super) fn update(&self, stored: &Subscriptions) {
        if self.identity.load(Ordering::Relaxed) == stored.identity() {
            return;
        }
        self.identity.store(stored.identity(), Ordering::Relaxed);
        let has_patterns =
            stored.replicas().any(|replica| stored.name_count(replica, Kind::Pattern) > 0);
        self.match_steps.store(if has_patterns { STEPS_MAX } else { 0 }, Ordering::Relaxed);
        *self.stored() = stored.clone();
        self.wake.notify_one();
    }

    /// The subscribers of a channel at the other replicas.
    pub(super) fn subscribers(&self, kind: Kind, channel: &[u8]) -> usize {
        let (stored, own) = self.of_others();
        stored.subscribers(kind, channel, own)
    }

    /// How many times a message would be delivered on the other replicas. Patterns are only counted
    /// until the step budget runs out.
    pub(super) fn receivers(&self, channel: &[u8]) -> usize {
        let (stored, own) = self.of_others();
        let mut receivers = stored.subscribers(Kind::Channel, channel, own);
        let mut steps_left = STEPS_MAX;
        for (pattern, count) in stored.names(Kind::Pattern, own) {
            let share = steps_left.min(PATTERN_STEPS + 4 * channel.len() as u64);
            let mut steps = share;
            if glob::matches_within(pattern, channel, false, &mut steps) {
                receivers += count;
            }
            steps_left = steps_left.saturating_sub(1 + share - steps);
            if steps_left == 0 {
                break;
            }
        }
        receivers
    }
}

fn encode(replica: u16, is_reset: bool, counts: &PackedItems) -> Bytes {
    let mut command = BytesMut::new();
    Command::Subscribed { replica, is_reset, counts: counts.items() }.encode(&mut command);
    command.freeze()
}

impl Broker {
    /// Resolves once all subscription changes so far have been reported, or reporting them has
    /// failed.
    pub(crate) async fn reported(&self) {
        let changes = self.registry().changes;
        let reports = &self.reports;
        let reported = async {
            loop {
                // Created before the check, so that no notification is missed.
                let notified = reports.on_reported.notified();
                if reports.replica.get().is_none()
                    || reports.reported.load(Ordering::Acquire) >= changes
                {
                    return;
                }
                notified.await;
            }
        };
        let _ = timeout(REPORT_TIMEOUT, reported).await;
    }

    /// Keeps reporting this replica's subscriptions for as long as the future is polled. `replica`
    /// is this replica's ID.
    ///
    /// `propose` returns whether a command was applied. `is_lost` returns whether this replica is
    /// the leader and has no connection to the given replica.
    pub async fn report<F: Future<Output = bool>>(
        &self,
        replica: u16,
        propose: impl Fn(Bytes) -> F,
        is_lost: impl Fn(u16) -> bool,
    ) {
        let reports = &self.reports;
        reports.replica.get_or_init(|| replica);
        let stored_counts = || Kind::ALL.map(|it| reports.stored().name_count(replica, it));
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut is_reset = true;
        loop {
            let report = self.registry().take_report(is_reset);
            let is_needed = report.counts.count() > 0 || (is_reset && stored_counts() != [0; 3]);
            let has_failed = is_needed && !propose(encode(replica, is_reset, &report.counts)).await;
            // Until this replica has sent its first report, the log may still hold counts from
            // before its restart.
            is_reset = has_failed || (is_reset && !is_needed);
            if has_failed {
                // Let connections stop waiting for this report, since their subscriptions work
                // without it.
                reports.set_reported(self.registry().changes);
                sleep(RETRY_DELAY).await;
                continue;
            }
            let Some((changes, name_counts)) = report.completes else { continue };
            reports.set_reported(changes);

            let has_reports = name_counts != [0; 3] || reports.stored().replicas().next().is_some();
            tokio::select! {
                biased;
                _ = checks.tick(), if has_reports => {}
                () = reports.wake.notified() => continue,
            }
            is_reset |= stored_counts() != name_counts;
            let others: BTreeSet<u16> = reports.stored().replicas().collect();
            for other in others.into_iter().filter(|it| *it != replica && is_lost(*it)) {
                // A failure is ignored, since the next check proposes the removal again.
                propose(encode(other, true, &PackedItems::default())).await;
            }
        }
    }
}
