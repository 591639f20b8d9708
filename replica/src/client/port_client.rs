//! [`PortClient`], through which one connection of a client port reaches its replicas.

use crate::client::consistency::Consistency;
use crate::client::group::RemoteGroup;
use crate::client::handle::Handle;
use crate::client::mailbox::Mailbox;
use crate::client::operations::Operation;
use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::client::request::{Body, Queries, Request};
use crate::client::sessions::TableRead;
use crate::client::view::Reader;
use crate::state::guard::guard;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::{ReplyPayload, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Wake, Waker};
use std::time::Duration;

/// What became of a request, and the replica's applied slot at that point.
pub type PortOutcome = Result<(Slot, GroupOutcome), Failure>;

/// Takes a client's principal and a topic, and returns whether the client may subscribe to it.
#[derive(Clone)]
#[expect(clippy::type_complexity, reason = "this is the name for it")]
pub struct SubscriptionFilter(pub Arc<dyn Fn(Option<&str>, &str) -> bool + Send + Sync>);

impl std::fmt::Debug for SubscriptionFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SubscriptionFilter")
    }
}

/// What a connection finds in its queue. Each has the ID that the connection has chosen.
#[derive(Debug)]
pub enum Letter {
    /// The usual outcome of [`PortClient::propose_group`]. Short replies need no allocation.
    Applied(u64, Slot, ReplyPayload),
    /// Any other.
    Group(u64, PortOutcome),
    /// The outcome of [`PortClient::query`].
    Queries(u64, PortOutcome),
    /// The [`PortClient::waker`] was woken.
    Woken(u64),
}

/// Submits requests in batches, and collects their outcomes in one queue. Each request gets exactly
/// one outcome. Dropping the client abandons them all.
#[derive(Debug)]
pub struct PortClient {
    inbox: Arc<Inbox>,
    /// The requests for the next [`PortClient::submit`].
    unsent: Vec<Request>,
}

#[derive(Debug)]
struct Inbox {
    letters: Mailbox<Letter>,
    waker: Waker,
    principal: Option<Arc<str>>,
    is_closed: AtomicBool,
    /// The IDs of the cancelled queries that have no outcome yet.
    cancelled: Mutex<BTreeSet<u64>>,
    has_cancelled: AtomicBool,
}

impl Inbox {
    #[inline]
    fn post(&self, letter: Letter) {
        if self.letters.post(letter) {
            self.waker.wake_by_ref();
        }
    }
}

impl PortClient {
    /// Creates a client that wakes `waker` when its queue is no longer empty. Its queries see
    /// `principal` as their [caller's](crate::Context::principal).
    #[must_use]
    pub fn new(waker: Waker, principal: Option<&str>) -> Self {
        let (letters, is_closed, cancelled, has_cancelled) = Default::default();
        let principal = principal.map(Arc::from);
        let inbox =
            Arc::new(Inbox { letters, waker, principal, is_closed, cancelled, has_cancelled });
        Self { inbox, unsent: Vec::new() }
    }

    #[inline]
    pub(crate) fn reply(&self, id: u64, is_query: bool) -> PortReply {
        PortReply { inbox: Some(Arc::clone(&self.inbox)), id, is_query }
    }

    /// Adds one complete command group (a header and its commands, see
    /// [`quorate_consensus::batch`]). This is for clients that assign their own sequence numbers,
    /// so that they can continue their session on another replica. Such sessions are opened and
    /// closed by commands to the control session.
    ///
    /// The outcome follows when the replica has applied the group. A retry gets the original one.
    #[inline]
    pub fn propose_group(&mut self, replica: &Handle, id: u64, group: RemoteGroup) {
        let body = Body::Group { group, reply: self.reply(id, false) };
        replica.shared.stage(Request { terms: replica.terms, body }, &mut self.unsent);
    }

    /// Adds the queries of `count` different callers. The outcome has the replies to the first
    /// ones, at least one. [`Reason::QueryFailed`] only concerns the first query.
    #[inline]
    pub fn query(
        &mut self,
        replica: &Handle,
        id: u64,
        (count, items): (u32, Bytes),
        consistency: Consistency,
        timeout: Duration,
    ) {
        let reply = Reader::Port(self.reply(id, true));
        let queries = Queries { count, items, are_separate: true, reply };
        let body = Body::Read { queries, consistency };
        let terms = replica.terms.with_timeout(timeout);
        replica.shared.stage(Request { terms, body }, &mut self.unsent);
    }

