//! A client's session, which numbers commands, batches them into groups, retries them and decides
//! their outcomes. It does no I/O and reads no clock.

use super::request::Request;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::{GroupHeader, SessionCommand, deadline_ms, take_item};
use quorate_consensus::session::EPOCH_IDLE_MS;
use quorate_replica::{Failure, GroupOutcome, Reason};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Maximum number of groups in flight.
const GROUPS_MAX: usize = 64;
/// Maximum size of a group; a larger command is a group of its own.
const GROUP_BYTES: usize = 256 << 10;
/// Maximum number of commands in a group.
const GROUP_COMMANDS: u64 = 1024;
/// Commands whose deadlines are this close can share a group, which uses the earliest of them.
const SHARED_DEADLINE: Nanos = Nanos::from_millis(16);
/// Delay before a rejected group or query is retried.
pub(super) const RETRY_AFTER: Nanos = Nanos::from_millis(20);

/// A command whose caller is still waiting.
#[derive(Debug)]
struct Submission {
    request: Request,
    /// The sequence number, assigned at the first attempt and never reused for another command.
    number: Option<u64>,
    /// Whether an unanswered attempt may have been executed, or still could be.
    is_uncertain: bool,
}

/// A message in flight.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Flight {
    /// The command that opens the session.
    Open,
    /// The commands with these sequence numbers.
    Group(Range<u64>),
}

/// The session's life cycle. We never reopen a session. The cluster only remembers closed sessions
/// for a while, and would restart a forgotten one with sequence numbers that don't match ours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Opening,
    Open,
    /// The session is closed. We start a new one once nothing is in flight.
    Closed,
}

/// The commands of one client.
#[derive(Debug)]
pub(super) struct ClientSession {
    id: u64,
    idle: Nanos,
    phase: Phase,
    /// Whether we have ever tried to open a session. The first attempt doesn't wait for a command,
    /// which saves that command a round trip. Later ones do, so that an idle client stays silent
    /// while the cluster is unavailable.
    has_tried_to_open: bool,
    /// Next sequence number.
    next: u64,
    /// The highest sequence number that ended with an unknown outcome. Cleared when a later command
    /// is applied.
    unsettled: Option<u64>,
    /// Commands below this number are sent one per group, to find out which of them is privileged.
    isolated_below: u64,
    submissions: VecDeque<Submission>,
    /// How many submissions at the front of the queue don't need to be sent right now.
    sent: usize,
    /// Messages in flight, by message ID.
    flights: BTreeMap<u64, Flight>,
    /// The current limit on `flights`. It drops and grows again after commands were deferred.
    groups_max: usize,
    /// After a rejection: send nothing until this time, and until nothing is in flight.
    pause: Option<Nanos>,
    /// When the session was opened, or the last group was sent.
    active_at: Nanos,
    /// The replicated time in the last outcome, and when that outcome arrived.
    stamp_ms: u64,
    stamped_at: Nanos,
}

impl Submission {
    fn is_in(&self, numbers: &Range<u64>) -> bool {
        self.number.is_some_and(|number| numbers.contains(&number))
    }
}

impl ClientSession {
    /// Creates a session that the cluster closes after `idle` without a command, or never if `idle`
    /// is 0.
    pub(super) fn new(id: u64, idle: Nanos) -> Self {
        Self {
            id: id | 1,
            idle,
            phase: Phase::Opening,
            has_tried_to_open: false,
            next: 1,
            unsettled: None,
            isolated_below: 0,
            submissions: VecDeque::new(),
            sent: 0,
            flights: BTreeMap::new(),
            groups_max: GROUPS_MAX,
            pause: None,
            active_at: Nanos(0),
            stamp_ms: 0,
            stamped_at: Nanos(0),
        }
    }

    /// Number of commands without an outcome.
    pub(super) fn len(&self) -> usize {
        self.submissions.len()
    }

    pub(super) fn is_in_flight(&self) -> bool {
        !self.flights.is_empty()
    }

    pub(super) fn submit(&mut self, request: Request) {
        self.submissions.push_back(Submission { request, number: None, is_uncertain: false });
    }

