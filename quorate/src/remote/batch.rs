//! [`Batch`], the commands or queries of several callers, and the [`Quota`] that they count toward.

use super::application::Identify;
use bytes::{Bytes, BytesMut};
use parking_lot::{Condvar, Mutex};
use quorate_consensus::batch::{put_item, take_item};
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Completer, Failure, Pending, Reason, Responder, Ticket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Limits on the outstanding requests of a client, and on those of each of its named sessions.
const REQUESTS_MAX: u64 = 32_768;
const REQUEST_BYTES_MAX: u64 = 64 << 20;
/// The number of requests and their size share one word, so that one operation updates both.
const BYTES_BITS: u32 = 40;

/// Limits on a batch. A larger request is a batch of its own.
pub(super) const BATCH_REQUESTS_MAX: u32 = 1024;
const BATCH_BYTES_MAX: usize = 64 << 10;

/// Counts outstanding requests.
#[derive(Debug, Default)]
pub(super) struct Quota {
    used: AtomicU64,
    waiting: Mutex<Vec<Responder<()>>>,
    on_room: Condvar,
}

fn usage(requests: u32, bytes: usize) -> u64 {
    (u64::from(requests) << BYTES_BITS) + bytes as u64
}

fn has_room(used: u64, bytes: usize) -> bool {
    used >> BYTES_BITS < REQUESTS_MAX
        && used % (1 << BYTES_BITS) + bytes as u64 <= REQUEST_BYTES_MAX
}

impl Quota {
    /// Whether a request of `bytes` fits.
    #[inline]
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        has_room(self.used.load(SeqCst), bytes)
    }

    /// The number of outstanding requests.
    #[inline]
    pub(super) fn requests(&self) -> u64 {
        self.used.load(SeqCst) >> BYTES_BITS
    }

    /// Resolves when there is room for another request.
    pub(super) fn room(&self) -> Pending<()> {
        if !self.has_room(0) {
            // A release that makes room takes this lock afterwards.
            let mut waiting = self.waiting.lock();
            if !self.has_room(0) {
                let (responder, pending) = Responder::of_value();
                waiting.retain(|responder| !responder.is_closed());
                waiting.push(responder);
                return pending;
            }
        }
        Pending::known(Ok(()))
    }

    /// Like waiting for [`Quota::room`], but also works inside an async runtime.
    pub(super) fn wait_for_room(&self) {
        self.on_room.wait_while(&mut self.waiting.lock(), |_| !self.has_room(0));
    }

    fn release(&self, requests: u32, bytes: usize) {
        let before = self.used.fetch_sub(usage(requests, bytes), SeqCst);
        if !has_room(before, 0) && has_room(before - usage(requests, bytes), 0) {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            self.on_room.notify_all();
            waiting.into_iter().for_each(|responder| responder.send(Ok(())));
        }
    }
}

/// What the requests of a batch have in common, apart from where they go.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(super) timeout: Nanos,
    /// Whether the caller has chosen the timeout with `with_timeout`.
    pub(super) is_explicit: bool,
    /// The application that the requests are encoded for, if the caller knows it.
    pub(super) application: Option<Identify>,
}

impl PartialEq for Terms {
    fn eq(&self, other: &Self) -> bool {
        let fields = |it: &Self| (it.timeout, it.is_explicit, it.application.map(|it| it as usize));
        fields(self) == fields(other)
    }
}

/// Requests with one caller each, which share one completion.
#[derive(Debug)]
pub(super) struct Batch {
    /// The commands or queries, each prefixed with its length. A read barrier has none.
    pub(super) items: BytesMut,
    pub(super) terms: Terms,
    /// Set when the batch leaves the queue, so that not every caller has to read the clock.
    pub(super) deadline: Nanos,
    callers: Completer,
    quota: Arc<Quota>,
}

impl Batch {
    pub(super) fn new(terms: Terms, quota: &Arc<Quota>, capacity: usize) -> Self {
        let (items, callers) = (BytesMut::with_capacity(capacity), Completer::default());
        Self { items, terms, deadline: Nanos(0), callers, quota: Arc::clone(quota) }
    }

    /// The number of requests.
    #[inline]
    pub(super) fn count(&self) -> u32 {
        self.callers.callers()
    }

    #[inline]
    pub(super) fn can_take(&self, terms: &Terms, content: &[u8]) -> bool {
        self.terms == *terms
            && self.count() < BATCH_REQUESTS_MAX
            && (1..=BATCH_BYTES_MAX.saturating_sub(content.len())).contains(&self.items.len())
    }

    /// Adds a request. `None` makes an empty batch a read barrier, or one that only fails.
    #[inline(always)]
    pub(super) fn add(&mut self, content: Option<&[u8]>) -> Ticket {
        let before = self.items.len();
        if let Some(content) = content {
            put_item(&mut self.items, content);
        }
        self.quota.used.fetch_add(usage(1, self.items.len() - before), SeqCst);
        self.callers.add_caller()
    }

    /// Whether all callers have dropped their [`Pending`].
    pub(super) fn is_abandoned(&self) -> bool {
        self.callers.gone() == self.count()
    }

    /// Whether any has.
    pub(super) fn is_partly_abandoned(&self) -> bool {
        self.callers.gone() > 0
    }

    /// Removes the first `count` requests, which must not be all, and returns them.
    pub(super) fn split_to(&mut self, count: u32) -> Self {
        let items = self.items.split_to(length_of(&self.items, count));
        let (callers, quota) = (self.callers.split_to(count), Arc::clone(&self.quota));
        Self { items, callers, quota, ..*self }
    }

    /// Completes the requests with one item each.
    pub(super) fn reply(self, replies: Bytes, slot: Slot) {
        // Release the quota first, because a caller may send its next request immediately.
        self.quota.release(self.count(), self.items.len());
        drop(self.callers.reply(replies, slot));
    }

    pub(super) fn fail(self, failure: Failure) {
        self.quota.release(self.count(), self.items.len());
        self.callers.fail(failure);
    }

    pub(super) fn reject(self, reason: Reason) {
        self.fail(Failure::Rejected(reason));
    }
}

/// The size of the first `count` items.
pub(super) fn length_of(items: &[u8], count: u32) -> usize {
    let mut rest = items;
    (0..count).for_each(|_| _ = take_item(&mut rest));
    items.len() - rest.len()
}

/// The number of items.
pub(super) fn count_of(mut items: &[u8]) -> u32 {
    std::iter::from_fn(|| take_item(&mut items)).count() as u32
}
