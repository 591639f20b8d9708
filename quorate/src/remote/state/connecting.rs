//! How a [`ClientState`] gets and loses its connections.

use super::{ClientState, Disconnect};
use crate::remote::pipeline::Output;
use crate::remote::sides::{Errand, Phase};
use crate::remote::wire::{ClientMessage, ReplicaMessage, VERSIONS, take_replica_message};
use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_replica::{Failure, Reason};
use std::io;

/// How long a new connection waits for one to the leader, before it carries requests.
const SETTLING_TIME: Nanos = Nanos::from_millis(100);

/// Why a connection is of no use.
struct Unusable {
    reason: Reason,
    /// Whether something there has turned the client away, rather than being down.
    is_refusal: bool,
}

impl Unusable {
    fn at(address: &str, why: impl std::fmt::Display, is_refusal: bool) -> Self {
        Self { reason: Reason::Remote(format!("{address}: {why}")), is_refusal }
    }
}

impl ClientState {
    /// How long to wait for a handshake.
    #[must_use]
    pub fn connect_timeout(&self) -> Nanos {
        self.connect_timeout
    }

    /// Returns an address to connect to, if it is time for that. Pass the result to
    /// [`ClientState::on_greeting`]. Several attempts can be in progress.
    #[inline]
    pub fn poll_dial(&mut self, now: Nanos) -> Option<String> {
        self.route.dial_due(|| self.has_requests()).filter(|at| now >= *at)?;
        self.route.poll_dial(now)
    }

    /// Handles the final handshake message from `address`, or the error that occurred instead.
    ///
    /// Returns whether to use this connection. If so, close the previous one, and end the other
    /// attempts. What was in flight is sent again, which is safe.
    pub fn on_greeting(
        &mut self,
        address: &str,
        greeting: Result<&ReplicaMessage, &io::Error>,
        now: Nanos,
    ) -> bool {
        let greeting = greeting.map_err(|error| {
            use io::ErrorKind::{InvalidData, PermissionDenied};
            Unusable::at(address, error, matches!(error.kind(), PermissionDenied | InvalidData))
        });
        match greeting.and_then(|welcome| self.on_welcome(address, welcome, now)) {
            Ok(is_used) => is_used,
            Err(unusable) => {
                self.on_unusable(address, unusable, now);
                false
            }
        }
    }

    fn on_welcome(
        &mut self,
        address: &str,
        welcome: &ReplicaMessage,
        now: Nanos,
    ) -> Result<bool, Unusable> {
        if let ReplicaMessage::Outcome { outcome: Err(Failure::Rejected(why)), .. } = welcome {
            return Err(Unusable::at(address, why, true));
        }
        let other_version = || {
            let text = "the replica uses a different version of the client protocol: use matching \
                        versions of Quorate";
            Err(Unusable::at(address, text, true))
        };
        let &ReplicaMessage::Welcome {
            version,
            node,
            leader,
            command_bytes_max,
            election_timeout_us,
            ref cluster,
            ref application,
            ..
        } = welcome
        else {
            return other_version();
        };
        if !VERSIONS.contains(version) {
            return other_version();
        }
        let found = self.application.read(application, address);
        let found = found.map_err(|reason| Unusable { reason, is_refusal: true })?;
        let checked = self.route.on_cluster(node, cluster);
        checked.map_err(|reason| Unusable { reason, is_refusal: false })?;
        if !self.route.on_dialed(address, node, leader) {
            return Ok(false);
        }

        self.abandon_connection(now);
        if self.application.accept(found) {
            // The waiting requests may have been encoded for another application.
            let check = &mut self.application;
            self.unnamed.pipeline.refuse(|terms| check.refusal(terms.application));
            self.named.refuse(|terms| check.refusal(terms.application), now);
            self.queries.reject_new(|terms| check.refusal(terms.application));
            self.feeds.end_where(|application| check.refusal(application));
        }
        self.command_bytes_max = command_bytes_max as usize;
        self.election_timeout = Nanos(u64::from(election_timeout_us) * 1_000);
        (self.is_connected, self.heard_at, self.locked_out) = (true, now, None);
        self.settles_at = now + SETTLING_TIME;
        Ok(true)
    }

    fn on_unusable(
        &mut self,
        address: &str,
        Unusable { reason, is_refusal }: Unusable,
        now: Nanos,
    ) {
        self.route.on_dial_failed(address, &reason, now);
        if self.is_connected {
            return tracing::debug!(%reason, "the client stays with its replica");
        }
        // One host lacks most shards, and all of them refuse a client that has selected none.
        if is_refusal
            && self.route.have_all_failed()
            && self.has_requests()
            && self.locked_out.is_none()
        {
            tracing::warn!(%reason, "a replica has refused this client, which keeps trying");
            self.locked_out = Some((now, reason.clone()));
        }
        if matches!(reason, Reason::WrongCluster { .. }) && self.route.is_cluster_replaced() {
            self.named.on_new_cluster(now);
            self.feeds.end_where(|_| Some(reason.clone()));
        }
        // A feed has no timeout of its own, and would look like a quiet topic.
        if let Some((since, why)) = &self.locked_out
            && is_refusal
            && now.since(*since) >= self.timeout
            && self.route.have_all_failed()
        {
            self.feeds.end_where(|_| Some(why.clone()));
        }
        self.on_error(reason);
    }

