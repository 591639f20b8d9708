//! [`Calls`], the replica's side of one client connection, without any I/O or clock.

use super::input::{Input, PORT_REQUEST_BYTES_MAX};
use super::output::{Backlog, CONNECTION_REPLY_BYTES_MAX, Output};
use super::router::{RouteError, Router};
use super::subscribers::Subscribers;
use super::traffic::Traffic;
use super::welcome::Announcer;
use super::wire::{
    ClientMessage, FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, Malformed, Outcome, ReplicaMessage,
    StreamOffer, VERSIONS, first_id, replies_header, shard_of,
};
use bytes::buf::Limit;
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{OpenNamed, take_item};
use quorate_consensus::session::NAME_BYTES_MAX;
use quorate_consensus::{ReplyPayload, Slot};
use quorate_replica::{
    Availability, Failure, GroupOutcome, Handle, Letter, PortClient, PortRequests, RENEWALS_MAX,
    Reason, RemoteGroup,
};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The maximum number of in-flight requests per connection, each of which may be a batch. At this
/// limit, the replica stops reading from the socket until a request completes.
pub const IN_FLIGHT_MAX: usize = 1024;
/// A connection has that limit once for each of its shards, up to this many times.
const SHARES_MAX: usize = 16;
/// The maximum number of feeds per client.
pub const FEEDS_MAX: usize = 4096;
/// The maximum length of a topic that a client can subscribe to.
pub const TOPIC_BYTES_MAX: usize = 1024;

/// The interval of [`Calls::on_tick`], well below the default `ClientOptions::response_timeout`.
pub const TICK: Duration = Duration::from_millis(200);
/// How long the client may take none of our bytes, and how long it has for a large request.
const TRANSFER_TICKS_MAX: u32 = 150;
/// How long it may take for a long event, while other subscribers wait for that memory.
const EVENT_TICKS_MAX: u32 = 10;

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

impl Principal {
    fn name(&self) -> Option<&str> {
        if let Self::Named(name) = self { Some(name) } else { None }
    }
}

/// What a client's handshake has established.
pub(super) struct Admission {
    pub(super) principal: Principal,
    pub(super) shard: Option<u16>,
    /// The version of the protocol that both ends speak.
    pub(super) version: u8,
    /// What has arrived after the handshake.
    pub(super) incoming: BytesMut,
}

/// What the connections of one port share.
pub(super) struct PortShare {
    pub(super) router: Box<dyn Router>,
    pub(super) traffic: Arc<Traffic>,
    streams: Option<StreamOffer>,
    /// A permit for each byte of [`PORT_REQUEST_BYTES_MAX`].
    request_bytes: Arc<Semaphore>,
    backlog: Arc<Backlog>,
}

impl PortShare {
    pub(super) fn new(router: impl Router, streams: Option<StreamOffer>) -> Arc<Self> {
        let (router, (traffic, backlog)) = (Box::new(router), Default::default());
        let request_bytes = Arc::new(Semaphore::new(PORT_REQUEST_BYTES_MAX));
        Arc::new(Self { router, traffic, streams, request_bytes, backlog })
    }
}

/// A replica that the client has sent requests to.
struct Shard {
    id: u16,
    replica: Handle,
    announcer: Announcer,
}

/// The requests of one client that a replica is working on, and the bytes to send back. Dropping it
/// abandons them.
///
/// To drive it, put what arrives into [`Calls::space`] and call [`Calls::on_input`]. Send
/// [`Calls::output`] after each [`Calls::poll`], which is due after any other call and whenever the
/// waker was woken. While [`Calls::needs_ticks`], call [`Calls::on_tick`] once per [`TICK`].
pub struct Calls {
    port: Arc<PortShare>,
    principal: Principal,
    version: u8,
    is_sharded: bool,
    /// Whether the hello has asked for something that this port never has.
    is_refused: bool,
    /// Ordered by ID.
    shards: Vec<Shard>,
    client: PortClient,
    waker: Waker,
    letters: Vec<Letter>,
    groups: usize,
    /// The IDs of the queries in flight.
    queries: VecDeque<u64>,
    subscribers: Subscribers,
    input: Input,
    output: Output,
    ticks: Ticks,
}