    /// Returns the next group to send as message `id`, or `None` if nothing is due. `limit` is the
    /// number of command bytes that the replica accepts per group.
    pub(super) fn next_group(&mut self, id: u64, limit: usize, now: Nanos) -> Option<Bytes> {
        if let Some(at) = self.pause {
            if self.is_in_flight() || now < at {
                return None;
            }
            self.pause = None;
            self.sent = 0;
        }
        self.reject_above(limit);

        // Avoid a session that may have expired, because losing the connection would then leave the
        // outcome unknown.
        let is_old = self.idle.0 > 0 && now.since(self.active_at).0 >= self.idle.0 / 2;
        let has_only_new = self.submissions.front().is_some_and(|oldest| oldest.number.is_none());
        // But stay in the old session while a command's outcome is unknown. Only that session can
        // stop a late copy from overtaking later commands, by treating it as a duplicate once a
        // higher number is applied (rule S4). The copy's deadline only stops it if the replicas'
        // clocks are correct.
        let is_settled = self.unsettled.is_none() && !self.is_in_flight();
        if self.phase == Phase::Open && is_old && has_only_new && is_settled {
            self.replace_session();
        }

        let should_open = !self.has_tried_to_open || !self.submissions.is_empty();
        let group = match self.phase {
            Phase::Open if self.flights.len() < self.groups_max => self.group(id, limit, now)?,
            Phase::Opening if should_open && !self.is_in_flight() => {
                self.has_tried_to_open = true;
                self.flights.insert(id, Flight::Open);
                // The maximum value is reserved for leadership sessions, which a new leader closes.
                let idle_ms = (self.idle.0 / 1_000_000).min(EPOCH_IDLE_MS - 1);
                SessionCommand::Open { session: self.id, owner: 0, idle_ms }.to_group()
            }
            Phase::Open | Phase::Opening | Phase::Closed => return None,
        };
        self.active_at = now;
        Some(group)
    }

    /// Rejects commands from the front of the send queue while they are larger than `limit`.
    ///
    /// The limit may have been lowered after an earlier attempt took effect, so we cannot reject a
    /// command that has such an attempt. It has to wait for its deadline, and blocks the commands
    /// after it.
    fn reject_above(&mut self, limit: usize) {
        while let Some(next) = self.submissions.get(self.sent)
            && let length = next.request.item.len()
            && length > limit
            && !next.is_uncertain
            && let Some(Submission { request, .. }) = self.submissions.remove(self.sent)
        {
            request.end(Err(Failure::Rejected(Reason::TooLarge { length, limit })));
        }
    }

    fn group(&mut self, id: u64, limit: usize, now: Nanos) -> Option<Bytes> {
        let from = self.sent;
        let head = self.submissions.get(from).filter(|head| head.request.item.len() <= limit)?;
        let first = head.number.unwrap_or(self.next);
        let deadline = head.request.deadline;

        let mut count = 0;
        let mut length = 0;
        for Submission { request, number, .. } in self.submissions.range_mut(from..) {
            let more = length + request.item.len();
            let is_full = more > GROUP_BYTES.min(limit) || count == GROUP_COMMANDS;
            // A group needs consecutive numbers, but a command in between may already have timed
            // out.
            let is_next = number.unwrap_or(self.next) == first + count;
            let shares_deadline =
                (deadline..=deadline + SHARED_DEADLINE).contains(&request.deadline);
            if count > 0 && (is_full || !is_next || !shares_deadline || first < self.isolated_below)
            {
                break;
            }
            if number.is_none() {
                *number = Some(self.next);
                self.next += 1;
            }
            length = more;
            count += 1;
            self.sent += 1;
        }

        // Replicated time may have run 10% slower than our clock since the last outcome (rule T4),
        // so the divisor converts nanoseconds to milliseconds times 0.9.
        //
        // Underestimating is safe. A copy that reaches the log after its deadline is ignored (rule
        // S15) and reported as deferred. That costs a round trip, but tells us the current time,
        // and we resend the command.
        let stamp_ms = self.stamp_ms.saturating_add(now.since(self.stamped_at).0 / 1_111_111);
        let header = GroupHeader {
            acknowledged_below: self.submissions[0].number.unwrap_or(first),
            deadline_ms: deadline_ms(stamp_ms, deadline.since(now)),
            ..GroupHeader::new(self.id, first, count as u32, length as u32)
        };

        let mut out = BytesMut::with_capacity(64 + length);
        header.encode(&mut out);
        for submission in self.submissions.range(from..self.sent) {
            out.put_slice(&submission.request.item);
        }
        self.flights.insert(id, Flight::Group(first..first + count));
        Some(out.freeze())
    }

