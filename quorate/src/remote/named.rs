//! [`NamedSessions`] runs a client's named sessions. Each step only visits those that have
//! something to do, so idle ones cost nothing but their [renewals](super::renewals).

use super::batch::{Batch, Terms};
use super::named_session::{NamedRequest, NamedSession};
use super::pipeline::Output;
use super::renewals::{Attempt, Member, Renewals};
use super::route::Route;
use super::sides::Sides;
use super::wire::Outcome;
use quorate_consensus::session::Ended;
use quorate_consensus::{Nanos, prng};
use quorate_replica::{Failure, GroupOutcome, Reason};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A session, and where it is listed.
#[derive(Debug)]
struct Entry {
    session: NamedSession,
    cohort: Option<u64>,
    timer: Option<Nanos>,
    is_ready: bool,
}

/// The named sessions of one client.
#[derive(Debug)]
pub(super) struct NamedSessions {
    /// By the key that their handles have.
    entries: BTreeMap<u64, Box<Entry>>,
    /// How many of them have not ended.
    live: usize,
    /// Those that may have something to send.
    ready: VecDeque<u64>,
    /// A timer may be too early, so that it does not have to move with each command.
    timers: BTreeSet<(Nanos, u64)>,
    /// The key for each message in flight.
    flights: BTreeMap<u64, u64>,
    renewals: Renewals,
    /// The source of session IDs.
    seed: u64,
    /// The first failure of a session that has since been forgotten.
    failure: Option<Failure>,
}

fn acknowledge(entries: &mut BTreeMap<u64, Box<Entry>>) -> impl FnMut(u64) -> u64 {
    |key| entries.get_mut(&key).map_or(0, |entry| entry.session.pipeline.acknowledge())
}

impl NamedSessions {
    pub(super) fn new(seed: u64) -> Self {
        let (entries, ready, timers, flights) = Default::default();
        let renewals = Renewals::new(prng::mix(!seed));
        Self { entries, live: 0, ready, timers, flights, renewals, seed, failure: None }
    }

    /// Whether all sessions have ended.
    #[inline]
    pub(super) fn are_idle(&self) -> bool {
        self.live == 0
    }

