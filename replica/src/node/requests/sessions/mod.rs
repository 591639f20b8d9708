//! [`Sessions`] holds each command from its admission until its outcome.
//!
//! | session | commands from | numbered by | sent to |
//! | --- | --- | --- | --- |
//! | `local.rs` | `Handle`, `LocalClient` | this replica | any leader |
//! | `epoch.rs` | `Leadership` | this replica | its own log, under one ballot |
//! | `proxy.rs` | remote `Client`s | each client | any leader |
//!
//! `Sessions` has no access to the core, the log or the transport. The event loop tells it who the
//! leader is, takes the groups that are due, and reports back what happened when they were applied.

mod attendance;
mod epoch;
mod expiry;
#[cfg(test)]
pub(crate) mod fixtures;
mod local;
mod outcome;
mod proxy;
mod window;

pub(crate) use attendance::Attendance;
pub(crate) use expiry::{Expiry, Moment};
pub(crate) use outcome::GroupOutcome;
pub use proxy::GROUPS_MAX;

use crate::client::callers::Callers;
use crate::client::outcome::Reason;
use crate::client::request::{Body, Proposal, Request};
use crate::client::shared::EpochState;
use crate::node::requests::batch_buffer::BatchBuffer;
use crate::node::status::report::Metrics;
use bytes::Bytes;
use epoch::Epochs;
use local::LocalSession;
use proxy::SessionProxy;
use quorate_consensus::batch::GroupHeader;
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Ballot, Nanos, NodeId, Slot};
use tokio::sync::watch;

/// This many bytes of commands may be in flight, however small the log's window is.
const IN_FLIGHT_BYTES_MIN: usize = 4 << 20;

/// The path that commands take to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Route {
    /// The known leader.
    pub(crate) leader: Option<Ballot>,
    /// The replica that receives the commands: either the leader, or a peer that relays them (R14).
    pub(crate) target: Option<NodeId>,
}

/// The sessions through which this replica's clients propose commands.
pub(crate) struct Sessions {
    pub(crate) local: LocalSession,
    pub(crate) epochs: Epochs,
    pub(crate) proxy: SessionProxy,
    pub(crate) callers: Callers,
    pub(crate) attendance: Attendance,
    /// The local session admits no command while it has this many bytes in flight.
    bytes_max: usize,
    route: Route,
    /// The last route that had a target. The commands in flight were sent along it.
    used_route: Route,
    /// For the groups that are forwarded.
    buffer: BatchBuffer,
}

impl Sessions {
    /// `id` is the first local session's ID. The application learns about leaderships through
    /// `epoch`.
    pub(crate) fn new(
        id: u64,
        owner: u16,
        (request_timeout, window_bytes_max): (Nanos, usize),
        epoch: watch::Sender<EpochState>,
        buffer: BatchBuffer,
    ) -> Self {
        Self {
            local: LocalSession::new(id, owner, request_timeout),
            epochs: Epochs::new(id, request_timeout, epoch),
            proxy: SessionProxy::new(request_timeout),
            callers: Callers::default(),
            attendance: Attendance::default(),
            // With this limit, what two followers forward fits in the leader's log window. That
            // option therefore also bounds the memory used by commands waiting on the leader.
            bytes_max: (window_bytes_max / 2).max(IN_FLIGHT_BYTES_MIN),
            route: Route::default(),
            used_route: Route::default(),
            buffer,
        }
    }

    /// Whether the command's session has capacity for it now.
    #[inline]
    pub(crate) fn has_room(&self, body: &Body) -> bool {
        match body {
            Body::Proposal(Proposal { fence: None, .. }) => {
                self.local.has_room() && self.local.bytes() < self.bytes_max
            }
            Body::Proposal(_) => self.epochs.session().is_none_or(LocalSession::has_room),
            Body::Group { group, .. } => self.proxy.has_room_for(group),
            _ => true,
        }
    }

    /// How many of `proposal`'s commands to admit now, if not all of them.
    #[inline]
    pub(crate) fn admissible_part(&self, proposal: &Proposal) -> Option<u32> {
        if !proposal.is_shared() {
            return None;
        }
        let session = if proposal.fence.is_none() { &self.local } else { self.epochs.session()? };
        session.admissible_part(proposal)
    }