    /// Handles the outcome of message `id`. `stamp_ms` is the replica's replicated time. Returns
    /// the reason if the request failed.
    pub(super) fn on_outcome(
        &mut self,
        id: u64,
        outcome: Result<GroupOutcome, Failure>,
        stamp_ms: u64,
        now: Nanos,
    ) -> Option<Reason> {
        let flight = self.flights.remove(&id)?;
        // We can only trust the time from a replica that has just applied the group.
        if outcome.is_ok() {
            self.stamp_ms = stamp_ms;
            self.stamped_at = now;
        }

        let mut failed = None;
        match (flight, outcome) {
            (Flight::Open, Ok(GroupOutcome::Applied(_))) => {
                self.phase = Phase::Open;
                self.active_at = now;
            }
            // No copy of this attempt was applied. The replica applies the log in order, so it
            // would have sent us that copy's replies. Earlier attempts are already marked as
            // uncertain.
            (_, Ok(GroupOutcome::NoSession)) => self.phase = Phase::Closed,
            // The other outcomes are about sequence numbers, which the open command doesn't have.
            // It is harmless to send it again.
            (Flight::Open, Ok(_)) => self.pause = Some(now),
            (Flight::Group(numbers), Ok(GroupOutcome::Applied(items))) => {
                let mut rest = &items[..];
                let replies = std::iter::from_fn(|| {
                    let start = rest;
                    take_item(&mut rest)?;
                    Some(Ok(items.slice_ref(&start[..start.len() - rest.len()])))
                });
                self.complete(numbers, replies, now);
            }
            (Flight::Group(numbers), Ok(GroupOutcome::Forgotten { count })) => {
                let dropped = Err(Failure::Unknown(Reason::ReplyDropped));
                self.complete(numbers, std::iter::repeat_n(dropped, count as usize), now);
            }
            (Flight::Group(numbers), Ok(GroupOutcome::Gap { .. })) => {
                // The replica may have sent more copies, which could be applied once the gap is
                // filled.
                self.mark_uncertain(&numbers);
                self.pause = Some(now + RETRY_AFTER);
            }
            (Flight::Group(numbers), Err(Failure::Rejected(Reason::Privileged))) => {
                self.on_privileged(&numbers);
                self.pause = Some(now);
            }
            (flight, Err(failure)) => {
                if let (Failure::Unknown(_), Flight::Group(numbers)) = (&failure, flight) {
                    self.mark_uncertain(&numbers);
                }
                self.pause = Some(now + RETRY_AFTER);
                let (Failure::Rejected(reason) | Failure::Unknown(reason)) = failure;
                failed = Some(reason);
            }
        }
        self.replace_closed_session();
        failed
    }

    /// Delivers `outcomes` to the callers of a group's first commands. The remaining commands were
    /// deferred.
    fn complete(
        &mut self,
        mut numbers: Range<u64>,
        outcomes: impl Iterator<Item = Result<Bytes, Failure>>,
        now: Nanos,
    ) {
        let is_before = |it: &Submission| it.number.is_some_and(|number| number < numbers.start);
        let index = self.submissions.partition_point(is_before);
        for (outcome, number) in outcomes.zip(numbers.by_ref()) {
            self.unsettled.take_if(|unsettled| *unsettled <= number);
            // A command that timed out is no longer queued, and its reply must not go to another
            // one.
            if self.submissions.get(index).is_some_and(|next| next.number == Some(number))
                && let Some(Submission { request, .. }) = self.submissions.remove(index)
            {
                self.sent -= usize::from(index < self.sent);
                request.end(outcome);
            }
        }

        if numbers.is_empty() {
            self.groups_max = GROUPS_MAX.min(self.groups_max + 1);
            return;
        }
        // The replica may have resent a copy that could still be applied.
        self.mark_uncertain(&numbers);
        self.groups_max = 1;
        self.pause = Some(now);
    }

