//! The subscriptions of one connection.
//!
//! A request changes the subscriptions at once. Its confirmation waits for a read (`start.rs`) and
//! for a commit (`reports.rs`), while the connection accepts further such requests. Celery sends
//! one for each task without waiting, and they would otherwise take effect later and later.

use super::history::Compacted;
use super::mailbox::{Delivery, Disconnected, Mailbox};
use super::registry::{Kind, Subscription};
use super::start::{Start, Starting};
use super::{Broker, Item};
use bytes::{Bytes, BytesMut};
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

/// Maximum number of subscriptions of one connection.
const SUBSCRIPTIONS_MAX: usize = 65_536;
/// Size of the unconfirmed requests at which a connection accepts no further one.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;
/// What an unconfirmed request counts for besides its replies.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

/// The subscription exceeds a limit of this connection or of the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many subscriptions, or a name of more than 256 KiB")]
pub(crate) struct TooManySubscriptions;

/// A request that has changed the subscriptions, and is not confirmed.
#[derive(Debug)]
struct Request {
    replies: BytesMut,
    added: Arc<[Starting]>,
    /// Set by `task`. An error is sent in place of the replies.
    outcome: Arc<OnceLock<Result<(), String>>>,
    task: AbortHandle,
}

/// A connection with subscriptions. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    broker: Arc<Broker>,
    number: u64,
    mailbox: Arc<Mailbox>,
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    /// The prefixes below which the connection watches changes.
    prefixes: BTreeSet<Bytes>,
    /// The subscriptions of the current request.
    added: Vec<Starting>,
    /// The number of confirmed requests, and the requests that follow them.
    confirmed: u64,
    unconfirmed: VecDeque<Request>,
    unconfirmed_bytes: usize,
}

