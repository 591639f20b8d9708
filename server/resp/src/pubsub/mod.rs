//! Pub/sub. Delivers the state machine's events to this replica's clients.
//!
//! ```text
//! Publisher ---- queue ---> Dispatcher ---- mailboxes ---> Subscriber
//! (applies commands)        (one task)                     (one for each connection)
//! ```
//!
//! The thread that applies commands appends events to a queue and never waits. The [`Dispatcher`]
//! copies each event into its subscribers' mailboxes. All replicas apply the same log, so all
//! subscribers receive messages in the same order.
//!
//! A subscriber never misses a message while its connection stays open. If a mailbox or the queue
//! fills up, or the replica restores a checkpoint instead of applying the log, we disconnect the
//! subscribers that would miss messages.
//!
//! # Why messages go through the log
//!
//! In Redis Cluster, each node forwards messages directly to the others. That is faster, but
//! subscribers may see two publishers' messages in different orders, and a broken link or a
//! failover silently loses messages. In Quorate, `PUBLISH` is a log command that changes no state,
//! so messages are ordered with respect to writes. If a client writes a key and then publishes,
//! every receiver can read that key on its own replica. It also means that the replicas need no
//! second protocol between them.
//!
//! A replica replays its log after a restart, and a lagging replica applies it late, so a new
//! subscriber must not simply get whatever is applied next. We use a linearizable read to separate
//! old messages from the ones that a new subscription should receive (see `position.rs`).
//!
//! The cost is that a message needs a quorum and an fsync, just like a write. The number of
//! receivers is counted by the front end (see `reports.rs`).
//!
//! We could do without the queue by delivering messages on the thread that applies commands, but
//! then a channel with ten thousand subscribers would delay every write.

mod mailbox;
mod notifications;
mod position;
mod registry;
mod reports;
mod rounds;
mod subscriber;
mod waiters;

pub(crate) use mailbox::{Delivery, Message};
pub(crate) use notifications::Notifications;
pub use position::POSITION_QUERY;
pub use quorate_store::SubscriptionKind as Kind;
pub(crate) use rounds::{Request, Round};
pub(crate) use subscriber::Subscriber;
pub(crate) use waiters::{Competitors, Waiter};

use bytes::{Bytes, BytesMut};
use mailbox::MailboxBytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_machine::Observer;
use quorate_store::{Event, Recorded, Store};
use registry::Registry;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};

/// The maximum total size of the events queued for the dispatcher.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The minimum size of the queue and the mailboxes. It ensures that a message of the default
/// maximum value size gets through, however little memory the replica has.
const QUEUE_BYTES_MIN: usize = 16 << 20;
const MAILBOXES_BYTES_MIN: usize = 32 << 20;

/// Holds the subscriptions of all of this replica's clients.
#[derive(Debug, Default)]
pub struct Broker {
    registry: Mutex<Registry>,
    reports: reports::Reports,
    /// The bits of [`Notifications`].
    notifications: AtomicU16,
    waiters: Mutex<waiters::Waiters>,
    /// The number of waiters.
    blocked: AtomicUsize,
    /// Which kinds of events have subscribers.
    records_messages: AtomicBool,
    records_keys: AtomicBool,
    /// See [`Registry::match_steps_max`].
    match_steps: AtomicU64,
    /// See [`Broker::position`].
    position: AtomicU64,
    races: position::Races,
    queued_bytes: AtomicUsize,
    /// Whether the queue has an [`Item::Gap`].
    has_gap: AtomicBool,
    /// The size of all mailboxes.
    mailbox_bytes: MailboxBytes,
    /// Set while there is a [`Publisher`].
    queue: OnceLock<mpsc::WeakUnboundedSender<Item>>,
}