    /// Takes commands that the inbox has admitted.
    #[inline]
    pub(crate) fn submit(&mut self, Request { terms, body }: Request, now: Nanos) {
        match body {
            Body::Proposal(proposal) if proposal.fence.is_none() => {
                self.local.submit(proposal, terms, now);
            }
            Body::Proposal(proposal) => match self.epochs.leading(proposal.fence) {
                Some(session) => session.submit(proposal, terms, now),
                None => self.callers.reject(Body::Proposal(proposal), Reason::LeadershipEnded),
            },
            Body::Group { group, reply } => self.proxy.submit(group, reply, terms, now),
            body => self.callers.reject(body, Reason::Malformed),
        }
    }

    /// Whether groups wait to be sent.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.local.is_due() || self.proxy.is_due() || self.epochs.is_due()
    }

    /// Whether no session is waiting for anything.
    pub(crate) fn are_idle(&self) -> bool {
        self.local.is_idle()
            && self.callers.is_idle()
            && self.attendance.is_idle()
            && self.proxy.is_empty()
            && self.epochs.session().is_none_or(LocalSession::is_idle)
    }

    /// Whether further commands wait because earlier ones fill a window.
    pub(crate) fn is_congested(&self) -> bool {
        let has_commands = |session: &LocalSession| session.in_flight() > 0;
        has_commands(&self.local)
            || self.epochs.session().is_some_and(has_commands)
            || !self.proxy.has_room()
    }

    pub(crate) fn route(&self) -> Route {
        self.route
    }

    /// Called when the leader, or the replica that receives our commands, has changed.
    ///
    /// On a congested link, a follower can lose its leader and find it again several times a
    /// second. That does not lose any commands, and sending something each time would only add to
    /// the congestion.
    pub(crate) fn on_new_route(&mut self, route: Route, now: Nanos) {
        self.route = route;
        self.attend(|attendance| attendance.on_route(route.target.is_some(), now));
        if route != Route::default() && route != self.used_route {
            self.used_route = route;
            self.on_possible_loss(now);
        }
    }

    /// Tells [`Attendance`] of an event, and holds or releases the relayed commands (rule S18).
    pub(crate) fn attend(&mut self, event: impl FnOnce(&mut Attendance)) {
        event(&mut self.attendance);
        self.local.hold_relayed(self.attendance.is_holding());
    }

    /// There is a new connection to `peer`. What was forwarded over the previous one may be lost.
    pub(crate) fn on_new_connection(&mut self, peer: NodeId, now: Nanos) {
        if self.used_route.target == Some(peer) {
            self.on_possible_loss(now);
        }
    }

    fn on_possible_loss(&mut self, now: Nanos) {
        self.local.on_new_route(now);
        self.proxy.resend();
    }

    /// Passes the groups that are due to `send`, which returns whether it sent them. Unsent groups
    /// stay due. A `Leadership`'s groups are never forwarded (rule S11).
    pub(crate) fn forward(
        &mut self,
        bytes_max: usize,
        at: Moment,
        mut send: impl FnMut(Bytes) -> bool,
    ) {
        while self.local.is_due() {
            let taken = self.local.take_due(&mut self.buffer, bytes_max, at);
            if !send(self.buffer.take()) {
                return;
            }
            self.local.on_sent(taken, at);
        }
        self.proxy.send_due(|group| send(group.bytes.clone()));
    }

    /// Excludes `time` from the timeouts of this process's commands (rule S17).
    pub(crate) fn pause(&mut self, time: Nanos, now: Nanos) {
        self.local.pause(time, now);
        if let Some(session) = self.epochs.session_mut() {
            session.pause(time, now);
        }
    }

    /// Abandons expired commands, and probes for commands that seem lost.
    pub(crate) fn on_time(&mut self, expiry: &Expiry) {
        self.callers.on_time(expiry.now);
        self.local.on_time(expiry, &mut self.callers);
        if let Some(session) = self.epochs.session_mut() {
            session.on_time(expiry, &mut self.callers);
        }
        self.callers.failed += self.proxy.expire(expiry);
    }

    /// Ends the `Leadership`, if there is one, and fails its commands.
    pub(crate) fn end_epoch(&mut self, reason: &Reason) {
        self.epochs.end(reason, &mut self.callers);
    }

    /// Fails all commands, because this replica will not apply them.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        self.local.abandon(reason, &mut self.callers);
        self.proxy.fail_all(reason);
        self.end_epoch(reason);
    }

    /// The outcomes that follow are from `slot`.
    #[inline]
    pub(crate) fn on_slot(&mut self, slot: Slot) {
        self.callers.slot = slot;
        self.proxy.slot = slot;
    }

    /// Replies to the commands that a restored checkpoint covers, from its session table.
    pub(crate) fn on_restored(&mut self, table: &SessionTable, now: Nanos) {
        self.local.on_restored(table, now, &mut self.callers);
        self.proxy.on_restored(table);
        self.attendance.on_restored();
        // The checkpoint may cover some of the `Leadership`'s commands. The next check starts a new
        // session.
        self.end_epoch(&Reason::Restoring);
    }

    /// Returns the session with this ID, if this replica numbers its commands, together with its
    /// callers.
    #[inline]
    fn own(&mut self, id: u64) -> Option<(&mut LocalSession, &mut Callers)> {
        if self.local.id() == id {
            return Some((&mut self.local, &mut self.callers));
        }
        let session = self.epochs.session_mut().filter(|session| session.id() == id)?;
        Some((session, &mut self.callers))
    }

    /// Handles the outcome of applying one group. `table` is the session table after the group's
    /// slot, and `leads` is this replica's ballot if it is the leader.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        outcome: GroupOutcome,
        table: &SessionTable,
        leads: Option<Ballot>,
        at: Moment,
        metrics: &mut Metrics,
    ) {
        let Metrics { counters, histograms, log_limits, .. } = metrics;
        match outcome {
            GroupOutcome::Applied { session, first, count, duplicates, replies } => {
                counters.commands_applied += u64::from(count);
                counters.commands_deduplicated += u64::from(duplicates);
                if let Some((session, callers)) = self.own(session) {
                    let record = |micros, times| histograms.request.record_many(micros, times);
                    session.on_applied(first, count, &replies, at.now, callers, record);
                }
            }
            GroupOutcome::Duplicate(group) => {
                counters.commands_deduplicated += u64::from(group.count);
                if let Some((session, _)) = self.own(group.session).filter(|_| group.count == 0) {
                    session.on_probe(&group, at);
                }
            }
            GroupOutcome::Recorded(session, kept) => {
                if !self.proxy.is_empty() {
                    self.proxy.on_applied(session, kept.as_deref().unwrap_or(table));
                }
            }
            GroupOutcome::Gap(group, expected) => {
                counters.session_gaps += 1;
                if let Some(times) = log_limits.session_gaps.add(1, at.now) {
                    log_skipped(&group, expected, times, "an earlier command is missing");
                }
                match self.own(group.session) {
                    Some((session, _)) => session.on_gap(&group, at.now),
                    None => self.proxy.on_gap(&group, expected),
                }
            }
            GroupOutcome::Deferred(group, expected, kept) => {
                if let Some(times) = log_limits.deferred_commands.add(1, at.now) {
                    let reason = "they were late, or their batch ran out of work or reply budget";
                    log_skipped(&group, expected, times, reason);
                }
                match self.own(group.session) {
                    Some((session, _)) => session.on_deferred(at.now),
                    None => {
                        self.proxy.on_deferred(&group, expected, kept.as_deref().unwrap_or(table));
                    }
                }
            }
            GroupOutcome::NoSession(id) => match self.own(id) {
                Some((session, callers)) => session.on_closed(callers),
                None => self.proxy.on_no_session(id, table),
            },
            GroupOutcome::Opened(session) => {
                if session == self.local.id() {
                    self.local.on_opened(at.now);
                }
                self.epochs.on_opened(session, leads, at.now);
            }
            GroupOutcome::SessionCommand(session) => self.proxy.on_session_command(session, table),
            // Until this replica's own first command, it is repeating expiries of the past.
            GroupOutcome::Expired(_) if self.local.answered_at().is_none() => {}
            GroupOutcome::Expired(session) => {
                counters.sessions_expired += 1;
                if log_limits.expired_sessions.iter_mut().any(|it| it.add(1, at.now).is_some()) {
                    tracing::info!(
                        name = crate::escape(session.name()),
                        principal = session.principal().map(crate::escape),
                        id = session.id(),
                        total = counters.sessions_expired,
                        "a session has expired"
                    );
                }
            }
        }
    }
}

#[cold]
fn log_skipped(group: &GroupHeader, expected: u64, times: u64, reason: &str) {
    tracing::debug!(
        first_sequence = group.first_sequence,
        count = group.count,
        expected,
        times,
        reason,
        "deferred commands until their sender resends them"
    );
}
