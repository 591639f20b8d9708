//! The logic of a [`super::Client`], as a state machine without I/O or clocks.
//!
//! [`ClientState`] takes requests, received bytes and the current time. It produces bytes to send,
//! request outcomes and the choice of replica. A link (`link.rs`) only connects it to a socket. The
//! simulator connects it to a simulated network instead, so it tests the same retry and failover
//! code that runs in production.

use super::application::ApplicationCheck;
use super::client::Client;
use super::feeds::Feeds;
use super::named::{NamedRequest, NamedSessions};
use super::options::{ClientOptions, nanos};
use super::pipeline::Output;
use super::queries::Queries;
use super::queue::{Lane, Queue, Request};
use super::route::Route;
use super::unnamed::UnnamedSession;
use super::wire::{
    ClientMessage, Cluster, Outcome, ReplicaMessage, VERSIONS, first_id, take_replica_message,
};
use bytes::BytesMut;
use quorate_consensus::flow::RetryTimeout;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::{Failure, Position, Reason};
use std::sync::Arc;

/// How often we check deadlines while requests are outstanding.
const TICK: Nanos = Nanos::from_millis(10);
/// How long we wait for a replica's remaining outcomes after it has refused a request. Any request
/// still in flight when we disconnect has to be treated as possibly executed. A replica holds each
/// request for 200 ms before refusing it.
const LEAVING_TIME: Nanos = Nanos::from_millis(300);
/// Once all replicas have refused a command, we don't retry it with less than this much time left.
/// If it were in flight at its deadline, a clean rejection would turn into an unknown outcome.
const LAST_ATTEMPT: Nanos = Nanos::from_millis(400);
/// The timeout for connecting, including the handshake. A longer response timeout raises it, and a
/// named session can shorten it.
const CONNECT_TIMEOUT: Nanos = Nanos::from_millis(1_000);
const CONNECT_TIMEOUT_MIN: Nanos = Nanos::from_millis(50);
/// A handshake's three round trips, and one to spare.
const HANDSHAKE_ROUND_TRIPS: u64 = 4;

/// Why the client is closing a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Disconnect {
    /// The connection broke or the replica is unavailable, so try the next address.
    Next(Reason),
    /// The address with this index is, or may be, better.
    To(usize),
    /// Another connection to the same replica takes over.
    Upgrade,
    /// The client is closed, and all requests are complete.
    Close,
}

/// The state of a cluster client, which has at most one connection for its requests.
///
/// To drive it, connect to [`ClientState::address`] and pass the replica's final handshake message
/// to [`ClientState::on_greeting`]. Then exchange bytes until a method returns a [`Disconnect`].
/// Call [`ClientState::take_requests`] after its client has been used, and [`ClientState::on_time`]
/// when [`ClientState::poll_timeout`] says so.
#[derive(Debug)]
pub struct ClientState {
    pub(super) queue: Arc<Queue>,
    /// An empty list, which we swap for the queue's so that neither side allocates.
    spare: Vec<Request>,
    route: Route,
    application: ApplicationCheck,
    unnamed: UnnamedSession,
    named: NamedSessions,
    queries: Queries,
    feeds: Feeds,
    last_id: u64,
    /// The message ID of the ping in flight.
    ping: Option<u64>,
    is_connected: bool,
    /// Number of replicas in a row that have refused a request.
    refusals: usize,
    /// Why we are about to disconnect, and the latest time to do so.
    leaving: Option<(Reason, Nanos)>,
    command_bytes_max: usize,
    election_timeout: Nanos,
    last_error: Reason,
    /// The replicated time in the last outcome, and when that outcome arrived.
    stamp: (u64, Nanos),
    /// When we last received data.
    heard_at: Nanos,
    /// When we last received data, or sent the first message after that.
    received_at: Nanos,
    /// How long requests have been in flight since we last received data, including requests that
    /// have since timed out.
    waited: Nanos,
    response_timeout: RetryTimeout,
    connect_timeout: Nanos,
    /// The silence after which a client that waits for events or for a slot sends a ping.
    ping_after: Nanos,
    /// How long the last answer took, or how long we waited for it in vain.
    latency: Nanos,
    /// How long we had waited when we last asked another replica who leads, and how often we have.
    scouted: (Nanos, usize),
    is_closing: bool,
}