    /// The ID of the oldest message in flight.
    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        let own = self.flights.first_key_value().map(|(id, _)| *id);
        own.into_iter().chain(self.renewals.oldest()).min()
    }

    /// When to call [`NamedSessions::on_time`].
    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Nanos> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.renewals.poll_timeout()).min()
    }

    /// Makes a `change` to a session, and lists it for whatever it has to do next.
    fn change<T>(
        &mut self,
        key: u64,
        now: Nanos,
        change: impl FnOnce(&mut NamedSession) -> T,
    ) -> Option<T> {
        let Entry { session, cohort, timer, is_ready } = &mut **self.entries.get_mut(&key)?;
        let (had_ended, was_watched) = (session.has_ended(), session.is_watched());
        let kept_bytes = session.pipeline.unacknowledged_bytes;
        let result = change(session);
        session.settle(now);
        self.live -= usize::from(session.has_ended() && !had_ended);

        if let Some(left) = cohort.take_if(|_| !session.is_renewed()) {
            self.renewals.leave(left, session.id);
        } else if let Some(cohort) = *cohort {
            let bytes = (kept_bytes, session.pipeline.unacknowledged_bytes);
            self.renewals.on_replies(cohort, bytes, now);
            if session.is_watched() && !was_watched {
                self.renewals.watch(cohort, session.id, now);
            }
        } else if session.is_renewed() {
            let member = Member { key, ttl: session.ttl, certainty: session.certainty.clone() };
            *cohort = Some(self.renewals.join(session.id, member, now));
        }

        let due = session.poll_timeout(now);
        if session.is_gone() || due.is_some_and(|due| timer.is_none_or(|at| due < at)) {
            std::mem::replace(timer, due).inspect(|at| _ = self.timers.remove(&(*at, key)));
            self.timers.extend(due.map(|at| (at, key)));
        }
        if session.is_gone() {
            self.failure = self.failure.take().or(session.pipeline.failure.take());
            self.entries.remove(&key);
        } else if !std::mem::replace(is_ready, true) {
            self.ready.push_back(key);
        }
        Some(result)
    }

    fn change_all(&mut self, now: Nanos, mut change: impl FnMut(&mut NamedSession)) {
        for key in Vec::from_iter(self.entries.keys().copied()) {
            self.change(key, now, &mut change);
        }
    }

    pub(super) fn submit(&mut self, key: u64, batch: Batch, now: Nanos) {
        if self.entries.contains_key(&key) {
            self.change(key, now, |session| session.submit(batch));
        } else {
            batch.reject(Reason::SessionEnded(Ended::Closed));
        }
    }

    pub(super) fn on_request(&mut self, key: u64, request: NamedRequest, now: Nanos) {
        if self.entries.contains_key(&key) {
            self.change(key, now, |session| session.on_request(request, now));
            return;
        }
        self.seed = self.seed.wrapping_add(prng::INCREMENT);
        if let Some(session) = NamedSession::new(prng::mix(self.seed) | 1, request, now) {
            let entry = Entry { session, cohort: None, timer: None, is_ready: false };
            self.entries.insert(key, Box::new(entry));
            self.live += 1;
            self.change(key, now, |_| {});
        }
    }

    /// Closes all sessions, once their commands have their outcomes.
    pub(super) fn close_all(&mut self, timeout_max: Nanos, now: Nanos) {
        self.failure = None;
        self.change_all(now, |session| session.on_client_closing(timeout_max, now));
    }

    /// The first failure of a command since [`NamedSessions::close_all`].
    pub(super) fn failure(&self) -> Option<Failure> {
        let of_known = || self.entries.values().find_map(|it| it.session.pipeline.failure.clone());
        self.failure.clone().or_else(of_known)
    }

    /// Sends all that is due. Renewals go first, and the sessions take turns.
    #[inline]
    pub(super) fn transmit(&mut self, output: &mut Output<'_>) {
        self.renewals.transmit(output, acknowledge(&mut self.entries));
        while let Some(key) = self.ready.pop_front_if(|_| output.has_room()) {
            let first_id = *output.last_id + 1;
            // It still counts as ready, so this does not queue it again.
            self.change(key, output.now, |session| while session.send(output).is_some() {});
            self.flights.extend((first_id..=*output.last_id).map(|id| (id, key)));
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            // A command that was too large to send may have made it close.
            entry.is_ready = !output.has_room() || entry.session.has_control_due(output.now);
            self.ready.extend(entry.is_ready.then_some(key));
        }
    }

    #[inline]
    pub(super) fn owns(&self, id: u64) -> bool {
        self.flights.contains_key(&id) || self.renewals.owns(id)
    }

    /// Whether message `id` goes through the log.
    pub(super) fn is_logged(&self, id: u64) -> bool {
        self.flights.contains_key(&id) || self.renewals.is_renewal(id)
    }

    /// Handles the outcome of message `id`. Returns the reason if the replica has refused it.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        if let Some(key) = self.flights.remove(&id) {
            return self.change(key, now, |session| session.on_outcome(id, outcome, now))?;
        }
        let attempt = self.renewals.take(id)?;
        let Err(Failure::Rejected(reason) | Failure::Unknown(reason)) = outcome else {
            self.on_renewal(attempt, outcome, now);
            return None;
        };
        self.renewals.on_refused(attempt, now);
        Some(reason)
    }

    /// Handles the outcome of a renewal or a check, from any connection.
    pub(super) fn on_renewal(&mut self, attempt: Attempt, outcome: Outcome, now: Nanos) {
        let Ok((slot, GroupOutcome::Applied(list))) = outcome else { return };
        for (key, why) in self.renewals.on_answer(attempt, list) {
            self.change(key, now, |session| session.on_not_open(why, slot));
        }
    }

    pub(super) fn on_connection_lost(&mut self, now: Nanos) {
        self.renewals.on_connection_lost();
        for key in std::mem::take(&mut self.flights).into_values() {
            self.change(key, now, |session| session.on_connection_lost(now));
        }
    }

    /// Fails what has timed out, and sends the renewals that are late.
    pub(super) fn on_time(
        &mut self,
        aside: (&mut Sides, &Route, &mut u64),
        now: Nanos,
        why: &Reason,
    ) {
        let due = self.timers.extract_if(..=(now, u64::MAX), |_| true).map(|(_, key)| key);
        for key in Vec::from_iter(due) {
            self.entries.entry(key).and_modify(|entry| entry.timer = None);
            self.change(key, now, |session| session.expire(now, why));
        }
        self.renewals.on_time(aside, acknowledge(&mut self.entries), now);
    }

    /// Fails the commands and the openings for whose terms `refusal` returns a reason.
    pub(super) fn refuse(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>, now: Nanos) {
        self.change_all(now, |session| session.refuse(&mut refusal));
    }

    /// Ends all sessions, because their cluster has been replaced. Nothing may be in flight.
    pub(super) fn on_new_cluster(&mut self, now: Nanos) {
        self.change_all(now, NamedSession::on_new_cluster);
    }
}