/// For how many ticks something has been going on.
#[derive(Default)]
struct Ticks {
    stalled: u32,
    in_the_way: u32,
    receiving: u32,
    /// How much of the large request had arrived at the last tick.
    received_bytes: usize,
    /// Whether some announcer is behind.
    is_behind: bool,
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("groups", &self.groups).finish_non_exhaustive()
    }
}

impl Calls {
    /// Serves a client whose certificate has the name `principal`, outside any port.
    #[must_use]
    pub fn new(replica: &Handle, principal: Option<String>) -> Self {
        let principal = principal.map_or(Principal::Anonymous, Principal::Named);
        let admission = Admission {
            principal,
            shard: None,
            version: VERSIONS.newest,
            incoming: <_>::default(),
        };
        let port = PortShare::new(replica.clone(), None);
        let mut calls = Self::on_port(port, admission, Waker::noop().clone());
        calls.output.clear();
        calls
    }

    /// The output starts with a welcome, or with a refusal if the shard is not there.
    pub(super) fn on_port(port: Arc<PortShare>, admission: Admission, waker: Waker) -> Self {
        let Admission { principal, shard, version, incoming } = admission;
        let mut calls = Self {
            output: Output::new(Arc::clone(&port.backlog)),
            client: PortClient::new(waker.clone(), principal.name()),
            port,
            principal,
            version,
            is_sharded: shard.is_some(),
            is_refused: false,
            shards: Vec::new(),
            waker,
            letters: Vec::new(),
            groups: 0,
            queries: VecDeque::new(),
            subscribers: Subscribers::default(),
            input: Input::new(incoming),
            ticks: Ticks::default(),
        };
        if let Err(error) = calls.join(shard.unwrap_or(0)) {
            calls.output.push(&ReplicaMessage::refusal(0, &error.to_string()));
            calls.is_refused = matches!(error, RouteError::NotSharded | RouteError::NoShard);
        }
        calls
    }

    /// Whether the connection should close after its output.
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// The position of the shard that request `id` is for, or where it belongs.
    #[inline]
    fn find(&self, id: u64) -> Result<usize, usize> {
        if self.is_sharded {
            self.shards.binary_search_by_key(&shard_of(id), |it| it.id)
        } else {
            Ok(0)
        }
    }

    /// The replica that has taken request `id`.
    #[inline]
    fn replica(&self, id: u64) -> &Handle {
        &self.shards[self.find(id).expect("no shard is ever removed")].replica
    }

    /// Sends the welcome of shard `id`, and returns its position.
    fn join(&mut self, id: u16) -> Result<usize, RouteError> {
        // Fail fast if this replica is unavailable, so that the client can try another one.
        let replica = self.port.router.route(self.is_sharded.then_some(id))?.for_relay();
        let mut announcer = Announcer::new(&replica, self.client.waker(first_id(id)));
        announcer.poll();
        self.shards.retain(|shard| shard.id != id);
        let index = self.shards.partition_point(|shard| shard.id < id);
        self.shards.insert(index, Shard { id, replica, announcer });
        self.welcome(index);
        Ok(index)
    }

    fn welcome(&mut self, index: usize) {
        let Shard { id, replica, announcer } = &mut self.shards[index];
        let mut welcome = ReplicaMessage::welcome(replica, self.port.streams.clone());
        if let ReplicaMessage::Welcome { version, shard, cluster, .. } = &mut welcome {
            (*version, *shard) = (self.version, *id);
            announcer.on_sent(cluster.configuration);
        }
        self.output.push(&welcome);
    }

    /// Whether to take another request.
    #[inline]
    fn has_room(&self) -> bool {
        // One stuck shard must not take the room of the others.
        self.groups + self.queries.len() < IN_FLIGHT_MAX * self.shards.len().clamp(1, SHARES_MAX)
            && self.output.reply_bytes() < CONNECTION_REPLY_BYTES_MAX
    }