    /// Asks which of `sessions`, each a u64, are not open at this replica. That needs no log entry,
    /// and has the same outcome as renewing them.
    pub fn check_sessions(&mut self, replica: &Handle, id: u64, sessions: Bytes) {
        let read = TableRead::Check { sessions, reply: self.reply(id, false) };
        let body = Body::Operation(Box::new(Operation::Sessions(read)));
        replica.shared.stage(Request { terms: replica.terms, body }, &mut self.unsent);
    }

    /// Whether the application lets this client subscribe to `topic`. A panic counts as a refusal.
    #[must_use]
    pub fn may_subscribe(&self, replica: &Handle, topic: &str) -> bool {
        let Some(SubscriptionFilter(allows)) = &replica.shared.subscription_filter else {
            return true;
        };
        guard(|| allows(self.inbox.principal.as_deref(), topic)).unwrap_or(false)
    }

    /// Passes the added requests to their `replica`. Call this before you add any for another.
    #[inline]
    pub fn submit(&mut self, replica: &Handle) {
        if !self.unsent.is_empty() {
            replica.shared.submit_all(&mut self.unsent);
        }
    }

    /// Spares the replica the queries with this ID, whose outcome must still be outstanding.
    pub fn cancel(&self, id: u64) {
        self.inbox.cancelled.lock().insert(id);
        self.inbox.has_cancelled.store(true, Relaxed);
    }

    /// Returns a waker that adds [`Letter::Woken`] to the queue.
    #[must_use]
    pub fn waker(&self, id: u64) -> Waker {
        Arc::new(Reminder(Arc::downgrade(&self.inbox), id)).into()
    }

    /// Whether the queue has anything.
    #[inline]
    #[must_use]
    pub fn has_letters(&self) -> bool {
        !self.inbox.letters.is_empty()
    }

    /// Takes what is in the queue, by swapping it with `empty`.
    #[inline]
    pub fn take(&self, empty: &mut Vec<Letter>) {
        self.inbox.letters.take(empty);
        if self.inbox.has_cancelled.load(Relaxed) {
            let mut cancelled = self.inbox.cancelled.lock();
            empty.retain(|it| !matches!(it, Letter::Queries(id, _) if cancelled.remove(id)));
            self.inbox.has_cancelled.store(!cancelled.is_empty(), Relaxed);
        }
    }
}

impl Drop for PortClient {
    fn drop(&mut self) {
        self.inbox.is_closed.store(true, Relaxed);
    }
}

struct Reminder(std::sync::Weak<Inbox>, u64);

impl Wake for Reminder {
    fn wake(self: Arc<Self>) {
        if let Some(inbox) = self.0.upgrade() {
            inbox.post(Letter::Woken(self.1));
        }
    }
}

/// The replica's end of a request. If it is dropped unused, the outcome is unknown.
#[derive(Debug)]
pub(crate) struct PortReply {
    inbox: Option<Arc<Inbox>>,
    id: u64,
    is_query: bool,
}

impl PortReply {
    #[inline]
    pub(crate) fn send(mut self, outcome: PortOutcome) {
        self.post(outcome);
    }

    #[inline]
    pub(crate) fn send_replies(mut self, slot: Slot, replies: ReplyPayload) {
        if let Some(inbox) = self.inbox.take() {
            inbox.post(Letter::Applied(self.id, slot, replies));
        }
    }

    #[inline]
    fn post(&mut self, outcome: PortOutcome) {
        let letter = if self.is_query { Letter::Queries } else { Letter::Group };
        if let Some(inbox) = self.inbox.take() {
            inbox.post(letter(self.id, outcome));
        }
    }

    #[inline]
    pub(crate) fn principal(&self) -> Option<&Arc<str>> {
        self.inbox.as_ref()?.principal.as_ref()
    }

    /// Whether nobody waits for the outcome.
    pub(crate) fn is_closed(&self) -> bool {
        self.inbox.as_ref().is_none_or(|inbox| {
            let may_be_cancelled = self.is_query && inbox.has_cancelled.load(Relaxed);
            inbox.is_closed.load(Relaxed)
                || may_be_cancelled && inbox.cancelled.lock().contains(&self.id)
        })
    }
}

impl Drop for PortReply {
    #[inline]
    fn drop(&mut self) {
        if self.inbox.is_some() {
            self.post(Err(Failure::Unknown(Reason::Stopped)));
        }
    }
}
