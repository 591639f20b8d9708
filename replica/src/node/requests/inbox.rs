//! [`Inbox`] holds each request from its arrival until the replica has capacity for it.
//!
//! All admission control happens here. `Handle`, `Leadership`, `LocalClient` and `PortClient` are
//! just different ways to build a request. A request that fails here has had no effect, so it
//! always fails as `Rejected`.

use crate::client::batches::CallerBatch;
use crate::client::callers::Callers;
use crate::client::completion::Completer;
use crate::client::group::GroupKind;
use crate::client::local_client::LocalClient;
use crate::client::operations::{Init, Operation};
use crate::client::outcome::Reason;
use crate::client::quota::Quota;
use crate::client::request::{BatchKey, Body, ReadKey, Request};
use crate::client::shared::Shared;
use crate::identity::unnamed::UNVERSIONED_ACTIVATION;
use crate::node::requests::sessions::{Expiry, Sessions};
use crate::state::guard::guard;
use crate::state::state_machine::CommandFilter;
use quorate_consensus::batch::take_item;
use quorate_consensus::{Ballot, Nanos};
use std::collections::VecDeque;

/// Requests that the replica has received but not admitted yet. Each one counts toward the
/// [`Quota`].
#[derive(Default)]
pub(crate) struct Inbox {
    /// Commands, in arrival order. The oldest one blocks the others.
    writes: VecDeque<Request>,
    /// Queries and operations. They do not wait behind commands, which may wait for a leader.
    others: VecDeque<Request>,
    /// The number of writes at the back of the queue whose arrival time is not set yet.
    undated: usize,
    /// An empty queue, which we swap for the callers' batches so that neither side allocates.
    spare: VecDeque<CallerBatch<BatchKey, Completer>>,
    spare_reads: VecDeque<CallerBatch<ReadKey, Completer>>,
    spare_others: Vec<Request>,
}

/// The parts of the replica's state that affect admission.
pub(crate) struct Conditions<'a> {
    /// Why the replica cannot execute commands or queries.
    pub(crate) failure: Option<Reason>,
    /// Whether the replica is unavailable (rule S16).
    pub(crate) is_outage: bool,
    /// Why its log cannot grow.
    pub(crate) log_shortage: Option<&'a str>,
    /// Whether a write could commit without being durable.
    pub(crate) lacks_durable_majority: bool,
    /// Its ballot, if it is the leader.
    pub(crate) leads: Option<Ballot>,
    /// Recognizes commands that remote clients may not send.
    pub(crate) privileged: Option<CommandFilter>,
    /// Whether a command can still activate an application version.
    pub(crate) is_unversioned: bool,
}

impl Conditions<'_> {
    fn is_privileged(&self, command: &[u8]) -> bool {
        self.is_unversioned && command.starts_with(UNVERSIONED_ACTIVATION)
            || self.privileged.is_some_and(|is_privileged| is_privileged(command))
    }

    /// Why commands are rejected. A full log rejects them before they get a sequence number.
    #[inline]
    fn refusal_of_write(&self, body: &Body) -> Option<Reason> {
        match body {
            Body::Proposal(proposal) => {
                // We have framed the commands of a shared proposal ourselves.
                let is_whole =
                    proposal.is_shared() || has_items(&proposal.commands, proposal.count);
                if proposal.count == 0 || !is_whole {
                    return Some(Reason::Malformed);
                }
                if proposal.fence.is_some() && proposal.fence != self.leads {
                    return Some(Reason::LeadershipEnded);
                }
            }
            Body::Group { group, .. } => {
                let mut rest = group.items();
                let mut commands = std::iter::from_fn(|| take_item(&mut rest));
                if group.kind == GroupKind::Commands
                    && (self.privileged.is_some() || self.is_unversioned)
                    && guard(|| commands.any(|it| self.is_privileged(it))).unwrap_or(true)
                {
                    return Some(Reason::Privileged);
                }
            }
            Body::Read { .. } | Body::Operation(_) => {}
        }
        if self.failure.is_some() {
            return self.failure.clone();
        }
        if self.lacks_durable_majority {
            return Some(Reason::NotDurable);
        }
        self.log_shortage.map(|cause| Reason::LogFull(cause.to_owned()))
    }

    /// Why a request other than a write is rejected.
    ///
    /// A replica whose state machine has failed or diverged answers nothing from its state. It
    /// still accepts operations that only need the protocol, so that an operator can move
    /// leadership away from it or remove it.
    fn refusal_of_other(&self, body: &Body) -> Option<Reason> {
        if let Body::Read { queries, .. } = body
            && !has_items(&queries.items, queries.count)
        {
            return Some(Reason::Malformed);
        }
        let failure = self.failure.as_ref()?;
        let Body::Operation(operation) = body else { return Some(failure.clone()) };
        let is_permitted = match **operation {
            Operation::Init(_) | Operation::Ready { .. } | Operation::SafeToStop { .. } => true,
            Operation::Transfer { .. } | Operation::Change { .. } => {
                !matches!(failure, Reason::LogFailed | Reason::Retired)
            }
            Operation::Rebuild { .. } => *failure == Reason::Diverged,
            _ => false,
        };
        (!is_permitted).then(|| failure.clone())
    }
}

