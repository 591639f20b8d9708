//! [`NamedSession`], the client's side of one named session (rules S19 and S20).

use super::batch::{Batch, Terms};
use super::pipeline::{OutcomeEffect, Output, Pipeline, RETRY_AFTER};
use super::renewals::Certainty;
use super::wire::{ClientMessage, Outcome};
use bytes::Buf;
use quorate_consensus::batch::SessionCommand;
use quorate_consensus::session::Ended;
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Failure, GroupOutcome, Reason, Responder};

/// What a [`super::Session`] asks for, other than commands.
#[derive(Debug)]
pub(super) enum NamedRequest {
    /// The reply is the visible ID, and a slot before the session was opened.
    Open {
        name: String,
        ttl: Nanos,
        terms: Terms,
        certainty: Certainty,
        reply: Responder<(u64, Slot)>,
    },
    /// A command has failed before it could be queued.
    Fail(Batch, Reason),
    AwaitEnd(Responder<Ended>),
    AwaitDoubt(Responder<()>),
    Close(Responder<()>),
    /// The last handle was dropped.
    Release,
}

impl NamedRequest {
    /// Answers a request that has no session.
    pub(super) fn refuse(self, reason: Reason) {
        match self {
            Self::Open { reply, .. } => reply.send(Err(Failure::Rejected(reason))),
            Self::Fail(batch, reason) => batch.reject(reason),
            Self::AwaitEnd(reply) => reply.send(Ok(Ended::Closed)),
            Self::AwaitDoubt(reply) => reply.send(Ok(())),
            Self::Close(reply) => reply.send(Err(Failure::Rejected(reason))),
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
    /// We ask the cluster to close it, and wait for that until this time.
    Closing(Nanos),
    /// We have reported its end without a confirmation, and keep asking in the background.
    Abandoned,
    /// The cluster has ended it. Outcomes of its last groups may still be on their way.
    Ending(Ended),
    Ended(Ended),
}

#[derive(Debug)]
pub(super) struct NamedSession {
    /// Its number in the table.
    pub(super) id: u64,
    name: String,
    pub(super) ttl: Nanos,
    pub(super) terms: Terms,
    pub(super) certainty: Certainty,
    phase: Phase,
    /// When we learned the slot for opening it, and a slot by which it was open.
    probed_at: Nanos,
    opened_at: Slot,
    pub(super) pipeline: Pipeline,
    /// The message ID of the command in flight that probes, opens or closes.
    control: Option<u64>,
    /// When to send the next one.
    control_at: Nanos,
    /// The caller that waits for the session to open, and its deadline.
    opener: Option<(Responder<(u64, Slot)>, Nanos)>,
    watchers: Vec<Responder<Ended>>,
    doubters: Vec<Responder<()>>,
    closers: Vec<Responder<()>>,
    is_released: bool,
}

impl NamedSession {
    /// Begins to open the session `id`. Refuses any other `request`.
    pub(super) fn new(id: u64, request: NamedRequest, now: Nanos) -> Option<Self> {
        let NamedRequest::Open { name, ttl, terms, certainty, reply } = request else {
            request.refuse(Reason::Stopped);
            return None;
        };
        Some(Self {
            id,
            name,
            ttl,
            terms,
            certainty,
            phase: Phase::Probing,
            probed_at: now,
            opened_at: Slot::ZERO,
            pipeline: Pipeline::new(true),
            control: None,
            control_at: now,
            opener: Some((reply, now + terms.timeout)),
            watchers: Vec::new(),
            doubters: Vec::new(),
            closers: Vec::new(),
            is_released: false,
        })
    }

    /// That includes the time in which it is being opened, because the reply may be slow.
    pub(super) fn is_renewed(&self) -> bool {
        matches!(self.phase, Phase::Opening(_) | Phase::Open | Phase::Draining)
    }

    /// Whether nobody waits for it any more.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Abandoned | Phase::Ended(_))
    }

    /// Whether there is nothing left to do, and nobody who could ask about it.
    pub(super) fn is_gone(&self) -> bool {
        self.is_released && matches!(self.phase, Phase::Ended(_))
    }

    pub(super) fn is_watched(&self) -> bool {
        !self.watchers.is_empty() || !self.doubters.is_empty()
    }

    /// Why the session cannot be relied on any more.
    fn ended(&self) -> Option<Ended> {
        match self.phase {
            Phase::Probing | Phase::Opening(_) | Phase::Open | Phase::Draining => None,
            Phase::Closing(_) | Phase::Abandoned => Some(Ended::Closed),
            Phase::Ending(why) | Phase::Ended(why) => Some(why),
        }
    }

    /// When to call [`NamedSession::expire`] and [`NamedSession::send`].
    pub(super) fn poll_timeout(&self, now: Nanos) -> Option<Nanos> {
        let times = [
            self.pipeline.poll_timeout(now),
            Some(self.control_at).filter(|at| *at > now),
            self.opener.as_ref().map(|(_, deadline)| *deadline),
            if let Phase::Closing(deadline) = self.phase { Some(deadline) } else { None },
            (!self.doubters.is_empty()).then(|| self.certainty.until()),
        ];
        times.into_iter().flatten().min()
    }

    pub(super) fn submit(&mut self, batch: Batch) {
        match self.phase {
            Phase::Open => self.pipeline.submit(batch),
            _ => batch.reject(Reason::SessionEnded(self.ended().unwrap_or(Ended::Closed))),
        }
    }

    pub(super) fn on_request(&mut self, request: NamedRequest, now: Nanos) {
        match request {
            NamedRequest::Open { .. } => request.refuse(Reason::Stopped),
            NamedRequest::Fail(batch, reason) => {
                self.pipeline.failure.get_or_insert(Failure::Rejected(reason.clone()));
                batch.reject(reason);
            }
            NamedRequest::AwaitEnd(reply) => {
                self.watchers.retain(|watcher| !watcher.is_closed());
                self.watchers.push(reply);
            }
            NamedRequest::AwaitDoubt(reply) => {
                self.doubters.retain(|doubter| !doubter.is_closed());
                self.doubters.push(reply);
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

    /// The client is closing. Only the failures from now on are its to report.
    pub(super) fn on_client_closing(&mut self, timeout_max: Nanos, now: Nanos) {
        if self.closers.is_empty() {
            self.terms.timeout = self.terms.timeout.min(timeout_max);
        }
        self.pipeline.failure.take_if(|_| matches!(self.phase, Phase::Abandoned | Phase::Ended(_)));
        self.begin_closing(now);
    }

    /// Gives up opening it, and fails its commands, if `refusal` returns a reason for their terms.
    pub(super) fn refuse(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>) {
        self.pipeline.refuse(&mut refusal);
        if let Some(reason) = refusal(&self.terms).filter(|_| self.phase == Phase::Probing) {
            self.fail_opening(Failure::Rejected(reason));
        }
    }

    pub(super) fn on_new_cluster(&mut self) {
        if self.opener.is_none() {
            self.end(Ended::NewCluster);
        }
    }

    /// A replica that has applied `slot` says that the session is not open.
    pub(super) fn on_not_open(&mut self, why: Option<Ended>, slot: Slot) {
        // The replica may not have seen it open yet. It only forgets one long after its end.
        let was_open = self.opener.is_none() && slot > self.opened_at;
        why.or(was_open.then_some(Ended::Expired)).into_iter().for_each(|why| self.end(why));
    }

    pub(super) fn on_connection_lost(&mut self, now: Nanos) {
        self.pipeline.on_connection_lost();
        (self.control, self.control_at) = (None, now);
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
        (self.control, self.control_at) = (None, now);
    }

    fn end(&mut self, why: Ended) {
        if self.opener.is_some() {
            self.fail_opening(Failure::Rejected(Reason::SessionEnded(why)));
        } else if !matches!(self.phase, Phase::Ending(_) | Phase::Ended(_)) {
            self.phase = Phase::Ending(why);
        }
    }

    /// Moves on to the phase that is due, and answers whoever was waiting for it.
    pub(super) fn settle(&mut self, now: Nanos) {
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

        if self.ended().is_some() {
            self.certainty.end();
        }
        if !self.doubters.is_empty() && now >= self.certainty.until() {
            self.doubters.drain(..).for_each(|doubter| doubter.send(Ok(())));
        }
        let Some(why) = self.ended() else { return };
        self.watchers.drain(..).for_each(|watcher| watcher.send(Ok(why)));
        if self.has_ended() {
            let result = self.pipeline.failure.clone().map_or(Ok(()), Err);
            self.closers.drain(..).for_each(|closer| closer.send(result.clone()));
        }
    }

    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        self.pipeline.expire(now, why);
        let is_late = self.opener.as_ref().is_some_and(|(_, deadline)| now >= *deadline);
        match self.phase {
            Phase::Probing if is_late => self.fail_opening(Failure::Rejected(why.clone())),
            Phase::Opening(_) if is_late => self.abandon_opening(why.clone(), now),
            Phase::Closing(deadline) if now >= deadline => {
                self.pipeline.failure.get_or_insert(Failure::Unknown(why.clone()));
                self.phase = Phase::Abandoned;
            }
            _ => {}
        }
    }

    /// Whether it has to be probed for, opened or closed now.
    pub(super) fn has_control_due(&self, now: Nanos) -> bool {
        use Phase::{Abandoned, Closing, Opening, Probing};
        matches!(self.phase, Probing | Opening(_) | Closing(_) | Abandoned)
            && self.control.is_none()
            && now >= self.control_at
    }

    /// Sends the next message if one is due, and returns its ID.
    pub(super) fn send(&mut self, output: &mut Output<'_>) -> Option<u64> {
        let (session, ttl_ms) = (self.id, self.ttl.0 / 1_000_000);
        self.control = Some(match self.phase {
            Phase::Open | Phase::Draining => return self.pipeline.send_group(session, output),
            Phase::Ending(_) | Phase::Ended(_) => return None,
            _ if !self.has_control_due(output.now) => return None,
            Phase::Probing => output.send_control(self.pipeline.renewal(session)),
            Phase::Opening(after) => output.send(|id| ClientMessage::Open {
                id,
                session,
                ttl_ms,
                after,
                name: self.name.clone(),
            }),
            Phase::Closing(_) | Phase::Abandoned => {
                output.send_control(SessionCommand::Close { session })
            }
        });
        self.control
    }

    /// Handles the outcome of message `id`. Returns the reason if the replica has refused it.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        let effect = match self.control.take_if(|control| *control == id) {
            Some(_) => self.on_control_outcome(outcome, now),
            None => self.pipeline.on_outcome(id, outcome, now),
        };
        match effect {
            OutcomeEffect::Nothing => {}
            // The table only forgets a session long after it has ended.
            OutcomeEffect::Closed(why) => self.end(why.unwrap_or(Ended::Expired)),
            OutcomeEffect::Refused(reason) => return Some(reason),
        }
        None
    }

    /// Each outcome reports the session's state, and the command is resent if it has not taken
    /// effect yet.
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
            (Phase::Probing, Ok((slot, _))) => {
                (self.phase, self.probed_at) = (Phase::Opening(slot), now);
            }
            (Phase::Opening(before), Ok((slot, GroupOutcome::Applied(mut id)))) => {
                (self.phase, self.opened_at) = (Phase::Open, slot);
                self.certainty.on_renewed(self.probed_at, self.ttl);
                if let Some((opener, _)) = self.opener.take() {
                    let id = id.try_get_u64_le().map_err(|_| Failure::Unknown(Reason::Malformed));
                    opener.send(id.map(|id| (id, before)));
                }
            }
            (_, Ok((_, GroupOutcome::Ended(why)))) => return OutcomeEffect::Closed(Some(why)),
            (Phase::Opening(_), Ok(_)) | (_, Ok((_, GroupOutcome::Applied(_)))) => {}
            // A lagging replica took an earlier command about the session for this one.
            (_, Ok((slot, _))) if slot <= self.opened_at => {}
            (_, Ok(_)) => return OutcomeEffect::Closed(None),
        }
        OutcomeEffect::Nothing
    }
}
