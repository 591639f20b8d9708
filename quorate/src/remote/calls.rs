//! [`Calls`], the replica's side of one client connection, without any I/O.

use super::traffic::Traffic;
use super::wire::{
    ClientMessage, Cluster, FRAME_BYTES_MAX, Malformed, Outcome, ReplicaMessage, StreamOffer,
    VERSIONS, WINDOW_BYTES, window_bytes,
};
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_consensus::Slot;
use quorate_consensus::batch::{CONTROL_SESSION, OpenNamed, take_group, take_item};
use quorate_consensus::session::NAME_BYTES_MAX;
use quorate_replica::{
    Availability, EventSource, Failure, GroupOutcome, Handle, Pending, PendingWithSlot,
    PortRequests, Reason,
};
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

/// The maximum number of in-flight requests per connection, each of which may be a batch. At this
/// limit, the replica stops reading from the socket until a request completes.
pub const IN_FLIGHT_MAX: usize = 1024;
/// The maximum number of feeds per client.
pub const FEEDS_MAX: usize = 4096;
/// The maximum length of a topic that a client can subscribe to.
pub const TOPIC_BYTES_MAX: usize = 1024;

/// Limits on unsent reply bytes, per connection and for the whole port. Above them, large replies
/// are replaced with [`Reason::Busy`]. Nothing is lost, because the client retries: a query runs
/// again, and the session table keeps a command's reply until it is acknowledged (rule S7).
const CONNECTION_REPLY_BYTES_MAX: usize = 16 << 20;
const PORT_REPLY_BYTES_MAX: usize = 128 << 20;
/// Replies up to this size are always sent, unless their own connection is at its limit.
const SHORT_REPLY_BYTES: usize = 16 << 10;
/// Events stay in the replica's store while this much is waiting for the socket.
const EVENT_OUTPUT_BYTES: usize = 64 << 10;
/// A larger buffer is freed once it is empty.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// The most that a frame adds to the size of its contents.
pub(super) const FRAME_OVERHEAD_BYTES: usize = 64;

const UNCLEAR_NAME: &str = "the client's certificate has no name that clearly identifies its \
                            owner. Issue one with a single common name, and no UID or serial \
                            number after it";

/// Who a client is, according to its certificate.
pub(super) enum Principal {
    /// The client has no certificate.
    Anonymous,
    Named(String),
    /// The certificate's name is missing or unclear, so it could be taken for another user's.
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only a certificate can be"))]
    Unclear,
}

/// The requests of one client that a replica is working on, and the bytes to send back. Dropping it
/// abandons them.
pub struct Calls {
    handle: Handle,
    principal: Principal,
    traffic: Arc<Traffic>,
    /// By message ID.
    calls: BTreeMap<u64, (Call, Waker)>,
    feeds: usize,
    woken: Arc<Mutex<Woken>>,
    /// The calls to poll now. Feeds stay here while there is no room for their events.
    ready: VecDeque<u64>,
    output: BytesMut,
}

enum Call {
    Group(Pending<(Slot, GroupOutcome)>),
    Queries(PendingWithSlot),
    Feed { source: Box<dyn EventSource>, sent_bytes: usize },
}

/// The calls that have made progress, so that the others need not be polled.
#[derive(Default)]
struct Woken {
    ids: Vec<u64>,
    connection: Option<Waker>,
}

struct CallWaker(u64, Arc<Mutex<Woken>>);

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.1.lock();
        woken.ids.push(self.0);
        let connection = woken.connection.take();
        drop(woken);
        connection.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("in_flight", &self.calls.len()).finish_non_exhaustive()
    }
}

impl Calls {
    /// Serves a client whose certificate has the name `principal`, outside any port.
    #[must_use]
    pub fn new(handle: &Handle, principal: Option<String>) -> Self {
        Self::on_port(
            handle,
            principal.map_or(Principal::Anonymous, Principal::Named),
            Arc::default(),
        )
    }

    pub(super) fn on_port(handle: &Handle, principal: Principal, traffic: Arc<Traffic>) -> Self {
        Self {
            // Fail fast if this replica is unavailable, so that the client can try another one.
            handle: handle.for_relay(),
            principal,
            traffic,
            calls: BTreeMap::new(),
            feeds: 0,
            woken: Arc::default(),
            ready: VecDeque::new(),
            output: BytesMut::new(),
        }
    }