    /// Whether no request is in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups + self.queries.len() + self.subscribers.len() == 0
    }

    /// Where the next bytes from the client go, or `None` if they have to stay in the socket. This
    /// must follow [`Calls::on_input`].
    #[inline]
    pub fn space(&mut self) -> Option<Limit<&mut BytesMut>> {
        // A large request that was read first would wait without counting towards any limit.
        self.has_room().then(|| self.input.space(&self.port.request_bytes, &self.waker))?
    }

    /// Submits the complete requests, as far as there is room for them. Returns whether it has
    /// taken any.
    ///
    /// # Errors
    /// Fails if no correct client sends them. The caller must then close the connection.
    #[inline]
    pub fn on_input(&mut self) -> Result<bool, Malformed> {
        if self.input.is_empty() { Ok(false) } else { self.take_requests() }
    }

    fn take_requests(&mut self) -> Result<bool, Malformed> {
        let (mut current, mut commands, mut result) = (None, 0, Ok(false));
        while result.is_ok() && !self.input.is_empty() && self.has_room() {
            let message = match self.input.next() {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(malformed) => {
                    result = Err(malformed);
                    break;
                }
            };
            (result, self.ticks.receiving) = (Ok(true), 0);
            if let Some(index) = self.select(message.id(), &mut current) {
                result =
                    self.take_request(index, message).map(|count| commands += count).and(result);
            }
        }
        current.inspect(|index| self.client.submit(&self.shards[*index].replica));
        self.port.traffic.commands.fetch_add(commands, Relaxed);
        result
    }

    /// Makes the shard of request `id` the `current` one, or refuses the request.
    #[inline]
    fn select(&mut self, id: u64, current: &mut Option<usize>) -> Option<usize> {
        // A host may have closed the shard, and opened it again.
        let is_open = |index: &usize| !self.is_sharded || !self.shards[*index].replica.is_stopped();
        let found = self.find(id).ok().filter(is_open);
        if let Some(last) = current.take_if(|last| Some(*last) != found) {
            self.client.submit(&self.shards[last].replica);
        }
        *current = found.or_else(|| {
            let joined = self.join(shard_of(id));
            joined
                .map_err(|error| self.output.push(&ReplicaMessage::refusal(id, &error.to_string())))
                .ok()
        });
        *current
    }

    /// Returns the number of commands or queries in `message`.
    #[inline]
    fn take_request(&mut self, index: usize, message: ClientMessage) -> Result<u64, Malformed> {
        let replica = &self.shards[index].replica;
        match message {
            ClientMessage::Group { id, group } => {
                // The client must not choose its own principal.
                let group =
                    RemoteGroup::parse(group).filter(|it| !it.opens_named()).ok_or(Malformed)?;
                let count = group.count();
                self.client.propose_group(replica, id, group);
                self.groups += 1;
                return Ok(count.into());
            }
            ClientMessage::Queries { id, consistency, timeout_ms, count, items } => {
                let timeout = Duration::from_millis(timeout_ms.into());
                self.client.query(replica, id, (count, items), consistency, timeout);
                self.queries.push_back(id);
                return Ok(count.into());
            }
            ClientMessage::Open { id, session, ttl_ms, after, name }
                if name.len() <= NAME_BYTES_MAX =>
            {
                if let Principal::Unclear = self.principal {
                    let reason = Reason::InvalidSession(UNCLEAR_NAME.into());
                    self.answer(id, Err(Failure::Rejected(reason)));
                    return Ok(0);
                }
                let principal = self.principal.name();
                let open = OpenNamed { session, ttl_ms, after, name: &name, principal };
                let group = RemoteGroup::parse(open.to_group()).ok_or(Malformed)?;
                self.client.propose_group(replica, id, group);
                self.groups += 1;
            }
            ClientMessage::Check { id, sessions } if sessions.len() <= 8 * RENEWALS_MAX => {
                self.client.check_sessions(replica, id, sessions);
                self.groups += 1;
            }
            ClientMessage::Subscribe { id, topic, .. }
                if topic.len() <= TOPIC_BYTES_MAX
                    && !self.client.may_subscribe(replica, &topic) =>
            {
                self.end(id, Err(Failure::Rejected(Reason::Forbidden)));
            }
            // The client only counts the feeds of each shard.
            ClientMessage::Subscribe { id, .. }
                if self.subscribers.len() >= FEEDS_MAX * self.shards.len().min(SHARES_MAX) =>
            {
                self.end(id, Err(Failure::Rejected(Reason::Busy)));
            }
            ClientMessage::Subscribe { id, after, topic } if topic.len() <= TOPIC_BYTES_MAX => {
                self.subscribers.add(id, (replica.clone(), topic, after), self.client.waker(id));
            }
            ClientMessage::Ping { id } => match replica.availability() {
                Availability::Unavailable => {
                    self.end(id, Err(Failure::Rejected(Reason::Unavailable)))
                }
                _ => self.end(id, Ok(())),
            },
            ClientMessage::Join { id } => {
                self.leave(shard_of(id));
                self.welcome(index);
            }
            ClientMessage::Cancel { id } if id == first_id(shard_of(id)) => {
                self.leave(shard_of(id))
            }
            ClientMessage::Cancel { id } => {
                self.subscribers.remove(id);
                if self.take_query(id) {
                    self.client.cancel(id);
                }
            }
            _ => return Err(Malformed),
        }
        Ok(0)
    }

    /// Ends the queries and the subscriptions of one shard.
    fn leave(&mut self, shard: u16) {
        self.queries
            .iter()
            .filter(|id| shard_of(**id) == shard)
            .for_each(|id| self.client.cancel(*id));
        self.queries.retain(|id| shard_of(*id) != shard);
        self.subscribers.remove_all(first_id(shard)..=first_id(shard) + (first_id(1) - 1));
    }

    fn take_query(&mut self, id: u64) -> bool {
        let index = self.queries.iter().position(|other| *other == id);
        index.and_then(|index| self.queries.remove(index)).is_some()
    }

    /// Ends the queries and the subscriptions, because the client has gone. Commands go on: a
    /// client's last group closes its session, and it disconnects without waiting for the reply.
    pub fn cancel_reads(&mut self) {
        self.queries.drain(..).for_each(|id| self.client.cancel(id));
        (self.subscribers, self.input) = Default::default();
    }

    /// Adds the outcomes and the events that are ready to the output.
    #[inline]
    pub fn poll(&mut self) {
        if self.client.has_letters() || self.subscribers.has_ready() {
            self.collect();
        }
    }

    fn collect(&mut self) {
        let mut letters = std::mem::take(&mut self.letters);
        self.client.take(&mut letters);
        letters.drain(..).for_each(|letter| self.on_letter(letter));
        self.letters = letters;
        while let Some((id, end)) = self.subscribers.send(&mut self.output) {
            self.end(id, end);
        }
    }

    #[inline]
    fn on_letter(&mut self, letter: Letter) {
        match letter {
            Letter::Applied(id, slot, replies) => {
                self.groups -= 1;
                self.reply(id, slot, replies);
            }
            Letter::Group(id, outcome) => {
                self.groups -= 1;
                self.answer(id, outcome);
            }
            Letter::Queries(id, outcome) => {
                self.take_query(id);
                self.answer(id, outcome);
            }
            Letter::Woken(id) if id == first_id(shard_of(id)) => {
                let Ok(index) = self.find(id) else { return };
                let announcer = &mut self.shards[index].announcer;
                let is_due = announcer.poll();
                self.ticks.is_behind |= announcer.is_behind();
                if is_due {
                    self.welcome(index);
                }
            }
            Letter::Woken(id) => self.subscribers.on_woken(id),
        }
    }

    /// Whether [`Calls::poll`] or [`Calls::output`] has work, for which no waker is woken.
    #[inline]
    pub(super) fn has_news(&self) -> bool {
        self.has_output() || self.subscribers.has_ready()
    }

    /// Whether there is anything to send.
    #[inline]
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Passes the first bytes of the output to `write`, which returns how many it has taken.
    ///
    /// # Errors
    /// Returns the error from `write`.
    #[inline]
    pub fn output<E>(
        &mut self,
        write: impl FnOnce(&[IoSlice<'_>]) -> Result<usize, E>,
    ) -> Result<(), E> {
        const SLICES_MAX: usize = 32;
        let written = match self.output.contiguous() {
            Some(bytes) => write(&[IoSlice::new(bytes)]),
            None => write(&Vec::from_iter(self.output.slices().take(SLICES_MAX))),
        };
        let sent = written.map(|count| {
            self.output.advance(count);
            self.ticks.stalled = 0;
        });
        self.output.charge();
        sent
    }

    /// Forgets the output, because the client cannot receive it.
    pub fn discard_output(&mut self) {
        self.output.clear();
    }

    /// Whether anything depends on the time.
    #[inline]
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.queries.is_empty()
            || self.has_output()
            || self.input.large_bytes().is_some()
            || self.ticks.is_behind
            || self.subscribers.has_postponed()
    }

    /// Runs the timers. `is_blocked` says whether the connection has bytes that it cannot send.
    ///
    /// # Errors
    /// Fails if the client is too slow. The caller must then close the connection.
    pub fn on_tick(&mut self, is_blocked: bool) -> io::Result<()> {
        let count = |ticks: &mut u32, goes_on: bool| *ticks = if goes_on { *ticks + 1 } else { 0 };
        let (ticks, large_bytes) = (&mut self.ticks, self.input.large_bytes());
        count(&mut ticks.stalled, is_blocked);
        count(&mut ticks.in_the_way, self.output.is_in_the_way());
        count(&mut ticks.receiving, large_bytes.is_some());
        if ticks.stalled.max(ticks.receiving) > TRANSFER_TICKS_MAX
            || ticks.in_the_way > EVENT_TICKS_MAX
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.subscribers.retry_postponed();

        // Without a heartbeat, the client would time out and send everything to the next replica.
        // It only knows that its socket took the request, and a long query would stall that one
        // too.
        let before = std::mem::replace(&mut ticks.received_bytes, large_bytes.unwrap_or(0));
        let is_receiving = large_bytes.is_some_and(|bytes| bytes != before);
        let is_querying = !self.queries.is_empty();
        let is_behind = std::mem::take(&mut ticks.is_behind);
        for index in 0..self.shards.len() {
            let Shard { replica, announcer, .. } = &mut self.shards[index];
            let is_working = is_receiving || is_querying && replica.is_querying();
            if is_behind && announcer.is_behind() || is_working && self.output.is_empty() {
                self.ticks.is_behind |= announcer.try_again();
                self.welcome(index);
            }
        }
        Ok(())
    }

    /// Answers a request that has no replies.
    fn end(&mut self, id: u64, result: Result<(), Failure>) {
        let slot = self.replica(id).applied_slot();
        self.answer(id, result.map(|()| (slot, GroupOutcome::Applied(Bytes::new()))));
    }

    fn answer(&mut self, id: u64, outcome: Outcome) {
        match outcome {
            Ok((slot, GroupOutcome::Applied(items))) => return self.reply(id, slot, items.into()),
            Ok(_) => {}
            Err(_) => drop(self.port.traffic.errors.fetch_add(1, Relaxed)),
        }
        let (leader, stamp_ms) = (self.replica(id).leader(), self.replica(id).stamp_ms());
        self.output.push(&ReplicaMessage::Outcome { id, leader, stamp_ms, outcome });
    }

    /// Sends replies if they fit within the limits. Nothing is lost with [`Reason::Busy`], because
    /// the client retries: a query runs again, and the session table keeps a command's reply until
    /// it is acknowledged (rule S7).
    #[inline]
    fn reply(&mut self, id: u64, slot: Slot, items: ReplyPayload) {
        if items.len() + FRAME_OVERHEAD_BYTES > FRAME_BYTES_MAX {
            let mut rest = &items[..];
            let count = std::iter::from_fn(|| take_item(&mut rest)).count() as u32;
            return self.answer(id, Ok((slot, GroupOutcome::Forgotten { count })));
        }
        if !items.is_empty() && !self.output.has_room_for_replies(items.len()) {
            return self.answer(id, Err(Failure::Unknown(Reason::Busy)));
        }
        let replica = self.replica(id);
        let header = replies_header(id, (replica.leader(), replica.stamp_ms()), slot, items.len());
        self.output.push_replies(&header, items);
    }
}

#[cfg(test)]
mod tests;
