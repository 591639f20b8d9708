//! The point in the order of messages at which a subscription starts.
//!
//! Two requirements enclose that point:
//!
//! 1. A message that was acknowledged before `SUBSCRIBE` was sent is not delivered, although a
//!    replica that lags applies it later.
//! 2. Celery sends `SUBSCRIBE`, does not wait for the confirmation, and reads its key over another
//!    connection. A message that was published after that read must be delivered. Redis does so
//!    because it executes requests in the order of their arrival.
//!
//! The subscription is therefore registered when its request is parsed, and a linearizable read is
//! submitted. The state that this read observes is the start. Messages that were collected before
//! it are dropped.
//!
//! A later read can still overtake `SUBSCRIBE`: connections run on several threads, and the runtime
//! does not poll them in the order of arrival. Such a read is repeated ([`Broker::has_overtaken`]).
//! That is best effort. To exclude every case, all connections would have to share one thread.

use super::Broker;
use super::registry::Kind;
use bytes::{Bytes, BytesMut};
use quorate_store::frame::{put_varint, take_bytes, take_varint};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::task::yield_now;

/// One frame without content. No command of the store is empty.
const POSITION_QUERY: Bytes = Bytes::from_static(&[0]);
/// The first group of a subscription that has not started, or has ended.
const NEVER: u64 = u64::MAX;
/// How long a `PUBLISH` is assumed to be in progress.
const PUBLISH_TIME: Duration = Duration::from_secs(1);

/// What the connections of a replica share to detect a race with a new subscription.
#[derive(Debug, Default)]
pub(super) struct Races {
    /// The number of reads that subscriptions have submitted.
    starts: AtomicU64,
    /// The time of the first `PUBLISH`, and that of the latest one in milliseconds after it.
    first_publish: OnceLock<Instant>,
    last_publish_ms: AtomicU64,
}

impl Races {
    fn is_publishing(&self) -> bool {
        self.first_publish.get().is_some_and(|first| {
            let last = Duration::from_millis(self.last_publish_ms.load(Ordering::Relaxed));
            first.elapsed() < last + PUBLISH_TIME
        })
    }
}

/// Which messages a subscription receives. Its messages refer to this while they wait.
#[derive(Debug)]
pub(crate) struct Start {
    /// The number of the request within its connection. Messages wait for its confirmation.
    pub(super) request: u64,
    /// The first group of events. It changes only under the lock of the registry.
    group: AtomicU64,
}

impl Start {
    pub(super) fn new(request: u64) -> Arc<Self> {
        Arc::new(Self { request, group: AtomicU64::new(NEVER) })
    }

    pub(super) fn is_active(&self) -> bool {
        self.group.load(Ordering::Acquire) != NEVER
    }

    pub(super) fn includes(&self, group: u64) -> bool {
        self.group.load(Ordering::Acquire) <= group
    }

    pub(super) fn begin(&self, group: u64) {
        self.group.store(group, Ordering::Release);
    }

    pub(super) fn end(&self) {
        self.group.store(NEVER, Ordering::Release);
    }
}

/// A subscription that is registered, and has not started.
#[derive(Clone, Debug)]
pub(super) struct Starting {
    pub(super) kind: Kind,
    pub(super) name: Bytes,
    pub(super) start: Arc<Start>,
}

impl Broker {
    /// Answers the query with which subscriptions start, and returns `false` for all others. A
    /// backend calls this in place of the store's query, while no command is applied.
    #[inline]
    pub fn query(&self, query: &[u8], reply: &mut BytesMut) -> bool {
        if query.is_empty() {
            put_varint(reply, self.groups.load(Ordering::Acquire));
        }
        query.is_empty()
    }

    /// A client of this replica has sent `PUBLISH`.
    pub(crate) fn note_publish(&self) {
        let first = self.races.first_publish.get_or_init(Instant::now);
        self.races.last_publish_ms.store(first.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// The argument of [`Broker::has_overtaken`] for a read that begins now.
    pub(crate) fn starts(&self) -> u64 {
        self.races.starts.load(Ordering::Acquire)
    }

    /// Whether a read that has just been answered may precede a `SUBSCRIBE` that arrived earlier.
    pub(crate) async fn has_overtaken(&self, starts: u64) -> bool {
        // That request may not even be parsed. A task that yields continues after the runtime has
        // polled its sockets. This costs a system call or two thread switches, so it is done only
        // while there are messages to miss.
        if self.races.is_publishing() {
            let polled = async {
                yield_now().await;
                // The request is parsed now. The task that submits its read may not have run.
                yield_now().await;
            };
            let _ = tokio::spawn(polled).await;
        }
        self.starts() != starts
    }

    /// Starts subscriptions of `subscriber`. `read` answers one framed query linearizably.
    pub(super) async fn start<F: Future<Output = Result<Bytes, String>>>(
        &self,
        subscriber: u64,
        subscriptions: &[Starting],
        read: impl Fn(Bytes) -> F,
    ) -> Result<(), String> {
        loop {
            let gaps = self.registry().gaps;
            // The first poll submits the read. A read that observes the new count follows it.
            let count = async { self.races.starts.fetch_add(1, Ordering::AcqRel) };
            let (replies, _) = tokio::join!(biased; read(POSITION_QUERY), count);
            let group = take_bytes(&mut &replies?[..])
                .and_then(|mut reply| take_varint(&mut reply))
                .ok_or("ERR the state machine did not answer the read of a subscription")?;

            // After a gap, messages behind that group may be missing.
            if self.change(|registry| registry.start(subscriber, subscriptions, group, gaps)) {
                return Ok(());
            }
        }
    }
}
