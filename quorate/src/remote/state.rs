//! The logic of a [`super::Client`], as a state machine without I/O or clocks.
//!
//! [`ClientState`] takes requests, received bytes and the current time. It produces bytes to send,
//! request outcomes and the choice of replica. The client's thread (`driver.rs`) only connects it
//! to a socket. The simulator connects it to a simulated network instead, so it tests the same
//! retry and failover code that runs in production.

use super::application::ApplicationCheck;
use super::request::{ClientOptions, REQUESTS_MAX, Request, nanos};
use super::session::{ClientSession, RETRY_AFTER};
use super::wire::{ClientMessage, Cluster, ReplicaMessage, VERSIONS, take_replica_message};
use bytes::BytesMut;
use quorate_consensus::flow::RetryTimeout;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::{Consistency, Failure, GroupOutcome, Reason};
use std::collections::BTreeMap;

/// How often we check deadlines while requests are outstanding.
const TICK: Nanos = Nanos::from_millis(10);
/// Delay before starting over after all addresses have failed.
const ROUND_PAUSE: Nanos = Nanos::from_millis(50);
/// Minimum time between two attempts to switch to the leader. It grows with each failed attempt,
/// because the leader may be unreachable from this client and requests stall during every attempt.
const MOVE_INTERVAL: Nanos = Nanos::from_millis(1_000);
const MOVE_INTERVAL_MAX: Nanos = Nanos::from_millis(300_000);
/// How long we wait for a replica's remaining outcomes after it has refused a request. Any request
/// still in flight when we disconnect has to be treated as possibly executed. A replica holds each
/// request for 200 ms before refusing it.
const LEAVING_TIME: Nanos = Nanos::from_millis(300);
/// Once all replicas have refused a command, we don't retry it with less than this much time left.
/// If it were in flight at its deadline, a clean rejection would turn into an unknown outcome.
const LAST_ATTEMPT: Nanos = Nanos::from_millis(400);
/// Maximum number of queries in flight.
const QUERIES_IN_FLIGHT_MAX: usize = 512;
/// Requests are encoded while fewer bytes than this are waiting for the socket.
const OUT_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Query {
    request: Request,
    consistency: Consistency,
    is_sent: bool,
}

/// Why the client is closing a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Disconnect {
    /// The connection broke or the replica is unavailable, so try the next address.
    Next(Reason),
    /// The leader is, or may be, at the address with this index.
    To(usize),
    /// Another connection to the same replica takes over.
    Upgrade,
    /// The client is closed, and all requests are complete.
    Close,
}

/// The state of a cluster client. It has at most one connection, to the leader if it knows the
/// leader.
///
/// To drive it, connect to [`ClientState::address`] and pass the replica's final handshake message
/// to [`ClientState::on_greeting`]. Then exchange bytes until a method returns a [`Disconnect`].
/// Call [`ClientState::on_time`] when [`ClientState::poll_timeout`] says so.
#[derive(Debug)]
pub struct ClientState {
    /// The addresses from the options, followed by those learned from replicas.
    addresses: Vec<String>,
    given_addresses: usize,
    cluster: Option<u64>,
    application: ApplicationCheck,
    /// The newest configuration from which addresses were learned.
    configuration: u64,
    session: ClientSession,
    /// Queries in flight, by message ID.
    queries: BTreeMap<u64, Query>,
    /// The current limit on queries in flight. It is halved whenever a replica rejects a query.
    queries_max: usize,
    /// No query is sent before this time. Without a delay we could spin while every replica rejects
    /// queries immediately.
    queries_from: Nanos,
    /// In-flight queries whose callers have given up, and which we still have to cancel on the
    /// replica.
    cancelled: Vec<u64>,
    next_id: u64,
    /// Replica ID at each address, once known.
    nodes: Vec<Option<NodeId>>,
    /// Index of the current address.
    address: usize,
    /// Number of consecutive connections that failed before completing their handshake.
    failed_greetings: usize,
    /// Number of replicas in a row that have refused a request.
    refusals: usize,
    /// Why we are about to disconnect, and the latest time to do so.
    leaving: Option<(Reason, Nanos)>,
    leader: Option<NodeId>,
    moved_at: Option<Nanos>,
    move_interval: Nanos,
    /// The leader that we last tried to switch to. The backoff only applies to this leader.
    sought: Option<NodeId>,
    /// Whether the next handshake is an attempt to switch to the leader.
    is_moving: bool,
    command_bytes_max: usize,
    last_error: Reason,
    /// When we last received data, or sent the first message after that.
    received_at: Nanos,
    /// How long requests have been in flight since we last received data, including requests that
    /// have since timed out.
    waited: Nanos,
    response_timeout: RetryTimeout,
    is_closing: bool,
}

