//! The logic of a [`super::Client`], as a state machine without I/O or clocks.
//!
//! [`ClientState`] takes requests, received bytes and the current time. It produces bytes to send,
//! request outcomes and the choice of replica. A link (`link.rs`) only connects it to a socket. The
//! simulator connects it to a simulated network instead, so it tests the same retry and failover
//! code that runs in production.

mod connecting;

use super::application::ApplicationCheck;
use super::client::Client;
use super::feeds::{FeedRequest, Feeds};
use super::named::NamedSessions;
use super::named_session::NamedRequest;
use super::options::{ClientOptions, nanos};
use super::pipeline::Output;
use super::queries::Queries;
use super::queue::{Lane, Queue, Request};
use super::route::Route;
use super::sides::Sides;
use super::unnamed::UnnamedSession;
use super::wire::{ClientMessage, Outcome, ReplicaMessage, first_id, take_replica_message};
use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_consensus::flow::RetryTimeout;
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
/// The timeout for connecting, including the handshake. A longer response timeout raises it.
const CONNECT_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// Why the client is closing a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Disconnect {
    /// The connection broke or the replica is unavailable, so try the next address.
    Next(Reason),
    /// Another connection to the same replica takes over.
    Upgrade,
    /// The client is closed, and all requests are complete.
    Close,
}

