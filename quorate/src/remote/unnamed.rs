//! [`UnnamedSession`], which carries the commands of [`super::Client::propose`]. The state machine
//! cannot see it, and the client replaces it whenever it has closed.

use super::pipeline::{OutcomeEffect, Output, Pipeline, RETRY_AFTER};
use super::wire::Outcome;
use quorate_consensus::Nanos;
use quorate_consensus::batch::SessionCommand;
use quorate_consensus::session::EPOCH_IDLE_MS;
use quorate_replica::{Failure, GroupOutcome, Reason};

/// The session's life cycle. We never reopen a session. The cluster only remembers closed sessions
/// for a while, and would restart a forgotten one with sequence numbers that don't match ours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The command that opens it is sent at this time, or later.
    Unopened(Nanos),
    /// That command is in flight, with this message ID.
    Opening(u64),
    Open,
    /// We start a new session once nothing is in flight.
    Closed,
}

#[derive(Debug)]
pub(super) struct UnnamedSession {
    id: u64,
    idle: Nanos,
    phase: Phase,
    /// Whether we have ever tried to open a session. The first attempt doesn't wait for a command,
    /// which saves that command a round trip. Later ones do, so that an idle client stays silent
    /// while the cluster is unavailable.
    has_tried_to_open: bool,
    /// When the session was opened, or the last group was sent.
    active_at: Nanos,
    pub(super) pipeline: Pipeline,
}

impl UnnamedSession {
    /// Creates a session that the cluster closes after `idle` without a command, or never if `idle`
    /// is 0.
    pub(super) fn new(id: u64, idle: Nanos) -> Self {
        Self {
            id: id | 1,
            idle,
            phase: Phase::Unopened(Nanos(0)),
            has_tried_to_open: false,
            active_at: Nanos(0),
            pipeline: Pipeline::new(false),
        }
    }

    /// The ID of the oldest message in flight.
    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        if let Phase::Opening(id) = self.phase { Some(id) } else { self.pipeline.oldest() }
    }

    pub(super) fn owns(&self, id: u64) -> bool {
        self.phase == Phase::Opening(id) || self.pipeline.owns(id)
    }

    /// Sends all that is due.
    pub(super) fn transmit(&mut self, output: &mut Output<'_>) {
        let now = output.now;
        // Avoid a session that may have expired, because losing the connection would then leave the
        // outcome unknown.
        let is_old = self.idle.0 > 0 && now.since(self.active_at).0 >= self.idle.0 / 2;
        if self.phase == Phase::Open && is_old && self.pipeline.can_change_session() {
            self.replace();
        }

        let should_open = !self.has_tried_to_open || !self.pipeline.is_empty();
        match self.phase {
            Phase::Unopened(at) if should_open && now >= at => {
                self.has_tried_to_open = true;
                // The maximum value is reserved for leadership sessions, which a new leader closes.
                let idle_ms = (self.idle.0 / 1_000_000).min(EPOCH_IDLE_MS - 1);
                let open = SessionCommand::Open { session: self.id, owner: 0, idle_ms };
                self.phase = Phase::Opening(output.send_control(open));
            }
            Phase::Open => {
                while self.pipeline.send_group(self.id, output).is_some() {
                    self.active_at = now;
                }
                // If this is lost, the table drops the replies a little later.
                if self.pipeline.acknowledgement_due().is_some_and(|at| now >= at) {
                    output.send_control(self.pipeline.renewal(self.id));
                }
            }
            Phase::Unopened(_) | Phase::Opening(_) | Phase::Closed => {}
        }
    }

    /// Handles the outcome of message `id`. Returns the reason if the replica has refused it.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        let effect = match outcome {
            _ if self.phase != Phase::Opening(id) => self.pipeline.on_outcome(id, outcome, now),
            Ok((_, GroupOutcome::Applied(_))) => {
                (self.phase, self.active_at) = (Phase::Open, now);
                OutcomeEffect::Nothing
            }
            Ok(_) => OutcomeEffect::Closed(None),
            Err(Failure::Rejected(reason) | Failure::Unknown(reason)) => {
                self.phase = Phase::Unopened(now + RETRY_AFTER);
                OutcomeEffect::Refused(reason)
            }
        };
        if let OutcomeEffect::Closed(_) = effect {
            self.phase = Phase::Closed;
        }
        self.replace_if_closed();
        if let OutcomeEffect::Refused(reason) = effect { Some(reason) } else { None }
    }

    pub(super) fn on_connection_lost(&mut self) {
        self.pipeline.on_connection_lost();
        if let Phase::Opening(_) = self.phase {
            self.phase = Phase::Unopened(Nanos(0));
        }
        self.replace_if_closed();
    }

    fn replace_if_closed(&mut self) {
        if self.phase == Phase::Closed && !self.pipeline.is_in_flight() {
            self.replace();
        }
    }

    fn replace(&mut self) {
        self.pipeline.restart();
        // Derive the next ID with a linear congruential generator, so that it is as random as the
        // first without needing a random source here. Making it odd avoids 0, the control session.
        self.id = self.id.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(12) | 1;
        self.phase = Phase::Unopened(Nanos(0));
    }

    /// The command that closes the session.
    pub(super) fn close(&self) -> SessionCommand {
        SessionCommand::Close { session: self.id }
    }
}
