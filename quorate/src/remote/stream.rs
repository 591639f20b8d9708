//! The command stream of a client's session: numbering, grouping, retries and outcomes. Without I/O
//! and clocks.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::batch::{GroupHeader, SessionCommand, take_item};
use quorate_consensus::session::EPOCH_IDLE_MS;
use quorate_replica::{Failure, GroupOutcome, Reason, Responder};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Maximum number of groups in flight.
const GROUPS_MAX: usize = 64;
/// Maximum size of a group; a larger command is a group of its own.
const GROUP_BYTES: usize = 256 << 10;
/// Maximum number of commands in a group.
const GROUP_COMMANDS: usize = 1024;
/// Pause before a rejected group is retried.
const RETRY_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Submission {
    /// `count` length-prefixed items.
    commands: Bytes,
    count: u32,
    /// None after the deadline. The command itself remains, since a gap in the numbers would block
    /// the session.
    reply: Option<Responder>,
    deadline: Instant,
    /// First sequence number. None before the first attempt, and when neither this command nor a
    /// later one can have been executed.
    first: Option<u64>,
    /// An attempt without a reply may have been executed, or may still be.
    uncertain: bool,
}

/// A message in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flight {
    /// The command that opens or closes the session.
    Control,
    Group {
        first: u64,
        count: u32,
    },
}

/// The life of a session. It is opened once: the cluster remembers closed sessions only for a time,
/// and would open a forgotten one anew, with other numbers than the client's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Opening,
    Open,
    /// Its oldest command can never be applied. The cluster closes the session before a new one
    /// begins, so that no late copy of a command overtakes a newer command.
    Closing,
    /// A new session begins when nothing is in flight.
    Closed,
}

/// One session's commands.
#[derive(Debug)]
pub(crate) struct Stream {
    session: u64,
    idle: Duration,
    phase: Phase,
    /// Next sequence number.
    next: u64,
    submissions: VecDeque<Submission>,
    bytes: usize,
    /// Number of submissions in flight, from the front.
    sent: usize,
    flights: BTreeMap<u64, Flight>,
    /// Limit of `flights`. It restarts low when commands were deferred.
    groups_max: usize,
    /// The bytes of commands that the replica accepts in a group.
    limit: usize,
    /// After a rejection: send nothing until this time, and until nothing is in flight.
    pause: Option<Instant>,
    /// When the session was opened, or the last group was sent.
    active_at: Instant,
}

