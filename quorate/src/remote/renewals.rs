//! [`Renewals`] keeps a client's named sessions alive (rule S21).
//!
//! Sessions with similar times to live form a *cohort*, which one command renews. If that has no
//! answer in time, it is sent again through a [side connection](super::sides): first to the same
//! replica, in case it is stuck behind our own requests, and then to all others.

use super::pipeline::{LARGE_REPLY_BYTES, Output, RETRY_AFTER};
use super::route::Route;
use super::sides::{Errand, Sides};
use super::wire::ClientMessage;
use bytes::{Buf, Bytes, BytesMut};
use quorate_consensus::batch::SessionCommand;
use quorate_consensus::session::Ended;
use quorate_consensus::{Nanos, prng};
use quorate_replica::RENEWALS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A session is renewed this often per time to live, and a renewal is late after half of that
/// interval. So there is time for several attempts.
const RENEWALS_PER_TTL: u64 = 4;
/// Renewals don't wait for each other, since their outcomes may be stuck behind a large reply or a
/// slow command while the log's time goes on. This limits a cohort's on the main connection.
const IN_FLIGHT_MAX: usize = 64;
/// How often we ask whether the sessions whose end someone awaits are still open.
const CHECK_INTERVAL: Nanos = Nanos::from_millis(1_000);
const NEVER: Nanos = Nanos(u64::MAX);

/// The time before which a session cannot expire. Its handles share this.
#[derive(Clone, Debug, Default)]
pub(super) struct Certainty(Arc<AtomicU64>);

impl Certainty {
    pub(super) fn until(&self) -> Nanos {
        Nanos(self.0.load(Ordering::Acquire))
    }

    /// A command that was sent at `sent_at` has renewed the session. The cluster's clock may run
    /// faster than ours, so we count on 90% of the time to live.
    pub(super) fn on_renewed(&self, sent_at: Nanos, ttl: Nanos) {
        self.0.fetch_max((sent_at + Nanos(ttl.0 / 10 * 9)).0, Ordering::Release);
    }

    pub(super) fn end(&self) {
        self.0.store(0, Ordering::Release);
    }
}

#[derive(Debug)]
pub(super) struct Member {
    /// The key of the session's handles.
    pub(super) key: u64,
    pub(super) ttl: Nanos,
    pub(super) certainty: Certainty,
}

/// The position of a session among all that have joined a cohort.
type Joined = u64;

#[derive(Debug)]
struct Cohort {
    /// The shortest time to live that a member has had.
    ttl: Nanos,
    /// By their numbers in the table.
    members: BTreeMap<u64, (Member, Joined)>,
    /// Those whose end someone awaits.
    watched: BTreeSet<u64>,
    /// The size of the replies that the table keeps for them.
    unacknowledged_bytes: usize,
    renew_at: Nanos,
    check_at: Nanos,
    /// When to use the side connections, unless a renewal is answered first.
    late_at: Nanos,
    is_late: bool,
    /// What waits for the main connection.
    is_renewal_due: bool,
    is_check_due: bool,
    in_flight: usize,
}

impl Cohort {
    fn interval(&self) -> Nanos {
        Nanos(self.ttl.0 / RENEWALS_PER_TTL)
    }

    /// `acknowledge` returns the sequence number below which a session has its replies.
    fn send(
        &mut self,
        nonce: u64,
        output: &mut Output<'_>,
        acknowledge: &mut impl FnMut(u64) -> u64,
    ) -> u64 {
        self.unacknowledged_bytes = 0;
        let members = self.members.iter().map(|(number, (it, _))| (*number, acknowledge(it.key)));
        let commands = members.chain([(prng::mix(nonce ^ *output.last_id) | 1, 0)]).map(
            |(session, acknowledged_below)| SessionCommand::Renew { session, acknowledged_below },
        );
        let mut group = BytesMut::new();
        SessionCommand::encode_group(commands, &mut group);
        output.send(|id| ClientMessage::Group { id, group: group.freeze() })
    }
}

/// A renewal or a check that has been sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    cohort: u64,
    /// Sessions that joined later are no part of it.
    joined: Joined,
    /// `None` for a check.
    sent_at: Option<Nanos>,
    /// Whether it went to another replica than the client's requests.
    is_elsewhere: bool,
}

#[derive(Debug)]
pub(super) struct Renewals {
    cohorts: BTreeMap<u64, Cohort>,
    /// That of the newest session. A cohort is known by that of its first.
    joined: Joined,
    /// Those on the main connection, by message ID.
    flights: BTreeMap<u64, Attempt>,
    /// No cohort's timer is earlier.
    due: Nanos,
    /// Whether something waits for the main connection.
    has_unsent: bool,
    /// Makes each renewal unlike all others, so that its outcome cannot be that of an earlier one.
    nonce: u64,
}

