//! The position in the order of messages at which subscriptions change.
//!
//! Two requirements enclose that position:
//!
//! 1. A message that was acknowledged before the request was sent precedes it, although a replica
//!    that lags applies it later. Only the old subscriptions receive it.
//! 2. Celery sends `SUBSCRIBE`, does not wait for the confirmation, and reads its key over another
//!    connection. A message that was published after that read must follow the position. In Redis
//!    it does, because requests are executed in the order of their arrival.
//!
//! So the request submits a linearizable read as soon as it is parsed. Each such read advances a
//! counter, and each message carries the value at the time when it was applied.
//!
//! A later read can still overtake `SUBSCRIBE`: connections run on several threads, and the runtime
//! does not poll them in the order of arrival. Such a read is repeated ([`Broker::has_overtaken`]).
//! That is best effort. To exclude every case, all connections would have to share one thread.

use super::Broker;
use bytes::{Bytes, BytesMut};
use quorate_store::frame::{put_varint, take_bytes, take_varint};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::Instant;

/// The read of a position: one frame without content. No command of the store is empty.
pub const POSITION_QUERY: &[u8] = &[0];
/// For how long after a message further ones are expected.
const PUBLISH_TIME: Duration = Duration::from_secs(1);

/// What the connections of a replica share to detect a race with a new subscription.
#[derive(Debug, Default)]
pub(super) struct Races {
    /// The number of reads of a position that were submitted.
    starts: AtomicU64,
    /// The time of the first message, and that of the latest one in milliseconds after it.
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

impl Broker {
    /// Answers the query in [`POSITION_QUERY`], and returns `false` for all others. A backend calls
    /// this before the store's query, while no command is applied.
    #[inline]
    pub fn query(&self, query: &[u8], reply: &mut BytesMut) -> bool {
        if query.is_empty() {
            put_varint(reply, self.position.fetch_add(1, Ordering::AcqRel) + 1);
        }
        query.is_empty()
    }

    /// The position of the messages that are applied now. A later read returns a higher one.
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    /// A client of this replica has sent `PUBLISH`, or a message of any origin is delivered.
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

    /// The position of the first message after a read. `read` answers one query linearizably.
    pub(super) async fn read_position<F: Future<Output = Option<Bytes>>>(
        &self,
        read: impl Fn(Bytes) -> F,
    ) -> Option<u64> {
        // The first poll submits the read. A read that observes the new count follows it.
        let count = async { self.races.starts.fetch_add(1, Ordering::AcqRel) };
        let (replies, _) = tokio::join!(biased; read(POSITION_QUERY.into()), count);
        take_varint(&mut take_bytes(&mut &replies?[..])?)
    }
}
