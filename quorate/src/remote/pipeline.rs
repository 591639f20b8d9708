//! [`Pipeline`] numbers the commands of one session, sends them in groups, retries them and decides
//! their outcomes. It does no I/O and reads no clock.

use super::batch::{BATCH_REQUESTS_MAX, Batch, Terms, count_of, length_of};
use super::wire::{ClientMessage, Outcome};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::batch::{GroupHeader, SessionCommand, deadline_ms};
use quorate_consensus::session::Ended;
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Failure, GroupOutcome, Reason};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Maximum number of groups in flight.
const GROUPS_MAX: usize = 64;
/// Maximum size of a group; a larger command is a group of its own.
const GROUP_BYTES: usize = 256 << 10;
/// Commands whose deadlines are this close can share a group, which uses the earliest of them.
const SHARED_DEADLINE: Nanos = Nanos::from_millis(16);
/// Delay before a rejected group or query is retried.
pub(super) const RETRY_AFTER: Nanos = Nanos::from_millis(20);
/// Messages are encoded while fewer bytes than this are waiting for the socket.
pub(super) const OUT_BYTES: usize = 1 << 20;
/// Replies of this size are acknowledged even if no command follows them (rule S7).
pub(super) const LARGE_REPLY_BYTES: usize = 64 << 10;

/// What the parts of a client need to send messages now.
pub(super) struct Output<'a> {
    pub(super) bytes: &'a mut BytesMut,
    pub(super) last_id: &'a mut u64,
    pub(super) now: Nanos,
    /// Replicated time, or a little less.
    pub(super) stamp_ms: u64,
    /// The number of bytes that the replica accepts per request.
    pub(super) limit: usize,
}

impl<'a> Output<'a> {
    /// For messages that have no deadline.
    pub(super) fn of_control(bytes: &'a mut BytesMut, last_id: &'a mut u64, now: Nanos) -> Self {
        Self { bytes, last_id, now, stamp_ms: 0, limit: usize::MAX }
    }

    pub(super) fn has_room(&self) -> bool {
        self.bytes.len() < OUT_BYTES
    }

    fn new_id(&mut self) -> u64 {
        *self.last_id += 1;
        *self.last_id
    }

    /// Sends a message under a new ID, and returns that.
    pub(super) fn send(&mut self, message: impl FnOnce(u64) -> ClientMessage) -> u64 {
        let id = self.new_id();
        message(id).encode(self.bytes);
        id
    }

    pub(super) fn send_control(&mut self, command: SessionCommand) -> u64 {
        self.send(|id| ClientMessage::Group { id, group: command.to_group() })
    }
}

/// Commands whose callers are still waiting.
#[derive(Debug)]
struct Submission {
    batch: Batch,
    /// The first sequence number, assigned at the first attempt and never reused.
    first: Option<u64>,
    /// Whether an unanswered attempt may have been executed, or still could be.
    is_uncertain: bool,
}

impl Submission {
    /// A group always has all of a submission's commands or none.
    fn is_in(&self, numbers: &Range<u64>) -> bool {
        self.first.is_some_and(|first| numbers.contains(&first))
    }
}

/// What the caller must do about the session or the connection after an outcome.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum OutcomeEffect {
    Nothing,
    /// The replica could not carry it out.
    Refused(Reason),
    /// The session is not open. The table may know why.
    Closed(Option<Ended>),
}