impl Broker {
    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }

    /// Modifies the registry, then updates which events need to be recorded.
    fn change<R>(&self, change: impl FnOnce(&mut Registry) -> R) -> R {
        let mut registry = self.registry();
        let result = change(&mut registry);
        self.records_messages.store(registry.has_subscriptions(), Ordering::Release);
        self.records_keys.store(registry.has_key_subscriptions(), Ordering::Release);
        self.match_steps.store(registry.match_steps_max(), Ordering::Relaxed);
        self.reports.wake.notify_one();
        result
    }

    pub(crate) fn notifications(&self) -> Notifications {
        Notifications(self.notifications.load(Ordering::Relaxed))
    }

    pub(crate) fn set_notifications(&self, notifications: Notifications) {
        self.notifications.store(notifications.0, Ordering::Relaxed);
    }

    /// An upper bound on the pattern-matching steps that [`Broker::receivers`] takes. A step takes
    /// about four nanoseconds, and most messages need far fewer steps than this.
    pub(crate) fn match_steps(&self) -> u64 {
        [&self.match_steps, &self.reports.match_steps]
            .map(|it| it.load(Ordering::Relaxed))
            .iter()
            .sum()
    }

    /// Disconnects all subscribers. Call this when they would otherwise miss events.
    pub fn disconnect_all(&self) {
        let queue = self.queue.get().and_then(mpsc::WeakUnboundedSender::upgrade);
        if let Some(queue) = queue.filter(|_| !self.has_gap.swap(true, Ordering::AcqRel)) {
            let _ = queue.send(Item::Gap);
        }
    }

    /// Sends a message to this replica's subscribers only, bypassing the log.
    pub(crate) fn announce(&self, channel: &'static str, message: String) {
        self.registry().deliver(
            self.position(),
            (Kind::Channel, &channel.into()),
            &message.into(),
            &self.mailbox_bytes,
        );
    }

    /// How many times a message to this channel would be delivered, across all replicas.
    pub fn receivers(&self, kind: Kind, channel: &[u8]) -> usize {
        if kind == Kind::Shard {
            return self.subscribers(kind, channel);
        }
        let has_subscribers = self.records_messages.load(Ordering::Acquire);
        let own = if has_subscribers { self.registry().receivers(channel) } else { 0 };
        own + self.reports.receivers(channel)
    }

    /// Returns the sorted channels or patterns that have subscribers on any replica and satisfy
    /// `is_wanted`. There can be half a million names, so we filter before copying and sorting.
    pub fn names(&self, kind: Kind, mut is_wanted: impl FnMut(&[u8]) -> bool) -> Vec<Bytes> {
        let (stored, own) = self.reports.of_others();
        let of_others = stored.names(kind, own).filter(|(name, _)| is_wanted(name));
        let mut names: Vec<_> = of_others.map(|(name, _)| Bytes::copy_from_slice(name)).collect();
        names.extend(self.registry().counts(kind).keys().filter(|it| is_wanted(it)).cloned());
        names.sort();
        names.dedup();
        names
    }

    /// The number of subscribers to a channel across all replicas, not counting pattern
    /// subscribers.
    pub fn subscribers(&self, kind: Kind, channel: &[u8]) -> usize {
        let own = self.registry().count(kind, channel);
        own + self.reports.subscribers(kind, channel)
    }

    /// The number of channels or patterns with subscribers at this replica.
    pub fn local_count(&self, kind: Kind) -> usize {
        self.registry().counts(kind).len()
    }
}

/// Yields to other tasks periodically while a task matches many channels against patterns. Tokio's
/// cooperative budget is not enough, because it counts messages, and one message can take anywhere
/// from nanoseconds to milliseconds.
#[derive(Debug, Default)]
pub(crate) struct MatchPace {
    steps: u64,
}

impl MatchPace {
    /// About 15 ms if the patterns use all the steps that they are allowed.
    const STEPS_MAX: u64 = 4_000_000;

    /// Accounts for an upcoming match of up to `steps` steps, and yields first if enough steps have
    /// accumulated.
    pub(crate) async fn add(&mut self, steps: u64) {
        self.steps += steps;
        if self.steps > Self::STEPS_MAX {
            self.steps = steps;
            tokio::task::yield_now().await;
        }
    }
}

#[derive(Debug)]
enum Item {
    /// The events of one command.
    Events { position: u64, bytes: usize, events: Vec<Event> },
    /// Marks a point where events were lost.
    Gap,
    /// Answered when all earlier items are handled.
    Flush(oneshot::Sender<()>),
}

/// The sending end of the event queue, used by the thread that applies commands.
#[derive(Debug)]
pub struct Publisher {
    broker: Arc<Broker>,
    queue: mpsc::UnboundedSender<Item>,
}

/// Creates both ends of the queue, with a new [`Broker`].
pub fn new(scale: crate::BufferScale) -> (Publisher, Dispatcher) {
    // The limits are constants. To give a replica with little memory smaller buffers, we start each
    // counter at the difference between the full size and the scaled size.
    let lacking = |full: usize, least| full - scale.of(full).max(least);
    let broker = Arc::<Broker>::default();
    broker.queued_bytes.store(lacking(QUEUE_BYTES_MAX, QUEUE_BYTES_MIN), Ordering::Relaxed);
    let mailbox_bytes = lacking(mailbox::MAILBOXES_BYTES_MAX, MAILBOXES_BYTES_MIN);
    broker.mailbox_bytes.store(mailbox_bytes, Ordering::Relaxed);
    broker.registry().name_bytes = lacking(registry::NAME_BYTES_MAX, 0);

    // Its length is limited by `QUEUE_BYTES_MAX`.
    let (sender, receiver) = mpsc::unbounded_channel();
    broker.queue.get_or_init(|| sender.downgrade());
    let publisher = Publisher { broker: Arc::clone(&broker), queue: sender };
    (publisher, Dispatcher { broker, queue: receiver, pace: MatchPace::default() })
}