    /// Adds addresses at which to look for a replica.
    pub(in crate::remote) fn suggest(&mut self, addresses: Vec<String>) {
        addresses.iter().for_each(|address| self.route.add(address, None));
    }

    pub(super) fn on_error(&mut self, reason: Reason) {
        *self.queue.last_error.lock() = Some(reason.clone());
        self.last_error = reason;
    }

    /// Handles a closed connection. Requests that were in flight are resent on the next one.
    pub fn on_disconnect(&mut self, disconnect: Disconnect, now: Nanos) {
        self.abandon_connection(now);
        self.is_connected = disconnect == Disconnect::Upgrade;
        if let Disconnect::Next(reason) = disconnect {
            self.on_error(reason);
            self.route.begin_search(now);
        }
    }

    fn abandon_connection(&mut self, now: Nanos) {
        self.unnamed.on_connection_lost();
        self.named.on_connection_lost(now);
        self.queries.on_connection_lost();
        self.feeds.on_connection_lost();
        (self.ping, self.leaving, self.is_receiving) = (None, None, false);
        (self.waited, self.scouted.0) = (Nanos(0), Nanos(0));
    }

    /// When to ask another replica who leads: once a leader has been silent for long enough to be
    /// replaced, and then at growing intervals.
    #[inline]
    pub(super) fn scout_due(&self) -> Option<Nanos> {
        let (waited, attempts) = self.scouted;
        (self.is_connected && self.is_in_flight())
            .then(|| self.route.scout_address(attempts))??;
        Some(self.waits_since + self.election_timeout.max(waited + Nanos(waited.0 / 8 + 1)))
    }

    pub(super) fn scout(&mut self, now: Nanos) {
        if self.scout_due().is_none_or(|at| now < at) {
            return;
        }
        let address = self.route.scout_address(self.scouted.1);
        self.scouted = (now.since(self.waits_since), self.scouted.1 + 1);
        if let Some(side) = address.and_then(|address| self.sides.want(address, now))
            && !side.errands.values().any(|errand| matches!(errand, Errand::Ping))
        {
            let output = &mut Output::of_control(&mut side.unsent, &mut self.last_id, now);
            side.errands.insert(output.send(|id| ClientMessage::Ping { id }), Errand::Ping);
        }
    }

    /// Returns an address to open a side connection to. Pass its welcome to
    /// [`ClientState::on_side_greeting`]. Call [`ClientState::on_side_closed`] if there is none, if
    /// the connection breaks, or if a method returns false for it.
    #[inline]
    pub fn poll_side(&mut self) -> Option<String> {
        self.sides.poll_dial()
    }

    /// Handles the final handshake message of a side connection.
    pub fn on_side_greeting(
        &mut self,
        address: &str,
        welcome: &ReplicaMessage,
        now: Nanos,
    ) -> bool {
        if let &ReplicaMessage::Welcome { node, ref cluster, .. } = welcome
            && self.route.on_cluster(node, cluster).is_ok()
            && let Some(side) = self.sides.get(address)
        {
            (side.phase, side.active_at) = (Phase::Open(node), now);
            return true;
        }
        false
    }

    /// Appends what a side connection has to send to `out`.
    pub fn poll_side_transmit(&mut self, address: &str, out: &mut BytesMut, now: Nanos) -> bool {
        let Some(side) = self.sides.get(address) else { return false };
        out.unsplit(side.unsent.split());
        side.closes_at().is_some_and(|at| now < at)
    }

    /// Consumes all complete messages that a side connection has received.
    pub fn on_side_input(&mut self, address: &str, incoming: &mut BytesMut, now: Nanos) -> bool {
        loop {
            let (id, leader, outcome) = match take_replica_message(incoming) {
                Ok(Some(ReplicaMessage::Outcome { id, leader, outcome, .. })) => {
                    (id, leader, outcome)
                }
                Ok(Some(_)) => continue,
                rest => return rest.is_ok(),
            };
            let Some(side) = self.sides.get(address) else { return false };
            let Phase::Open(node) = side.phase else { return false };
            side.active_at = now;
            match (side.errands.remove(&id), leader) {
                (Some(Errand::Renewal(attempt)), _) => self.named.on_renewal(attempt, outcome, now),
                (Some(Errand::Ping), Some(leader)) if self.scouted.0 > Nanos(0) => {
                    self.route.on_scouted(address, node, leader, now);
                }
                _ => {}
            }
        }
    }

    /// Handles the end of a side connection, or of the attempt to open it.
    pub fn on_side_closed(&mut self, address: &str, now: Nanos) {
        self.sides.on_closed(address, now);
    }
}
