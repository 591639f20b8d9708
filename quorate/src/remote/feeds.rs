//! The client's side of subscriptions.
//!
//! The replica pushes one window of events, and the client only asks for the next one while its
//! subscriber keeps up. A slow subscriber therefore costs two windows of memory, and delays neither
//! the replies nor the other feeds on its connection.

use super::application::Identify;
use super::batch::Terms;
use super::calls::FEEDS_MAX;
use super::client::Client;
use super::pipeline::{Output, RETRY_AFTER};
use super::queue::Request;
use super::wire::{ClientMessage, Outcome, WINDOW_BYTES, window_bytes};
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use quorate_replica::Waiter;
use quorate_replica::{EventPage, EventSource, Failure, Position, Reason};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The events that have arrived, and that the subscriber has not taken yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pages: VecDeque<EventPage>,
    bytes: usize,
    /// What follows the pages.
    error: Option<Reason>,
    waker: Option<Waker>,
    /// Whether the subscriber has to ask for the next window.
    is_paused: bool,
}

type SharedInbox = Arc<Mutex<Inbox>>;

/// Changes an inbox, and wakes its subscriber.
fn deliver(inbox: &Mutex<Inbox>, change: impl FnOnce(&mut Inbox)) {
    let mut inbox = inbox.lock();
    change(&mut inbox);
    let waker = inbox.waker.take();
    drop(inbox);
    waker.into_iter().for_each(Waker::wake);
}

#[derive(Debug)]
pub(super) enum FeedRequest {
    Subscribe { topic: String, after: Position, terms: Terms, inbox: SharedInbox },
    Resume,
    Unsubscribe,
}

impl FeedRequest {
    pub(super) fn refuse(self, reason: Reason) {
        if let Self::Subscribe { inbox, .. } = self {
            deliver(&inbox, |inbox| inbox.error = Some(reason));
        }
    }
}

/// The subscriber's end.
#[derive(Debug)]
pub(super) struct RemoteSource {
    /// Keeps the client open.
    pub(super) client: Client,
    pub(super) key: u64,
    pub(super) inbox: SharedInbox,
    pub(super) waiter: Option<Waiter>,
}

impl RemoteSource {
    pub(super) fn fail(&self, reason: Reason) {
        self.inbox.lock().error = Some(reason);
    }

    fn take_page(&self, context: &Context<'_>) -> Poll<Result<EventPage, Failure>> {
        let mut inbox = self.inbox.lock();
        let Some(page) = inbox.pages.pop_front() else {
            if let Some(reason) = &inbox.error {
                return Poll::Ready(Err(Failure::Rejected(reason.clone())));
            }
            inbox.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        inbox.bytes -= window_bytes(&page);
        if inbox.is_paused && inbox.bytes < WINDOW_BYTES {
            inbox.is_paused = false;
            drop(inbox);
            self.client.push(Request::Feed(self.key, FeedRequest::Resume));
        }
        Poll::Ready(Ok(page))
    }
}

impl EventSource for RemoteSource {
    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<EventPage, Failure>> {
        let page = self.take_page(context);
        self.waiter.iter_mut().for_each(|waiter| waiter.set_asleep(page.is_pending()));
        page
    }
}

impl Drop for RemoteSource {
    fn drop(&mut self) {
        self.client.push(Request::Feed(self.key, FeedRequest::Unsubscribe));
    }
}

#[derive(Debug)]
struct Subscription {
    topic: String,
    /// The last event in the inbox.
    after: Position,
    application: Option<Identify>,
    inbox: SharedInbox,
    /// The message ID of the window that the replica is sending.
    flight: Option<u64>,
    /// A feed waits through any outage, but only once it has reached a replica. Until then it has a
    /// deadline, so that a wrong address or secret does not look like a quiet topic.
    deadline: Option<Nanos>,
}

/// The subscriptions of one client.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    /// By the key that their sources have.
    feeds: BTreeMap<u64, Subscription>,
    /// The key for each window in flight.
    flights: BTreeMap<u64, u64>,
    /// The feeds that need their next window.
    due: Vec<u64>,
    paused_until: Nanos,
    cancelled: Vec<u64>,
}

impl Feeds {
    pub(super) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether the replica is expected to send events as they come.
    pub(super) fn is_waiting(&self) -> bool {
        !self.flights.is_empty()
    }

    pub(super) fn owns(&self, id: u64) -> bool {
        self.flights.contains_key(&id)
    }

