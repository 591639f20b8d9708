//! Changes of subscriptions on their way to the confirmation.
//!
//! The requests that a connection parses together form a round. A round waits for a read
//! (`position.rs`) and for a commit (`reports.rs`), while the connection accepts further ones.
//! Celery sends a request for each task without waiting, and they would otherwise take effect later
//! and later.
//!
//! If the read fails, the connection is closed without a reply. `SUBSCRIBE` never fails in Redis:
//! after an error, ioredis and redis-py stay connected and never subscribe again.

use super::mailbox::Mailbox;
use super::registry::Registry;
use super::{Broker, Item, Kind};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

/// What a request, and each of its names, counts for besides the name.
const OVERHEAD_BYTES: usize = 96;

/// A change of the subscriptions of one connection.
#[derive(Debug)]
pub(crate) enum Request {
    /// `None` stands for a name that exceeds a limit.
    Subscribe { kind: Kind, names: Vec<Option<Bytes>> },
    /// With `is_all` the client gave no names, and `names` are those that may be subscribed.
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

    /// Changes the numbers of subscribers.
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

/// Requests that take effect at one position. Their work ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) requests: Arc<[Request]>,
    /// The lowest position that its read can return.
    position_min: u64,
    /// The position, set when the round is complete. All earlier messages are in the mailbox then.
    outcome: Arc<OnceLock<u64>>,
    /// Closed when the requests are counted. The next round waits for that, to keep their order.
    counted: Option<oneshot::Receiver<()>>,
    task: AbortHandle,
}

impl Round {
    /// The memory of a round besides its requests, mostly that of its task.
    pub(super) const BYTES: usize = 6 << 10;

    /// Begins a round of `subscriber`, and notifies `mailbox` when it is complete. `read` answers
    /// one query linearizably.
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

    /// The messages below this position precede the round, as far as is known yet.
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
    /// Finds the position of `requests`, and counts them after those of the `previous` round.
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

            // A gap disconnects only subscriptions that are counted. The others need a position
            // behind it.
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