impl ClientState {
    /// Creates a client that has no thread, and its state. `random` must be random, and `options`
    /// must contain at least one address.
    #[must_use]
    pub fn with_client(options: &ClientOptions, random: u64) -> (Self, Client) {
        let state = Self::new(options, random);
        let client = Client::of(Arc::clone(&state.queue), options, None);
        (state, client)
    }

    pub(super) fn new(options: &ClientOptions, random: u64) -> Self {
        Self {
            queue: Arc::default(),
            spare: Vec::new(),
            route: Route::new(options, random),
            application: ApplicationCheck::new(options.application_name.clone()),
            unnamed: UnnamedSession::new(random, nanos(options.session_idle)),
            named: NamedSessions::new(random),
            queries: Queries::new(),
            feeds: Feeds::default(),
            last_id: first_id(options.shard.unwrap_or(0)),
            ping: None,
            is_connected: false,
            refusals: 0,
            leaving: None,
            command_bytes_max: usize::MAX,
            election_timeout: Nanos(u64::MAX),
            last_error: Reason::Remote(
                "no replica is reachable: check the addresses, and that the replicas are running"
                    .into(),
            ),
            stamp: (0, Nanos(0)),
            heard_at: Nanos(0),
            received_at: Nanos(0),
            waited: Nanos(0),
            response_timeout: RetryTimeout::new(nanos(options.response_timeout)),
            connect_timeout: CONNECT_TIMEOUT.max(nanos(options.response_timeout / 3 * 2)),
            ping_after: nanos(options.response_timeout / 3),
            latency: Nanos(0),
            scouted: (Nanos(0), 0),
            is_closing: false,
        }
    }

    /// Takes what the callers have asked for. The timeouts start `now`.
    pub fn take_requests(&mut self, now: Nanos) {
        let mut requests = std::mem::take(&mut self.spare);
        self.queue.take(&mut requests);
        let mut has_new_subjects = false;
        for request in requests.drain(..) {
            has_new_subjects |= !matches!(request, Request::Batch(..));
            self.submit(request, now);
        }
        self.spare = requests;
        if has_new_subjects {
            self.named.refuse_new(|terms| self.application.refusal(terms.application));
            self.feeds.end_where(|application| self.application.refusal(application));
            self.on_time(now);
        }
    }

    fn submit(&mut self, request: Request, now: Nanos) {
        match request {
            Request::Batch(lane, mut batch) => {
                batch.deadline = now + batch.terms.timeout;
                match (lane, self.application.refusal(batch.terms.application)) {
                    (Lane::Session(key), None) => self.named.submit(key, batch),
                    (Lane::Session(key), Some(reason)) => {
                        self.named.on_request(key, NamedRequest::Fail(batch, reason), now);
                    }
                    (_, Some(reason)) => batch.reject(reason),
                    (Lane::Commands, None) => self.unnamed.pipeline.submit(batch),
                    (Lane::Queries(consistency), None) => self.queries.submit(consistency, batch),
                }
            }
            Request::Named(key, request) => self.named.on_request(key, request, now),
            Request::Feed(key, request) => self.feeds.on_request(key, request, now),
            Request::Close(timeout_max) => {
                self.is_closing = true;
                self.unnamed.pipeline.failure = None;
                self.named.close_all(timeout_max, now);
                self.feeds.end_where(|_| Some(Reason::Stopped));
            }
        }
    }