    /// Handles a group with a privileged command, which every replica would refuse. Only that
    /// command fails.
    fn on_privileged(&mut self, numbers: &Range<u64>) {
        if numbers.end - numbers.start > 1 {
            self.isolated_below = self.isolated_below.max(numbers.end);
        } else if let Some(index) = self.submissions.iter().position(|it| it.is_in(numbers))
            && let Some(Submission { request, is_uncertain, number }) =
                self.submissions.remove(index)
        {
            self.sent -= usize::from(index < self.sent);
            self.unsettled = self.unsettled.max(number.filter(|_| is_uncertain));
            let failure = if is_uncertain { Failure::Unknown } else { Failure::Rejected };
            request.end(Err(failure(Reason::Privileged)));
        }
    }

    /// Handles a lost connection. The groups that were in flight may or may not have arrived.
    pub(super) fn on_connection_lost(&mut self) {
        for flight in std::mem::take(&mut self.flights).into_values() {
            if let Flight::Group(numbers) = flight {
                self.mark_uncertain(&numbers);
            }
        }
        self.sent = 0;
        self.replace_closed_session();
    }

    fn mark_uncertain(&mut self, numbers: &Range<u64>) {
        for submission in &mut self.submissions {
            submission.is_uncertain |= submission.is_in(numbers);
        }
    }

    fn replace_closed_session(&mut self) {
        if self.phase == Phase::Closed && !self.is_in_flight() {
            self.replace_session();
        }
    }

    /// Fails the uncertain commands, whose outcomes were lost with the session, and moves the
    /// others to a new session.
    fn replace_session(&mut self) {
        for Submission { request, is_uncertain, .. } in std::mem::take(&mut self.submissions) {
            if is_uncertain {
                request.end(Err(Failure::Unknown(Reason::SessionClosed)));
            } else {
                self.submit(request);
            }
        }
        // Derive the next ID with a linear congruential generator, so that it is as random as the
        // first without needing a random source here. Making it odd avoids 0, the control session.
        self.id = self.id.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(12) | 1;
        self.phase = Phase::Opening;
        self.next = 1;
        self.isolated_below = 0;
        self.unsettled = None;
        self.sent = 0;
    }

