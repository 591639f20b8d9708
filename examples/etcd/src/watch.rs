//! Watches. Each gRPC stream subscribes to the revisions that the store emits, and passes their
//! events on to its watchers.
//!
//! The library retains events by size, but etcd keeps them until a client compacts them. A stream
//! therefore reads the store's history from a view when a watcher starts in the past, and when its
//! subscription cannot deliver the next revision. It also takes a view for each request, and once a
//! second for progress notifications.
//!
//! A watcher is just a revision number, so we never queue events for it, and a slow client can't
//! delay commands or other clients. If we can't get a view (for example while the replica is
//! restoring a checkpoint), we close the gRPC stream, and the client resumes from its last
//! revision.

use crate::Result;
use crate::events::REVISIONS;
use crate::proto::event::EventType;
use crate::proto::watch_create_request::FilterType;
use crate::proto::watch_request::RequestUnion;
use crate::proto::*;
use crate::service::{Service, status_of};
use crate::store::{KeyRange, Store, key_range};
use prost::Message;
use quorate::events::Feed;
use quorate::status::Availability;
use quorate::{Consistency, Failure, Handle, Position, Reason, View};
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Status, Streaming};

/// Once a response reaches this size, or we have examined this many changes, we finish the current
/// revision and send it.
const RESPONSE_BYTES: usize = 1 << 20;
const RESPONSE_CHANGES: usize = 1_000;
/// We close a gRPC stream whose client reads nothing for this long, because the stream keeps a view
/// in memory.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The `progress_notify` interval. This is the value that kubeadm configures.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How often we check for a leader, and for progress notifications that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The watch ID in responses that are meant for all of a stream's watchers, or for a watcher that
/// couldn't be created.
const NO_ID: i64 = -1;

struct Watcher {
    request: WatchCreateRequest,
    range: KeyRange,
    /// The next revision to examine for this watcher.
    next: i64,
    last_response: Instant,
}

/// The watchers of one gRPC stream.
struct Stream {
    service: Service,
    out: mpsc::Sender<Result<WatchResponse>>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// Whether the client wants an error when this member is cut off from the cluster.
    requires_leader: bool,
    is_progress_requested: bool,
}

pub(crate) fn open(
    service: Service,
    request: Request<Streaming<WatchRequest>>,
) -> BoxStream<WatchResponse> {
    let (out, responses) = mpsc::channel(4);
    let mut stream = Stream {
        service,
        out,
        watchers: BTreeMap::new(),
        next_id: 0,
        requires_leader: request.metadata().get("hasleader").is_some_and(|it| it == "true"),
        is_progress_requested: false,
    };
    tokio::spawn(async move {
        if let Err(error) = stream.serve(request.into_inner()).await {
            let _ = stream.out.send(Err(error)).await;
        }
    });
    Box::pin(ReceiverStream::new(responses))
}

impl Stream {
    async fn serve(&mut self, requests: Streaming<WatchRequest>) -> Result<()> {
        // A client may close its sending side and keep reading events.
        let mut requests = requests.fuse();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let replica = self.service.replica.clone();

        let mut request = None;
        loop {
            if self.requires_leader && replica.availability() == Availability::Unavailable {
                return Err(status_of(Failure::Rejected(Reason::NoLeader)));
            }
            let View { state, slot, .. } = self.service.view(Consistency::Stale).await?;
            if let Some(request) = request.take() {
                self.on_request(request, &state).await?;
            }
            self.send_history(&state).await?;
            let mut revision = state.revision;
            let is_behind = self.watchers.values().any(|it| it.next <= revision);
            drop(state);

            let mut feed = replica.subscribe_to(REVISIONS, Position::after(slot));
            loop {
                let events = tokio::select! {
                    events = next_events(&replica, &mut feed, revision + 1), if !is_behind => events,
                    Some(next) = requests.next() => {
                        request = next?.request_union;
                        break;
                    }
                    () = std::future::ready(()), if is_behind => break,
                    _ = checks.tick() => break,
                    () = self.out.closed() => return Ok(()),
                };
                let Some(events) = events else { break };
                revision += 1;
                self.send_revision(revision, &events).await?;
            }
        }
    }

    async fn send(&self, response: WatchResponse, revision: i64) -> Result<()> {
        let response = WatchResponse { header: self.service.header(revision), ..response };
        let sent = self.out.send_timeout(Ok(response), SEND_TIMEOUT).await;
        sent.map_err(|_| Status::unavailable("the client has stopped reading this watch"))
    }

