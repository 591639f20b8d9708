//! The thread of a [`super::Client`]: one connection at a time, to the leader if it is known.

use super::handshake::{Duplex, Greeting};
use super::request::{ClientOptions, REQUESTS_MAX, Request};
use super::stream::Stream;
#[cfg(feature = "rdma")]
use super::upgrade::Dialer;
use super::wire::{ClientMessage, ReplicaMessage, StreamOffer, VERSION, take_replica_message};
use bytes::{Bytes, BytesMut};
use quorate_consensus::flow::RetryTimeout;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::{Consistency, Failure, GroupOutcome, Reason, Responder};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::time::{interval, timeout};

/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after all addresses have failed.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Interval between checks of deadlines.
const TICK: Duration = Duration::from_millis(10);
/// Minimum time between two switches to the leader.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queries in flight.
const QUERIES_IN_FLIGHT_MAX: usize = 512;
/// Requests are encoded while fewer bytes than this are waiting for the socket.
const OUT_BYTES: usize = 1 << 20;

/// Resolves to a faster connection to the same replica, with the name of its carrier.
type Upgrade = Pin<Box<dyn Future<Output = (Box<dyn Duplex>, &'static str)> + Send>>;

struct Query {
    items: Bytes,
    consistency: Consistency,
    reply: Responder,
    deadline: Instant,
    sent: bool,
}

pub(super) struct Driver {
    options: ClientOptions,
    requests: Receiver<Request>,
    /// Payload bytes of all requests, shared with the callers.
    bytes: Arc<AtomicUsize>,
    stream: Stream,
    queries: BTreeMap<u64, Query>,
    /// Limit of the queries in flight. It is halved by each that a replica rejects.
    queries_max: usize,
    next_id: u64,
    /// Replica ID at each address, once known.
    nodes: Vec<Option<NodeId>>,
    /// Index of the current address.
    address: usize,
    leader: Option<NodeId>,
    moved_at: Option<Instant>,
    command_bytes_max: usize,
    last_error: Reason,
    response_timeout: RetryTimeout,
    closing: bool,
    #[cfg(feature = "rdma")]
    pub(super) dialer: Option<Dialer>,
    /// See [`super::Client::carrier`].
    pub(super) carrier: Arc<Mutex<Option<&'static str>>>,
}

/// Why a connection ends.
enum Disconnect {
    /// The connection broke or the replica cannot serve: switch to the next address.
    Next(Reason),
    /// Switch to the leader, at the address with this index.
    To(usize),
    /// Switch to this connection, whose carrier has this name.
    Upgrade(Box<dyn Duplex>, &'static str),
    /// All clones of the client are dropped, and all requests are complete.
    Close,
}

impl Driver {
    pub(super) fn new(
        options: ClientOptions,
        session: u64,
        requests: Receiver<Request>,
        bytes: Arc<AtomicUsize>,
    ) -> Self {
        let count = options.addresses.len();
        Self {
            stream: Stream::new(session, options.session_idle, Instant::now()),
            requests,
            bytes,
            queries: BTreeMap::new(),
            queries_max: QUERIES_IN_FLIGHT_MAX,
            next_id: 1,
            nodes: vec![None; count],
            address: session as usize % count,
            leader: None,
            moved_at: None,
            command_bytes_max: usize::MAX,
            last_error: Reason::Remote("no replica is reachable".into()),
            response_timeout: RetryTimeout::new(Nanos(options.response_timeout.as_nanos() as u64)),
            closing: false,
            #[cfg(feature = "rdma")]
            dialer: Dialer::new(&options),
            carrier: Arc::default(),
            options,
        }
    }

    pub(super) async fn run(mut self) {
        let mut upgraded = None;
        loop {
            let (socket, carrier, offer) = match upgraded.take() {
                Some((stream, carrier)) => (stream, carrier, None),
                None => match self.connect().await {
                    Some((socket, offer)) => (socket, "tcp", offer),
                    None => break,
                },
            };
            self.set_carrier(Some(carrier));
            let disconnect = self.serve(socket, self.upgrade(offer)).await;
            self.set_carrier(None);

            let before = self.stream.bytes();
            self.stream.on_connection_lost();
            self.release(before);
            self.queries.values_mut().for_each(|query| query.sent = false);
            match disconnect {
                Disconnect::Next(reason) => {
                    self.last_error = reason;
                    self.address = (self.address + 1) % self.nodes.len();
                }
                Disconnect::To(address) => {
                    self.moved_at = Some(Instant::now());
                    self.address = address;
                }
                Disconnect::Upgrade(stream, carrier) => upgraded = Some((stream, carrier)),
                Disconnect::Close => break,
            }
        }

        // Requests that arrive while the client closes.
        self.requests.close();
        self.stream.expire(Instant::now() + Duration::from_secs(1 << 30), &Reason::Stopped);
        for query in std::mem::take(&mut self.queries).into_values() {
            query.reply.send(Err(Failure::Rejected(Reason::Stopped)));
        }
        while let Some(request) = self.requests.recv().await {
            request.fail(Failure::Rejected(Reason::Stopped));
        }
    }

    fn set_carrier(&self, carrier: Option<&'static str>) {
        *self.carrier.lock().unwrap_or_else(PoisonError::into_inner) = carrier;
    }

    /// It never resolves unless both ends have another network than TCP.
    fn upgrade(&self, _offer: Option<(IpAddr, StreamOffer)>) -> Upgrade {
        #[cfg(feature = "rdma")]
        if let (Some(dialer), Some(offer)) = (&self.dialer, _offer) {
            let address = self.options.addresses[self.address].clone();
            return Box::pin(dialer.clone().upgrade(address, offer, self.options.clone()));
        }
        Box::pin(std::future::pending())
    }

    /// Tries all addresses in turn until one replies. None if the client is closing and idle.
    async fn connect(&mut self) -> Option<(Box<dyn Duplex>, Option<(IpAddr, StreamOffer)>)> {
        let mut tried = 0;
        loop {
            if self.closing && !self.has_callers() {
                return None;
            }

            let address = self.options.addresses[self.address].clone();
            let options = self.options.clone();
            let attempt = Greeting::connect(&address, &options);
            let made = self.while_serving_callers(timeout(CONNECT_TIMEOUT, attempt)).await;
            match made.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok((
                    socket,
                    ReplicaMessage::Welcome {
                        version: VERSION,
                        node,
                        leader,
                        command_bytes_max,
                        streams,
                    },
                    ip,
                )) => {
                    self.nodes[self.address] = Some(node);
                    self.leader = leader.or(self.leader);
                    self.set_limit(command_bytes_max as usize);
                    return Some((socket, streams.map(|offer| (ip, offer))));
                }
                Ok((
                    _,
                    ReplicaMessage::Outcome { outcome: Err(Failure::Rejected(why)), .. },
                    _,
                )) => {
                    self.last_error = Reason::Remote(format!("{address}: {why}"));
                }
                Ok(_) => {
                    let text = format!("{address} has another version of the client protocol");
                    self.last_error = Reason::Remote(text);
                }
                Err(error) => self.last_error = Reason::Remote(format!("{address}: {error}")),
            }

            self.address = (self.address + 1) % self.nodes.len();
            tried += 1;
            if tried % self.nodes.len() == 0 {
                self.while_serving_callers(tokio::time::sleep(ROUND_PAUSE)).await;
            }
        }
    }

    /// Rejects the waiting requests that are longer than this replica accepts.
    fn set_limit(&mut self, limit: usize) {
        self.command_bytes_max = limit;
        let before = self.stream.bytes();
        self.stream.set_limit(limit);
        self.release(before);

        // The reply to a query in flight is then ignored, as that to one that has timed out.
        for (_, query) in self.queries.extract_if(.., |_, query| query.items.len() > limit) {
            let length = query.items.len();
            self.bytes.fetch_sub(length, Ordering::Relaxed);
            query.reply.send(Err(Failure::Rejected(Reason::TooLarge { length, limit })));
        }
    }

    /// Awaits `future`, and meanwhile accepts requests and enforces deadlines.
    async fn while_serving_callers<T>(&mut self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        let mut tick = interval(TICK);
        loop {
            tokio::select! {
                done = &mut future => return done,
                request = self.requests.recv(), if self.has_room() => self.take(request),
                _ = tick.tick() => self.on_time(),
            }
        }
    }

    async fn serve(&mut self, socket: Box<dyn Duplex>, mut upgrade: Upgrade) -> Disconnect {
        let (mut reader, mut writer) = tokio::io::split(socket);
        let mut incoming = BytesMut::new();
        let mut out = BytesMut::new();
        let mut tick = interval(TICK);
        let mut received_at = Instant::now();
        let mut is_unflushed = false;
        loop {
            self.fill(&mut out);
            is_unflushed |= !out.is_empty();
            if let Some(disconnect) = self.disconnect(received_at) {
                if matches!(disconnect, Disconnect::Close) {
                    self.close_session(&mut writer, out).await;
                }
                return disconnect;
            }

            tokio::select! {
                read = reader.read_buf(&mut incoming) => match read {
                    Ok(0) => {
                        let reason = "the replica closed the connection";
                        return Disconnect::Next(Reason::Remote(reason.into()));
                    }
                    Ok(_) => {
                        let delay = std::mem::replace(&mut received_at, Instant::now()).elapsed();
                        self.response_timeout.on_reply(Nanos(delay.as_nanos() as u64));
                        if let Some(disconnect) = self.take_replies(&mut incoming) {
                            return disconnect;
                        }
                    }
                    Err(error) => return Disconnect::Next(Reason::Remote(error.to_string())),
                },
                written = write_some(&mut writer, &mut out), if is_unflushed => match written {
                    Ok(is_flushed) => is_unflushed = !is_flushed,
                    Err(error) => return Disconnect::Next(Reason::Remote(error.to_string())),
                },
                request = self.requests.recv(), if self.has_room() => {
                    if !self.is_in_flight() {
                        // The response timeout starts with the first request in flight.
                        received_at = Instant::now();
                    }
                    self.take(request);
                    // Send requests that arrived together in one group.
                    while self.has_room() && let Ok(request) = self.requests.try_recv() {
                        self.take(Some(request));
                    }
                }
                (stream, carrier) = &mut upgrade => return Disconnect::Upgrade(stream, carrier),
                _ = tick.tick() => self.on_time(),
            }
        }
    }

    /// `out` may be the rest of a frame, whose place other bytes must not take.
    async fn close_session(&mut self, writer: &mut (impl AsyncWrite + Unpin), mut out: BytesMut) {
        ClientMessage::Group { id: self.next_id, group: self.stream.close() }.encode(&mut out);
        // If this is lost, the session expires.
        let _ = timeout(CONNECT_TIMEOUT, writer.write_all(&out)).await;
        let _ = writer.shutdown().await;
    }

    /// Whether to end the current connection. `received_at` is the time of the last reply.
    fn disconnect(&mut self, received_at: Instant) -> Option<Disconnect> {
        if self.closing && !self.has_callers() {
            return Some(Disconnect::Close);
        }
        if self.is_in_flight() {
            if received_at.elapsed() < Duration::from_nanos(self.response_timeout.get().0) {
                return None;
            }
            // The next replica gets all requests again. If the cluster is slow, that makes it
            // slower.
            self.response_timeout.back_off();
            return Some(Disconnect::Next(Reason::TimedOut));
        }

        let leader = self.leader?;
        let recently = self.moved_at.is_some_and(|at| at.elapsed() < MOVE_INTERVAL);
        if recently || self.nodes[self.address] == Some(leader) {
            return None;
        }
        let known = self.nodes.iter().position(|node| *node == Some(leader));
        // Otherwise the leader may be at an address that has not replied yet. The search continues
        // behind the current one, since some never reply: hosts without the shard, for example.
        let mut others = (self.address..self.nodes.len()).chain(0..self.address);
        known.or_else(|| others.find(|other| self.nodes[*other].is_none())).map(Disconnect::To)
    }

    fn is_in_flight(&self) -> bool {
        self.stream.is_in_flight() || self.queries.values().any(|query| query.sent)
    }

    fn has_callers(&self) -> bool {
        self.stream.has_callers() || !self.queries.is_empty()
    }

    /// Whether another request can be taken from the callers' queue. Commands without callers may
    /// stay for a whole outage, and the driver checks no deadline in that queue.
    fn has_room(&self) -> bool {
        !self.closing && (!self.is_full() || !self.has_callers())
    }

    fn is_full(&self) -> bool {
        self.stream.len() + self.queries.len() >= REQUESTS_MAX
    }

    fn take(&mut self, request: Option<Request>) {
        let Some(request) = request else {
            self.closing = true;
            return;
        };
        let deadline = request.submitted_at + self.options.timeout;

        let length = request.items.len();
        let limit = self.command_bytes_max;
        if length > limit || self.is_full() {
            self.bytes.fetch_sub(length, Ordering::Relaxed);
            let reason =
                if length > limit { Reason::TooLarge { length, limit } } else { Reason::Busy };
            return request.fail(Failure::Rejected(reason));
        }

        match request.query {
            None => self.stream.submit(request.items, 1, request.reply, deadline),
            Some(consistency) => {
                let items = request.items;
                let reply = request.reply;
                let query = Query { items, consistency, reply, deadline, sent: false };
                self.queries.insert(self.next_id, query);
                self.next_id += 1;
            }
        }
    }

    /// Encodes waiting requests, within the limits for requests in flight.
    fn fill(&mut self, out: &mut BytesMut) {
        let now = Instant::now();
        while out.len() < OUT_BYTES {
            let Some(group) = self.stream.next_group(self.next_id, now) else { break };
            ClientMessage::Group { id: self.next_id, group }.encode(out);
            self.next_id += 1;
        }

        let mut room = self
            .queries_max
            .saturating_sub(self.queries.values().filter(|query| query.sent).count());
        for (&id, query) in self.queries.iter_mut().filter(|(_, query)| !query.sent) {
            if room == 0 || out.len() >= OUT_BYTES {
                break;
            }
            room -= 1;
            query.sent = true;
            let consistency = query.consistency;
            let items = query.items.clone();
            ClientMessage::Query { id, consistency, count: 1, items }.encode(out);
        }
    }

    fn take_replies(&mut self, incoming: &mut BytesMut) -> Option<Disconnect> {
        loop {
            let (id, outcome) = match take_replica_message(incoming) {
                Ok(None) => return None,
                Ok(Some(ReplicaMessage::Outcome { id, leader, outcome })) => {
                    self.leader = leader;
                    (id, outcome)
                }
                Ok(Some(ReplicaMessage::Welcome { command_bytes_max, .. })) => {
                    self.set_limit(command_bytes_max as usize);
                    continue;
                }
                Ok(Some(_)) | Err(_) => {
                    return Some(Disconnect::Next(Reason::Malformed));
                }
            };

            let rejected = if self.queries.contains_key(&id) {
                self.on_query_outcome(id, outcome)
            } else {
                let before = self.stream.bytes();
                let rejected = self.stream.on_outcome(id, outcome, Instant::now());
                self.release(before);
                rejected
            };
            if let Some(reason) = rejected {
                if !matches!(reason, Reason::Busy | Reason::Privileged) {
                    return Some(Disconnect::Next(reason));
                }
                self.last_error = reason;
            }
        }
    }

    /// Queries have no side effects: one that this replica could not run is retried until its
    /// deadline. Returns the reason for that.
    fn on_query_outcome(
        &mut self,
        id: u64,
        outcome: Result<GroupOutcome, Failure>,
    ) -> Option<Reason> {
        let outcome = match outcome {
            Ok(GroupOutcome::Applied(items)) => {
                self.queries_max = QUERIES_IN_FLIGHT_MAX.min(self.queries_max + 1);
                Ok(items)
            }
            // The reply is too long for a frame, and would be again.
            Ok(_) => Err(Failure::Rejected(Reason::ReplyDropped)),
            // It would fail at each other replica, too, and cost each the same work.
            Err(failure @ Failure::Rejected(Reason::QueryFailed(_))) => Err(failure),
            Err(Failure::Rejected(reason) | Failure::Unknown(reason)) => {
                if let Some(query) = self.queries.get_mut(&id) {
                    query.sent = false;
                }
                self.queries_max = (self.queries_max / 2).max(1);
                return Some(reason);
            }
        };

        if let Some(query) = self.queries.remove(&id) {
            self.bytes.fetch_sub(query.items.len(), Ordering::Relaxed);
            query.reply.send(outcome);
        }
        None
    }

    /// Releases the bytes that the stream freed; `before` is its earlier size.
    fn release(&self, before: usize) {
        self.bytes.fetch_sub(before - self.stream.bytes(), Ordering::Relaxed);
    }

    fn on_time(&mut self) {
        let now = Instant::now();
        let why = match &self.last_error {
            Reason::Busy | Reason::TimedOut => Reason::TimedOut,
            reason => reason.clone(),
        };

        let before = self.stream.bytes();
        self.stream.expire(now, &why);
        self.release(before);

        let late: Vec<u64> = self
            .queries
            .iter()
            .filter(|(_, query)| now >= query.deadline)
            .map(|(id, _)| *id)
            .collect();
        for id in late {
            if let Some(query) = self.queries.remove(&id) {
                self.bytes.fetch_sub(query.items.len(), Ordering::Relaxed);
                query.reply.send(Err(Failure::Rejected(why.clone())));
            }
        }
    }
}

/// Writes some of `out`, or flushes what TLS has kept. Returns whether nothing is left.
async fn write_some(
    writer: &mut (impl AsyncWrite + Unpin),
    out: &mut BytesMut,
) -> io::Result<bool> {
    match out.is_empty() {
        true => writer.flush().await.map(|()| true),
        false => writer.write_buf(out).await.map(|_| false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_for_the_leader_passes_an_address_that_never_replies() {
        let options = ClientOptions::new(["without the shard", "follower", "leader"]);
        let (_requests, receiver) = tokio::sync::mpsc::channel(1);
        let mut driver = Driver::new(options, 1, receiver, Arc::default());
        driver.address = 1;
        driver.nodes[1] = Some(NodeId(2));
        driver.leader = Some(NodeId(3));
        assert!(matches!(driver.disconnect(Instant::now()), Some(Disconnect::To(2))));
    }
}
