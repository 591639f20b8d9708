//! The client's side of named sessions: opening, renewing and closing them (rules S19 to S21).

use super::batch::{Batch, Terms};
use super::pipeline::{OutcomeEffect, Output, Pipeline, RETRY_AFTER};
use super::wire::{ClientMessage, Outcome};
use bytes::Buf;
use quorate_consensus::batch::SessionCommand;
use quorate_consensus::session::Ended;
use quorate_consensus::{Nanos, Slot, prng};
use quorate_replica::{Failure, GroupOutcome, Reason, Responder};
use std::collections::BTreeMap;

/// A session is renewed this often per time to live. A client that loses one renewal, and then
/// finds one more replica dead, is still in time.
const RENEWALS_PER_TTL: u64 = 4;
/// A renewal also tells an idle client that its session has ended, so it is never rarer than this.
const RENEWAL_INTERVAL_MAX: Nanos = Nanos::from_millis(1_000);
/// Renewals don't wait for each other, since their outcomes may be stuck behind a large reply.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;

/// What a [`super::Session`] asks for, other than commands.
#[derive(Debug)]
pub(super) enum NamedRequest {
    /// The reply is the visible ID, and a slot before the session was opened.
    Open {
        name: String,
        ttl: Nanos,
        terms: Terms,
        reply: Responder<(u64, Slot)>,
    },
    /// A command has failed before it could be queued.
    Fail(Batch, Reason),
    AwaitEnd(Responder<Ended>),
    Close(Responder<()>),
    /// The last handle was dropped.
    Release,
}