    async fn on_request(&mut self, request: RequestUnion, store: &Store) -> Result<()> {
        let mut response = WatchResponse::default();
        match request {
            RequestUnion::CreateRequest(request) => {
                let created = self.create(request, store);
                response.created = true;
                response.watch_id = created.unwrap_or(NO_ID);
                response.canceled = created.is_err();
                response.cancel_reason = created.err().unwrap_or_default().into();
            }
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id }) => {
                if self.watchers.remove(&watch_id).is_none() {
                    return Ok(());
                }
                response.watch_id = watch_id;
                response.canceled = true;
            }
            RequestUnion::ProgressRequest(_) => {
                self.is_progress_requested = !self.watchers.is_empty();
                return Ok(());
            }
        }
        self.send(response, store.revision).await
    }

    /// Creates a watcher and returns its ID, or the reason why it was rejected.
    fn create(
        &mut self,
        request: WatchCreateRequest,
        store: &Store,
    ) -> std::result::Result<i64, &'static str> {
        let range = key_range(&request.key, &request.range_end);
        if !range.contains(&request.key) {
            return Err("mvcc: watcher range is empty");
        }
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or(NO_ID);
            self.next_id = id + 1;
        } else if self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }

        let next =
            if request.start_revision == 0 { store.revision + 1 } else { request.start_revision };
        self.watchers.insert(id, Watcher { request, range, next, last_response: Instant::now() });
        Ok(id)
    }

    /// Sends at most one response to each watcher, so that a lagging watcher doesn't delay the
    /// others.
    async fn send_history(&mut self, store: &Store) -> Result<()> {
        self.respond(store.revision, |watcher| watcher.next_response(store)).await
    }

    /// Sends the events of a new revision. No watcher may be behind it.
    async fn send_revision(&mut self, revision: i64, events: &[Event]) -> Result<()> {
        self.respond(revision, |watcher| {
            if watcher.next > revision {
                return None;
            }
            watcher.next = revision + 1;
            let events: Vec<_> = events.iter().filter_map(|it| watcher.filter(it)).collect();
            (!events.is_empty()).then(|| WatchResponse { events, ..Default::default() })
        })
        .await
    }

    /// Sends each watcher its `response`, if it has one. `revision` is the newest that we know.
    async fn respond(
        &mut self,
        revision: i64,
        response: impl Fn(&mut Watcher) -> Option<WatchResponse>,
    ) -> Result<()> {
        let mut watchers = std::mem::take(&mut self.watchers);
        let mut canceled = Vec::new();
        for (&watch_id, watcher) in &mut watchers {
            if let Some(response) = response(watcher) {
                watcher.last_response = Instant::now();
                canceled.extend(response.canceled.then_some(watch_id));
                self.send(WatchResponse { watch_id, ..response }, revision).await?;
            }
            tokio::task::coop::consume_budget().await;
        }
        watchers.retain(|id, _| canceled.binary_search(id).is_err());
        self.watchers = watchers;

        if self.is_progress_requested && self.watchers.values().all(|it| it.is_at(revision)) {
            self.is_progress_requested = false;
            self.send(WatchResponse { watch_id: NO_ID, ..Default::default() }, revision).await?;
        }
        Ok(())
    }
}

/// Waits for the events of `revision`. Returns `None` if only the history has them.
async fn next_events(replica: &Handle, feed: &mut Feed, revision: i64) -> Option<Vec<Event>> {
    let Ok(event) = feed.next().await else {
        // The events were trimmed, or the cluster's protocol has none yet. A member that is cut off
        // keeps the stream open, as etcd does.
        if replica.applied_after(feed.position().slot()).await.is_err() {
            std::future::pending::<()>().await;
        }
        return None;
    };
    let WatchResponse { header, events, .. } = WatchResponse::decode(event.payload).ok()?;
    (header?.revision == revision && !events.is_empty()).then_some(events)
}

impl Watcher {
    /// Whether it is safe to send a progress notification. A client resumes after the reported
    /// revision, so it would miss events if the watcher were lagging, and see duplicates if this
    /// replica were lagging.
    fn is_at(&self, revision: i64) -> bool {
        self.next == revision + 1
    }

    fn next_response(&mut self, store: &Store) -> Option<WatchResponse> {
        if self.next < store.compacted {
            let compact_revision = store.compacted;
            return Some(WatchResponse { canceled: true, compact_revision, ..Default::default() });
        }
        let events = if self.next <= store.revision { self.take_events(store) } else { Vec::new() };
        let is_progress_due = self.request.progress_notify
            && self.is_at(store.revision)
            && self.last_response.elapsed() >= PROGRESS_INTERVAL;
        (is_progress_due || !events.is_empty())
            .then(|| WatchResponse { events, ..Default::default() })
    }

    fn take_events(&mut self, store: &Store) -> Vec<Event> {
        let mut events = Vec::new();
        let mut bytes = 0;
        for (examined, change) in store.changes_from(self.next).enumerate() {
            // Clients resume by revision, so we must never split a revision across responses.
            let begins_revision = change.new.mod_revision >= self.next;
            if begins_revision && (examined >= RESPONSE_CHANGES || bytes >= RESPONSE_BYTES) {
                return events;
            }
            self.next = change.new.mod_revision + 1;
            if self.range.contains(&change.new.key)
                && let Some(event) = self.filter(&store.event(change))
            {
                bytes += event.encoded_len();
                events.push(event);
            }
        }
        self.next = store.revision + 1;
        events
    }

    /// Returns as much of `event` as this watcher has asked for.
    fn filter(&self, event: &Event) -> Option<Event> {
        let filter = match event.r#type() {
            EventType::Delete => FilterType::Nodelete,
            EventType::Put => FilterType::Noput,
        };
        let is_wanted = self.range.contains(&event.kv.as_ref()?.key)
            && self.request.filters().all(|it| it != filter);
        is_wanted.then(|| Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.as_ref().filter(|_| self.request.prev_kv).cloned(),
        })
    }
}
