//! The one admission of connections that have not proved who they are.
//!
//! A port that refuses new connections when it is full can be closed to its users by anybody. So a
//! new connection displaces the oldest stranger instead: a user needs a round trip or two for its
//! login, and is gone from here by then. One timeout covers everything until that login, however
//! slowly a stranger sends or reads. The port for peers has no async runtime, and applies the same
//! two rules in its own loop (`transport-tcp/src/links.rs`).

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

/// The time of arrival, and a number that makes it unique.
type Key = (Instant, u64);

#[derive(Default)]
struct Waiting {
    /// How to close each connection, the oldest first.
    connections: BTreeMap<Key, Box<dyn FnOnce() + Send>>,
    arrivals: u64,
}

/// The connections of a port that have not logged in. Clones share them.
#[derive(Clone, Default)]
pub struct Strangers {
    waiting: Arc<Mutex<Waiting>>,
    arrived: Arc<Notify>,
}

impl fmt::Debug for Strangers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Strangers").finish_non_exhaustive()
    }
}

/// One of the [`Strangers`], until this is dropped.
#[derive(Debug)]
pub struct Stranger {
    strangers: Strangers,
    key: Key,
}

impl Drop for Stranger {
    fn drop(&mut self) {
        // The closure is dropped outside of the lock: what it holds may be another stranger.
        let close = self.strangers.waiting().connections.remove(&self.key);
        drop(close);
    }
}

impl Strangers {
    /// How long a connection may take for its login.
    pub const TIMEOUT: Duration = Duration::from_secs(10);

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Adds a connection. `close` is called if it is displaced, or if its time is over.
    #[must_use]
    pub fn enter(&self, close: impl FnOnce() + Send + 'static) -> Stranger {
        let mut waiting = self.waiting();
        waiting.arrivals += 1;
        let key = (Instant::now(), waiting.arrivals);
        waiting.connections.insert(key, Box::new(close));
        self.arrived.notify_one();
        Stranger { strangers: self.clone(), key }
    }

    /// Closes the oldest connection. Returns whether there was one.
    #[must_use]
    pub fn displace(&self) -> bool {
        self.close_oldest(|_| true)
    }

    fn close_oldest(&self, condition: impl FnOnce(Instant) -> bool) -> bool {
        let mut waiting = self.waiting();
        let oldest = waiting.connections.first_entry().filter(|entry| condition(entry.key().0));
        let close = oldest.map(|entry| entry.remove());
        drop(waiting);
        close.map(|close| close()).is_some()
    }

    /// Runs `greeting` as a task of the tokio runtime, which is a stranger until it ends. With
    /// `places` of them there already, it displaces the oldest.
    pub async fn greet(&self, places: usize, greeting: impl Future<Output = ()> + Send + 'static) {
        if self.waiting().connections.len() >= places {
            self.close_oldest(|_| true);
        }
        let (close, closed) = oneshot::channel::<()>();
        let stranger = self.enter(move || drop(close));
        tokio::spawn(async move {
            tokio::select! {
                _ = closed => {}
                () = greeting => {}
            }
            drop(stranger);
        });
        // What came with a connection is read before a flood of others can displace it.
        tokio::task::yield_now().await;
    }

    /// Closes the connections whose time is over, for as long as it is polled. It never ends, and
    /// may be dropped and called again.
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
    async fn the_oldest_stranger_is_displaced_and_none_outlasts_the_timeout() {
        let strangers = Strangers::default();
        let (closed, log) = std::sync::mpsc::channel();
        let [user, _first, _second] = ["user", "first", "second"].map(|name| {
            let closed = closed.clone();
            strangers.enter(move || closed.send(name).unwrap_or_default())
        });
        drop(user);
        assert!(strangers.displace());

        let _ = timeout(Strangers::TIMEOUT / 2, strangers.expire()).await;
        assert!(log.try_iter().eq(["first"]));
        let _ = timeout(Strangers::TIMEOUT, strangers.expire()).await;
        assert!(log.try_iter().eq(["second"]) && !strangers.displace());
    }
}