impl NamedRequest {
    /// Answers a request to a client that is closed.
    pub(super) fn refuse(self) {
        match self {
            Self::Open { reply, .. } => reply.send(Err(Failure::Rejected(Reason::Stopped))),
            Self::Fail(batch, reason) => batch.reject(reason),
            Self::AwaitEnd(reply) => reply.send(Ok(Ended::Closed)),
            Self::Close(reply) => reply.send(Err(Failure::Rejected(Reason::Stopped))),
            Self::Release => {}
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// We send a renewal for the unopened session, only to learn a recent slot. See
    /// [`quorate_consensus::batch::OpenNamed::after`].
    Probing,
    Opening(Slot),
    Open,
    /// It takes no more commands, and is renewed until the others have their outcomes.
    Draining,
    /// We ask the cluster to close it until this time, and then leave it to expire.
    Closing(Nanos),
    /// The cluster has ended it. Outcomes of its last groups may still be on their way.
    Ending(Ended),
    Ended(Ended),
}

#[derive(Debug)]
struct NamedSession {
    id: u64,
    name: String,
    ttl: Nanos,
    terms: Terms,
    phase: Phase,
    /// A slot by which it was open.
    opened_at: Slot,
    pipeline: Pipeline,
    /// The message IDs of the control commands (probe, open, renew, close) in flight.
    controls: Vec<u64>,
    /// When to send the next of them.
    control_at: Nanos,
    /// The caller that waits for the session to open, and its deadline.
    opener: Option<(Responder<(u64, Slot)>, Nanos)>,
    watchers: Vec<Responder<Ended>>,
    closers: Vec<Responder<()>>,
    is_released: bool,
}

/// The named sessions of one client.
#[derive(Debug)]
pub(super) struct NamedSessions {
    /// By the key that their handles have.
    sessions: BTreeMap<u64, NamedSession>,
    /// The key for each message in flight.
    flights: BTreeMap<u64, u64>,
    /// The source of session IDs.
    seed: u64,
    /// The first failure of a session that has since been forgotten.
    failure: Option<Failure>,
}

impl NamedSessions {
    pub(super) fn new(seed: u64) -> Self {
        Self { sessions: BTreeMap::new(), flights: BTreeMap::new(), seed, failure: None }
    }

    /// Whether no session has anything left to send.
    pub(super) fn are_idle(&self) -> bool {
        self.sessions.values().all(NamedSession::has_ended)
    }

    pub(super) fn is_in_flight(&self) -> bool {
        !self.flights.is_empty()
    }

    pub(super) fn owns(&self, id: u64) -> bool {
        self.flights.contains_key(&id)
    }

    /// The shortest interval at which a session has to be renewed.
    pub(super) fn shortest_renewal_interval(&self) -> Option<Nanos> {
        let alive = self.sessions.values().filter(|session| session.is_renewed());
        alive.map(|session| Nanos(session.ttl.0 / RENEWALS_PER_TTL)).min()
    }

    /// When something is next due. `tick` is for the sessions whose callers are waiting.
    pub(super) fn poll_timeout(&self, tick: Nanos) -> Option<Nanos> {
        let due = |session: &NamedSession| match session.phase {
            Phase::Ended(_) => None,
            Phase::Open if session.pipeline.is_empty() => Some(session.renewal_due()),
            _ => Some(tick),
        };
        self.sessions.values().filter_map(due).min()
    }

    pub(super) fn submit(&mut self, key: u64, batch: Batch) {
        match self.sessions.get_mut(&key) {
            Some(NamedSession { phase: Phase::Open, pipeline, .. }) => pipeline.submit(batch),
            other => {
                let why = other.and_then(|session| session.ended()).unwrap_or(Ended::Closed);
                batch.reject(Reason::SessionEnded(why));
            }
        }
    }

    pub(super) fn on_request(&mut self, key: u64, request: NamedRequest, now: Nanos) {
        let session = match (self.sessions.get_mut(&key), request) {
            (None, NamedRequest::Open { name, ttl, terms, reply }) => {
                self.seed = self.seed.wrapping_add(prng::INCREMENT);
                let session = NamedSession {
                    id: prng::mix(self.seed) | 1,
                    name,
                    ttl,
                    terms,
                    phase: Phase::Probing,
                    opened_at: Slot::ZERO,
                    pipeline: Pipeline::new(true),
                    controls: Vec::new(),
                    control_at: now,
                    opener: Some((reply, now + terms.timeout)),
                    watchers: Vec::new(),
                    closers: Vec::new(),
                    is_released: false,
                };
                return drop(self.sessions.insert(key, session));
            }
            (None, request) => return request.refuse(),
            (Some(session), request) => {
                session.on_request(request, now);
                session
            }
        };
        session.settle(now);
    }

    /// Closes all sessions, once their commands have their outcomes.
    pub(super) fn close_all(&mut self, timeout_max: Nanos, now: Nanos) {
        self.failure = None;
        for session in self.sessions.values_mut() {
            if session.closers.is_empty() {
                session.terms.timeout = session.terms.timeout.min(timeout_max);
            }
            session.begin_closing(now);
            session.settle(now);
        }
        self.sessions.retain(|_, session| !session.has_ended());
    }

    /// The first failure of a command since [`NamedSessions::close_all`].
    pub(super) fn failure(&self) -> Option<Failure> {
        let of_known = || self.sessions.values().find_map(|it| it.pipeline.failure.clone());
        self.failure.clone().or_else(of_known)
    }

    /// Sends all that is due. Renewals go first.
    pub(super) fn transmit(&mut self, output: &mut Output<'_>) {
        for (&key, session) in &mut self.sessions {
            self.flights.extend(session.send_control(output).map(|id| (id, key)));
        }
        for (&key, session) in self.sessions.iter_mut().filter(|(_, it)| it.is_renewed()) {
            while let Some(id) = session.pipeline.send_group(session.id, output) {
                self.flights.insert(id, key);
            }
            session.settle(output.now);
        }
    }

    /// Handles the outcome of message `id`. Returns the reason if the replica has refused it.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        let session = self.sessions.get_mut(&self.flights.remove(&id)?)?;
        let effect = match session.controls.iter().position(|control| *control == id) {
            Some(index) => {
                session.controls.swap_remove(index);
                session.on_control_outcome(outcome, now)
            }
            None => session.pipeline.on_outcome(id, outcome, now),
        };
        if let OutcomeEffect::Closed(why) = effect {
            // The table only forgets a session long after it has ended.
            session.end(why.unwrap_or(Ended::Expired));
        }
        session.settle(now);
        if let OutcomeEffect::Refused(reason) = effect { Some(reason) } else { None }
    }

    pub(super) fn on_connection_lost(&mut self, now: Nanos) {
        self.flights.clear();
        for session in self.sessions.values_mut() {
            session.pipeline.on_connection_lost();
            session.controls.clear();
            session.control_at = now;
            session.settle(now);
        }
    }

    /// Fails what has timed out, and forgets the sessions that nobody can ask about.
    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        for session in self.sessions.values_mut() {
            session.expire(now, why);
        }
        let is_gone = |_: &u64, it: &mut NamedSession| it.is_released && it.has_ended();
        for (_, session) in self.sessions.extract_if(.., is_gone) {
            self.failure = self.failure.take().or(session.pipeline.failure);
        }
    }