impl Subscriber {
    /// A subscriber without subscriptions.
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        let number = {
            let mut registry = broker.registry();
            registry.subscribers += 1;
            registry.subscribers
        };
        Self {
            broker,
            number,
            mailbox: Arc::default(),
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            prefixes: BTreeSet::new(),
            added: Vec::new(),
            confirmed: 0,
            unconfirmed: VecDeque::new(),
            unconfirmed_bytes: 0,
        }
    }

    /// Adds a subscription to the current request. It starts with [`Subscriber::end_request`].
    ///
    /// # Errors
    /// If there are too many subscriptions.
    pub(crate) fn subscribe(
        &mut self,
        kind: Kind,
        name: &[u8],
    ) -> Result<(), TooManySubscriptions> {
        if self.names(kind).contains(name) {
            return Ok(());
        }
        if self.count() >= SUBSCRIPTIONS_MAX {
            return Err(TooManySubscriptions);
        }

        let name = Bytes::copy_from_slice(name);
        let start = Start::new(self.confirmed + self.unconfirmed.len() as u64);
        let is_added = self.broker.change(|registry| {
            let subscription = Subscription {
                mailbox: Arc::clone(&self.mailbox),
                since: self.broker.groups.load(Ordering::Acquire),
                start: Arc::clone(&start),
            };
            registry.add(kind, name.clone(), self.number, subscription)
        });
        if !is_added {
            return Err(TooManySubscriptions);
        }
        self.names_mut(kind).insert(name.clone());
        self.added.push(Starting { kind, name, start });
        Ok(())
    }

    /// Ends a subscription, if there is one.
    pub(crate) fn unsubscribe(&mut self, kind: Kind, name: &[u8]) {
        if let Some(name) = self.names_mut(kind).take(name) {
            self.broker.change(|registry| registry.remove(kind, &name, self.number));
        }
    }

    /// Completes the current request in the background, and keeps its replies until then. `read`
    /// answers one framed query linearizably.
    pub(crate) fn end_request<F: Future<Output = Result<Bytes, String>> + Send>(
        &mut self,
        replies: BytesMut,
        read: impl Fn(Bytes) -> F + Send + 'static,
    ) {
        let added: Arc<[Starting]> = std::mem::take(&mut self.added).into();
        let outcome = Arc::<OnceLock<_>>::default();

        let broker = Arc::clone(&self.broker);
        let number = self.number;
        let starting = Arc::clone(&added);
        let complete = async move {
            if !starting.is_empty() {
                broker.start(number, &starting, read).await?;
            }
            broker.reported().await;
            Ok(())
        };
        let mailbox = Arc::clone(&self.mailbox);
        let result = Arc::clone(&outcome);
        let task = tokio::spawn(async move {
            let completed = complete.await;
            result.get_or_init(|| completed);
            mailbox.has_messages.notify_one();
        });

        self.unconfirmed_bytes += replies.len() + REQUEST_OVERHEAD_BYTES;
        self.unconfirmed.push_back(Request { replies, added, outcome, task: task.abort_handle() });
    }

    /// The replies to the oldest unconfirmed request if it is complete. After an error its
    /// subscriptions are removed; the replies to later requests still count them.
    pub(crate) fn take_confirmation(&mut self) -> Option<Result<BytesMut, String>> {
        let outcome = self.unconfirmed.front()?.outcome.get()?.clone();
        let Request { replies, added, .. } = self.unconfirmed.pop_front()?;
        self.confirmed += 1;
        self.unconfirmed_bytes -= replies.len() + REQUEST_OVERHEAD_BYTES;
        if outcome.is_err() {
            added.iter().for_each(|it| self.unsubscribe(it.kind, &it.name));
        }
        Some(outcome.map(|()| replies))
    }

    /// The size of the unconfirmed requests; 0 without any.
    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        self.unconfirmed_bytes
    }

    /// Whether another request may follow the unconfirmed ones.
    pub(crate) fn has_room(&self) -> bool {
        self.unconfirmed_bytes < UNCONFIRMED_BYTES_MAX
    }

    /// Watches the changes below a prefix after a revision. [`Command::WatchPrefix`] must have been
    /// applied before.
    ///
    /// # Errors
    /// If changes are missing.
    ///
    /// [`Command::WatchPrefix`]: quorate_store::Command::WatchPrefix
    pub(crate) async fn watch(&mut self, prefix: Bytes, after: u64) -> Result<(), Compacted> {
        let queue = self.broker.queue.get().and_then(mpsc::WeakUnboundedSender::upgrade);
        let (reply, result) = oneshot::channel();
        let mailbox = Arc::clone(&self.mailbox);
        let sent = queue
            .map(|queue| queue.send(Item::Watch { prefix: prefix.clone(), after, mailbox, reply }));
        // Without a dispatcher there is no history.
        sent.and_then(Result::ok).ok_or(Compacted)?;
        result.await.unwrap_or(Err(Compacted))?;
        self.prefixes.insert(prefix);
        Ok(())
    }

    /// Whether the connection watches changes of keys.
    pub(crate) fn is_watching(&self) -> bool {
        !self.prefixes.is_empty()
    }

    /// The watched prefixes.
    pub(crate) fn prefixes(&self) -> &BTreeSet<Bytes> {
        &self.prefixes
    }

    /// The subscribed channels or patterns.
    pub(crate) fn names(&self, kind: Kind) -> &BTreeSet<Bytes> {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
        }
    }

    fn names_mut(&mut self, kind: Kind) -> &mut BTreeSet<Bytes> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
        }
    }

    /// The number of subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Takes the next messages, after those of the last call were sent.
    ///
    /// # Errors
    /// If the subscriber missed messages.
    pub(crate) fn take_messages(&self) -> Result<Vec<Delivery>, Disconnected> {
        self.mailbox.take(self.confirmed, &self.broker.mailbox_bytes)
    }

    /// Resolves when there may be a confirmation or messages to take.
    pub(crate) async fn has_messages(&self) {
        self.mailbox.has_messages.notified().await;
    }

    /// Resolves when the connection must be closed.
    pub(crate) async fn is_disconnected(&self) {
        self.mailbox.is_disconnected.notified().await;
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.unconfirmed.iter().for_each(|request| request.task.abort());
        self.broker.change(|registry| {
            self.channels.iter().for_each(|it| registry.remove(Kind::Channel, it, self.number));
            self.patterns.iter().for_each(|it| registry.remove(Kind::Pattern, it, self.number));
        });
        // Releases the memory.
        self.mailbox.disconnect(&self.broker.mailbox_bytes);
        let _ = self.take_messages();
    }
}
