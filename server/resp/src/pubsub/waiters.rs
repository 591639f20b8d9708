//! Tracks the blocked commands that are waiting for a key to receive elements.
//!
//! Waiters need no replicated state. When this replica applies a push of N elements, its N oldest
//! waiters retry their commands and race through the log against the waiters on other replicas.
//! Each waiter wakes the next one as soon as its own attempt is queued, so they stay in order and
//! share a commit. If a woken waiter is dropped, it also wakes the next one, because there may be
//! elements left.

use super::Broker;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// A key with its database.
type Key = (u8, Bytes);

/// Each key's waiters, sorted by ID so that the oldest comes first.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    by_key: BTreeMap<Key, BTreeMap<u64, Arc<Signal>>>,
    /// The number of waiters so far.
    issued: u64,
}

/// A set of waiters that compete for elements, so that each element goes to only one of them.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Competitors {
    /// Waiters that pop from a list or sorted set.
    Pops,
    /// The consumers of the group with this name.
    Group(Box<[u8]>),
}

#[derive(Debug, Default)]
struct Signal {
    /// `None` if the command only reads.
    competitors: Option<Competitors>,
    /// Whether the waiter has been woken but has not started its next attempt yet.
    is_pending: AtomicBool,
    /// Whether the waiter has ever been woken. If so, it wakes the next competitor when it is
    /// dropped.
    was_woken: AtomicBool,
    /// For each key, how many younger competitors this waiter must wake.
    to_wake: Mutex<BTreeMap<Key, usize>>,
    notify: Notify,
}

impl Signal {
    fn to_wake(&self) -> MutexGuard<'_, BTreeMap<Key, usize>> {
        self.to_wake.lock()
    }

    /// Wakes this waiter as the first in a chain of `count`. Returns `false` if it is already
    /// awake.
    fn wake_for(&self, key: &Key, count: usize) -> bool {
        // The lock makes the count visible before the woken task looks for it.
        let mut to_wake = self.to_wake();
        let was_asleep = self.wake();
        if was_asleep && count > 1 && self.competitors.is_some() {
            to_wake.insert(key.clone(), count - 1);
        }
        was_asleep
    }

    /// Wakes this waiter. Returns `false` if it is already awake.
    fn wake(&self) -> bool {
        self.was_woken.store(true, Ordering::Relaxed);
        self.notify.notify_one();
        !self.is_pending.swap(true, Ordering::SeqCst)
    }
}

impl Waiters {
    /// Wakes every waiter that only reads the key, and `count` sleeping waiters from each set of
    /// competitors.
    pub(super) fn wake(&self, key: &Key, count: usize) {
        let mut served = BTreeSet::new();
        for signal in self.by_key.get(key).into_iter().flat_map(BTreeMap::values) {
            let competitors = signal.competitors.as_ref();
            if !competitors.is_some_and(|it| served.contains(it)) && signal.wake_for(key, count) {
                served.extend(competitors);
            }
        }
    }

    /// Wakes the consumers of all groups, so that they notice if theirs is gone.
    pub(super) fn wake_groups(&self) {
        for signal in self.by_key.values().flat_map(BTreeMap::values) {
            if let Some(Competitors::Group(_)) = signal.competitors {
                signal.wake();
            }
        }
    }

    /// Wakes all waiters. Used when events were lost.
    pub(super) fn wake_all(&self) {
        for signal in self.by_key.values().flat_map(BTreeMap::values) {
            signal.wake();
        }
    }
}

/// A blocked command. Create it before the first attempt, so that no push is missed.
#[derive(Debug)]
pub(crate) struct Waiter {
    broker: Arc<Broker>,
    number: u64,
    keys: Vec<Key>,
    signal: Arc<Signal>,
}

impl Waiter {
    pub(crate) fn new(
        broker: Arc<Broker>,
        database: u8,
        keys: &[&[u8]],
        competitors: Option<Competitors>,
    ) -> Self {
        let keys: Vec<Key> = keys.iter().map(|it| (database, Bytes::copy_from_slice(it))).collect();
        let signal = Arc::new(Signal { competitors, ..Signal::default() });
        broker.blocked.fetch_add(1, Ordering::SeqCst);
        let mut waiters = broker.waiters();
        waiters.issued += 1;
        let number = waiters.issued;
        for key in &keys {
            waiters.by_key.entry(key.clone()).or_default().insert(number, Arc::clone(&signal));
        }
        drop(waiters);
        Self { broker, number, keys, signal }
    }

    /// Wakes the next waiter, if the push that woke this one had more elements.
    pub(crate) fn pass_on(&self) {
        let to_wake = std::mem::take(&mut *self.signal.to_wake());
        for (key, count) in to_wake {
            let waiters = self.broker.waiters();
            let younger =
                waiters.by_key.get(&key).into_iter().flat_map(|all| all.range(self.number + 1..));
            for (_, next) in younger {
                if next.competitors == self.signal.competitors && next.wake_for(&key, count) {
                    break;
                }
            }
        }
    }

    /// Resolves when another attempt may succeed.
    pub(crate) async fn woken(&self) {
        self.signal.notify.notified().await;
        self.signal.is_pending.store(false, Ordering::SeqCst);
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.pass_on();
        let mut waiters = self.broker.waiters();
        let competitors = &self.signal.competitors;
        let passes_on = competitors.is_some() && self.signal.was_woken.load(Ordering::Relaxed);
        for key in &self.keys {
            let Some(others) = waiters.by_key.get_mut(key) else { continue };
            others.remove(&self.number);
            if others.is_empty() {
                waiters.by_key.remove(key);
            } else if passes_on
                && let Some(next) = others.values().find(|it| it.competitors == *competitors)
            {
                // Stop here even if this waiter is already awake, because a younger one must not
                // overtake it.
                next.wake();
            }
        }
        self.broker.blocked.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Broker {
    pub(super) fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock()
    }

    /// The number of blocked clients.
    pub fn blocked(&self) -> usize {
        self.blocked.load(Ordering::SeqCst)
    }
}