    pub(super) fn on_request(&mut self, key: u64, request: FeedRequest, now: Nanos) {
        match request {
            FeedRequest::Subscribe { topic, after, terms, inbox } => {
                let (application, deadline) = (terms.application, Some(now + terms.timeout));
                let feed =
                    Subscription { topic, after, application, inbox, flight: None, deadline };
                self.feeds.insert(key, feed);
                self.due.push(key);
                if self.feeds.len() > FEEDS_MAX {
                    let text = format!(
                        "a client can have {FEEDS_MAX} feeds; drop one, or use another client"
                    );
                    self.end(key, Reason::Remote(text));
                }
            }
            FeedRequest::Resume => self.due.push(key),
            FeedRequest::Unsubscribe => self.end(key, Reason::Stopped),
        }
    }

    /// Sends all that is due.
    pub(super) fn transmit(&mut self, output: &mut Output<'_>) {
        for id in self.cancelled.drain(..) {
            ClientMessage::Cancel { id }.encode(output.bytes);
        }
        if output.now < self.paused_until {
            return;
        }
        for key in self.due.drain(..) {
            let Some(feed) = self.feeds.get_mut(&key) else { continue };
            let (after, topic) = (feed.after, feed.topic.clone());
            let id = output.send(|id| ClientMessage::Subscribe { id, after, topic });
            (feed.flight, feed.deadline) = (Some(id), None);
            self.flights.insert(id, key);
        }
    }

    pub(super) fn on_events(&mut self, id: u64, page: EventPage) {
        let Some(feed) = self.flights.get(&id).and_then(|key| self.feeds.get_mut(key)) else {
            return;
        };
        feed.after = page.end(feed.after);
        deliver(&feed.inbox, |inbox| {
            inbox.bytes += window_bytes(&page);
            inbox.pages.push_back(page);
        });
    }

    /// Handles the end of a window. Returns the reason if another replica should be tried.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        let key = self.flights.remove(&id)?;
        self.on_window_ended(key);
        let (Failure::Rejected(reason) | Failure::Unknown(reason)) = outcome.err()?;
        let is_final = matches!(
            reason,
            Reason::EventsTrimmed { .. }
                | Reason::EventsUndone { .. }
                | Reason::ForeignPosition
                | Reason::Forbidden
                | Reason::ProtocolTooOld
                | Reason::ReplyDropped
        );
        if is_final {
            self.end(key, reason);
            return None;
        }
        self.paused_until = now + RETRY_AFTER;
        Some(reason)
    }

    fn on_window_ended(&mut self, key: u64) {
        let Some(feed) = self.feeds.get_mut(&key) else { return };
        feed.flight = None;
        let mut inbox = feed.inbox.lock();
        inbox.is_paused = inbox.bytes >= WINDOW_BYTES;
        self.due.extend((!inbox.is_paused).then_some(key));
    }

    pub(super) fn on_connection_lost(&mut self) {
        self.cancelled.clear();
        std::mem::take(&mut self.flights).into_values().for_each(|key| self.on_window_ended(key));
    }

    /// Fails the feeds that have not reached a replica in time.
    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        self.due.retain(|key| self.feeds.contains_key(key));
        let is_late = |key: &u64| self.feeds[key].deadline.is_some_and(|deadline| now >= deadline);
        let late: Vec<u64> = self.due.iter().copied().filter(is_late).collect();
        late.into_iter().for_each(|key| self.end(key, why.clone()));
    }

    /// Fails each feed for whose application `verdict` returns a reason.
    pub(super) fn end_where(
        &mut self,
        mut verdict: impl FnMut(Option<Identify>) -> Option<Reason>,
    ) {
        let feeds = self.feeds.iter();
        let ended: Vec<_> =
            feeds.filter_map(|(key, it)| Some((*key, verdict(it.application)?))).collect();
        ended.into_iter().for_each(|(key, reason)| self.end(key, reason));
    }

    fn end(&mut self, key: u64, reason: Reason) {
        let Some(feed) = self.feeds.remove(&key) else { return };
        if let Some(id) = feed.flight {
            self.flights.remove(&id);
            self.cancelled.push(id);
        }
        deliver(&feed.inbox, |inbox| inbox.error = Some(reason));
    }
}

impl Drop for Feeds {
    fn drop(&mut self) {
        self.end_where(|_| Some(Reason::Stopped));
    }
}