impl Renewals {
    pub(super) fn new(nonce: u64) -> Self {
        let (cohorts, flights) = Default::default();
        Self { cohorts, joined: 0, flights, due: NEVER, has_unsent: false, nonce }
    }

    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        self.flights.first_key_value().map(|(id, _)| *id)
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Nanos> {
        (!self.cohorts.is_empty()).then_some(self.due)
    }

    #[inline]
    pub(super) fn owns(&self, message: u64) -> bool {
        self.flights.contains_key(&message)
    }

    pub(super) fn is_renewal(&self, message: u64) -> bool {
        self.flights.get(&message).is_some_and(|attempt| attempt.sent_at.is_some())
    }

    /// Adds the session `number`, and returns its cohort.
    pub(super) fn join(&mut self, number: u64, member: Member, now: Nanos) -> u64 {
        let has_room = |cohort: &Cohort| {
            cohort.ttl.0.ilog2() == member.ttl.0.ilog2() && cohort.members.len() < RENEWALS_MAX
        };
        let found = self.cohorts.iter().find(|(_, cohort)| has_room(cohort)).map(|(id, _)| *id);
        self.joined += 1;
        let id = found.unwrap_or(self.joined);
        let cohort = self.cohorts.entry(id).or_insert_with(|| Cohort {
            ttl: member.ttl,
            members: BTreeMap::new(),
            watched: BTreeSet::new(),
            unacknowledged_bytes: 0,
            renew_at: NEVER,
            check_at: NEVER,
            late_at: NEVER,
            is_late: false,
            is_renewal_due: false,
            is_check_due: false,
            in_flight: 0,
        });
        cohort.ttl = cohort.ttl.min(member.ttl);
        cohort.renew_at = cohort.renew_at.min(now + cohort.interval());
        cohort.members.insert(number, (member, self.joined));
        self.due = self.due.min(cohort.renew_at);
        id
    }

    pub(super) fn leave(&mut self, id: u64, number: u64) {
        let Some(cohort) = self.cohorts.get_mut(&id) else { return };
        cohort.members.remove(&number);
        cohort.watched.remove(&number);
        if cohort.members.is_empty() {
            self.cohorts.remove(&id);
        }
    }

    /// Someone awaits the end of session `number`.
    pub(super) fn watch(&mut self, id: u64, number: u64, now: Nanos) {
        let Some(cohort) = self.cohorts.get_mut(&id) else { return };
        cohort.watched.insert(number);
        cohort.check_at = cohort.check_at.min(now + CHECK_INTERVAL);
        self.due = self.due.min(cohort.check_at);
    }

    /// The table keeps `after` bytes of a member's replies, instead of `before`. A renewal
    /// acknowledges them, so we bring it forward if they are large (rule S7).
    pub(super) fn on_replies(&mut self, id: u64, (before, after): (usize, usize), now: Nanos) {
        let Some(cohort) = self.cohorts.get_mut(&id) else { return };
        cohort.unacknowledged_bytes = (cohort.unacknowledged_bytes + after).saturating_sub(before);
        if cohort.unacknowledged_bytes >= LARGE_REPLY_BYTES.max(cohort.members.len() << 10) {
            cohort.renew_at = cohort.renew_at.min(now + RETRY_AFTER);
            self.due = self.due.min(cohort.renew_at);
        }
    }

    /// Runs the timers, and sends the late renewals.
    pub(super) fn on_time(
        &mut self,
        (sides, route, last_id): (&mut Sides, &Route, &mut u64),
        mut acknowledge: impl FnMut(u64) -> u64,
        now: Nanos,
    ) {
        if now < self.due {
            return;
        }
        self.due = NEVER;
        for (&id, cohort) in &mut self.cohorts {
            let patience = Nanos(cohort.interval().0 / 2);
            if now >= cohort.renew_at {
                (cohort.is_renewal_due, self.has_unsent) = (true, true);
                cohort.renew_at = now + cohort.interval();
                cohort.late_at = cohort.late_at.min(now + patience);
            }
            if now >= cohort.check_at || cohort.is_renewal_due {
                (cohort.is_check_due, self.has_unsent) = (!cohort.is_renewal_due, true);
                cohort.check_at =
                    if cohort.watched.is_empty() { NEVER } else { now + CHECK_INTERVAL };
            }
            if now >= cohort.late_at {
                let is_everywhere = std::mem::replace(&mut cohort.is_late, true);
                cohort.late_at = now + patience;
                for address in
                    route.addresses().filter(|it| is_everywhere || *it == route.address())
                {
                    let Some(side) = sides.want(address, now) else { continue };
                    // An unanswered one is probably in the log, and each costs all replicas time.
                    let is_fresh = |errand: &Errand| {
                        matches!(errand, Errand::Renewal(Attempt { cohort: its, sent_at, .. })
                            if *its == id && *sent_at > Some(now.since(Nanos(cohort.ttl.0 / 2))))
                    };
                    if side.errands.values().rev().any(is_fresh) {
                        continue;
                    }
                    let output = &mut Output::of_control(&mut side.unsent, last_id, now);
                    let message = cohort.send(self.nonce, output, &mut acknowledge);
                    let is_elsewhere = address != route.address();
                    let attempt = Attempt {
                        cohort: id,
                        joined: self.joined,
                        sent_at: Some(now),
                        is_elsewhere,
                    };
                    side.errands.insert(message, Errand::Renewal(attempt));
                }
            }
            self.due = self.due.min(cohort.renew_at).min(cohort.check_at).min(cohort.late_at);
        }
    }

