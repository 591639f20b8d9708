//! Finds the position in the message order at which a subscription change takes effect.
//!
//! The position has to satisfy two requirements:
//!
//! 1. A message that was acknowledged before the request was sent must come before the position,
//!    even if a lagging replica applies it later. Such a message is delivered according to the
//!    subscriptions from before the change.
//! 2. Celery sends `SUBSCRIBE` and then, without waiting for the confirmation, reads its key over
//!    another connection. A message published after that read must come after the position. Redis
//!    guarantees this because it executes requests in the order they arrive.
//!
//! To meet both, we submit a linearizable read as soon as the request is parsed. Each of these
//! reads increments a counter, and each message is tagged with the counter's value at the time it
//! was applied.
//!
//! A later read can still overtake `SUBSCRIBE`, because connections run on several threads and the
//! runtime doesn't poll them in arrival order. We retry a read if that may have happened (see
//! [`Broker::has_overtaken`]). This is best effort: ruling out every case would require all
//! connections to share one thread.

use super::Broker;
use bytes::{Bytes, BytesMut};
use quorate_store::frame::{put_varint, take_bytes, take_varint};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::Instant;

/// The query that reads the current position. It is a single empty frame, which cannot be confused
/// with a store command.
pub const POSITION_QUERY: &[u8] = &[0];
/// How long after a message we keep expecting more.
const PUBLISH_TIME: Duration = Duration::from_secs(1);

/// State that a replica's connections share to detect races with new subscriptions.
#[derive(Debug, Default)]
pub(super) struct Races {
    /// The number of position reads submitted so far.
    starts: AtomicU64,
    /// When the first message was published, and how many milliseconds after that the latest one
    /// was.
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
    /// Answers [`POSITION_QUERY`], and returns `false` for any other query. A backend must call
    /// this before passing a query to the store, at a time when no command is being applied.
    #[inline]
    pub fn query(&self, query: &[u8], reply: &mut BytesMut) -> bool {
        if query.is_empty() {
            put_varint(reply, self.position.fetch_add(1, Ordering::AcqRel) + 1);
        }
        query.is_empty()
    }

    /// The position of messages that are applied now. A later read returns a higher position.
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    /// Records that a local client sent `PUBLISH`, or that a message from any replica is being
    /// delivered.
    pub(crate) fn note_publish(&self) {
        let first = self.races.first_publish.get_or_init(Instant::now);
        self.races.last_publish_ms.store(first.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Call this when a read starts, and pass the result to [`Broker::has_overtaken`] afterwards.
    pub(crate) fn starts(&self) -> u64 {
        self.races.starts.load(Ordering::Acquire)
    }

    /// If this is false, so is [`Self::has_overtaken`].
    #[inline]
    pub(crate) fn may_have_overtaken(&self, starts: u64) -> bool {
        self.races.is_publishing() || self.starts() != starts
    }

    /// Whether a read that just completed may have overtaken a `SUBSCRIBE` that arrived earlier.
    pub(crate) async fn has_overtaken(&self, starts: u64) -> bool {
        // The `SUBSCRIBE` may not even have been parsed yet, so yield to let the runtime poll its
        // sockets. That costs a system call or two thread switches, so we only do it while there
        // are messages that could be missed.
        if self.races.is_publishing() {
            let polled = async {
                yield_now().await;
                // The request has been parsed by now, but the task that submits its read may not
                // have run yet.
                yield_now().await;
            };
            let _ = tokio::spawn(polled).await;
        }
        self.starts() != starts
    }

    /// Performs a read and returns the position of the first message after it. `read` must answer
    /// one query linearizably.
    pub(super) async fn read_position<F: Future<Output = Option<Bytes>>>(
        &self,
        read: impl Fn(Bytes) -> F,
    ) -> Option<u64> {
        // The first poll submits our read, so any read that observes the new count is ordered after
        // it.
        let count = async { self.races.starts.fetch_add(1, Ordering::AcqRel) };
        let (replies, _) = tokio::join!(biased; read(POSITION_QUERY.into()), count);
        take_varint(&mut take_bytes(&mut &replies?[..])?)
    }
}
