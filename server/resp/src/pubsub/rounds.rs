//! Tracks subscription changes from the request until the confirmation.
//!
//! The requests that a connection parses together form a round. Each round waits for a read
//! (`position.rs`) and then for a commit (`reports.rs`), and the connection keeps accepting
//! requests in the meantime. This matters for Celery, which sends a request per task without
//! waiting. If we handled them one at a time, they would fall further and further behind.
//!
//! If the read fails, we close the connection without a reply. `SUBSCRIBE` never fails in Redis, so
//! after an error reply ioredis and redis-py would stay connected and never subscribe again.

use super::mailbox::Mailbox;
use super::registry::Registry;
use super::{Broker, Item, Kind};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

/// The overhead that we count for each request and for each name in it.
const OVERHEAD_BYTES: usize = 96;

/// A request to change one connection's subscriptions.
#[derive(Debug)]
pub(crate) enum Request {
    /// `None` stands for a name that exceeds a limit.
    Subscribe { kind: Kind, names: Vec<Option<Bytes>> },
    /// `is_all` means that the client gave no names. `names` then lists everything that it may be
    /// subscribed to.
    Unsubscribe { kind: Kind, names: Vec<Bytes>, is_all: bool },
}

impl Request {
    pub(super) fn bytes(&self) -> usize {
        let bytes = |name: Option<&Bytes>| OVERHEAD_BYTES + name.map_or(0, Bytes::len);
        let names: usize = match self {
            Self::Subscribe { names, .. } => names.iter().map(Option::as_ref).map(bytes).sum(),
            Self::Unsubscribe { names, .. } => names.iter().map(Some).map(bytes).sum(),
        };
        OVERHEAD_BYTES + names
    }

    /// Applies this request to the subscriber counts.
    fn count(&self, registry: &mut Registry, subscriber: u64) {
        match self {
            Self::Subscribe { kind, names } => {
                for name in names.iter().flatten() {
                    registry.set_counted(*kind, name, subscriber, true);
                }
            }
            Self::Unsubscribe { kind, names, .. } => {
                names.iter().for_each(|name| registry.set_counted(*kind, name, subscriber, false));
            }
        }
    }
}

/// A group of requests that take effect at the same position. Dropping the round cancels its task.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) requests: Arc<[Request]>,
    /// The lowest position that the round's read can return.
    position_min: u64,
    /// The round's position, set once it is complete. By then, all earlier messages are in the
    /// mailbox.
    outcome: Arc<OnceLock<u64>>,
    /// Closed once the requests have been counted. The next round waits for this, so that requests
    /// take effect in order.
    counted: Option<oneshot::Receiver<()>>,
    task: AbortHandle,
}

impl Round {
    /// A round's memory overhead on top of its requests. Most of it is the task.
    pub(super) const BYTES: usize = 6 << 10;

    /// Starts a round for `subscriber`, and notifies `mailbox` when it is complete. `read` must
    /// answer one query linearizably.
    pub(super) fn spawn<F: Future<Output = Option<Bytes>> + Send>(
        broker: Arc<Broker>,
        (subscriber, mailbox): (u64, Arc<Mailbox>),
        requests: Arc<[Request]>,
        previous: Option<&mut Self>,
        read: impl Fn(Bytes) -> F + Send + Sync + 'static,
    ) -> Self {
        let position_min = broker.position() + 1;
        let outcome = Arc::<OnceLock<_>>::default();
        let (is_counted, counted) = oneshot::channel();
        let previous = previous.and_then(|round| round.counted.take());

        let result = Arc::clone(&outcome);
        let changes = Arc::clone(&requests);
        let task = tokio::spawn(async move {
            let position = broker.take_effect(subscriber, &changes, previous, read).await;
            let Some(position) = position else { return mailbox.disconnect(&broker.mailbox_bytes) };
            drop(is_counted);
            broker.reported().await;
            result.get_or_init(|| position);
            mailbox.has_messages.notify_one();
        });
        Self { requests, position_min, outcome, counted: Some(counted), task: task.abort_handle() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Messages below this position are known to come before the round.
    pub(super) fn position(&self) -> u64 {
        self.outcome.get().copied().unwrap_or(self.position_min)
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Broker {
    /// Finds the position of `requests`, and counts them once the `previous` round has been
    /// counted.
    async fn take_effect<F: Future<Output = Option<Bytes>>>(
        &self,
        subscriber: u64,
        requests: &[Request],
        mut previous: Option<oneshot::Receiver<()>>,
        read: impl Fn(Bytes) -> F,
    ) -> Option<u64> {
        loop {
            let gaps = self.registry().gaps;
            let position = self.read_position(&read).await?;
            if let Some(previous) = previous.take() {
                let _ = previous.await;
            }
            self.flush().await;

            // A gap only disconnects subscriptions that are already counted. Ours are not, so they
            // need a new position after the gap.
            let is_done = self.change(|registry| {
                let is_done = registry.gaps == gaps;
                if is_done {
                    requests.iter().for_each(|it| it.count(registry, subscriber));
                }
                is_done
            });
            if is_done {
                return Some(position);
            }
        }
    }

    /// Resolves when the events so far are in the mailboxes.
    async fn flush(&self) {
        let (reached, is_reached) = oneshot::channel();
        if let Some(queue) = self.queue.get().and_then(mpsc::WeakUnboundedSender::upgrade) {
            let _ = queue.send(Item::Flush(reached));
            let _ = is_reached.await;
        }
    }
}