impl ClientState {
    /// Creates a client. `session` must be random, and `options` must contain at least one address.
    #[must_use]
    pub fn new(options: &ClientOptions, session: u64) -> Self {
        let count = options.addresses.len();
        Self {
            addresses: options.addresses.clone(),
            given_addresses: count,
            cluster: options.cluster,
            application: ApplicationCheck::new(options.application_name.clone()),
            configuration: 0,
            session: ClientSession::new(session, nanos(options.session_idle)),
            queries: BTreeMap::new(),
            queries_max: QUERIES_IN_FLIGHT_MAX,
            queries_from: Nanos(0),
            cancelled: Vec::new(),
            next_id: 1,
            nodes: vec![None; count],
            address: session as usize % count,
            failed_greetings: 0,
            refusals: 0,
            leaving: None,
            leader: None,
            moved_at: None,
            move_interval: MOVE_INTERVAL,
            sought: None,
            is_moving: false,
            command_bytes_max: usize::MAX,
            last_error: Reason::Remote(
                "no replica is reachable: check the addresses, and that the replicas are running"
                    .into(),
            ),
            received_at: Nanos(0),
            waited: Nanos(0),
            response_timeout: RetryTimeout::new(nanos(options.response_timeout)),
            is_closing: false,
        }
    }

    /// Queues a request, or rejects it if too many are outstanding.
    pub fn submit(&mut self, request: Request) {
        if self.session.len() + self.queries.len() >= REQUESTS_MAX {
            return request.end(Err(Failure::Rejected(Reason::Busy)));
        }
        if let Some(failure) = self.application.refusal(&request) {
            return request.end(Err(failure));
        }
        match request.query {
            None => self.session.submit(request),
            Some(consistency) => {
                self.queries.insert(self.next_id, Query { request, consistency, is_sent: false });
                self.next_id += 1;
            }
        }
    }