    /// Whether to read another request.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.calls.len() - self.feeds < IN_FLIGHT_MAX
            && self.output.len() < CONNECTION_REPLY_BYTES_MAX
    }

    /// Whether no request is in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn has_queries(&self) -> bool {
        self.calls.values().any(|it| matches!(it.0, Call::Queries(_)))
    }

    /// Submits a request to the replica.
    ///
    /// # Errors
    /// Fails if no correct client sends this message. The caller must then close the connection.
    pub fn submit(&mut self, message: ClientMessage) -> Result<(), Malformed> {
        let (id, call) = match message {
            ClientMessage::Group { id, group } => {
                self.traffic.commands.fetch_add(check_group(&group)?.into(), Relaxed);
                (id, Call::Group(self.handle.propose_group(group)))
            }
            ClientMessage::Open { id, session, ttl_ms, after, name }
                if name.len() <= NAME_BYTES_MAX =>
            {
                let principal = match &self.principal {
                    Principal::Anonymous => None,
                    Principal::Named(name) => Some(name.as_str()),
                    Principal::Unclear => {
                        let reason = Reason::InvalidSession(UNCLEAR_NAME.into());
                        self.answer(id, Err(Failure::Rejected(reason)));
                        return Ok(());
                    }
                };
                let open = OpenNamed { session, ttl_ms, after, name: &name, principal };
                (id, Call::Group(self.handle.propose_group(open.to_group())))
            }
            ClientMessage::Queries { id, consistency, timeout_ms, count, items } => {
                self.traffic.commands.fetch_add(count.into(), Relaxed);
                let handle = self.handle.with_timeout(Duration::from_millis(timeout_ms.into()));
                (id, Call::Queries(handle.query_separately(count, items, consistency).with_slot()))
            }
            ClientMessage::Subscribe { id, after, topic }
                if topic.len() <= TOPIC_BYTES_MAX && self.feeds < FEEDS_MAX =>
            {
                (id, Call::Feed { source: self.handle.event_source(&topic, after), sent_bytes: 0 })
            }
            ClientMessage::Ping { id } => {
                let outcome = match self.handle.availability() {
                    Availability::Unavailable => Err(Failure::Rejected(Reason::Unavailable)),
                    _ => self.nothing(),
                };
                self.answer(id, outcome);
                return Ok(());
            }
            ClientMessage::Cancel { id } => {
                self.remove(id);
                return Ok(());
            }
            _ => return Err(Malformed),
        };

        self.remove(id);
        self.feeds += usize::from(matches!(call, Call::Feed { .. }));
        let waker = Waker::from(Arc::new(CallWaker(id, Arc::clone(&self.woken))));
        self.calls.insert(id, (call, waker));
        self.ready.push_back(id);
        Ok(())
    }

    /// Ends the queries and the subscriptions, because the client has gone. Commands go on: a
    /// client's last group closes its session, and it disconnects without waiting for the reply.
    pub fn cancel_reads(&mut self) {
        self.calls.retain(|_, (call, _)| matches!(call, Call::Group(_)));
        self.feeds = 0;
    }

    /// Adds the outcomes and the events that are ready to the output. Wakes `context` when there
    /// are more. Call it again after each [`Calls::submit`] and [`Calls::consume`].
    pub fn poll(&mut self, context: &Context<'_>) {
        let mut woken = self.woken.lock();
        self.ready.extend(woken.ids.drain(..));
        if woken.connection.as_ref().is_none_or(|it| !it.will_wake(context.waker())) {
            woken.connection = Some(context.waker().clone());
        }
        drop(woken);

        // A feed goes to the back after each page, so that it cannot starve the others.
        let mut blocked = 0;
        while blocked < self.ready.len()
            && let Some(id) = self.ready.pop_front()
        {
            let is_feed = matches!(self.calls.get(&id), Some((Call::Feed { .. }, _)));
            if is_feed && self.output.len() >= EVENT_OUTPUT_BYTES {
                self.ready.push_back(id);
                blocked += 1;
            } else if let Poll::Ready(outcome) = self.poll_call(id) {
                self.remove(id);
                self.answer(id, outcome);
            }
        }
    }

    fn poll_call(&mut self, id: u64) -> Poll<Outcome> {
        let Some((call, waker)) = self.calls.get_mut(&id) else { return Poll::Pending };
        let context = &mut Context::from_waker(waker);
        let (source, sent_bytes) = match call {
            Call::Group(pending) => return Pin::new(pending).poll(context),
            Call::Queries(pending) => {
                let (replies, slot) = ready!(Pin::new(pending).poll(context))?;
                return Poll::Ready(Ok((slot, GroupOutcome::Applied(replies))));
            }
            Call::Feed { source, sent_bytes } => (source, sent_bytes),
        };

        let page = ready!(source.poll_page(context))?;
        if page.bytes() + FRAME_OVERHEAD_BYTES > FRAME_BYTES_MAX {
            return Poll::Ready(Err(Failure::Rejected(Reason::ReplyDropped)));
        }
        *sent_bytes += window_bytes(&page);
        let is_window_full = *sent_bytes >= WINDOW_BYTES;
        self.send(&ReplicaMessage::Events { id, page });
        if is_window_full {
            return Poll::Ready(self.nothing());
        }
        self.ready.push_back(id);
        Poll::Pending
    }

    /// The bytes to send.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        &self.output
    }

    /// The first `count` bytes of the output have been sent.
    pub fn consume(&mut self, count: usize) {
        self.traffic.reply_bytes.fetch_sub(count, Relaxed);
        self.output.advance(count);
        if self.output.is_empty() && self.output.try_reclaim(KEPT_BYTES_MAX + 1) {
            self.output = BytesMut::new();
        }
    }

    pub(super) fn send(&mut self, message: &ReplicaMessage) {
        let before = self.output.len();
        message.encode(&mut self.output);
        self.traffic.reply_bytes.fetch_add(self.output.len() - before, Relaxed);
    }

    fn remove(&mut self, id: u64) {
        self.feeds -= usize::from(matches!(self.calls.remove(&id), Some((Call::Feed { .. }, _))));
    }

    /// The outcome of a request that has no replies.
    fn nothing(&self) -> Outcome {
        Ok((self.handle.applied_slot(), GroupOutcome::Applied(Bytes::new())))
    }

    fn answer(&mut self, id: u64, outcome: Outcome) {
        let outcome = self.limit(outcome);
        if outcome.is_err() {
            self.traffic.errors.fetch_add(1, Relaxed);
        }
        let (leader, stamp_ms) = (self.handle.leader(), self.handle.stamp_ms());
        self.send(&ReplicaMessage::Outcome { id, leader, stamp_ms, outcome });
    }

    /// Returns `outcome` if it fits within the limits, or else what to send instead.
    fn limit(&self, outcome: Outcome) -> Outcome {
        let Ok((slot, GroupOutcome::Applied(items))) = &outcome else { return outcome };
        if items.len() + FRAME_OVERHEAD_BYTES > FRAME_BYTES_MAX {
            let mut rest = &items[..];
            let count = std::iter::from_fn(|| take_item(&mut rest)).count() as u32;
            return Ok((*slot, GroupOutcome::Forgotten { count }));
        }

        let own = self.output.len();
        let is_port_full = self.traffic.reply_bytes.load(Relaxed) >= PORT_REPLY_BYTES_MAX;
        let is_full = own >= CONNECTION_REPLY_BYTES_MAX
            || is_port_full && own + items.len() > SHORT_REPLY_BYTES;
        if is_full && !items.is_empty() { Err(Failure::Unknown(Reason::Busy)) } else { outcome }
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        self.traffic.reply_bytes.fetch_sub(self.output.len(), Relaxed);
    }
}