    /// Whether the client is closed, and all requests are complete.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_closing && !self.has_requests()
    }

    /// Whether the client needs a connection.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        self.has_commands() || !self.queries.is_empty() || !self.feeds.is_empty()
    }

    fn has_commands(&self) -> bool {
        !self.unnamed.pipeline.is_empty() || !self.named.are_idle()
    }

    /// Answers those who wait for the client to close.
    fn report_closed(&self) {
        let failure = self.unnamed.pipeline.failure.clone().or_else(|| self.named.failure());
        let lost = self.has_commands().then_some(Failure::Unknown(Reason::Stopped));
        self.queue.on_closed(failure.or(lost).map_or(Ok(()), Err));
    }

    /// Returns when to call [`ClientState::on_time`] next, followed by
    /// [`ClientState::poll_transmit`] if connected. `None` means that nothing is due until a
    /// request or data arrives.
    #[must_use]
    pub fn poll_timeout(&self, now: Nanos) -> Option<Nanos> {
        let tick = now + TICK;
        let has_deadlines = !self.unnamed.pipeline.is_empty()
            || !self.queries.is_empty()
            || self.feeds.is_due()
            || self.is_in_flight();
        let times = [
            has_deadlines.then_some(tick),
            // What is already due only waits for a connection, or for room on it.
            self.named.poll_timeout(tick).map(|at| if at > now { at } else { tick }),
            self.unnamed.pipeline.acknowledgement_due(),
            self.route.next_move().map(|(_, at)| at),
            self.ping_due(),
            self.scout_due(),
        ];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// The address of the current connection, or of the next one.
    #[must_use]
    pub fn address(&self) -> &str {
        self.route.address()
    }

    /// How long to wait for the next handshake.
    #[must_use]
    pub fn connect_timeout(&self) -> Nanos {
        let mut timeout = self.connect_timeout;
        // Requests that the old replica was serving wait during a move. If the new one stays silent
        // for long enough to be replaced as leader, they are better off elsewhere.
        if self.route.is_moving && self.latency > Nanos(0) {
            let handshake = Nanos(self.latency.0.saturating_mul(HANDSHAKE_ROUND_TRIPS));
            timeout = timeout.min(self.election_timeout.max(handshake));
        }
        self.within_ttl(timeout).max(CONNECT_TIMEOUT_MIN)
    }

    /// Shortens a `timeout` so that the named sessions can still be renewed through another
    /// replica, unless the cluster is too slow for that anyway.
    fn within_ttl(&self, timeout: Nanos) -> Nanos {
        let usual = self.latency + self.latency;
        self.named.shortest_renewal_interval().map_or(timeout, |it| it.max(usual).min(timeout))
    }

    /// Handles the final handshake message, or the error that occurred instead.
    ///
    /// # Errors
    /// If the connection is unusable, returns how long to wait before opening the next one.
    pub fn on_greeting(
        &mut self,
        greeting: Result<&ReplicaMessage, impl std::fmt::Display>,
        now: Nanos,
    ) -> Result<(), Nanos> {
        let address = self.address().to_owned();
        let unusable = |why: &dyn std::fmt::Display| Reason::Remote(format!("{address}: {why}"));
        self.last_error = match greeting {
            Ok(&ReplicaMessage::Welcome {
                version,
                node,
                leader,
                command_bytes_max,
                election_timeout_us,
                ref cluster,
                ref application,
                ..
            }) if VERSIONS.contains(version) => {
                let Err(reason) = self.on_first_welcome(node, cluster, application) else {
                    self.route.on_connected(node, leader);
                    self.command_bytes_max = command_bytes_max as usize;
                    self.election_timeout = Nanos(u64::from(election_timeout_us) * 1_000);
                    (self.is_connected, self.heard_at) = (true, now);
                    return Ok(());
                };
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

        let pause = self.route.on_failed_greeting(&self.last_error);
        if pause > Nanos(0) {
            // All addresses have failed, perhaps only because their handshakes take longer.
            self.latency = self.connect_timeout();
        }
        if matches!(self.last_error, Reason::WrongCluster { .. })
            && self.route.is_cluster_replaced()
        {
            self.named.on_new_cluster(now);
            self.feeds.end_where(|_| Some(self.last_error.clone()));
        }
        Err(pause)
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
        self.route.on_cluster(node, cluster)?;
        self.application.accept(found);

        let check = &mut self.application;
        self.unnamed.pipeline.refuse(|terms| check.refusal(terms.application));
        self.named.refuse_commands(|terms| check.refusal(terms.application));
        self.named.refuse_new(|terms| check.refusal(terms.application));
        self.queries.reject_new(|terms| check.refusal(terms.application));
        self.feeds.end_where(|application| check.refusal(application));
        Ok(())
    }

    /// Appends any messages that are due to `out`, the buffer of unsent bytes. Returns a
    /// [`Disconnect`] if the connection should close. For [`Disconnect::Close`], send `out` before
    /// closing.
    pub fn poll_transmit(&mut self, out: &mut BytesMut, now: Nanos) -> Option<Disconnect> {
        if self.is_done() {
            // If this message is lost, the session eventually expires.
            let group = self.unnamed.close().to_group();
            ClientMessage::Group { id: self.last_id + 1, group }.encode(out);
            return Some(Disconnect::Close);
        }
        if let Some((reason, at)) = &self.leaving {
            return (now >= *at || !self.is_in_flight()).then(|| Disconnect::Next(reason.clone()));
        }
        // Whatever is in flight is sent again, which is safe.
        if let Some((address, _)) = self.route.next_move().filter(|(_, at)| now >= *at) {
            return Some(Disconnect::To(address));
        }
        if self.refusals >= self.route.len() {
            self.unnamed.pipeline.reject_refused(now + LAST_ATTEMPT, &self.last_error);
        }
        if !self.is_in_flight() {
            // Pause the response timeout instead of resetting it. Otherwise, requests with shorter
            // timeouts would keep the client on a dead replica forever.
            self.received_at = Nanos(now.0.saturating_sub(self.waited.0));
        }
        self.waited = now.since(self.received_at);

        self.transmit(out, now);
        if !self.is_in_flight() || self.waited < self.within_ttl(self.response_timeout.get()) {
            return None;
        }
        // Back off, because we resend every request to the next replica, which would make a slow
        // cluster even slower.
        self.response_timeout.back_off();
        self.latency = self.waited;
        Some(Disconnect::Next(Reason::TimedOut))
    }

    fn transmit(&mut self, bytes: &mut BytesMut, now: Nanos) {
        // Replicated time may have run 10% slower than our clock since the last outcome (rule T4),
        // so the divisor converts nanoseconds to milliseconds times 0.9.
        //
        // Underestimating is safe. A copy that reaches the log after its deadline is ignored (rule
        // S15) and reported as deferred. That costs a round trip, but tells us the current time,
        // and we resend the command.
        let stamp_ms = self.stamp.0.saturating_add(now.since(self.stamp.1).0 / 1_111_111);
        let is_ping_due = self.ping_due().is_some_and(|at| now >= at);
        let limit = self.command_bytes_max;
        let output = &mut Output { bytes, last_id: &mut self.last_id, now, stamp_ms, limit };
        // Subscriptions precede the commands whose events they are for.
        self.feeds.transmit(output);
        self.named.transmit(output);
        self.unnamed.transmit(output);
        self.queries.transmit(output);
        if is_ping_due {
            self.ping = Some(output.send(|id| ClientMessage::Ping { id }));
        }
    }

    /// Whether the replica owes us an answer soon.
    fn is_in_flight(&self) -> bool {
        self.unnamed.is_in_flight()
            || self.named.is_in_flight()
            || self.queries.is_in_flight()
            || self.ping.is_some()
    }

    /// When to check that a replica is only silent because it has nothing to say.
    fn ping_due(&self) -> Option<Nanos> {
        let is_waiting = self.feeds.is_waiting() || self.queries.is_waiting();
        (is_waiting && !self.is_in_flight()).then(|| self.heard_at + self.ping_after)
    }

    /// When to ask another replica who leads: once a leader has been silent for long enough to be
    /// replaced, and then at growing intervals.
    fn scout_due(&self) -> Option<Nanos> {
        let (waited, attempts) = self.scouted;
        self.route.scout_address(attempts).filter(|_| self.is_connected && self.is_in_flight())?;
        Some(self.received_at + self.election_timeout.max(waited + Nanos(waited.0 / 8)))
    }

    /// Returns the address of another replica, if it is time to ask it who leads. Connect to it,
    /// and pass its welcome to [`ClientState::on_scouted`].
    pub fn poll_scout(&mut self, now: Nanos) -> Option<String> {
        self.scout_due().filter(|at| now >= *at)?;
        let address = self.route.scout_address(self.scouted.1)?.to_owned();
        self.scouted = (now.since(self.received_at), self.scouted.1 + 1);
        Some(address)
    }

    /// Handles the welcome from the `address` that [`ClientState::poll_scout`] has returned.
    pub fn on_scouted(&mut self, address: &str, welcome: &ReplicaMessage) -> Option<Disconnect> {
        let &ReplicaMessage::Welcome { node, leader, ref cluster, .. } = welcome else {
            return None;
        };
        let is_still_silent = self.is_in_flight() && self.scouted.0 > Nanos(0);
        let leader = leader.filter(|_| is_still_silent)?;
        self.route.on_scouted(address, (cluster.id, node), leader).map(Disconnect::To)
    }

    /// Handles received data by consuming all complete messages from `incoming`. Returns a
    /// [`Disconnect`] if the connection should close.
    pub fn on_input(&mut self, incoming: &mut BytesMut, now: Nanos) -> Option<Disconnect> {
        // An announcement to an idle client says nothing about how long replies take.
        if self.is_in_flight() {
            self.latency = now.since(self.received_at);
            self.response_timeout.on_reply(self.latency);
        }
        (self.heard_at, self.received_at) = (now, now);
        (self.waited, self.scouted.0) = (Nanos(0), Nanos(0));
        loop {
            let failed = match take_replica_message(incoming) {
                Ok(None) => return None,
                Ok(Some(ReplicaMessage::Outcome { id, leader, stamp_ms, outcome })) => {
                    self.route.leader = leader;
                    self.on_outcome(id, outcome, stamp_ms, now)
                }
                Ok(Some(ReplicaMessage::Events { id, page })) => {
                    self.queue.on_slot(page.end(Position::START).slot());
                    self.feeds.on_events(id, page);
                    None
                }
                Ok(Some(ReplicaMessage::Welcome { node, command_bytes_max, cluster, .. })) => {
                    self.command_bytes_max = command_bytes_max as usize;
                    self.route.on_cluster(node, &cluster).err()
                }
                Ok(Some(_)) | Err(_) => return Some(Disconnect::Next(Reason::Malformed)),
            };
            match failed {
                None => {}
                // Failing over would not help, because all commands share the same leader's window.
                Some(Reason::Busy) => self.last_error = Reason::Busy,
                Some(reason) if self.leaving.is_none() => {
                    self.refusals += 1;
                    self.leaving = Some((reason, now + self.within_ttl(LEAVING_TIME)));
                }
                Some(_) => {}
            }
        }
    }

    /// Passes an outcome to its request. Returns the reason if the replica has refused that.
    fn on_outcome(
        &mut self,
        id: u64,
        outcome: Outcome,
        stamp_ms: u64,
        now: Nanos,
    ) -> Option<Reason> {
        if let Ok((slot, _)) = outcome {
            // A request that expires from now on must not report an older error.
            self.last_error = Reason::TimedOut;
            self.refusals = 0;
            self.route.on_served();
            // This comes first, so that a caller with a reply finds its slot.
            self.queue.on_slot(slot);
        }
        if self.ping.take_if(|ping| *ping == id).is_some() {
            return outcome.err().map(|(Failure::Rejected(why) | Failure::Unknown(why))| why);
        }
        if self.queries.owns(id) {
            return self.queries.on_outcome(id, outcome, now);
        }
        if self.feeds.owns(id) {
            return self.feeds.on_outcome(id, outcome, now);
        }

        // We can only trust the time from a replica that has just applied a group.
        let is_named = self.named.owns(id);
        if outcome.is_ok() && (is_named || self.unnamed.owns(id)) {
            self.stamp = (stamp_ms, now);
        }
        if is_named {
            return self.named.on_outcome(id, outcome, now);
        }
        self.unnamed.on_outcome(id, outcome, now)
    }

    /// Handles a closed connection. Requests that were in flight are resent on the next one.
    pub fn on_disconnect(&mut self, disconnect: Disconnect, now: Nanos) {
        self.unnamed.on_connection_lost();
        self.named.on_connection_lost(now);
        self.queries.on_connection_lost();
        self.feeds.on_connection_lost();
        (self.ping, self.leaving) = (None, None);
        self.is_connected = disconnect == Disconnect::Upgrade;
        (self.waited, self.scouted.0) = (Nanos(0), Nanos(0));
        match disconnect {
            Disconnect::Next(reason) => {
                self.last_error = reason;
                self.route.on_broken(now);
            }
            Disconnect::To(address) => self.route.on_move(address, now),
            Disconnect::Upgrade | Disconnect::Close => {}
        }
    }

    /// Fails requests whose deadline has passed, and drops queries whose callers have given up.
    pub fn on_time(&mut self, now: Nanos) {
        let why = match &self.last_error {
            Reason::Busy | Reason::TimedOut => Reason::TimedOut,
            reason => reason.clone(),
        };
        self.unnamed.pipeline.expire(now, &why);
        self.named.expire(now, &why);
        self.queries.expire(now, &why);
        self.feeds.expire(now, &why);

        // Nothing is lost with a query, so closing does not wait for one.
        if self.is_closing && !self.has_commands() && !self.queries.is_empty() {
            self.report_closed();
        }
    }
}

impl Drop for ClientState {
    fn drop(&mut self) {
        self.report_closed();
    }
}

#[cfg(test)]
mod tests;