/// The state of a cluster client, which has at most one connection for its requests.
///
/// To drive it, connect to each address from [`ClientState::poll_dial`] until
/// [`ClientState::on_greeting`] accepts one. Then exchange bytes until a method returns a
/// [`Disconnect`], or another is accepted. Call [`ClientState::take_requests`] after its client has
/// been used, and [`ClientState::on_time`] when [`ClientState::poll_timeout`] says so. After that,
/// serve the side connections, starting with [`ClientState::poll_side`].
#[derive(Debug)]
pub struct ClientState {
    pub(super) queue: Arc<Queue>,
    /// An empty list, which we swap for the queue's so that neither side allocates.
    spare: Vec<Request>,
    route: Route,
    sides: Sides,
    application: ApplicationCheck,
    unnamed: UnnamedSession,
    named: NamedSessions,
    queries: Queries,
    feeds: Feeds,
    last_id: u64,
    /// The message ID of the ping in flight.
    ping: Option<u64>,
    is_connected: bool,
    /// A new connection carries nothing before this time, while a better one is being opened.
    settles_at: Nanos,
    /// Since when, and why, replicas have refused to let the client in.
    locked_out: Option<(Nanos, Reason)>,
    timeout: Nanos,
    /// Number of replicas in a row that have refused a request.
    refusals: usize,
    /// Why we are about to disconnect, and the latest time to do so.
    leaving: Option<(Reason, Nanos)>,
    command_bytes_max: usize,
    election_timeout: Nanos,
    last_error: Reason,
    /// The replicated time in the last outcome, and when that outcome arrived.
    stamp: (u64, Nanos),
    /// When we last received data, and whether that ended within a message.
    heard_at: Nanos,
    is_receiving: bool,
    /// When the wait for the oldest request began: when it was sent, or the one before it answered.
    waits_since: Nanos,
    /// The length of that wait, including the time for requests that have since timed out.
    waited: Nanos,
    response_timeout: RetryTimeout,
    connect_timeout: Nanos,
    /// The silence after which a client that waits for events or for a slot sends a ping.
    ping_after: Nanos,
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
        let client = Client::of(Arc::clone(&state.queue), options, None, None);
        (state, client)
    }

    pub(super) fn new(options: &ClientOptions, random: u64) -> Self {
        Self {
            queue: Arc::default(),
            spare: Vec::new(),
            route: Route::new(options, random),
            sides: Sides::default(),
            application: ApplicationCheck::new(options.application_name.clone()),
            unnamed: UnnamedSession::new(random, nanos(options.session_idle)),
            named: NamedSessions::new(random),
            queries: Queries::new(),
            feeds: Feeds::default(),
            last_id: first_id(options.shard.unwrap_or(0)),
            ping: None,
            is_connected: false,
            settles_at: Nanos(0),
            locked_out: None,
            timeout: nanos(options.timeout),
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
            is_receiving: false,
            waits_since: Nanos(0),
            waited: Nanos(0),
            response_timeout: RetryTimeout::new(nanos(options.response_timeout)),
            connect_timeout: CONNECT_TIMEOUT.max(nanos(options.response_timeout / 3 * 2)),
            ping_after: nanos(options.response_timeout / 3),
            scouted: (Nanos(0), 0),
            is_closing: false,
        }
    }

    /// Takes what the callers have asked for. The timeouts start `now`.
    pub fn take_requests(&mut self, now: Nanos) {
        let mut requests = std::mem::take(&mut self.spare);
        self.queue.take(&mut requests);
        requests.drain(..).for_each(|request| self.submit(request, now));
        self.spare = requests;
    }

    fn submit(&mut self, request: Request, now: Nanos) {
        match request {
            Request::Batch(lane, mut batch) => {
                batch.deadline = now + batch.terms.timeout;
                match (lane, self.application.refusal(batch.terms.application)) {
                    (Lane::Session(key), None) => self.named.submit(key, batch, now),
                    (Lane::Session(key), Some(reason)) => {
                        self.named.on_request(key, NamedRequest::Fail(batch, reason), now);
                    }
                    (_, Some(reason)) => batch.reject(reason),
                    (Lane::Commands, None) => self.unnamed.pipeline.submit(batch),
                    (Lane::Queries(consistency), None) => self.queries.submit(consistency, batch),
                }
            }
            Request::Named(_, request @ NamedRequest::Open { terms, .. })
                if let Some(reason) = self.application.refusal(terms.application) =>
            {
                request.refuse(reason);
            }
            Request::Feed(_, request @ FeedRequest::Subscribe { terms, .. })
                if let Some(reason) = self.application.refusal(terms.application) =>
            {
                request.refuse(reason);
            }
            Request::Named(key, request) => self.named.on_request(key, request, now),
            Request::Feed(key, request) => self.feeds.on_request(key, request, now),
            Request::Rest => self.route.is_resting = true,
            Request::Close(timeout_max) => {
                self.is_closing = true;
                self.unnamed.pipeline.failure = None;
                self.named.close_all(timeout_max, now);
                self.feeds.end_where(|_| Some(Reason::Stopped));
                self.on_time(now);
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
        let has_deadlines = !self.unnamed.pipeline.is_empty()
            || !self.queries.is_empty()
            || self.feeds.is_due()
            || self.leaving.is_some()
            || now < self.settles_at
            || self.is_in_flight();
        let at_once = |at: Nanos| at.max(now + Nanos(1));
        let times = [
            has_deadlines.then_some(now + TICK),
            self.named.poll_timeout().map(at_once),
            self.route.dial_due(|| self.has_requests()).map(at_once),
            self.sides.poll_timeout().map(at_once),
            self.scout_due().map(at_once),
            // If these are already due, they only wait for a connection.
            self.unnamed.pipeline.acknowledgement_due().filter(|at| *at > now),
            self.ping_due().filter(|at| *at > now),
        ];
        times.into_iter().flatten().min()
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
        if now < self.settles_at && self.route.is_moving(now) {
            return None;
        }
        self.settles_at = Nanos(0);
        if self.refusals >= self.route.addresses().len() {
            self.unnamed.pipeline.reject_refused(now + LAST_ATTEMPT, &self.last_error);
        }
        if !self.is_in_flight() {
            // Pause the response timeout instead of resetting it. Otherwise, requests with shorter
            // timeouts would keep the client on a dead replica forever.
            self.waits_since = Nanos(now.0.saturating_sub(self.waited.0));
        }
        self.waited = now.since(self.waits_since);

        self.transmit(out, now);
        if self.waited >= self.response_timeout.get() && self.is_in_flight() {
            // Back off, because we resend every request to the next replica, which would make a
            // slow cluster even slower.
            self.response_timeout.back_off();
            self.on_error(Reason::TimedOut);
            self.route.begin_search(now);
        }
        None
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
    #[inline]
    fn is_in_flight(&self) -> bool {
        self.oldest().is_some()
    }

    /// The ID of the oldest request that the replica should answer soon.
    #[inline]
    fn oldest(&self) -> Option<u64> {
        let ids = [self.unnamed.oldest(), self.named.oldest(), self.queries.oldest(), self.ping];
        ids.into_iter().flatten().min()
    }

    /// When to check that a replica is only silent because it has nothing to say.
    fn ping_due(&self) -> Option<Nanos> {
        let is_waiting = self.feeds.is_waiting() || self.queries.is_waiting();
        (is_waiting && !self.is_in_flight()).then(|| self.heard_at + self.ping_after)
    }

    /// Handles received data by consuming all complete messages from `incoming`. Returns a
    /// [`Disconnect`] if the connection should close.
    pub fn on_input(&mut self, incoming: &mut BytesMut, now: Nanos) -> Option<Disconnect> {
        // A large reply holds up all that follow, and its transfer is not the replica's delay.
        if self.is_receiving {
            self.waits_since = now.min(self.waits_since + now.since(self.heard_at));
        }
        self.heard_at = now;
        // Other replies say nothing about its health. A replica that is cut off still reads.
        let mut oldest = self.oldest();
        loop {
            let failed = match take_replica_message(incoming) {
                Ok(None) => {
                    self.is_receiving = !incoming.is_empty();
                    return None;
                }
                Ok(Some(ReplicaMessage::Outcome { id, leader, stamp_ms, outcome })) => {
                    self.route.leader = leader;
                    if oldest.take_if(|oldest| *oldest == id).is_some() {
                        self.on_progress(now);
                    }
                    self.on_outcome(id, outcome, stamp_ms, now)
                }
                Ok(Some(ReplicaMessage::Events { id, page })) => {
                    self.queue.on_slot(page.end(Position::START).slot());
                    self.feeds.on_events(id, page);
                    None
                }
                Ok(Some(ReplicaMessage::Welcome { node, command_bytes_max, cluster, .. })) => {
                    // It is also the heartbeat of a replica that is working on a long request.
                    oldest.take().inspect(|_| self.on_progress(now));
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
                    self.leaving = Some((reason, now + LEAVING_TIME));
                }
                Some(_) => {}
            }
        }
    }

    /// The replica has answered the oldest request, or is working on it.
    #[inline]
    fn on_progress(&mut self, now: Nanos) {
        self.response_timeout.on_reply(now.since(self.waits_since));
        (self.waits_since, self.waited, self.scouted.0) = (now, Nanos(0), Nanos(0));
        self.route.end_search();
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
        if outcome.is_ok() && (self.unnamed.owns(id) || self.named.is_logged(id)) {
            self.stamp = (stamp_ms, now);
        }
        if is_named {
            return self.named.on_outcome(id, outcome, now);
        }
        self.unnamed.on_outcome(id, outcome, now)
    }

    /// Fails requests whose deadline has passed, drops queries whose callers have given up, and
    /// prepares renewals and what the side connections have to send.
    pub fn on_time(&mut self, now: Nanos) {
        let why = match &self.last_error {
            Reason::Busy | Reason::TimedOut => Reason::TimedOut,
            reason => reason.clone(),
        };
        self.unnamed.pipeline.expire(now, &why);
        self.named.on_time((&mut self.sides, &self.route, &mut self.last_id), now, &why);
        self.queries.expire(now, &why);
        self.feeds.expire(now, &why);
        self.scout(now);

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