/// Whether `items` consists of exactly `count` items.
#[inline]
fn has_items(mut items: &[u8], count: u32) -> bool {
    (0..count).all(|_| take_item(&mut items).is_some()) && items.is_empty()
}

impl Inbox {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.writes.len() + self.others.len()
    }

    /// Queues a request that has arrived in this iteration.
    pub(crate) fn push(&mut self, mut request: Request, now: Nanos) {
        request.terms.arrived_at = now;
        match &request.body {
            Body::Group { group, .. } if group.kind == GroupKind::Renewal => {
                self.writes.push_front(request)
            }
            Body::Proposal(_) | Body::Group { .. } => self.writes.push_back(request),
            Body::Read { .. } | Body::Operation(_) => self.others.push_back(request),
        }
    }

    /// Takes the requests from other threads. Those that arrive during this call wait for the next
    /// iteration, or fast callers could prolong this one indefinitely.
    pub(crate) fn take_shared(&mut self, shared: &Shared, now: Nanos) {
        // Take the others first. A caller's command is then never picked up later than a request
        // that it makes afterwards.
        if !shared.requests.is_empty() {
            shared.requests.take(&mut self.spare_others);
        }
        if !shared.reads.is_empty() {
            shared.reads.take(&mut self.spare_reads);
        }
        if !shared.batches.is_empty() {
            shared.batches.take(&mut self.spare);
            while let Some(batch) = self.spare.pop_front() {
                self.push(batch.into(), now);
            }
        }
        while let Some(batch) = self.spare_reads.pop_front() {
            self.push(batch.into(), now);
        }
        if !self.spare_others.is_empty() {
            let mut others = std::mem::take(&mut self.spare_others);
            others.drain(..).for_each(|request| self.push(request, now));
            self.spare_others = others;
        }
    }

    /// Queues a front end's commands between two iterations, when the replica does not know the
    /// time. Rejects any that exceed the quota.
    #[inline]
    pub(crate) fn take_undated(
        &mut self,
        client: &mut LocalClient,
        shared: &Shared,
        callers: &mut Callers,
    ) {
        let before = self.writes.len();
        while let Some(request) = client.next_request(shared.request_timeout) {
            match shared.quota.reserve(&request.body) {
                Ok(()) => self.writes.push_back(request),
                Err(_) => self.reserve_each(request, &shared.quota, callers),
            }
        }
        self.undated += self.writes.len() - before;
    }

    /// Queues as many of a batch's commands as the quota allows, and rejects the others.
    #[cold]
    fn reserve_each(&mut self, request: Request, quota: &Quota, callers: &mut Callers) {
        request.for_each_caller(|mut single| match quota.reserve(&single.body) {
            Ok(()) => {
                single.detach();
                self.writes.push_back(single);
            }
            Err(reason) => callers.reject(single.body, reason),
        });
    }

    /// At the start of an iteration, sets the arrival time of the commands that were queued since
    /// the last one. Returns whether there were any.
    #[inline]
    pub(crate) fn date(&mut self, now: Nanos) -> bool {
        let undated = std::mem::take(&mut self.undated);
        for index in self.writes.len().saturating_sub(undated)..self.writes.len() {
            self.writes[index].terms.arrived_at = now;
        }
        undated > 0
    }

    #[inline]
    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Passes commands to their sessions while those have capacity, or rejects them.
    #[inline]
    pub(crate) fn admit_writes(
        &mut self,
        conditions: &Conditions<'_>,
        quota: &Quota,
        sessions: &mut Sessions,
        now: Nanos,
    ) {
        // During an outage, a relayed command stays here until it is rejected, so its outcome is
        // never unknown. After a failure, capacity will never free up.
        while let Some(next) = self.writes.front_mut() {
            let is_held = conditions.is_outage && next.terms.is_relayed;
            if (is_held || !sessions.has_room(&next.body)) && conditions.failure.is_none() {
                return;
            }
            let request = if let Body::Proposal(proposal) = &mut next.body
                && let Some(count) = sessions.admissible_part(proposal)
            {
                Request { terms: next.terms, body: Body::Proposal(proposal.split_to(count)) }
            } else if let Some(whole) = self.writes.pop_front() {
                whole
            } else {
                return;
            };
            quota.release(&request.body);
            match conditions.refusal_of_write(&request.body) {
                None => sessions.submit(request, now),
                Some(reason) => sessions.callers.reject(request.body, reason),
            }
        }
    }

    #[inline]
    pub(crate) fn has_others(&self) -> bool {
        !self.others.is_empty()
    }

    /// Returns the next admitted query or operation, rejecting any before it that cannot be
    /// admitted.
    pub(crate) fn next_other(
        &mut self,
        conditions: &Conditions<'_>,
        quota: &Quota,
        has_room_for_reads: bool,
        callers: &mut Callers,
    ) -> Option<Request> {
        let has_room =
            |next: &mut Request| has_room_for_reads || matches!(next.body, Body::Operation(_));
        loop {
            let request = self.others.pop_front_if(has_room)?;
            quota.release(&request.body);
            match conditions.refusal_of_other(&request.body) {
                None => return Some(request),
                Some(reason) => callers.reject(request.body, reason),
            }
        }
    }

    /// Takes an init request. It overtakes the other requests, which are waiting for the cluster
    /// that it creates.
    pub(crate) fn take_init(&mut self, quota: &Quota) -> Option<Init> {
        let is_init = |request: &Request| matches!(&request.body, Body::Operation(it) if matches!(**it, Operation::Init(_)));
        let request = self.others.remove(self.others.iter().position(is_init)?)?;
        quota.release(&request.body);
        let Body::Operation(operation) = request.body else { return None };
        let Operation::Init(init) = *operation else { return None };
        Some(init)
    }

    /// Excludes `time` from the requests' timeouts (rule S17).
    pub(crate) fn pause(&mut self, time: Nanos) {
        self.writes.iter_mut().chain(&mut self.others).for_each(|it| it.terms.pause(time));
    }

    /// Rejects the requests that have expired.
    ///
    /// While the sessions are congested, a request expires after half of its timeout. If we
    /// admitted it later, it would only be sent to time out, and under overload that would happen
    /// to every request. A patient relay would only submit it again, at the back of the queue, so
    /// its timeout is renewed instead and it keeps its place.
    pub(crate) fn expire(
        &mut self,
        expiry: &Expiry,
        is_congested: bool,
        quota: &Quota,
        callers: &mut Callers,
    ) {
        // A relayed command ends when its own caller has gone, and not with the rest of its batch.
        let is_partly_gone = |Request { terms, body }: &Request| {
            terms.is_relayed && matches!(body, Body::Proposal(it) if it.caller.is_partly_gone())
        };
        if self.writes.iter().any(is_partly_gone) {
            for request in std::mem::take(&mut self.writes) {
                if is_partly_gone(&request) {
                    request.for_each_caller(|single| self.writes.push_back(single));
                } else {
                    self.writes.push_back(request);
                }
            }
        }

        if is_congested && !expiry.is_outage {
            for Request { terms, .. } in &mut self.writes {
                terms.renew_after(terms.admission_timeout(), expiry.now);
            }
        }

        let verdict = |Request { terms, body }: &Request| {
            let waited = expiry.now.since(terms.arrived_at + terms.paused);
            let is_late = is_congested && waited >= terms.admission_timeout();
            // `ready` may have no deadline, so it must also end when its caller has gone.
            if matches!(body, Body::Operation(_)) && body.is_abandoned() {
                return Some(Reason::TimedOut);
            }
            expiry.of(terms, || body.is_abandoned()).or(is_late.then_some(Reason::Busy))
        };
        self.reject_where(verdict, quota, callers);
    }

    /// Rejects the requests for which `verdict` returns a reason.
    pub(crate) fn reject_where(
        &mut self,
        verdict: impl Fn(&Request) -> Option<Reason>,
        quota: &Quota,
        callers: &mut Callers,
    ) {
        for queue in [&mut self.writes, &mut self.others] {
            // The expired requests are usually the oldest, so the others don't need to move.
            let is_rejected = |request: &Request| verdict(request).is_some();
            let end = queue.iter().rposition(is_rejected).map_or(0, |last| last + 1);
            let mut kept = Vec::new();
            for request in queue.drain(..end) {
                let Some(reason) = verdict(&request) else {
                    kept.push(request);
                    continue;
                };
                quota.release(&request.body);
                callers.reject(request.body, reason);
            }
            for mut request in kept.into_iter().rev() {
                request.detach();
                queue.push_front(request);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::client::consistency::Consistency;
    use crate::client::outcome::Failure;
    use crate::client::request::{Queries, Terms};
    use crate::node::requests::sessions::fixtures::{self, Outcome, expiry};

    const HEALTHY: Conditions = Conditions {
        failure: None,
        is_outage: false,
        log_shortage: None,
        lacks_durable_majority: false,
        leads: None,
        privileged: None,
        is_unversioned: false,
    };

    struct Replica {
        inbox: Inbox,
        quota: Quota,
        sessions: Sessions,
    }

    impl Replica {
        fn new() -> Self {
            let quota = Quota::new(3, 100);
            Self { inbox: Inbox::default(), quota, sessions: fixtures::sessions() }
        }

        fn push(&mut self, body: Body, terms: Terms) -> Result<(), Reason> {
            self.quota.reserve(&body)?;
            self.inbox.push(Request { terms, body }, Nanos(0));
            Ok(())
        }

        fn propose(&mut self, timeout_ms: u64, is_relayed: bool) -> Result<Outcome, Reason> {
            let (proposal, outcome) = fixtures::proposal(&["a"]);
            let terms = Terms { is_relayed, ..Terms::new(Nanos::from_millis(timeout_ms)) };
            self.push(Body::Proposal(proposal), terms).map(|()| outcome)
        }

        fn admit(&mut self, conditions: &Conditions<'_>) {
            self.inbox.admit_writes(conditions, &self.quota, &mut self.sessions, Nanos(0));
        }

        fn expire(&mut self, expiry: &Expiry) -> usize {
            self.inbox.expire(expiry, false, &self.quota, &mut self.sessions.callers);
            self.inbox.len()
        }
    }

    #[test]
    fn commands_wait_for_their_session_within_the_quota_and_delay_no_query() {
        let mut replica = Replica::new();
        let _waiting = [(); 2].map(|()| replica.propose(100, false).unwrap());
        let reply = tokio::sync::oneshot::channel().0;
        let queries = Queries::none(crate::client::view::Reader::Barrier(reply));
        let read = Body::Read { queries, consistency: Consistency::Stale };
        replica.push(read, Terms::new(Nanos(0))).unwrap();
        assert_eq!(replica.propose(100, false).err(), Some(Reason::Busy));

        replica.admit(&HEALTHY);
        let Replica { inbox, quota, sessions } = &mut replica;
        assert!(inbox.next_other(&HEALTHY, quota, true, &mut sessions.callers).is_some());
        assert_eq!(inbox.len(), 2);

        sessions.local.on_opened(Nanos(0));
        replica.admit(&HEALTHY);
        assert_eq!((replica.inbox.len(), replica.sessions.local.in_flight()), (0, 2));
    }

    #[test]
    fn a_replica_that_has_failed_rejects_at_once() {
        let mut replica = Replica::new();
        let mut outcome = replica.propose(100, false).unwrap();
        replica.admit(&Conditions { failure: Some(Reason::Diverged), ..HEALTHY });
        assert_eq!(outcome.try_recv().unwrap(), Err(Failure::Rejected(Reason::Diverged)));
    }

    #[test]
    fn patient_command_keeps_its_place() {
        let mut replica = Replica::new();
        let (proposal, mut patient) = fixtures::proposal(&["a"]);
        let terms = Terms::new(Nanos::from_millis(100));
        let terms = Terms { is_relayed: true, renewable_ms: 1_000, ..terms };
        replica.push(Body::Proposal(proposal), terms).unwrap();
        let mut hasty = replica.propose(100, false).unwrap();

        let Replica { inbox, quota, sessions } = &mut replica;
        let waiting = [49, 50, 1_049, 1_050].map(|ms| {
            inbox.expire(&expiry(ms), true, quota, &mut sessions.callers);
            inbox.len()
        });
        assert_eq!(waiting, [2, 1, 1, 0]);
        for outcome in [&mut hasty, &mut patient] {
            assert_eq!(outcome.try_recv().unwrap(), Err(Failure::Rejected(Reason::Busy)));
        }
    }

    // Rule S16.
    #[test]
    fn each_request_ends_by_its_own_terms() {
        let mut replica = Replica::new();
        let _patient = replica.propose(1_000, false).unwrap();
        let mut relayed = replica.propose(1_000, true).unwrap();
        let _short = replica.propose(50, false).unwrap();
        assert_eq!([49, 50, 500].map(|ms| replica.expire(&expiry(ms))), [3, 2, 2]);

        drop(replica.propose(1_000, true));
        assert_eq!(replica.expire(&expiry(500)), 2, "its caller has gone");
        assert_eq!(replica.expire(&Expiry { is_outage: true, ..expiry(500) }), 1);
        assert_eq!(relayed.try_recv().unwrap(), Err(Failure::Rejected(Reason::NoLeader)));
    }
}