/// The commands of one session.
#[derive(Debug)]
pub(super) struct Pipeline {
    /// Whether a command that fails takes all later ones with it (rule S20).
    is_gapless: bool,
    /// Next sequence number.
    next: u64,
    /// The highest sequence number that ended with an unknown outcome. Cleared when a later command
    /// is applied.
    unsettled: Option<u64>,
    /// The number after the newest command that is known to have been applied.
    applied_below: u64,
    /// Commands below this number are sent one per group, to find out which of them is privileged.
    isolated_below: u64,
    submissions: VecDeque<Submission>,
    /// How many submissions at the front of the queue don't need to be sent right now.
    sent: usize,
    /// The sequence numbers of the groups in flight, by message ID.
    flights: BTreeMap<u64, Range<u64>>,
    /// The current limit on `flights`. It drops and grows again after commands were deferred.
    groups_max: usize,
    /// After a rejection: send nothing until this time, and until nothing is in flight.
    pause: Option<Nanos>,
    /// When the last replies arrived, and the size of those that are not acknowledged yet.
    replied_at: Nanos,
    pub(super) unacknowledged_bytes: usize,
    /// No submission's deadline is earlier.
    earliest: Nanos,
    /// The first failure since this was last cleared.
    pub(super) failure: Option<Failure>,
}

impl Pipeline {
    pub(super) fn new(is_gapless: bool) -> Self {
        Self {
            is_gapless,
            next: 1,
            unsettled: None,
            applied_below: 0,
            isolated_below: 0,
            submissions: VecDeque::new(),
            sent: 0,
            flights: BTreeMap::new(),
            groups_max: GROUPS_MAX,
            pause: None,
            replied_at: Nanos(0),
            unacknowledged_bytes: 0,
            earliest: Nanos(0),
            failure: None,
        }
    }

    /// Whether no command is waiting for its outcome.
    pub(super) fn is_empty(&self) -> bool {
        self.submissions.is_empty()
    }

    pub(super) fn is_in_flight(&self) -> bool {
        !self.flights.is_empty()
    }