    /// Gives up opening each session for whose terms `refusal` returns a reason.
    pub(super) fn refuse_new(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>) {
        for session in self.sessions.values_mut().filter(|it| it.phase == Phase::Probing) {
            if let Some(reason) = refusal(&session.terms) {
                session.fail_opening(Failure::Rejected(reason));
            }
        }
    }

    /// Fails the commands for whose terms `refusal` returns a reason, which ends their sessions.
    pub(super) fn refuse_commands(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>) {
        self.sessions.values_mut().for_each(|session| session.pipeline.refuse(&mut refusal));
    }

    /// Ends all sessions, because their cluster has been replaced. Nothing may be in flight.
    pub(super) fn on_new_cluster(&mut self, now: Nanos) {
        for session in self.sessions.values_mut().filter(|session| session.opener.is_none()) {
            session.end(Ended::NewCluster);
            session.settle(now);
        }
    }
}

impl NamedSession {
    fn is_renewed(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Draining)
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// Why the session cannot be relied on any more.
    fn ended(&self) -> Option<Ended> {
        match self.phase {
            Phase::Probing | Phase::Opening(_) | Phase::Open | Phase::Draining => None,
            Phase::Closing(_) => Some(Ended::Closed),
            Phase::Ending(why) | Phase::Ended(why) => Some(why),
        }
    }

    fn renewal_due(&self) -> Nanos {
        let acknowledgement = self.pipeline.acknowledgement_due().filter(|_| self.is_renewed());
        acknowledgement.map_or(self.control_at, |at| at.min(self.control_at))
    }

    fn on_request(&mut self, request: NamedRequest, now: Nanos) {
        match request {
            NamedRequest::Open { .. } => request.refuse(),
            NamedRequest::Fail(batch, reason) => {
                self.pipeline.failure.get_or_insert(Failure::Rejected(reason.clone()));
                batch.reject(reason);
            }
            NamedRequest::AwaitEnd(reply) => {
                self.watchers.retain(|watcher| !watcher.is_closed());
                self.watchers.push(reply);
            }
            NamedRequest::Close(reply) => {
                self.closers.push(reply);
                self.begin_closing(now);
            }
            NamedRequest::Release => {
                self.is_released = true;
                self.begin_closing(now);
            }
        }
    }

    fn begin_closing(&mut self, now: Nanos) {
        let stopped = Reason::Stopped;
        match self.phase {
            Phase::Probing => self.fail_opening(Failure::Rejected(stopped)),
            Phase::Opening(_) => self.abandon_opening(stopped, now),
            Phase::Open => self.phase = Phase::Draining,
            Phase::Closing(_) => self.phase = Phase::Closing(now + self.terms.timeout),
            _ => {}
        }
    }

    fn fail_opening(&mut self, failure: Failure) {
        self.phase = Phase::Ended(Ended::Closed);
        if let Some((opener, _)) = self.opener.take() {
            opener.send(Err(failure));
        }
    }

    /// Gives up on a session that may have been opened, and may so have fenced another.
    fn abandon_opening(&mut self, why: Reason, now: Nanos) {
        self.fail_opening(Failure::Unknown(why));
        self.close(now);
    }

    fn close(&mut self, now: Nanos) {
        self.phase = Phase::Closing(now + self.terms.timeout);
        self.control_at = now;
        self.controls.clear();
    }

    fn end(&mut self, why: Ended) {
        if self.opener.is_some() {
            self.fail_opening(Failure::Rejected(Reason::SessionEnded(why)));
        } else if !matches!(self.phase, Phase::Ending(_) | Phase::Ended(_)) {
            self.phase = Phase::Ending(why);
        }
    }