    /// Fails the commands whose deadline has passed. They are *rejected* if they cannot have been
    /// executed, and *unknown* otherwise. The next group skips their numbers (rule S4).
    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        if self.submissions.iter().all(|submission| now < submission.request.deadline) {
            return;
        }
        let sent = self.sent;
        for (index, submission) in std::mem::take(&mut self.submissions).into_iter().enumerate() {
            if now < submission.request.deadline {
                self.submissions.push_back(submission);
                continue;
            }
            self.sent -= usize::from(index < sent);
            let contains = |it: &Flight| matches!(it, Flight::Group(all) if submission.is_in(all));
            let is_unknown = submission.is_uncertain || self.flights.values().any(contains);
            if is_unknown {
                self.unsettled = self.unsettled.max(submission.number);
            }
            let failure = if is_unknown { Failure::Unknown } else { Failure::Rejected };
            submission.request.end(Err(failure(why.clone())));
        }
    }

    /// Rejects commands whose deadline is before `time` and whose attempts were all refused. Does
    /// nothing while an outcome is outstanding.
    ///
    /// We give up early because another attempt could still be in flight at the deadline, which
    /// would make the outcome *unknown*. A command without a sequence number has not been tried
    /// yet, and still gets its first attempt.
    pub(super) fn reject_refused(&mut self, time: Nanos, why: &Reason) {
        let is_refused =
            |it: &Submission| it.number.is_some() && !it.is_uncertain && it.request.deadline < time;
        while !self.is_in_flight()
            && let Some(index) = self.submissions.iter().position(is_refused)
            && let Some(Submission { request, .. }) = self.submissions.remove(index)
        {
            self.sent -= usize::from(index < self.sent);
            request.end(Err(Failure::Rejected(why.clone())));
        }
    }

    /// Ends each command that was never sent, and for which `refusal` returns a failure.
    pub(super) fn reject_new(&mut self, mut refusal: impl FnMut(&Request) -> Option<Failure>) {
        for submission in self.submissions.split_off(self.sent) {
            match refusal(&submission.request).filter(|_| submission.number.is_none()) {
                Some(failure) => submission.request.end(Err(failure)),
                None => self.submissions.push_back(submission),
            }
        }
    }

    /// The message that closes the session.
    pub(super) fn close(&self) -> Bytes {
        SessionCommand::Close { session: self.id }.to_group()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use quorate_consensus::batch::{CONTROL_SESSION, put_item, take_group};
    use quorate_replica::Pending;

    const IDLE: Nanos = Nanos::from_millis(600_000);
    const START: Nanos = Nanos(0);

    /// A session under test, with a counter for its message IDs.
    struct Tested {
        session: ClientSession,
        last_id: u64,
        limit: usize,
    }

    impl Tested {
        /// Returns a session that was opened at a replicated time of 1,000 ms.
        fn opened() -> Self {
            let session = ClientSession::new(7, IDLE);
            let mut tested = Self { session, last_id: 0, limit: usize::MAX };
            assert_eq!(tested.send(START).unwrap().session, CONTROL_SESSION);
            assert_eq!(tested.send(START), None, "it waits until the session is open");
            tested.answer(applied(&[]), START);
            tested
        }

        fn submit(&mut self, text: &str, deadline: Nanos) -> Pending {
            let (request, pending) = Request::new(text.as_bytes(), None, deadline);
            self.session.submit(request);
            pending
        }

        fn send(&mut self, now: Nanos) -> Option<GroupHeader> {
            let group = self.session.next_group(self.last_id + 1, self.limit, now)?;
            self.last_id += 1;
            Some(take_group(&mut &group[..])?.header)
        }

        /// Sends a group. Returns its acknowledgement, its first number and its count.
        fn numbers(&mut self, now: Nanos) -> (u64, u64, u32) {
            let header = self.send(now).unwrap();
            (header.acknowledged_below, header.first_sequence, header.count)
        }

        /// Answers the last message.
        fn answer(&mut self, outcome: Result<GroupOutcome, Failure>, now: Nanos) {
            self.session.on_outcome(self.last_id, outcome, 1_000, now);
        }
    }

    fn applied(texts: &[&str]) -> Result<GroupOutcome, Failure> {
        let mut items = BytesMut::new();
        for text in texts {
            put_item(&mut items, text.as_bytes());
        }
        Ok(GroupOutcome::Applied(items.freeze()))
    }

    // Rule S9.
    #[test]
    fn commands_in_flight_keep_their_numbers_after_a_connection_loss() {
        let mut tested = Tested::opened();
        let first = tested.submit("a", IDLE);
        tested.send(START);
        tested.session.on_connection_lost();
        let second = tested.submit("b", IDLE);
        assert_eq!(tested.numbers(START), (1, 1, 2));
        tested.answer(applied(&["A", "B"]), START);
        assert_eq!([first, second].map(|it| it.wait().unwrap()), ["A", "B"]);
    }

    // Rules S4, S6.
    #[test]
    fn a_command_ends_at_its_deadline_and_the_next_group_skips_it() {
        for failure in [Failure::Rejected, Failure::Unknown] {
            let mut tested = Tested::opened();
            let first = tested.submit("a", RETRY_AFTER);
            tested.send(START);
            tested.answer(Err(failure(Reason::NoLeader)), START);
            assert_eq!(tested.send(START), None, "not again at once");
            tested.session.expire(RETRY_AFTER, &Reason::NoLeader);
            assert_eq!(first.wait(), Err(failure(Reason::NoLeader)));

            tested.submit("b", IDLE);
            assert_eq!(tested.numbers(RETRY_AFTER), (2, 2, 1));
        }
    }

    // Rule S4.
    #[test]
    fn an_idle_session_is_kept_until_a_command_has_passed_an_unknown_one() {
        let mut tested = Tested::opened();
        tested.submit("a", RETRY_AFTER);
        tested.send(START);
        tested.session.on_connection_lost();
        tested.session.expire(RETRY_AFTER, &Reason::TimedOut);

        tested.submit("b", IDLE + IDLE);
        assert_eq!(tested.numbers(IDLE), (2, 2, 1));
        tested.answer(applied(&["B"]), IDLE);
        tested.submit("c", IDLE + IDLE + IDLE);
        assert_eq!(tested.send(IDLE + IDLE).unwrap().session, CONTROL_SESSION);
    }

    #[test]
    fn the_reply_to_a_command_that_has_timed_out_goes_to_no_other_one() {
        let mut tested = Tested::opened();
        let [first, second] = [1, 2].map(|ms| tested.submit("a", Nanos::from_millis(ms)));
        assert_eq!(tested.numbers(START), (1, 1, 2));
        tested.session.expire(Nanos::MILLISECOND, &Reason::TimedOut);
        tested.answer(applied(&["A", "B"]), START);
        assert_eq!(first.wait(), Err(Failure::Unknown(Reason::TimedOut)));
        assert_eq!(second.wait().unwrap(), "B");
    }

    // Rule S15.
    #[test]
    fn deadlines_continue_the_time_of_the_last_outcome() {
        let mut tested = Tested::opened();
        tested.submit("a", Nanos::from_millis(600));
        assert_eq!(tested.send(Nanos::from_millis(100)).unwrap().deadline_ms, 1_000 + 90 + 400);
    }

    #[test]
    fn a_command_above_a_new_limit_is_rejected_unless_it_may_have_taken_effect() {
        let mut tested = Tested::opened();
        let uncertain = tested.submit("a long command", RETRY_AFTER);
        tested.send(START);
        tested.session.on_connection_lost();
        let new = tested.submit("another one", IDLE);
        tested.submit("a", IDLE);
        tested.limit = 5;
        assert_eq!(tested.send(START), None, "the replica would reject it");

        tested.session.expire(RETRY_AFTER, &Reason::TimedOut);
        assert_eq!(tested.numbers(RETRY_AFTER), (2, 2, 1));
        assert_eq!(uncertain.wait(), Err(Failure::Unknown(Reason::TimedOut)));
        assert!(matches!(new.wait(), Err(Failure::Rejected(Reason::TooLarge { .. }))));
    }

    #[test]
    fn closed_session_fails_only_uncertain_commands() {
        let mut tested = Tested::opened();
        let uncertain = tested.submit("a", IDLE);
        tested.send(START);
        tested.session.on_connection_lost();
        let fresh = tested.submit("b", IDLE);
        tested.send(START);
        tested.answer(Ok(GroupOutcome::NoSession), START);
        assert_eq!(uncertain.wait(), Err(Failure::Unknown(Reason::SessionClosed)));

        tested.send(START);
        tested.answer(applied(&[]), START);
        assert_ne!(tested.send(START).unwrap().session, 7);
        tested.answer(applied(&["B"]), START);
        assert_eq!(fresh.wait().unwrap(), "B");
    }

    #[test]
    fn an_idle_client_is_silent_and_continues_in_a_new_session_however_long_that_takes_to_open() {
        let mut tested = Tested::opened();
        assert_eq!(tested.send(IDLE), None);
        tested.submit("a", IDLE + IDLE + IDLE);
        assert_eq!(tested.send(IDLE).unwrap().session, CONTROL_SESSION);
        tested.answer(applied(&[]), IDLE + IDLE);
        assert!(![CONTROL_SESSION, 7].contains(&tested.send(IDLE + IDLE).unwrap().session));
    }
}