    /// The ID of the oldest message in flight.
    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        self.flights.first_key_value().map(|(id, _)| *id)
    }

    /// When a command may time out, or a pause ends after `now`.
    pub(super) fn poll_timeout(&self, now: Nanos) -> Option<Nanos> {
        let resumes_at = self.pause.filter(|at| *at > now).unwrap_or(self.earliest);
        (!self.is_empty()).then(|| self.earliest.min(resumes_at))
    }

    pub(super) fn owns(&self, id: u64) -> bool {
        self.flights.contains_key(&id)
    }

    /// Whether there are commands, and they could just as well go to a new session.
    ///
    /// That is not so while a command's outcome is unknown. Only its own session can stop a late
    /// copy from overtaking later commands, by treating it as a duplicate once a higher number is
    /// applied (rule S4). The copy's deadline only stops it if the replicas' clocks are correct.
    pub(super) fn can_change_session(&self) -> bool {
        self.submissions.front().is_some_and(|oldest| oldest.first.is_none())
            && self.unsettled.is_none()
            && !self.is_in_flight()
    }

    pub(super) fn submit(&mut self, batch: Batch) {
        self.earliest =
            if self.is_empty() { batch.deadline } else { self.earliest.min(batch.deadline) };
        self.submissions.push_back(Submission { batch, first: None, is_uncertain: false });
    }

    /// The command that renews `session`, and acknowledges the replies so far.
    pub(super) fn renewal(&mut self, session: u64) -> SessionCommand {
        SessionCommand::Renew { session, acknowledged_below: self.acknowledge() }
    }

    /// Returns the sequence number below which the table can drop the replies.
    pub(super) fn acknowledge(&mut self) -> u64 {
        self.unacknowledged_bytes = 0;
        self.submissions.front().and_then(|oldest| oldest.first).unwrap_or(self.next)
    }

    /// When to send a [renewal](Self::renewal), so that large replies don't stay in the table.
    pub(super) fn acknowledgement_due(&self) -> Option<Nanos> {
        (self.unacknowledged_bytes >= LARGE_REPLY_BYTES).then(|| self.replied_at + RETRY_AFTER)
    }

    /// Sends the next group of `session` if one is due, and returns its message ID.
    pub(super) fn send_group(&mut self, session: u64, output: &mut Output<'_>) -> Option<u64> {
        if let Some(at) = self.pause {
            if self.is_in_flight() || output.now < at {
                return None;
            }
            self.pause = None;
            self.sent = 0;
        }
        if self.flights.len() >= self.groups_max || !output.has_room() {
            return None;
        }
        self.fit_next(output.limit)?;

        let from = self.sent;
        let first = self.submissions[from].first.unwrap_or(self.next);
        let deadline = self.deadline(from);
        let (mut count, mut length) = (0, 0);
        while let Some(Submission { batch, first: number, .. }) = self.submissions.get(self.sent) {
            let (more, longer) = (count + batch.count(), length + batch.items.len());
            let is_full = longer > GROUP_BYTES.min(output.limit) || more > BATCH_REQUESTS_MAX;
            // A group needs consecutive numbers, but a command in between may already have timed
            // out.
            let is_next = number.unwrap_or(self.next) == first + u64::from(count);
            let shares_deadline =
                (deadline..=deadline + SHARED_DEADLINE).contains(&self.deadline(self.sent));
            if count > 0 && (is_full || !is_next || !shares_deadline || first < self.isolated_below)
            {
                break;
            }
            self.submissions[self.sent].first = Some(first + u64::from(count));
            self.next = self.next.max(first + u64::from(more));
            (count, length) = (more, longer);
            self.sent += 1;
        }

        let header = GroupHeader {
            acknowledged_below: self.acknowledge(),
            deadline_ms: deadline_ms(output.stamp_ms, deadline.since(output.now)),
            ..GroupHeader::new(session, first, count, length as u32)
        };
        let id = output.new_id();
        ClientMessage::encode_group(output.bytes, id, |out| {
            header.encode(out);
            self.submissions.range(from..self.sent).for_each(|it| out.put_slice(&it.batch.items));
        });
        self.flights.insert(id, first..first + u64::from(count));
        Some(id)
    }

    /// Makes the next submission to send fit in a group. Returns `None` if there is none that does.
    ///
    /// The limit may have been lowered after an earlier attempt took effect, so we cannot reject a
    /// command that has such an attempt. It has to wait for its deadline, and blocks the commands
    /// after it.
    fn fit_next(&mut self, limit: usize) -> Option<()> {
        loop {
            let next = self.submissions.get(self.sent)?;
            let (count, length) = (next.batch.count(), next.batch.items.len());
            let is_isolated = next.first.is_some_and(|first| first < self.isolated_below);
            if count > 1 && (length > limit || is_isolated) {
                self.split(self.sent, count / 2);
            } else if length <= limit {
                return Some(());
            } else if next.is_uncertain {
                return None;
            } else {
                self.fail(self.sent, Reason::TooLarge { length, limit });
            }
        }
    }

    /// Makes the first `count` commands of a submission one of their own.
    fn split(&mut self, index: usize, count: u32) {
        let rest = &mut self.submissions[index];
        let front = Submission { batch: rest.batch.split_to(count), ..*rest };
        rest.first = front.first.map(|first| first + u64::from(count));
        self.submissions.insert(index, front);
        self.sent += usize::from(index < self.sent);
    }

    /// A submission's deadline. In a named session, each reply restarts the default timeout, so
    /// queueing behind other commands doesn't use it up.
    fn deadline(&self, index: usize) -> Nanos {
        let Batch { deadline, terms, .. } = self.submissions[index].batch;
        let is_extended = self.is_gapless && !terms.is_explicit;
        if is_extended { deadline.max(self.replied_at + terms.timeout) } else { deadline }
    }

    /// Handles the outcome of message `id`.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> OutcomeEffect {
        let Some(numbers) = self.flights.remove(&id) else { return OutcomeEffect::Nothing };
        match outcome {
            // No copy of this attempt was applied. The replica applies the log in order, so it
            // would have sent us that copy's replies. Earlier attempts are already marked as
            // uncertain.
            Ok((_, GroupOutcome::NoSession)) => return OutcomeEffect::Closed(None),
            Ok((_, GroupOutcome::Ended(why))) => return OutcomeEffect::Closed(Some(why)),
            Ok((slot, GroupOutcome::Applied(items))) => {
                self.unacknowledged_bytes += items.len();
                self.complete(numbers, count_of(&items), Some((items, slot)), now);
            }
            Ok((_, GroupOutcome::Forgotten { count })) => self.complete(numbers, count, None, now),
            Ok((_, GroupOutcome::Gap { .. })) => {
                // The replica may have sent more copies, which could be applied once the gap is
                // filled.
                self.mark_uncertain(&numbers);
                self.pause = Some(now + RETRY_AFTER);
            }
            Err(Failure::Rejected(Reason::Privileged)) => {
                self.on_privileged(&numbers);
                self.pause = Some(now);
            }
            Err(failure) => {
                if let Failure::Unknown(_) = failure {
                    self.mark_uncertain(&numbers);
                }
                self.pause = Some(now + RETRY_AFTER);
                let (Failure::Rejected(reason) | Failure::Unknown(reason)) = failure;
                return OutcomeEffect::Refused(reason);
            }
        }
        OutcomeEffect::Nothing
    }

    /// Completes the first `count` commands of a group, with their `replies` unless those are gone.
    /// The remaining commands were deferred.
    fn complete(
        &mut self,
        numbers: Range<u64>,
        count: u32,
        mut replies: Option<(Bytes, Slot)>,
        now: Nanos,
    ) {
        let applied = numbers.start..numbers.end.min(numbers.start + u64::from(count));
        self.unsettled.take_if(|unsettled| *unsettled < applied.end);
        self.replied_at = now;
        if !applied.is_empty() {
            self.applied_below = self.applied_below.max(applied.end);
        }

        let is_before = |it: &Submission| it.first.is_some_and(|first| first < applied.start);
        let index = self.submissions.partition_point(is_before);
        let mut number = applied.start;
        while let Some(next) = self.submissions.get(index).filter(|next| next.is_in(&applied))
            && let Some(first) = next.first
        {
            let count = next.batch.count().min((applied.end - first) as u32);
            if count < next.batch.count() {
                self.split(index, count);
            }
            let batch = self.remove(index).batch;
            let Some((items, slot)) = &mut replies else {
                batch.fail(Failure::Unknown(Reason::ReplyDropped));
                continue;
            };
            // A command that timed out is no longer queued, and its reply must not go to another.
            items.advance(length_of(items, (first - number) as u32));
            number = first + u64::from(count);
            let length = if number == applied.end { items.len() } else { length_of(items, count) };
            batch.reply(items.split_to(length), *slot);
        }

        if applied == numbers {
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
        } else if let Some(index) = self.submissions.iter().position(|it| it.is_in(numbers)) {
            self.fail(index, Reason::Privileged);
        }
    }

    /// Handles a lost connection. The groups that were in flight may or may not have arrived.
    pub(super) fn on_connection_lost(&mut self) {
        for numbers in std::mem::take(&mut self.flights).into_values() {
            self.mark_uncertain(&numbers);
        }
        self.sent = 0;
    }

    fn mark_uncertain(&mut self, numbers: &Range<u64>) {
        for submission in &mut self.submissions {
            submission.is_uncertain |= submission.is_in(numbers);
        }
    }

    fn remove(&mut self, index: usize) -> Submission {
        self.sent -= usize::from(index < self.sent);
        self.submissions.remove(index).expect("the index is in range")
    }

    fn may_take_effect(&self, submission: &Submission) -> bool {
        submission.is_uncertain || self.flights.values().any(|numbers| submission.is_in(numbers))
    }

    /// Removes a submission that will get no reply, and returns it for the caller to fail. If a
    /// later command of a gapless pipeline was applied, then so was this one, and only its reply is
    /// missing. It then completes with `ReplyDropped`, and this returns `None`.
    fn give_up(&mut self, index: usize) -> Option<Submission> {
        let submission = self.remove(index);
        if self.is_gapless && submission.is_in(&(0..self.applied_below)) {
            submission.batch.fail(Failure::Unknown(Reason::ReplyDropped));
            return None;
        }
        Some(submission)
    }

    /// Fails a submission. It is *rejected* if it cannot have been executed, and *unknown*
    /// otherwise. The next group skips its numbers (rule S4), unless the pipeline is gapless.
    fn fail(&mut self, index: usize, reason: Reason) {
        let Some(submission) = self.give_up(index) else { return };
        let is_unknown = self.may_take_effect(&submission);
        if is_unknown {
            let last =
                submission.first.map(|first| first + u64::from(submission.batch.count()) - 1);
            self.unsettled = self.unsettled.max(last);
        }
        let failure = if is_unknown { Failure::Unknown(reason) } else { Failure::Rejected(reason) };
        self.failure.get_or_insert_with(|| failure.clone());
        submission.batch.fail(failure);
        if self.is_gapless {
            self.fail_from(index, is_unknown, Ended::Closed);
        }
    }

    /// Fails the submissions from `index` on, because their session has ended. An outcome is
    /// unknown only if that submission and all before it may still be applied.
    pub(super) fn fail_from(&mut self, index: usize, mut previous_may_apply: bool, why: Ended) {
        while index < self.submissions.len() {
            let Some(submission) = self.give_up(index) else { continue };
            previous_may_apply &= self.may_take_effect(&submission);
            let failure = if previous_may_apply { Failure::Unknown } else { Failure::Rejected };
            let failure = failure(Reason::SessionEnded(why));
            self.failure.get_or_insert_with(|| failure.clone());
            submission.batch.fail(failure);
        }
    }

    /// Fails the uncertain commands, whose outcomes were lost with their session, and numbers the
    /// others anew. Nothing may be in flight.
    pub(super) fn restart(&mut self) {
        self.fail_where(|_, it| it.is_uncertain.then_some(Reason::SessionClosed));
        self.submissions.iter_mut().for_each(|submission| submission.first = None);
        let (submissions, failure) = (std::mem::take(&mut self.submissions), self.failure.take());
        *self = Self { submissions, failure, ..Self::new(self.is_gapless) };
    }

    /// Fails each submission for which `verdict` returns a reason. It also gets the deadline.
    fn fail_where(&mut self, mut verdict: impl FnMut(Nanos, &Submission) -> Option<Reason>) {
        let mut index = 0;
        while let Some(submission) = self.submissions.get(index) {
            match verdict(self.deadline(index), submission) {
                Some(reason) => self.fail(index, reason),
                None => index += 1,
            }
        }
    }

    /// Fails the commands whose deadline has passed.
    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        if now >= self.earliest {
            self.fail_where(|deadline, _| (now >= deadline).then(|| why.clone()));
            let deadlines = (0..self.submissions.len()).map(|index| self.deadline(index));
            self.earliest = deadlines.min().unwrap_or(now);
        }
    }

    /// Rejects commands whose deadline is before `time` and whose attempts were all refused. Does
    /// nothing while an outcome is outstanding.
    ///
    /// We give up early because another attempt could still be in flight at the deadline, which
    /// would make the outcome *unknown*. A command without a sequence number has not been tried
    /// yet, and still gets its first attempt.
    pub(super) fn reject_refused(&mut self, time: Nanos, why: &Reason) {
        if !self.is_in_flight() {
            self.fail_where(|deadline, it| {
                (it.first.is_some() && !it.is_uncertain && deadline < time).then(|| why.clone())
            });
        }
    }

    /// Fails each batch for whose terms `refusal` returns a reason. That includes those that were
    /// sent to an earlier release, since the current one would misread a retry.
    pub(super) fn refuse(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>) {
        self.fail_where(|_, it| refusal(&it.batch.terms));
    }
}