    /// Moves on to the phase that is due, and answers whoever was waiting for it.
    fn settle(&mut self, now: Nanos) {
        if self.phase == Phase::Open && self.pipeline.failure.is_some() {
            self.phase = Phase::Draining;
        }
        if self.phase == Phase::Draining && self.pipeline.is_empty() {
            self.close(now);
        }
        if let Phase::Ending(why) = self.phase
            && (!self.pipeline.is_in_flight() || self.pipeline.is_empty())
        {
            self.pipeline.fail_from(0, true, why);
            self.phase = Phase::Ended(why);
        }

        let Some(why) = self.ended() else { return };
        self.watchers.drain(..).for_each(|watcher| watcher.send(Ok(why)));
        if self.has_ended() {
            let result = self.pipeline.failure.clone().map_or(Ok(()), Err);
            self.closers.drain(..).for_each(|closer| closer.send(result.clone()));
        }
    }

    fn expire(&mut self, now: Nanos, why: &Reason) {
        self.pipeline.expire(now, why);
        let is_late = self.opener.as_ref().is_some_and(|(_, deadline)| now >= *deadline);
        match self.phase {
            Phase::Probing if is_late => self.fail_opening(Failure::Rejected(why.clone())),
            Phase::Opening(_) if is_late => self.abandon_opening(why.clone(), now),
            Phase::Closing(deadline) if now >= deadline => {
                self.pipeline.failure.get_or_insert(Failure::Unknown(why.clone()));
                self.phase = Phase::Ended(Ended::Closed);
            }
            _ => {}
        }
        self.settle(now);
    }

    /// Sends the next control command if it is due, and returns its message ID.
    fn send_control(&mut self, output: &mut Output<'_>) -> Option<u64> {
        let in_flight_max = if self.is_renewed() { RENEWALS_IN_FLIGHT_MAX } else { 1 };
        if output.now < self.renewal_due() || self.controls.len() >= in_flight_max {
            return None;
        }
        let (session, ttl_ms) = (self.id, self.ttl.0 / 1_000_000);
        let id = match self.phase {
            Phase::Probing => output.send_control(self.pipeline.renewal(session)),
            Phase::Opening(after) => output.send(|id| ClientMessage::Open {
                id,
                session,
                ttl_ms,
                after,
                name: self.name.clone(),
            }),
            Phase::Open | Phase::Draining => {
                let interval = Nanos(self.ttl.0 / RENEWALS_PER_TTL).min(RENEWAL_INTERVAL_MAX);
                self.control_at = output.now + interval;
                output.send_control(self.pipeline.renewal(session))
            }
            Phase::Closing(_) => output.send_control(SessionCommand::Close { session }),
            Phase::Ending(_) | Phase::Ended(_) => return None,
        };
        self.controls.push(id);
        Some(id)
    }

    /// Handles the outcome of a control command. Each reports the session's state, and the command
    /// is resent if it has not taken effect yet.
    fn on_control_outcome(&mut self, outcome: Outcome, now: Nanos) -> OutcomeEffect {
        match (self.phase, outcome) {
            (
                _,
                Err(
                    failure @ Failure::Rejected(Reason::ProtocolTooOld | Reason::InvalidSession(_)),
                ),
            ) => self.fail_opening(failure),
            (_, Err(Failure::Rejected(reason) | Failure::Unknown(reason))) => {
                self.control_at = now + RETRY_AFTER;
                return OutcomeEffect::Refused(reason);
            }
            (Phase::Probing, Ok((slot, _))) => self.phase = Phase::Opening(slot),
            (Phase::Opening(before), Ok((slot, GroupOutcome::Applied(mut id)))) => {
                (self.phase, self.opened_at) = (Phase::Open, slot);
                if let Some((opener, _)) = self.opener.take() {
                    let id = id.try_get_u64_le().map_err(|_| Failure::Unknown(Reason::Malformed));
                    opener.send(id.map(|id| (id, before)));
                }
            }
            (_, Ok((_, GroupOutcome::Ended(why)))) => return OutcomeEffect::Closed(Some(why)),
            (Phase::Opening(_), Ok(_)) | (_, Ok((_, GroupOutcome::Applied(_)))) => {}
            // A lagging replica took our identical probe for this renewal, so we renew again.
            (_, Ok((slot, _))) if slot <= self.opened_at => self.control_at = now,
            (_, Ok(_)) => return OutcomeEffect::Closed(None),
        }
        OutcomeEffect::Nothing
    }
}