/// Returns the number of commands in `group`. Fails if it opens a named session, because the client
/// would then have chosen its own principal.
fn check_group(mut group: &[u8]) -> Result<u32, Malformed> {
    let mut group = take_group(&mut group).ok_or(Malformed)?;
    let is_control = group.header.session == CONTROL_SESSION;
    let is_forged =
        is_control && take_item(&mut group.commands).and_then(OpenNamed::decode).is_some();
    if is_forged { Err(Malformed) } else { Ok(group.header.count) }
}

impl ReplicaMessage {
    /// Builds the welcome message that completes the handshake. The replica sends it again when the
    /// members or the command size limit change, and as a heartbeat during a long query.
    #[must_use]
    pub fn welcome(handle: &Handle, streams: Option<StreamOffer>) -> Self {
        let status = handle.status();
        let mut cluster = Cluster { id: status.cluster.unwrap_or(0), ..Cluster::default() };
        if let Some(configuration) = &status.configuration {
            cluster.configuration = configuration.id;
            for member in configuration.members() {
                let found = status.client_addresses().find(|(node, _)| *node == member.node);
                // Applications may store anything else in a member's data.
                let address = found.map(|(_, data)| data.clone());
                let address = address.filter(|data| data.parse::<crate::HostPort>().is_ok());
                cluster.members.push((member.node, address.unwrap_or_default()));
            }
        }
        Self::Welcome {
            version: VERSIONS.newest,
            node: status.node,
            cluster,
            application: handle.application(),
            leader: handle.leader(),
            command_bytes_max: handle.command_bytes_max() as u32,
            election_timeout_us: u32::try_from(handle.election_timeout().0 / 1_000)
                .unwrap_or(u32::MAX),
            streams,
        }
    }
}