    /// Signals that no more requests will be submitted.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Whether the client is closed, and all requests are complete.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_closing && !self.has_requests()
    }

    /// Whether any caller is waiting for an outcome.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        self.session.len() > 0 || !self.queries.is_empty()
    }

    /// Returns when to call [`ClientState::on_time`] next, followed by
    /// [`ClientState::poll_transmit`] if connected. `None` means that nothing is due until a
    /// request or data arrives.
    #[must_use]
    pub fn poll_timeout(&self, now: Nanos) -> Option<Nanos> {
        if self.has_requests() || self.is_in_flight() {
            return Some(now + TICK);
        }
        // A move that is already due only waits for a connection.
        self.next_move().map(|(_, at)| at).filter(|at| *at > now)
    }

    /// The address of the current connection, or of the next one.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.addresses[self.address]
    }

    /// Handles the final handshake message, or the error that occurred instead.
    ///
    /// # Errors
    /// If the connection is unusable, returns how long to wait before opening the next one.
    pub fn on_greeting(
        &mut self,
        greeting: Result<&ReplicaMessage, impl std::fmt::Display>,
    ) -> Result<(), Nanos> {
        let was_moving = std::mem::take(&mut self.is_moving);
        let address = self.address().to_owned();
        let unusable = |why: &dyn std::fmt::Display| Reason::Remote(format!("{address}: {why}"));
        self.last_error = match greeting {
            Ok(&ReplicaMessage::Welcome {
                version,
                node,
                leader,
                command_bytes_max,
                ref cluster,
                ref application,
                ..
            }) if VERSIONS.contains(version) => {
                let Err(reason) = self.on_first_welcome(node, cluster, application) else {
                    self.nodes[self.address] = Some(node);
                    self.leader = leader.or(self.leader);
                    self.command_bytes_max = command_bytes_max as usize;
                    self.failed_greetings = 0;
                    if self.leader == Some(node) {
                        self.move_interval = MOVE_INTERVAL;
                    }
                    return Ok(());
                };
                self.nodes[self.address] = None;
                reason
            }
            Ok(ReplicaMessage::Outcome { outcome: Err(Failure::Rejected(why)), .. }) => {
                unusable(why)
            }
            Ok(_) => unusable(
                &"the replica uses a different version of the client protocol: use matching \
                 versions of Quorate",
            ),
            Err(error) => unusable(&error),
        };
        if was_moving {
            self.move_interval = Nanos(self.move_interval.0 * 8).min(MOVE_INTERVAL_MAX);
        }
        self.address = (self.address + 1) % self.nodes.len();
        self.failed_greetings += 1;
        let has_tried_all = self.failed_greetings.is_multiple_of(self.nodes.len());
        Err(if has_tried_all { ROUND_PAUSE } else { Nanos(0) })
    }

    /// Fails unless the replica is one of ours. Then rejects the waiting requests that were encoded
    /// for another application.
    fn on_first_welcome(
        &mut self,
        node: NodeId,
        cluster: &Cluster,
        application: &[u8],
    ) -> Result<(), Reason> {
        let found = self.application.read(application, self.address())?;
        self.on_cluster(node, cluster)?;
        self.application.accept(found);

        self.session.reject_new(|request| self.application.refusal(request));
        for (id, query) in std::mem::take(&mut self.queries) {
            match self.application.refusal(&query.request) {
                Some(failure) => query.request.end(Err(failure)),
                None => _ = self.queries.insert(id, query),
            }
        }
        Ok(())
    }

    /// Learns the members from replica `node`. Fails unless it is a member of the right cluster.
    fn on_cluster(&mut self, node: NodeId, cluster: &Cluster) -> Result<(), Reason> {
        // A replica without a cluster could still join any.
        if cluster.id == 0 {
            return Err(Reason::NoCluster);
        }
        let expected = *self.cluster.get_or_insert(cluster.id);
        if cluster.id != expected {
            return Err(Reason::WrongCluster { expected, found: cluster.id });
        }
        if cluster.configuration >= self.configuration {
            self.learn_addresses(cluster);
            self.configuration = cluster.configuration;
        }
        let is_member = cluster.members.iter().any(|(member, _)| *member == node);
        if is_member { Ok(()) } else { Err(Reason::NotMember(node)) }
    }

    /// Replaces the learned addresses. We keep the configured ones, because a DNS name or a load
    /// balancer can outlive every member. We also keep the current connection's address.
    fn learn_addresses(&mut self, cluster: &Cluster) {
        let published = || cluster.members.iter().map(|(_, address)| address);
        // A replica that has just restarted may not have heard from its peers yet. Its incomplete
        // list must not make the client forget them.
        let may_forget =
            cluster.configuration > self.configuration || published().all(|it| !it.is_empty());
        for index in (self.given_addresses..self.addresses.len()).rev().filter(|_| may_forget) {
            if index != self.address && !published().any(|it| *it == self.addresses[index]) {
                self.addresses.remove(index);
                self.nodes.remove(index);
                self.address -= usize::from(index < self.address);
            }
        }
        for address in published() {
            if !address.is_empty() && !self.addresses.contains(address) {
                self.addresses.push(address.clone());
                self.nodes.push(None);
            }
        }
    }

    /// Appends any messages that are due to `out`, the buffer of unsent bytes. Returns a
    /// [`Disconnect`] if the connection should close. For [`Disconnect::Close`], send `out` before
    /// closing.
    pub fn poll_transmit(&mut self, out: &mut BytesMut, now: Nanos) -> Option<Disconnect> {
        if self.is_done() {
            // If this message is lost, the session eventually expires.
            ClientMessage::Group { id: self.next_id, group: self.session.close() }.encode(out);
            return Some(Disconnect::Close);
        }
        if let Some((reason, at)) = &self.leaving {
            return (now >= *at || !self.is_in_flight()).then(|| Disconnect::Next(reason.clone()));
        }
        if self.refusals >= self.nodes.len() {
            self.session.reject_refused(now + LAST_ATTEMPT, &self.last_error);
        }
        if !self.is_in_flight() {
            // Pause the response timeout instead of resetting it. Otherwise, requests with shorter
            // timeouts would keep the client on a dead replica forever.
            self.received_at = Nanos(now.0.saturating_sub(self.waited.0));
        }
        self.waited = now.since(self.received_at);

        for id in self.cancelled.drain(..) {
            ClientMessage::Cancel { id }.encode(out);
        }
        while out.len() < OUT_BYTES
            && let Some(group) = self.session.next_group(self.next_id, self.command_bytes_max, now)
        {
            ClientMessage::Group { id: self.next_id, group }.encode(out);
            self.next_id += 1;
        }
        if now >= self.queries_from {
            self.put_queries(out, now);
        }

        if !self.is_in_flight() {
            return self.leader_address(now).map(Disconnect::To);
        }
        if now.since(self.received_at) < self.response_timeout.get() {
            return None;
        }
        // Back off, because we resend every request to the next replica, which would make a slow
        // cluster even slower.
        self.response_timeout.back_off();
        Some(Disconnect::Next(Reason::TimedOut))
    }

    fn put_queries(&mut self, out: &mut BytesMut, now: Nanos) {
        let in_flight = self.queries.values().filter(|query| query.is_sent).count();
        let waiting = self.queries.iter_mut().filter(|(_, query)| !query.is_sent);
        for (&id, query) in waiting.take(self.queries_max.saturating_sub(in_flight)) {
            if out.len() >= OUT_BYTES {
                break;
            }
            query.is_sent = true;
            let Query { request, consistency, .. } = query;
            let left_ms = request.deadline.since(now).0.div_ceil(1_000_000);
            let timeout_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
            let item = request.item.clone();
            ClientMessage::Query { id, consistency: *consistency, timeout_ms, item }.encode(out);
        }
    }

    /// Returns the address at which an idle client should look for the leader, or `None` to stay.
    fn leader_address(&self, now: Nanos) -> Option<usize> {
        let (address, at) = self.next_move()?;
        (now >= at).then_some(address)
    }

    /// Returns where to look for the leader and the earliest time to do so, or `None` if the client
    /// knows of no better address than the current one.
    fn next_move(&self) -> Option<(usize, Nanos)> {
        let leader = self.leader?;
        if self.nodes[self.address] == Some(leader) {
            return None;
        }
        let interval = if self.sought == Some(leader) { self.move_interval } else { MOVE_INTERVAL };
        let at = self.moved_at.map_or(Nanos(0), |moved_at| moved_at + interval);
        let known = self.nodes.iter().position(|node| *node == Some(leader));
        // Otherwise the leader may be at an address that has not replied yet. Continue the search
        // after the current address, because some never reply, such as hosts without our shard.
        let mut others = (self.address..self.nodes.len()).chain(0..self.address);
        let address = known.or_else(|| others.find(|other| self.nodes[*other].is_none()))?;
        Some((address, at))
    }

    fn is_in_flight(&self) -> bool {
        self.session.is_in_flight() || self.queries.values().any(|query| query.is_sent)
    }

    /// Handles received data by consuming all complete messages from `incoming`. Returns a
    /// [`Disconnect`] if the connection should close.
    pub fn on_input(&mut self, incoming: &mut BytesMut, now: Nanos) -> Option<Disconnect> {
        // An announcement to an idle client says nothing about how long replies take.
        if self.is_in_flight() {
            self.response_timeout.on_reply(now.since(self.received_at));
        }
        self.received_at = now;
        self.waited = Nanos(0);
        loop {
            let failed = match take_replica_message(incoming) {
                Ok(None) => return None,
                Ok(Some(ReplicaMessage::Outcome { id, leader, stamp_ms, outcome })) => {
                    self.leader = leader;
                    if outcome.is_ok() {
                        // A request that expires from now on must not report an older error.
                        self.last_error = Reason::TimedOut;
                        self.refusals = 0;
                    }
                    if self.queries.contains_key(&id) {
                        self.on_query_outcome(id, outcome, now)
                    } else {
                        self.session.on_outcome(id, outcome, stamp_ms, now)
                    }
                }
                Ok(Some(ReplicaMessage::Welcome { node, command_bytes_max, cluster, .. })) => {
                    self.command_bytes_max = command_bytes_max as usize;
                    self.on_cluster(node, &cluster).err()
                }
                Ok(Some(_)) | Err(_) => return Some(Disconnect::Next(Reason::Malformed)),
            };
            match failed {
                None => {}
                // Failing over would not help, because all commands share the same leader's window.
                Some(Reason::Busy) => self.last_error = Reason::Busy,
                Some(reason) if self.leaving.is_none() => {
                    self.refusals += 1;
                    self.leaving = Some((reason, now + LEAVING_TIME));
                }
                Some(_) => {}
            }
        }
    }

    /// Handles a query's outcome. Queries have no side effects, so if this replica could not run
    /// one, we retry it until its deadline and return the reason.
    fn on_query_outcome(
        &mut self,
        id: u64,
        outcome: Result<GroupOutcome, Failure>,
        now: Nanos,
    ) -> Option<Reason> {
        let query = self.queries.get_mut(&id)?;
        let length = query.request.item.len();
        let limit = self.command_bytes_max;
        let outcome = match outcome {
            Ok(GroupOutcome::Applied(items)) => {
                self.queries_max = QUERIES_IN_FLIGHT_MAX.min(self.queries_max + 1);
                Ok(items)
            }
            // The reply is too large for a frame, and a retry would not change that.
            Ok(_) => Err(Failure::Rejected(Reason::ReplyDropped)),
            // Don't retry. The query would fail on every other replica too, at the same cost to
            // each.
            Err(failure @ Failure::Rejected(Reason::QueryFailed(_))) => Err(failure),
            Err(_) if length > limit => Err(Failure::Rejected(Reason::TooLarge { length, limit })),
            Err(Failure::Rejected(reason) | Failure::Unknown(reason)) => {
                query.is_sent = false;
                self.queries_from = now + RETRY_AFTER;
                self.queries_max = (self.queries_max / 2).max(1);
                return Some(reason);
            }
        };
        self.queries.remove(&id)?.request.end(outcome);
        None
    }

    /// Handles a closed connection. Requests that were in flight are resent on the next one.
    pub fn on_disconnect(&mut self, disconnect: Disconnect, now: Nanos) {
        self.session.on_connection_lost();
        self.cancelled.clear();
        self.leaving = None;
        self.waited = Nanos(0);
        for query in self.queries.values_mut() {
            query.is_sent = false;
        }
        match disconnect {
            Disconnect::Next(reason) => {
                self.last_error = reason;
                self.address = (self.address + 1) % self.nodes.len();
            }
            Disconnect::To(address) => {
                if std::mem::replace(&mut self.sought, self.leader) != self.leader {
                    self.move_interval = MOVE_INTERVAL;
                }
                self.moved_at = Some(now);
                self.is_moving = true;
                self.address = address;
            }
            Disconnect::Upgrade | Disconnect::Close => {}
        }
    }

    /// Fails requests whose deadline has passed, and drops queries whose callers have given up.
    pub fn on_time(&mut self, now: Nanos) {
        let why = match &self.last_error {
            Reason::Busy | Reason::TimedOut => Reason::TimedOut,
            reason => reason.clone(),
        };
        self.session.expire(now, &why);

        // A reply that arrives later is ignored.
        let has_ended =
            |query: &Query| now >= query.request.deadline || query.request.is_abandoned();
        for (id, query) in self.queries.extract_if(.., |_, query| has_ended(query)) {
            self.cancelled.extend(query.is_sent.then_some(id));
            query.request.end(Err(Failure::Rejected(why.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::wire::take_client_message;

    /// Sends the messages that are due at `now_ms`, and answers each group with `outcome`.
    fn exchange(state: &mut ClientState, now_ms: u64, outcome: Result<GroupOutcome, Failure>) {
        let mut out = BytesMut::new();
        let now = Nanos::from_millis(now_ms);
        assert_eq!(state.poll_transmit(&mut out, now), None);
        while let Ok(Some(ClientMessage::Group { id, .. })) = take_client_message(&mut out, 1 << 20)
        {
            let mut reply = BytesMut::new();
            let outcome = outcome.clone();
            ReplicaMessage::Outcome { id, leader: None, stamp_ms: 0, outcome }.encode(&mut reply);
            assert_eq!(state.on_input(&mut reply, now), None);
        }
    }

    fn opened() -> ClientState {
        let mut state = ClientState::new(&ClientOptions::new(["a", "b"]), 1);
        exchange(&mut state, 0, Ok(GroupOutcome::Applied(bytes::Bytes::new())));
        state
    }

    #[test]
    fn commands_that_all_replicas_refuse_are_rejected_and_not_unknown() {
        let mut state = opened();
        // Their deadlines put them into two groups, which are in flight together.
        let pendings = [1_000, 1_100].map(|deadline_ms| {
            let (request, pending) = Request::new(b"x", None, Nanos::from_millis(deadline_ms));
            state.submit(request);
            pending
        });
        for now_ms in [100, 400] {
            exchange(&mut state, now_ms, Err(Failure::Rejected(Reason::Unavailable)));
            let now = Nanos::from_millis(now_ms);
            assert!(state.poll_transmit(&mut BytesMut::new(), now).is_some());
            state.on_disconnect(Disconnect::Next(Reason::Unavailable), now);
        }

        state.poll_transmit(&mut BytesMut::new(), Nanos::from_millis(900));
        state.on_time(Nanos::from_millis(1_100));
        for pending in pendings {
            assert_eq!(pending.wait(), Err(Failure::Rejected(Reason::Unavailable)));
        }
    }

    #[test]
    fn queries_with_short_timeouts_leave_a_silent_replica() {
        let mut state = opened();
        let mut pendings = Vec::new();
        let has_left = (0..5_000).step_by(10).any(|now_ms| {
            let now = Nanos::from_millis(now_ms);
            state.on_time(now);
            if now_ms % 400 == 0 {
                let deadline = now + Nanos::from_millis(300);
                let (request, pending) = Request::new(b"", Some(Consistency::Stale), deadline);
                state.submit(request);
                pendings.push(pending);
            }
            state.poll_transmit(&mut BytesMut::new(), now).is_some()
        });
        assert!(has_left);
    }

    #[test]
    fn only_requests_need_a_timer() {
        let mut state = opened();
        assert_eq!(state.poll_timeout(Nanos(0)), None);

        let (request, _pending) = Request::new(b"x", None, Nanos::from_millis(1_000));
        state.submit(request);
        assert_eq!(state.poll_timeout(Nanos(0)), Some(TICK));
        exchange(&mut state, 0, Ok(GroupOutcome::Forgotten { count: 1 }));
        assert_eq!(state.poll_timeout(Nanos(0)), None);
    }

    #[test]
    fn postponed_move_sets_a_timer() {
        let mut state = opened();
        state.leader = Some(NodeId(1));
        state.on_disconnect(Disconnect::To(0), Nanos(0));
        state.nodes = vec![Some(NodeId(2)), Some(NodeId(1))];
        assert_eq!(state.poll_timeout(Nanos(0)), Some(MOVE_INTERVAL));
        let moved = state.poll_transmit(&mut BytesMut::new(), MOVE_INTERVAL);
        assert_eq!(moved, Some(Disconnect::To(1)));
    }

    /// Without a leader, every replica refuses to open the session.
    #[test]
    fn refused_session_waits_for_commands() {
        let mut state = ClientState::new(&ClientOptions::new(["a", "b"]), 1);
        exchange(&mut state, 0, Err(Failure::Rejected(Reason::NoLeader)));
        state.on_disconnect(Disconnect::Next(Reason::NoLeader), Nanos(0));

        let now = Nanos::from_millis(1_000);
        let mut out = BytesMut::new();
        state.poll_transmit(&mut out, now);
        assert!(out.is_empty());
        assert_eq!(state.poll_timeout(now), None);

        let (request, _pending) = Request::new(b"x", None, now + now);
        state.submit(request);
        state.poll_transmit(&mut out, now);
        assert!(!out.is_empty());
    }

    #[test]
    fn idle_time_is_not_latency() {
        let mut state = opened();
        let timeout = state.response_timeout.get();
        let mut announcement = BytesMut::new();
        let outcome = Ok(GroupOutcome::NoSession);
        ReplicaMessage::Outcome { id: 0, leader: None, stamp_ms: 0, outcome }
            .encode(&mut announcement);
        state.on_input(&mut announcement, Nanos::from_millis(60_000));
        assert_eq!(state.response_timeout.get(), timeout);
    }

    #[test]
    fn a_leader_that_is_out_of_reach_is_tried_less_and_less() {
        let mut state = opened();
        state.nodes = vec![Some(NodeId(1)), Some(NodeId(2))];
        state.leader = Some(NodeId(1));
        let mut attempts = 0;
        for now in (0..60).map(|second| Nanos::from_millis(1_000 * second)) {
            if let Some(to_leader) = state.poll_transmit(&mut BytesMut::new(), now) {
                attempts += 1;
                state.on_disconnect(to_leader, now);
                assert!(state.on_greeting(Err("timed out")).is_err());
            }
        }
        assert_eq!(attempts, 2);

        state.nodes.push(Some(NodeId(3)));
        state.leader = Some(NodeId(3));
        assert_eq!(state.leader_address(Nanos::from_millis(60_000)), Some(2), "its successor");
    }

    #[test]
    fn an_incomplete_list_of_addresses_does_not_replace_the_learned_ones() {
        let mut state = ClientState::new(&ClientOptions::new(["a"]), 1);
        for (announced, expected) in [("b", "b"), ("", "b"), ("c", "c")] {
            let members = vec![(NodeId(1), "a".into()), (NodeId(2), announced.into())];
            state.on_cluster(NodeId(1), &Cluster { id: 1, configuration: 1, members }).unwrap();
            assert_eq!(state.addresses, ["a", expected]);
        }
    }

    #[test]
    fn the_search_for_the_leader_passes_an_address_that_never_replies() {
        let options = ClientOptions::new(["without the shard", "follower", "leader"]);
        let mut state = ClientState::new(&options, 1);
        state.nodes[1] = Some(NodeId(2));
        state.leader = Some(NodeId(3));
        assert_eq!(state.leader_address(Nanos(0)), Some(2));
    }
}