impl Stream {
    pub(crate) fn new(session: u64, idle: Duration, now: Instant) -> Self {
        Self {
            session: session | 1,
            idle,
            phase: Phase::Opening,
            next: 1,
            submissions: VecDeque::new(),
            bytes: 0,
            sent: 0,
            flights: BTreeMap::new(),
            groups_max: GROUPS_MAX,
            limit: usize::MAX,
            pause: None,
            active_at: now,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.submissions.len()
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        !self.flights.is_empty()
    }

    /// Whether a caller waits for an outcome.
    pub(crate) fn has_callers(&self) -> bool {
        self.submissions.iter().any(|submission| submission.reply.is_some())
    }

    pub(crate) fn submit(
        &mut self,
        commands: Bytes,
        count: u32,
        reply: Responder,
        deadline: Instant,
    ) {
        self.bytes += commands.len();
        let reply = Some(reply);
        let submission =
            Submission { commands, count, reply, deadline, first: None, uncertain: false };
        self.submissions.push_back(submission);
    }

    /// The replica accepts `limit` bytes of commands in a group. Rejects longer commands that were
    /// submitted before this was known: with a number they would block the session.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.submissions.retain_mut(|submission| {
            let length = submission.commands.len();
            if length <= limit || submission.first.is_some() {
                return true;
            }
            self.bytes -= length;
            if let Some(reply) = submission.reply.take() {
                reply.send(Err(Failure::Rejected(Reason::TooLarge { length, limit })));
            }
            false
        });
    }

    /// The next group to send, as message `id`; none if nothing is due.
    pub(crate) fn next_group(&mut self, id: u64, now: Instant) -> Option<Bytes> {
        if let Some(at) = self.pause {
            if !self.flights.is_empty() || now < at {
                return None;
            }
            self.pause = None;
            self.sent = 0;
        }

        // In a session that may have expired, a lost connection would leave the outcome unknown.
        let is_old = !self.idle.is_zero() && now.duration_since(self.active_at) >= self.idle / 2;
        let has_only_new = self.submissions.front().is_some_and(|oldest| oldest.first.is_none());
        if self.phase == Phase::Open && is_old && has_only_new && self.flights.is_empty() {
            self.replace_session();
        }

        // The limit was lowered after this command got its number, and an earlier attempt may have
        // been executed. No replica takes it now, and the commands behind it cannot pass it.
        if self.phase == Phase::Open
            && let Some(next) = self.submissions.get(self.sent)
            && next.commands.len() > self.limit
        {
            self.close_if_blocked(next.first?);
            if self.phase == Phase::Open {
                return None;
            }
        }

        let group = match self.phase {
            Phase::Open if self.flights.len() >= self.groups_max => return None,
            Phase::Open if self.sent == self.submissions.len() => return None,
            Phase::Open => self.group(id),
            Phase::Opening | Phase::Closing if self.flights.is_empty() => self.control(id),
            Phase::Opening | Phase::Closing | Phase::Closed => return None,
        };
        self.active_at = now;
        Some(group)
    }

    fn control(&mut self, id: u64) -> Bytes {
        self.flights.insert(id, Flight::Control);
        if self.phase == Phase::Closing {
            return self.close();
        }
        let idle_ms = self.idle.as_millis().min(u128::from(EPOCH_IDLE_MS - 1)) as u64;
        SessionCommand::Open { session: self.session, owner: 0, idle_ms }.to_group()
    }

    fn group(&mut self, id: u64) -> Bytes {
        let from = self.sent;
        let mut count = 0u32;
        let mut length = 0usize;
        let first = self.submissions[from].first.unwrap_or(self.next);
        for submission in self.submissions.range_mut(from..) {
            let more = length + submission.commands.len();
            let full = more > GROUP_BYTES.min(self.limit)
                || (count + submission.count) as usize > GROUP_COMMANDS;
            // A group has consecutive numbers, and a command in between may have its reply already.
            let is_next = submission.first.unwrap_or(self.next) == first + u64::from(count);
            if count > 0 && (full || !is_next) {
                break;
            }
            if submission.first.is_none() {
                submission.first = Some(self.next);
                self.next += u64::from(submission.count);
            }
            length = more;
            count += submission.count;
            self.sent += 1;
        }

        let header = GroupHeader {
            session: self.session,
            first_sequence: first,
            acknowledged_below: self.submissions[0].first.unwrap_or(first),
            count,
            length: length as u32,
            is_one_request: false,
        };

        let mut out = BytesMut::with_capacity(64 + length);
        header.encode(&mut out);
        for submission in self.submissions.range(from..self.sent) {
            out.put_slice(&submission.commands);
        }
        self.flights.insert(id, Flight::Group { first, count });
        out.freeze()
    }

    /// Handles the outcome of message `id`. Returns the reason if the replica rejected it.
    pub(crate) fn on_outcome(
        &mut self,
        id: u64,
        outcome: Result<GroupOutcome, Failure>,
        now: Instant,
    ) -> Option<Reason> {
        let flight = self.flights.remove(&id)?;
        let mut rejected = None;
        match (flight, outcome) {
            (Flight::Control, Ok(GroupOutcome::Applied(_))) => {
                self.phase = if self.phase == Phase::Opening { Phase::Open } else { Phase::Closed };
                self.active_at = now;
            }
            (Flight::Group { first, count }, Ok(GroupOutcome::Applied(items))) => {
                let applied = std::iter::from_fn({
                    let mut rest = &items[..];
                    move || take_item(&mut rest)
                });
                let applied = applied.take(count as usize).count() as u32;
                self.applied(first, applied, &items);
                self.on_group_end(first, applied, count, now);
            }
            (Flight::Group { first, count }, Ok(GroupOutcome::Forgotten { count: applied })) => {
                self.take_group(first, applied, |_| {
                    Some(Err(Failure::Unknown(Reason::ReplyDropped)))
                });
                self.on_group_end(first, applied, count, now);
            }
            (_, Ok(GroupOutcome::NoSession)) => self.phase = Phase::Closed,
            (Flight::Group { first, count }, Ok(GroupOutcome::Gap { expected })) => {
                // The replica may have sent further copies, which a filled gap lets pass.
                self.mark_uncertain(first, count);
                self.pause = Some(now + RETRY_AFTER);
                if expected < first {
                    self.close_if_blocked(first);
                }
            }
            (Flight::Control, Ok(_)) => self.pause = Some(now),
            (flight, Err(failure)) => {
                if let (Failure::Unknown(_), Flight::Group { first, count }) = (&failure, flight) {
                    self.mark_uncertain(first, count);
                }
                self.pause = Some(now + RETRY_AFTER);
                let (Failure::Rejected(reason) | Failure::Unknown(reason)) = failure;
                if let (Reason::Privileged, Flight::Group { first, .. }) = (&reason, flight) {
                    self.close_if_blocked(first);
                }
                rejected = Some(reason);
            }
        }
        self.release_numbers();
        rejected
    }

    /// The group from `first` on was refused for a reason that lasts: it has a privileged command,
    /// or the cluster was restored from a state before its predecessors. If it is the oldest one,
    /// it blocks the session. That is given up when the first caller has timed out.
    fn close_if_blocked(&mut self, first: u64) {
        let is_blocked =
            |oldest: &Submission| oldest.first == Some(first) && oldest.reply.is_none();
        if self.phase == Phase::Open && self.submissions.front().is_some_and(is_blocked) {
            self.phase = Phase::Closing;
        }
    }

    /// `applied` commands of a group of `count` have their outcomes. The others were deferred.
    fn on_group_end(&mut self, first: u64, applied: u32, count: u32, now: Instant) {
        if applied >= count {
            self.groups_max = GROUPS_MAX.min(self.groups_max + 1);
            return;
        }
        // A copy that the replica has sent again may still be applied.
        self.mark_uncertain(first + u64::from(applied), count - applied);
        self.groups_max = 1;
        self.pause = Some(now);
    }

    /// The connection is lost. The groups in flight may have arrived.
    pub(crate) fn on_connection_lost(&mut self) {
        for flight in std::mem::take(&mut self.flights).into_values() {
            if let Flight::Group { first, count } = flight {
                self.mark_uncertain(first, count);
            }
        }
        self.sent = 0;
        self.release_numbers();
    }

    fn mark_uncertain(&mut self, first: u64, count: u32) {
        let end = first + u64::from(count);
        for submission in &mut self.submissions {
            let within = submission.first.is_some_and(|number| number >= first && number < end);
            submission.uncertain |= within;
        }
    }

    fn applied(&mut self, first: u64, count: u32, items: &Bytes) {
        let mut rest = &items[..];
        self.take_group(first, count, |submission| {
            let start = rest;
            for _ in 0..submission.count {
                take_item(&mut rest)?;
            }
            Some(Ok(items.slice_ref(&start[..start.len() - rest.len()])))
        });
    }

    /// Removes the submissions of a group and reports their outcomes. Calls `outcome` for each, in
    /// order.
    fn take_group(
        &mut self,
        first: u64,
        count: u32,
        mut outcome: impl FnMut(&Submission) -> Option<Result<Bytes, Failure>>,
    ) {
        let end = first + u64::from(count);
        let at = |submission: &Submission| submission.first.is_some_and(|number| number >= first);
        let Some(index) = self.submissions.iter().position(at) else { return };
        while let Some(submission) = self.submissions.get(index)
            && submission.first.is_some_and(|number| number < end)
        {
            let Some(submission) = self.submissions.remove(index) else { break };
            self.sent = self.sent.saturating_sub(usize::from(index < self.sent));
            self.bytes -= submission.commands.len();
            let unreadable = Err(Failure::Unknown(Reason::Malformed));
            let outcome = outcome(&submission).unwrap_or(unreadable);
            if let Some(reply) = submission.reply {
                reply.send(outcome);
            }
        }
    }

    /// When nothing is in flight: replaces a closed session, and reuses the numbers of commands
    /// that certainly were not executed.
    fn release_numbers(&mut self) {
        if !self.flights.is_empty() {
            return;
        }
        if self.phase == Phase::Closed {
            self.replace_session();
        }

        for submission in self.submissions.iter_mut().rev() {
            if submission.uncertain {
                break;
            }
            if let Some(first) = submission.first.take() {
                self.next = first;
            }
        }
        self.sent = self.sent.min(self.submissions.len());
        if self.submissions.iter().take(self.sent).any(|submission| submission.first.is_none()) {
            self.sent = 0;
        }
    }

    /// Fails the uncertain commands, whose outcomes were lost with the session, and moves the
    /// others to a new session.
    fn replace_session(&mut self) {
        let is_certain = |submission: &Submission| !submission.uncertain;
        let (kept, lost): (VecDeque<_>, VecDeque<_>) =
            self.submissions.drain(..).partition(is_certain);
        self.submissions = kept;
        for submission in lost {
            self.bytes -= submission.commands.len();
            if let Some(reply) = submission.reply {
                reply.send(Err(Failure::Unknown(Reason::SessionClosed)));
            }
        }

        self.submissions.iter_mut().for_each(|submission| submission.first = None);
        self.session = self.session.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(12) | 1;
        self.phase = Phase::Opening;
        self.next = 1;
        self.sent = 0;
    }

    /// Fails commands after their deadline: *rejected* if they cannot have been executed, else
    /// *unknown*.
    pub(crate) fn expire(&mut self, now: Instant, why: &Reason) {
        let bytes = &mut self.bytes;
        self.submissions.retain_mut(|submission| {
            if now < submission.deadline {
                return true;
            }
            let certain = submission.first.is_none();
            if let Some(reply) = submission.reply.take() {
                let failure = if certain { Failure::Rejected } else { Failure::Unknown };
                reply.send(Err(failure(why.clone())));
            }
            if certain {
                *bytes -= submission.commands.len();
            }
            !certain
        });
    }

    /// The message that closes the session.
    pub(crate) fn close(&self) -> Bytes {
        SessionCommand::Close { session: self.session }.to_group()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod random_tests;

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use quorate_consensus::batch::CONTROL_SESSION;
    use quorate_consensus::batch::{put_item, take_group};
    use quorate_replica::Pending;

    const IDLE: Duration = Duration::from_secs(600);

    fn items(texts: &[&str]) -> Bytes {
        let mut out = BytesMut::new();
        for text in texts {
            put_item(&mut out, text.as_bytes());
        }
        out.freeze()
    }

    fn submit(stream: &mut Stream, text: &str, deadline: Instant) -> Pending {
        let (reply, pending) = Pending::channel();
        stream.submit(items(&[text]), 1, reply, deadline);
        pending
    }

    fn opened(now: Instant) -> Stream {
        let mut stream = Stream::new(7, IDLE, now);
        assert!(stream.next_group(1, now).is_some(), "it opens its session first");
        assert!(stream.next_group(2, now).is_none(), "and waits until it is open");
        assert_eq!(stream.on_outcome(1, Ok(GroupOutcome::Applied(Bytes::new())), now), None);
        stream
    }

    #[test]
    fn an_uncertain_command_above_a_new_limit_does_not_block_the_session_for_ever() {
        let now = Instant::now();
        let mut stream = opened(now);
        let _long = submit(&mut stream, "a long command", now);
        stream.next_group(2, now).unwrap();
        stream.on_connection_lost();
        stream.set_limit(5);
        let _short = submit(&mut stream, "a", now + IDLE);
        assert_eq!(stream.next_group(3, now), None, "the replica would reject it");

        stream.expire(now, &Reason::TimedOut);
        for id in [3, 4] {
            assert_eq!(numbers(&stream.next_group(id, now).unwrap()).2, CONTROL_SESSION);
            stream.on_outcome(id, Ok(GroupOutcome::Applied(Bytes::new())), now);
        }
        assert!(stream.next_group(5, now).unwrap().ends_with(b"\x01a"));
    }

    fn numbers(group: &Bytes) -> (u64, u32, u64) {
        let group = take_group(&mut &group[..]).unwrap();
        (group.header.first_sequence, group.header.count, group.header.session)
    }

    #[test]
    fn replies_find_their_commands() {
        let now = Instant::now();
        let mut stream = opened(now);
        let pending: Vec<_> =
            ["a", "b", "c"].iter().map(|text| submit(&mut stream, text, now + IDLE)).collect();
        let group = stream.next_group(2, now).unwrap();
        assert_eq!(numbers(&group), (1, 3, 7));
        stream.on_outcome(2, Ok(GroupOutcome::Applied(items(&["A", "B", "C"]))), now);
        let replies: Vec<_> = pending.into_iter().map(|one| one.wait().unwrap()).collect();
        assert_eq!(replies, ["A", "B", "C"]);
        assert_eq!((stream.len(), stream.bytes()), (0, 0));
    }

    #[test]
    fn commands_in_flight_keep_their_numbers_after_a_connection_loss() {
        let now = Instant::now();
        let mut stream = opened(now);
        let first = submit(&mut stream, "a", now + IDLE);
        stream.next_group(2, now).unwrap();
        stream.on_connection_lost();
        let second = submit(&mut stream, "b", now + IDLE);
        assert_eq!(numbers(&stream.next_group(3, now).unwrap()), (1, 2, 7));
        stream.on_outcome(3, Ok(GroupOutcome::Applied(items(&["A", "B"]))), now);
        assert_eq!((first.wait().unwrap(), second.wait().unwrap()), ("A".into(), "B".into()));
    }

    #[test]
    fn rejected_command_fails_at_its_deadline_and_its_number_is_reused() {
        let now = Instant::now();
        let mut stream = opened(now);
        let first = submit(&mut stream, "a", now + RETRY_AFTER);
        stream.next_group(2, now).unwrap();
        let rejected = stream.on_outcome(2, Err(Failure::Rejected(Reason::NoLeader)), now);
        assert_eq!(rejected, Some(Reason::NoLeader));
        assert!(stream.next_group(3, now).is_none(), "not again at once");
        let later = now + RETRY_AFTER;
        stream.expire(later, &Reason::NoLeader);
        assert_eq!(first.wait(), Err(Failure::Rejected(Reason::NoLeader)));
        let second = submit(&mut stream, "b", now + IDLE);
        assert_eq!(numbers(&stream.next_group(3, later).unwrap()), (1, 1, 7));
        stream.on_outcome(3, Ok(GroupOutcome::Applied(items(&["B"]))), later);
        assert_eq!(second.wait().unwrap(), "B");
    }

    #[test]
    fn uncertain_command_fails_as_unknown_and_remains_in_the_stream() {
        let now = Instant::now();
        let mut stream = opened(now);
        let doubtful = submit(&mut stream, "a", now + RETRY_AFTER);
        stream.next_group(2, now).unwrap();
        stream.on_outcome(2, Err(Failure::Unknown(Reason::TimedOut)), now);
        let later = now + RETRY_AFTER;
        stream.expire(later, &Reason::TimedOut);
        assert_eq!(doubtful.wait(), Err(Failure::Unknown(Reason::TimedOut)));
        assert!(!stream.has_callers());
        let second = submit(&mut stream, "b", now + IDLE);
        assert_eq!(numbers(&stream.next_group(3, later).unwrap()), (1, 2, 7), "no hole");
        stream.on_outcome(3, Ok(GroupOutcome::Applied(items(&["A", "B"]))), later);
        assert_eq!(second.wait().unwrap(), "B");
    }

    #[test]
    fn gap_pauses_the_stream_until_nothing_is_in_flight() {
        let now = Instant::now();
        let mut stream = opened(now);
        let first = submit(&mut stream, "a", now + IDLE);
        assert_eq!(numbers(&stream.next_group(2, now).unwrap()).0, 1);
        let second = submit(&mut stream, "b", now + IDLE);
        assert_eq!(numbers(&stream.next_group(3, now).unwrap()).0, 2);
        stream.on_outcome(3, Ok(GroupOutcome::Gap { expected: 1 }), now);
        assert!(stream.next_group(4, now).is_none());
        stream.on_outcome(2, Err(Failure::Unknown(Reason::TimedOut)), now);
        let later = now + RETRY_AFTER;
        assert_eq!(numbers(&stream.next_group(4, later).unwrap()), (1, 2, 7));
        stream.on_outcome(4, Ok(GroupOutcome::Applied(items(&["A", "B"]))), later);
        assert_eq!((first.wait().unwrap(), second.wait().unwrap()), ("A".into(), "B".into()));
    }

    #[test]
    fn closed_session_fails_only_uncertain_commands() {
        let now = Instant::now();
        let mut stream = opened(now);
        let doubtful = submit(&mut stream, "a", now + IDLE);
        stream.next_group(2, now).unwrap();
        stream.on_connection_lost();
        let fresh = submit(&mut stream, "b", now + IDLE);
        stream.next_group(3, now).unwrap();
        stream.on_outcome(3, Ok(GroupOutcome::NoSession), now);
        assert_eq!(doubtful.wait(), Err(Failure::Unknown(Reason::SessionClosed)));
        stream.next_group(4, now).unwrap();
        stream.on_outcome(4, Ok(GroupOutcome::Applied(Bytes::new())), now);
        let (first, count, session) = numbers(&stream.next_group(5, now).unwrap());
        assert_eq!((first, count), (1, 1));
        assert_ne!(session, 7);
        stream.on_outcome(5, Ok(GroupOutcome::Applied(items(&["B"]))), now);
        assert_eq!(fresh.wait().unwrap(), "B");
    }

    #[test]
    fn an_idle_client_is_silent_and_continues_in_a_new_session() {
        let now = Instant::now();
        let mut stream = opened(now);
        let later = now + IDLE / 2;
        assert!(stream.next_group(2, later).is_none());
        submit(&mut stream, "a", later + IDLE);
        assert_eq!(numbers(&stream.next_group(2, later).unwrap()).2, CONTROL_SESSION);
        stream.on_outcome(2, Ok(GroupOutcome::Applied(Bytes::new())), later);
        assert_ne!(numbers(&stream.next_group(3, later).unwrap()).2, 7);
    }

    #[test]
    fn a_session_is_used_however_long_it_took_to_open() {
        for idle in [Duration::ZERO, IDLE] {
            let now = Instant::now();
            let mut stream = Stream::new(7, idle, now);
            submit(&mut stream, "a", now + 2 * IDLE);
            stream.next_group(1, now).unwrap();
            stream.on_outcome(1, Ok(GroupOutcome::Applied(Bytes::new())), now + IDLE);
            assert_eq!(numbers(&stream.next_group(2, now + IDLE).unwrap()), (1, 1, 7));
        }
    }

    #[test]
    fn a_command_that_can_never_be_applied_blocks_the_session_only_until_its_deadline() {
        let privileged = Err(Failure::Rejected(Reason::Privileged));
        for refusal in [privileged, Ok(GroupOutcome::Gap { expected: 0 })] {
            let mut now = Instant::now();
            let mut stream = opened(now);
            submit(&mut stream, "a", now + 2 * RETRY_AFTER);
            stream.next_group(2, now).unwrap();
            stream.on_connection_lost();
            for id in 3..6 {
                stream.expire(now, &Reason::TimedOut);
                assert_eq!(numbers(&stream.next_group(id, now).unwrap()), (1, 1, 7));
                stream.on_outcome(id, refusal.clone(), now);
                now += RETRY_AFTER;
            }

            submit(&mut stream, "b", now + IDLE);
            assert_eq!(stream.next_group(6, now), Some(stream.close()));
            stream.on_outcome(6, Ok(GroupOutcome::Applied(Bytes::new())), now);
            stream.next_group(7, now).unwrap();
            stream.on_outcome(7, Ok(GroupOutcome::Applied(Bytes::new())), now);
            assert_eq!(numbers(&stream.next_group(8, now).unwrap()), (1, 1, stream.session));
        }
    }
}
