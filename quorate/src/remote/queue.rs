//! [`Queue`], through which callers reach their client's state.
//!
//! As with a `Handle`, the newest batch is *open*: a request with the same terms is written behind
//! it and joins it. There is no timer, so a lone request never waits, and batches grow with the
//! load.

use super::batch::{Batch, Quota, Terms};
use super::feeds::FeedRequest;
use super::named_session::NamedRequest;
use parking_lot::{Condvar, Mutex};
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Consistency, Failure, Pending, Reason, Responder, Ticket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How many of the newest requests are searched for an open batch. Callers often alternate between
/// a few kinds, such as commands and queries.
const OPEN_BATCHES_MAX: usize = 4;

/// Where a batch goes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Lane {
    Commands,
    /// The commands of the named session with this key.
    Session(u64),
    Queries(Consistency),
}

#[derive(Debug)]
pub(super) enum Request {
    Batch(Lane, Batch),
    Named(u64, NamedRequest),
    Feed(u64, FeedRequest),
    /// The time for which to try to end the sessions, unless their timeout is shorter.
    Close(Nanos),
    /// The client is used for its shards, so it only needs a connection while it has requests.
    Rest,
}

/// How many commands and queries are queued, and how many were taken last time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) requests: u32,
    pub(super) previous: u32,
}

/// What a client's callers share with its state. Whoever adds to it sees to it that it is taken.
#[derive(Debug, Default)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    on_closed: Condvar,
    /// The last key of a named session or a feed.
    last_key: AtomicU64,
    applied_slot: AtomicU64,
    /// See [`super::Client::transport`].
    pub(super) transport: Mutex<Option<&'static str>>,
    /// See [`super::Client::last_error`].
    pub(super) last_error: Mutex<Option<Reason>>,
}

#[derive(Debug, Default)]
struct Inner {
    requests: Vec<Request>,
    backlog: Backlog,
    is_closing: bool,
    closers: Vec<Responder<()>>,
    /// The result of closing, once no command is outstanding.
    closed: Option<Result<(), Failure>>,
}

impl Queue {
    pub(super) fn new_key(&self) -> u64 {
        self.last_key.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn applied_slot(&self) -> Slot {
        Slot(self.applied_slot.load(Ordering::Acquire))
    }

    pub(super) fn on_slot(&self, slot: Slot) {
        self.applied_slot.fetch_max(slot.0, Ordering::Release);
    }

    /// Adds a command or a query to an open batch, or starts one.
    #[inline(always)]
    pub(super) fn add(
        &self,
        lane: Lane,
        terms: &Terms,
        quota: &Arc<Quota>,
        content: Option<&[u8]>,
    ) -> (Ticket, Backlog) {
        let mut inner = self.inner.lock();
        let Some(open) = content.and_then(|content| inner.open_batch(lane, terms, content)) else {
            // A large request is copied without the lock.
            drop(inner);
            return self.start_batch(lane, terms, quota, content);
        };
        let ticket = open.add(content);
        inner.backlog.requests += 1;
        (ticket, inner.backlog)
    }

    #[inline(never)]
    fn start_batch(
        &self,
        lane: Lane,
        terms: &Terms,
        quota: &Arc<Quota>,
        content: Option<&[u8]>,
    ) -> (Ticket, Backlog) {
        let mut batch = Batch::new(*terms, quota, content.map_or(0, |it| it.len() + 256));
        let ticket = batch.add(content);
        let mut inner = self.inner.lock();
        if inner.is_closing {
            drop(inner);
            batch.reject(Reason::Stopped);
            return (ticket, Backlog::default());
        }
        inner.requests.push(Request::Batch(lane, batch));
        inner.backlog.requests += 1;
        (ticket, inner.backlog)
    }

    /// Queues a request, or refuses it if the client is closed.
    pub(super) fn push(&self, request: Request) {
        let mut inner = self.inner.lock();
        if !inner.is_closing {
            return inner.requests.push(request);
        }
        drop(inner);
        match request {
            Request::Batch(_, batch) => batch.reject(Reason::Stopped),
            Request::Named(_, request) => request.refuse(Reason::Stopped),
            Request::Feed(_, request) => request.refuse(Reason::Stopped),
            Request::Close(_) | Request::Rest => {}
        }
    }

    /// Takes all requests by swapping them with `empty`.
    pub(super) fn take(&self, empty: &mut Vec<Request>) {
        let mut inner = self.inner.lock();
        std::mem::swap(&mut inner.requests, empty);
        if inner.backlog.requests > 0 {
            inner.backlog = Backlog { requests: 0, previous: inner.backlog.requests };
        }
    }

    pub(super) fn is_closing(&self) -> bool {
        self.inner.lock().is_closing
    }

    /// Takes no more requests. Resolves when no command is outstanding.
    pub(super) fn close(&self, timeout_max: Nanos) -> Pending<()> {
        let mut inner = self.inner.lock();
        if let Some(result) = &inner.closed {
            return Pending::known(result.clone());
        }
        let (responder, pending) = Responder::of_value();
        inner.closers.push(responder);
        if !std::mem::replace(&mut inner.is_closing, true) {
            inner.requests.push(Request::Close(timeout_max));
        }
        pending
    }

    /// Like waiting for [`Queue::close`], but also works inside an async runtime.
    pub(super) fn wait_until_closed(&self) {
        self.on_closed.wait_while(&mut self.inner.lock(), |inner| inner.closed.is_none());
    }

    /// Ends all waiting for the close. Only the first call counts.
    pub(super) fn on_closed(&self, result: Result<(), Failure>) {
        let mut inner = self.inner.lock();
        inner.is_closing = true;
        let result = inner.closed.get_or_insert(result).clone();
        let left = (std::mem::take(&mut inner.closers), std::mem::take(&mut inner.requests));
        drop(inner);
        self.on_closed.notify_all();
        left.0.into_iter().for_each(|closer| closer.send(result.clone()));
        left.1.into_iter().for_each(|request| self.push(request));
    }
}

impl Inner {
    /// The newest batch of `lane`, if `content` can join it without overtaking a request that it
    /// has to follow.
    #[inline]
    fn open_batch(&mut self, lane: Lane, terms: &Terms, content: &[u8]) -> Option<&mut Batch> {
        for request in self.requests.iter_mut().rev().take(OPEN_BATCHES_MAX) {
            match request {
                Request::Batch(its, batch) if *its == lane => {
                    return batch.can_take(terms, content).then_some(batch);
                }
                Request::Batch(..) | Request::Feed(..) | Request::Rest => {}
                Request::Named(..) | Request::Close(_) => return None,
            }
        }
        None
    }
}
