//! Limits the number of unauthenticated connections.
//!
//! If a full listener rejected new connections, an attacker could lock everyone out by holding idle
//! sockets open. We evict the oldest unauthenticated connection instead. A legitimate client logs
//! in within a round trip or two, so it is done before it becomes the oldest. A single timeout
//! covers everything up to the login, so sending or reading slowly doesn't buy a connection more
//! time.
//!
//! The peer port has no async runtime, so it implements the same two rules in its own loop
//! (`transport-tcp/src/links.rs`).

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The arrival time, plus a counter that breaks ties.
type Key = (Instant, u64);

#[derive(Default)]
struct Waiting {
    /// A callback that closes each connection, oldest first.
    connections: BTreeMap<Key, Box<dyn FnOnce() + Send>>,
    arrivals: u64,
}

/// Tracks a port's connections that have not logged in yet. Clones share the same set.
#[derive(Clone, Default)]
pub struct PendingLogins {
    waiting: Arc<Mutex<Waiting>>,
    arrived: Arc<Notify>,
}

impl fmt::Debug for PendingLogins {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PendingLogins").finish_non_exhaustive()
    }
}

/// A connection's entry in [`PendingLogins`]. Drop it once the connection has logged in or closed.
#[derive(Debug)]
pub struct PendingLogin {
    pending_logins: PendingLogins,
    key: Key,
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        // Drop the closure outside the lock, because it may own another `PendingLogin`.
        let close = self.pending_logins.waiting().connections.remove(&self.key);
        drop(close);
    }
}

impl PendingLogins {
    /// How long a connection has to log in.
    pub const TIMEOUT: Duration = Duration::from_secs(10);

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Starts tracking a connection. `close` is called if the connection is evicted or times out.
    #[must_use]
    pub fn enter(&self, close: impl FnOnce() + Send + 'static) -> PendingLogin {
        let mut waiting = self.waiting();
        waiting.arrivals += 1;
        let key = (Instant::now(), waiting.arrivals);
        waiting.connections.insert(key, Box::new(close));
        self.arrived.notify_one();
        PendingLogin { pending_logins: self.clone(), key }
    }

    /// Evicts the oldest connection. Returns `false` if there is none.
    #[must_use]
    pub fn evict_oldest(&self) -> bool {
        self.close_oldest(|_| true)
    }

    fn close_oldest(&self, condition: impl FnOnce(Instant) -> bool) -> bool {
        let mut waiting = self.waiting();
        let oldest = waiting.connections.first_entry().filter(|entry| condition(entry.key().0));
        let close = oldest.map(|entry| entry.remove());
        drop(waiting);
        close.map(|close| close()).is_some()
    }

    /// Returns the number of connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.waiting().connections.len()
    }

    /// Closes connections as they time out, for as long as this future is polled. It never
    /// completes, and it is safe to drop it and call this method again.
    pub async fn expire(&self) {
        loop {
            while self.close_oldest(|since| since.elapsed() >= Self::TIMEOUT) {}
            let oldest = self.waiting().connections.keys().next().copied();
            match oldest {
                Some((since, _)) => sleep_until(since + Self::TIMEOUT).await,
                None => self.arrived.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn the_oldest_pending_login_is_evicted_and_the_others_time_out() {
        let pending_logins = PendingLogins::default();
        let (closed, log) = std::sync::mpsc::channel();
        let [user, _first, _second] = ["user", "first", "second"].map(|name| {
            let closed = closed.clone();
            pending_logins.enter(move || closed.send(name).unwrap_or_default())
        });
        drop(user);
        assert!(pending_logins.evict_oldest());

        let _ = timeout(PendingLogins::TIMEOUT / 2, pending_logins.expire()).await;
        assert!(log.try_iter().eq(["first"]));
        let _ = timeout(PendingLogins::TIMEOUT, pending_logins.expire()).await;
        assert!(log.try_iter().eq(["second"]) && !pending_logins.evict_oldest());
    }
}