impl Publisher {
    /// Returns the broker that holds the subscriptions.
    pub fn broker(&self) -> Arc<Broker> {
        Arc::clone(&self.broker)
    }

    /// Applies a command with `apply`, and queues the events that have subscribers.
    #[inline]
    pub fn observe<R>(&self, store: &mut Store, apply: impl FnOnce(&mut Store) -> R) -> R {
        self.before_change(store);
        let result = apply(store);
        self.after_change(store);
        result
    }

    fn publish(&self, events: Vec<Event>) {
        let bytes = events.iter().map(Event::bytes).sum();
        let queued_bytes = &self.broker.queued_bytes;
        // Only this thread adds to the queue.
        if queued_bytes.load(Ordering::Relaxed) + bytes > QUEUE_BYTES_MAX {
            return self.skip();
        }
        queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let position = self.broker.position();
        // Without a dispatcher there are no subscribers.
        let _ = self.queue.send(Item::Events { position, bytes, events });
    }

    /// Records a gap in the events, which disconnects all subscribers.
    pub fn skip(&self) {
        self.broker.disconnect_all();
    }
}

impl Observer for Publisher {
    fn before_change(&self, store: &mut Store) {
        // The dispatcher disconnects all subscribers and wakes all waiters when it reaches a gap.
        // Until then no event needs to be recorded.
        let is_complete = !self.broker.has_gap.load(Ordering::Acquire);
        store.record(Recorded {
            messages: is_complete && self.broker.records_messages.load(Ordering::Relaxed),
            keys: is_complete && self.broker.records_keys.load(Ordering::Relaxed),
            ready: is_complete && self.broker.blocked() > 0,
        });
    }

    fn after_change(&self, store: &mut Store) {
        self.broker.reports.update(store.subscriptions());
        if store.has_events() {
            match store.take_events() {
                Ok(events) => self.publish(events),
                Err(_) => self.skip(),
            }
        }
    }

    fn after_restore(&self) {
        self.skip();
    }

    fn query(&self, query: &[u8], reply: &mut BytesMut) -> bool {
        self.broker.query(query, reply)
    }
}

/// The receiving end of the event queue, which delivers events to subscribers.
#[derive(Debug)]
pub struct Dispatcher {
    broker: Arc<Broker>,
    queue: mpsc::UnboundedReceiver<Item>,
    pace: MatchPace,
}

impl Dispatcher {
    /// Delivers events until the [`Publisher`] is dropped.
    pub async fn run(mut self) {
        while let Some(item) = self.queue.recv().await {
            match item {
                Item::Events { position, bytes, events } => {
                    self.deliver(position, events).await;
                    self.broker.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                }
                Item::Gap => {
                    self.broker.has_gap.store(false, Ordering::Release);
                    self.broker.registry().disconnect_all(&self.broker.mailbox_bytes);
                    self.broker.waiters().wake_all();
                }
                Item::Flush(reached) => drop(reached.send(())),
            }
        }
    }

    async fn deliver(&mut self, position: u64, events: Vec<Event>) {
        let mailbox_bytes = &self.broker.mailbox_bytes;
        if events.iter().any(|event| matches!(event, Event::Message { .. } | Event::Key { .. })) {
            self.broker.note_publish();
        }

        // Connections also need the registry lock, so we hold it for only one event at a time.
        let registry = || self.broker.registry();
        for event in events {
            // One command can have many events, and other tasks share this thread.
            tokio::task::coop::consume_budget().await;
            if matches!(event, Event::Message { .. } | Event::Key { .. }) {
                self.pace.add(self.broker.match_steps.load(Ordering::Relaxed)).await;
            }
            match event {
                Event::Message { kind, channel, message } => {
                    registry().deliver(position, (kind, &channel), &message, mailbox_bytes);
                }
                Event::Key { name, database, key } => {
                    let selected = self.broker.notifications();
                    registry().notify(position, (name, database, key), selected, mailbox_bytes);
                }
                Event::Ready { database, key, count } => {
                    self.broker.waiters().wake(&(database, key), count)
                }
                Event::Flushed => self.broker.waiters().wake_groups(),
            }
        }
    }
}