    /// Sends what is due on the main connection.
    #[inline]
    pub(super) fn transmit(
        &mut self,
        output: &mut Output<'_>,
        mut acknowledge: impl FnMut(u64) -> u64,
    ) {
        if !std::mem::take(&mut self.has_unsent) {
            return;
        }
        for (&id, cohort) in &mut self.cohorts {
            let is_check_due = std::mem::take(&mut cohort.is_check_due) && cohort.in_flight == 0;
            let (message, sent_at) =
                if std::mem::take(&mut cohort.is_renewal_due) && cohort.in_flight < IN_FLIGHT_MAX {
                    (cohort.send(self.nonce, output, &mut acknowledge), Some(output.now))
                } else if is_check_due {
                    let sessions = cohort.watched.iter().flat_map(|it| it.to_le_bytes()).collect();
                    (output.send(|id| ClientMessage::Check { id, sessions }), None)
                } else {
                    continue;
                };
            cohort.in_flight += 1;
            self.flights.insert(
                message,
                Attempt { cohort: id, joined: self.joined, sent_at, is_elsewhere: false },
            );
        }
    }

    /// Takes the attempt with this ID off the main connection.
    pub(super) fn take(&mut self, message: u64) -> Option<Attempt> {
        let attempt = self.flights.remove(&message)?;
        self.cohorts.entry(attempt.cohort).and_modify(|cohort| cohort.in_flight -= 1);
        Some(attempt)
    }

    /// The replica has refused an attempt on the main connection.
    pub(super) fn on_refused(&mut self, attempt: Attempt, now: Nanos) {
        if let Some(cohort) = self.cohorts.get_mut(&attempt.cohort).filter(|it| it.late_at < NEVER)
        {
            cohort.renew_at = cohort.renew_at.min(now + RETRY_AFTER);
            self.due = self.due.min(cohort.renew_at);
        }
    }

    /// Handles the answer to an attempt, which lists the sessions that are not open. Returns their
    /// keys, with the reason if the replica knows it.
    pub(super) fn on_answer(
        &mut self,
        attempt: Attempt,
        mut list: Bytes,
    ) -> Vec<(u64, Option<Ended>)> {
        let Some(cohort) = self.cohorts.get_mut(&attempt.cohort) else { return Vec::new() };
        let next =
            || Some((list.try_get_u64_le().ok()?, Ended::from_code(list.try_get_u8().ok()?)));
        let closed = BTreeMap::from_iter(std::iter::from_fn(next));
        if let Some(sent_at) = attempt.sent_at {
            let renewed = cohort.members.iter().filter(|(number, _)| !closed.contains_key(number));
            for (_, (member, _)) in renewed.filter(|(_, (_, joined))| *joined <= attempt.joined) {
                member.certainty.on_renewed(sent_at, member.ttl);
            }
            // An old answer does not show that the newest renewal gets through. But if it is from
            // our own replica, that is only slow, and asking the others would make it slower.
            if sent_at + cohort.interval() >= cohort.renew_at {
                (cohort.late_at, cohort.is_late) = (NEVER, false);
            }
            cohort.is_late &= attempt.is_elsewhere;
        }
        let with_key = |(number, why)| Some((cohort.members.get(&number)?.0.key, why));
        closed.into_iter().filter_map(with_key).collect()
    }

    pub(super) fn on_connection_lost(&mut self) {
        self.flights.clear();
        for cohort in self.cohorts.values_mut() {
            (cohort.in_flight, cohort.is_renewal_due) = (0, cohort.late_at < NEVER);
        }
        self.has_unsent = true;
    }
}
