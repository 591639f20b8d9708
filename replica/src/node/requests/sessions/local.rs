//! The session for this replica's own clients.
//!
//! It assigns sequence numbers to their commands, sends them to the current leader, resends any
//! that were lost, and replies when this replica applies them.
//!
//! # Why we probe before resending
//!
//! A command without a reply is usually just slow, not lost, and resending it would add load
//! exactly when there is already too much. The session therefore follows its commands with a probe,
//! a 40-byte command group with no commands in it. If the commands were only slow, they are applied
//! before the probe. If one was lost, the session table rejects the probe because of the gap, and
//! only then do we resend.
//!
//! # Why a command expires with its caller
//!
//! A command that times out is removed from the session (rule S4). If it was never sent, it is
//! rejected. Otherwise, copies of it could be anywhere: in a socket, on a paused leader or in a
//! log. Each copy carries a deadline (rule S15), and the session's next group skips its sequence
//! number. After such a timeout we send nothing but probes until something completes again. That
//! way, the only commands with an unknown outcome are those that were in flight when the outage
//! began.
//!
//! # Why the replica that received a command replies
//!
//! A follower forwards commands to the leader but also keeps them, and the protocol has no reply
//! message. Every replica computes every reply anyway, so the leader does not need to track waiting
//! clients. A leader change loses no replies, because either the new leader commits the command or
//! the follower resends it. It also means that clients can read their own writes on their replica.
//!
//! A follower's reply takes one message delay longer than the leader's, because the follower must
//! first learn the commit slot. In the server, `client.on_follower = "redirect"` sends clients to
//! the leader instead.

use super::expiry::{Expiry, Moment};
use super::window::{command_window, window_bytes};
use crate::client::callers::Callers;
use crate::client::commands::HEADROOM_BYTES;
use crate::client::outcome::{Failure, Reason};
use crate::client::request::{Proposal, Terms};
use crate::node::requests::batch_buffer::BatchBuffer;
use bytes::Bytes;
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, GROUP_HEADER_BYTES, GroupHeader, SessionCommand, padding, take_item,
};
use quorate_consensus::flow::{FlowWindow, RetryTimeout};
use quorate_consensus::session::{EPOCH_IDLE_MS, SessionTable};
use quorate_consensus::{Nanos, ReplyPayload, Stamp};
use std::collections::VecDeque;

/// Time without progress before the first probe.
const PROBE_AFTER: Nanos = Nanos::from_millis(250);
/// The timeout for one copy of a relayed command, as long as the cluster is fast.
const RELAYED_COPY_TIMEOUT: Nanos = Nanos::from_millis(500);
/// More than a jumbo frame.
const PROBE_BYTES_MAX: usize = 10 << 10;
/// Shorter commands are copied even if nothing else is waiting, as the transports would do anyway.
const IN_PLACE_BYTES_MIN: usize = 256;
/// Copying this much takes about as long as another slot does.
const SLOT_COST_BYTES: usize = 32 << 10;

/// Whether we believe that the sent commands will arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Trusted,
    /// A command may be lost. Further commands wait, because after a gap they would enter the log
    /// only to be rejected.
    ProbeDue,
    ProbeSent,
}

/// A proposal with its sequence numbers. It is sent as one group.
#[derive(Debug)]
struct Submission {
    /// Sequence number of the first command.
    first: u64,
    proposal: Proposal,
    terms: Terms,
}

impl Submission {
    /// Sequence number after the last command.
    #[inline]
    fn end(&self) -> u64 {
        self.first + u64::from(self.proposal.count)
    }

    /// The size of its commands.
    #[inline]
    fn len(&self) -> usize {
        self.proposal.commands.len()
    }

    #[inline]
    fn window_bytes(&self) -> usize {
        window_bytes(self.proposal.count, self.len())
    }
}

/// Commands taken for one message or batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Taken {
    pub(crate) submissions: usize,
    pub(crate) commands: u32,
}

/// A session and its commands in flight.
#[derive(Debug)]
pub(crate) struct LocalSession {
    /// Session ID; never 0.
    id: u64,
    /// Replica ID of the owner.
    owner: u16,
    /// See [`SessionCommand::Open`].
    idle_ms: u64,
    open: bool,
    /// Whether the command that opens the session was sent to the current leader.
    open_sent: bool,
    next_sequence: u64,
    submissions: VecDeque<Submission>,
    /// The sum of [`Submission::window_bytes`].
    bytes: usize,
    window: FlowWindow,
    /// Number of submissions, from the front, that were sent and are not known to be lost.
    sent: usize,
    /// Limit of `sent`. It restarts low when commands were deferred, and grows with each reply.
    sent_max: usize,
    /// The sequence number after the last command that was ever sent. Later numbers are
    /// provisional, and change if a command before them is rejected.
    sent_below: u64,
    delivery: Delivery,
    /// The earliest deadline among the probes sent after the last commands, or `u64::MAX` if there
    /// were none. A probe's deadline tells us when it was sent, so a probe with an earlier deadline
    /// was sent before those commands. An old probe can be mistaken for a new one if it is from the
    /// same millisecond, or if time has been set back since, but that only costs a resend.
    probes_from_ms: u64,
    /// The newest probe's deadline, which also identifies it.
    newest_probe_ms: u64,
    /// The deadline of the padded probe that may still be in flight. A short probe from the same
    /// millisecond can be mistaken for it, which at worst ends an outage too early.
    padded_probe_ms: Option<u64>,
    /// Whether commands must wait for a probe to complete, even if no command was sent before them.
    is_doubted: bool,
    /// The total size of the commands that were sent and abandoned since the last answer.
    lost_bytes: usize,
    /// Since when the session has been waiting without an answer (rule S16).
    silent_since: Option<Nanos>,
    /// The time of the last answer.
    answered_at: Option<Nanos>,
    /// The last reply, probe or resend.
    progressed_at: Nanos,
    /// Whether relayed commands wait, so that their relay can withdraw them (rule S18).
    is_holding_relayed: bool,
    probe_timeout: RetryTimeout,
    request_timeout: Nanos,
}

impl LocalSession {
    pub(crate) fn new(id: u64, owner: u16, request_timeout: Nanos) -> Self {
        Self {
            id,
            owner,
            idle_ms: 0,
            open: false,
            open_sent: false,
            next_sequence: 1,
            submissions: VecDeque::new(),
            bytes: 0,
            window: command_window(request_timeout),
            sent: 0,
            sent_max: usize::MAX,
            sent_below: 1,
            delivery: Delivery::Trusted,
            probes_from_ms: u64::MAX,
            newest_probe_ms: 0,
            padded_probe_ms: None,
            is_doubted: false,
            lost_bytes: 0,
            silent_since: None,
            answered_at: None,
            progressed_at: Nanos(0),
            is_holding_relayed: false,
            probe_timeout: RetryTimeout::new(PROBE_AFTER),
            request_timeout,
        }
    }

    /// A session that the next barrier closes (rule S11).
    pub(crate) fn of_epoch(id: u64, request_timeout: Nanos) -> Self {
        Self { idle_ms: EPOCH_IDLE_MS, ..Self::new(id, 0, request_timeout) }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn silent_since(&self) -> Option<Nanos> {
        self.silent_since
    }

    pub(crate) fn answered_at(&self) -> Option<Nanos> {
        self.answered_at
    }

    /// Whether the session waits for nothing.
    pub(crate) fn is_idle(&self) -> bool {
        self.silent_since.is_none() && !self.is_due()
    }

    /// Whether another submission fits.
    pub(crate) fn has_room(&self) -> bool {
        self.open && self.bytes < self.window.limit()
    }

    /// How many commands of a shared proposal fit, if not all of them do. The window may be
    /// exceeded by a quarter, so that we only split batches for a really slow cluster.
    pub(crate) fn admissible_part(&self, proposal: &Proposal) -> Option<u32> {
        let room = (self.window.limit() + self.window.limit() / 4).saturating_sub(self.bytes);
        let needed = window_bytes(proposal.count, proposal.commands.len());
        (needed > room)
            .then(|| (u64::from(proposal.count) * room as u64 / needed as u64).max(1) as u32)
    }

    /// How much of the window the commands in flight use.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of commands in flight.
    pub(crate) fn in_flight(&self) -> u64 {
        self.submissions.front().map_or(0, |oldest| self.next_sequence - oldest.first)
    }

    /// Assigns sequence numbers to commands.
    #[inline]
    pub(crate) fn submit(&mut self, proposal: Proposal, terms: Terms, now: Nanos) {
        if self.submissions.is_empty() {
            // A probe in flight keeps its timer. Otherwise impatient callers could postpone the
            // next probe forever.
            if self.delivery == Delivery::Trusted {
                self.progressed_at = now;
            }
            self.window.begin(now);
            self.silent_since.get_or_insert(now);
        }
        let submission = Submission { first: self.next_sequence, proposal, terms };
        self.next_sequence = submission.end();
        self.bytes += submission.window_bytes();
        self.window.on_admitted(self.bytes);
        self.submissions.push_back(submission);
    }

    /// Gives each caller of the selected submissions a submission of its own, so that their
    /// commands can end differently.
    #[cold]
    fn split_where(&mut self, is_selected: impl Fn(&Submission) -> bool) {
        let is_split = |it: &Submission| it.proposal.is_shared() && is_selected(it);
        if !self.submissions.iter().any(is_split) {
            return;
        }
        let sent_end = self.sent_end();
        for submission in std::mem::take(&mut self.submissions) {
            if !is_split(&submission) {
                self.submissions.push_back(submission);
                continue;
            }
            let Submission { mut first, proposal, terms } = submission;
            proposal.for_each_caller(|proposal| {
                self.submissions.push_back(Submission { first, proposal, terms });
                first += 1;
            });
        }
        self.sent = self.submissions.partition_point(|it| it.first < sent_end);
    }

    /// Whether commands wait to be sent to the leader.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        if !self.open {
            // Nothing but the command that opens the session may be sent.
            return !self.open_sent;
        }
        match self.delivery {
            Delivery::Trusted => self.sent < self.sendable(),
            Delivery::ProbeDue => true,
            Delivery::ProbeSent => false,
        }
    }

    /// How many submissions, counted from the front, may be in flight at once.
    fn sendable(&self) -> usize {
        let limit = self.submissions.len().min(self.sent_max);
        if self.is_holding_relayed {
            let is_relayed = |index: &usize| self.submissions[*index].terms.is_relayed;
            return (self.sent..limit).find(is_relayed).unwrap_or(limit);
        }
        limit
    }

    /// Stops or resumes sending relayed commands, and the commands after them.
    pub(crate) fn hold_relayed(&mut self, is_holding: bool) {
        self.is_holding_relayed = is_holding;
    }

    /// Sequence number after the commands that were sent.
    fn sent_end(&self) -> u64 {
        self.submissions.get(self.sent).map_or(self.next_sequence, |next| next.first)
    }

    /// Length of the next submission to send.
    pub(crate) fn due_bytes(&self) -> usize {
        self.submissions.get(self.sent).map_or(0, Submission::len)
    }

    /// Arrival of the oldest commands that wait to be sent.
    pub(crate) fn due_since(&self) -> Option<Nanos> {
        self.submissions.get(self.sent).map(|submission| submission.terms.arrived_at)
    }

    /// Appends the groups that are [due](LocalSession::is_due) to `out`, up to about `bytes_max`
    /// bytes. Call [`LocalSession::on_sent`] once they have been sent.
    #[inline]
    pub(crate) fn take_due(&self, out: &mut BatchBuffer, bytes_max: usize, at: Moment) -> Taken {
        if !self.open {
            self.put_open_command(out);
            return Taken { submissions: 0, commands: 1 };
        }
        if self.delivery == Delivery::ProbeDue {
            self.put_probe(self.probe_deadline_ms(at), out);
            return Taken::default();
        }

        let mut taken = Taken::default();
        let mut length = 0;
        for index in self.sent..self.sendable() {
            let submission = &self.submissions[index];
            length += GROUP_HEADER_BYTES + submission.len();
            if taken.submissions > 0 && length > bytes_max {
                break;
            }
            out.put([&self.header_of(submission, at).to_bytes(), &submission.proposal.commands]);
            taken.submissions += 1;
            taken.commands += submission.proposal.count;
        }
        taken
    }

    /// Returns the next submission as a complete batch with this `stamp`, if that is
    /// possible without a copy and worth a slot. `other_sources` is the number of other senders
    /// that might have shared the slot. Call [`LocalSession::on_sent`] once it has been sent.
    #[inline]
    pub(crate) fn take_in_place(
        &mut self,
        other_sources: usize,
        at: Moment,
        stamp: Stamp,
    ) -> Option<(Bytes, Taken)> {
        let next = self.submissions.get(self.sent)?;
        if next.len() < IN_PLACE_BYTES_MIN || self.delivery != Delivery::Trusted || !self.is_due() {
            return None;
        }
        // The more submissions are waiting, the more slots we save by copying them into one.
        let others = self.sendable() - self.sent - 1;
        if next.len() < SLOT_COST_BYTES && (other_sources > 0 || next.len() < others << 10) {
            return None;
        }

        let header = self.header_of(next, at);
        let mut headers = [0; HEADROOM_BYTES];
        headers[..BATCH_HEADER_BYTES].copy_from_slice(&stamp.to_bytes());
        headers[BATCH_HEADER_BYTES..].copy_from_slice(&header.to_bytes());
        let batch = self.submissions[self.sent].proposal.commands.prepend_headers(&headers)?;
        Some((batch, Taken { submissions: 1, commands: header.count }))
    }

    /// The header of a group without commands.
    #[inline]
    fn header(&self, first_sequence: u64, deadline_ms: u64) -> GroupHeader {
        let acknowledged_below = self.submissions.front().map_or(first_sequence, |it| it.first);
        GroupHeader {
            acknowledged_below,
            deadline_ms,
            ..GroupHeader::new(self.id, first_sequence, 0, 0)
        }
    }

    #[inline]
    fn header_of(&self, submission: &Submission, at: Moment) -> GroupHeader {
        let proposal = &submission.proposal;
        GroupHeader {
            count: proposal.count,
            length: submission.len() as u32,
            is_one_request: proposal.count > 1 && !proposal.is_shared(),
            ..self.header(submission.first, at.deadline_ms(self.copy_deadline(submission, at.now)))
        }
    }

    /// When a copy that is sent now must have expired (rule S15).
    ///
    /// A relay's client can give up at any moment and write through another replica, while the copy
    /// is stuck on a broken link. So the copy only gets the time that it should need. One that was
    /// merely slow is deferred, and its successor gets longer.
    #[inline]
    fn copy_deadline(&self, Submission { terms, .. }: &Submission, now: Nanos) -> Nanos {
        if !terms.is_relayed {
            return terms.deadline();
        }
        let waited = now.since(terms.arrived_at);
        let timeout = RELAYED_COPY_TIMEOUT.max(self.probe_timeout.get()).max(waited + waited);
        terms.deadline().min(now + timeout)
    }

    /// A probe's deadline later tells us when it was sent, and whether it completed in time.
    fn probe_deadline_ms(&self, at: Moment) -> u64 {
        at.deadline_ms(at.now + self.request_timeout)
    }

    /// Whether to pad the next probe to the size of the commands that were lost. A short probe
    /// would get through a network with a wrong MTU, and so prove nothing.
    ///
    /// Only one padded probe is in flight at a time. Congestion triggers probes in several ways,
    /// through timeouts and route changes, and if each one were 10 KiB they alone could keep a slow
    /// link congested. The short probes after it only check whether it was lost.
    fn pads_next_probe(&self) -> bool {
        self.lost_bytes > 0 && self.padded_probe_ms.is_none()
    }

    #[cold]
    fn put_probe(&self, deadline_ms: u64, out: &mut BatchBuffer) {
        if self.pads_next_probe() {
            out.put([&padding(self.lost_bytes.min(PROBE_BYTES_MAX))]);
        }
        out.put([&self.header(self.sent_end(), deadline_ms).to_bytes()]);
    }

    fn put_open_command(&self, out: &mut BatchBuffer) {
        let Self { id: session, owner, idle_ms, .. } = *self;
        out.put([&SessionCommand::Open { session, owner, idle_ms }.to_group()]);
    }

    /// Records that the groups that [`LocalSession::take_due`] built for `at` were sent.
    pub(crate) fn on_sent(&mut self, taken: Taken, at: Moment) {
        if !self.open {
            self.open_sent = true;
            self.progressed_at = at.now;
        } else if self.delivery == Delivery::ProbeDue {
            self.delivery = Delivery::ProbeSent;
            self.newest_probe_ms = self.probe_deadline_ms(at);
            if self.pads_next_probe() {
                self.padded_probe_ms = Some(self.newest_probe_ms);
            }
            // Replicated time can be set back, so the first probe may not have the earliest
            // deadline.
            self.probes_from_ms = self.probes_from_ms.min(self.newest_probe_ms);
        } else {
            self.probes_from_ms = u64::MAX;
        }
        self.sent += taken.submissions;
        self.sent_below = self.sent_below.max(self.sent_end());
    }

    /// Called when the route to the leader has changed, so commands that were already sent may be
    /// lost.
    pub(crate) fn on_new_route(&mut self, now: Nanos) {
        self.probe_timeout = RetryTimeout::new(PROBE_AFTER);
        self.probe(now);
    }

    /// Makes the session check whether commands would complete, unless it is already waiting for
    /// some.
    pub(crate) fn expect_answer(&mut self, now: Nanos) {
        if self.silent_since.is_none() {
            self.silent_since = Some(now);
            self.on_new_route(now);
        }
    }

    fn probe(&mut self, now: Nanos) {
        self.open_sent = false;
        self.progressed_at = now;
        // Without commands, only a probe can end the silence.
        self.is_doubted |= self.silent_since.is_some() && self.submissions.is_empty();
        let is_needed = self.sent > 0 || self.is_doubted;
        self.delivery = if is_needed { Delivery::ProbeDue } else { Delivery::Trusted };
    }

    /// Called when a command, or a sufficiently long probe, has completed in time.
    #[inline]
    fn on_answer(&mut self, now: Nanos) {
        self.answered_at = Some(now);
        self.lost_bytes = 0;
        self.padded_probe_ms = None;
        self.silent_since = if self.submissions.is_empty() { None } else { Some(now) };
        self.end_doubt();
    }

    #[inline]
    fn end_doubt(&mut self) {
        self.is_doubted = false;
        // As long as sent commands are still waiting for replies, a gap may yet be reported for
        // them.
        if self.sent == 0 {
            self.delivery = Delivery::Trusted;
        }
    }

    /// Called when a probe has been applied. A late probe lets commands through again, since their
    /// callers may be more patient. It does not count as an answer, though, because even a replica
    /// that is far behind eventually applies all of its probes.
    pub(crate) fn on_probe(&mut self, probe: &GroupHeader, at: Moment) {
        let is_in_time = at.stamp_ms <= probe.deadline_ms;
        let is_newest = probe.deadline_ms == self.newest_probe_ms;
        let is_long_enough =
            self.lost_bytes == 0 || self.padded_probe_ms == Some(probe.deadline_ms);
        // Everything sent before this probe has either arrived or been lost. The newest probe can
        // have an earlier deadline than the padded one if replicated time was set back in between.
        self.padded_probe_ms.take_if(|padded_ms| *padded_ms <= probe.deadline_ms || is_newest);

        if is_in_time && is_long_enough {
            self.on_answer(at.now);
        } else if is_in_time {
            // Short groups get through again. Commands wait for a padded probe to show that long
            // ones do too, which only takes one more round trip on a path this fast.
            if self.pads_next_probe() {
                self.probe(at.now);
            }
        } else if !self.submissions.is_empty() {
            self.end_doubt();
        } else if is_newest {
            // The path to the leader works and is empty, so the next probe can skip the backoff. We
            // must not do this for every late probe, or their number would only grow: the timer
            // adds more, and they delay each other.
            self.probe(at.now);
        }
    }

    /// Sends all commands in flight again. The session table skips those that were applied.
    pub(crate) fn resend(&mut self, now: Nanos) {
        self.sent = 0;
        self.probe(now);
    }

    pub(crate) fn on_opened(&mut self, now: Nanos) {
        if !std::mem::replace(&mut self.open, true) {
            self.window.on_round_trip(now.since(self.progressed_at));
            self.on_answer(now);
        }
    }

    /// Called when one of this session's groups was rejected because an earlier one is missing. The
    /// report may be stale, unless it is for a probe that was sent after all commands. A slow log
    /// can hold several probes for the same loss, and we must only resend for the first.
    pub(crate) fn on_gap(&mut self, group: &GroupHeader, now: Nanos) {
        let is_probe = group.count == 0
            && group.first_sequence == self.sent_end()
            && group.deadline_ms >= self.probes_from_ms;
        self.is_doubted &= !is_probe;
        match self.delivery {
            Delivery::Trusted => self.probe(now),
            Delivery::ProbeDue | Delivery::ProbeSent if is_probe => self.resend(now),
            Delivery::ProbeDue | Delivery::ProbeSent => {}
        }
    }

    /// Called when some of this session's commands were deferred, because the replies before them
    /// were large or because they arrived too late. If we resent all of them, most would be
    /// deferred again.
    pub(crate) fn on_deferred(&mut self, now: Nanos) {
        self.sent_max = 1;
        if self.delivery == Delivery::Trusted {
            let sent_below = self.sent_below;
            self.split_where(|it| it.first < sent_below);
            self.probe(now);
        }
    }

    /// Called when the session table no longer has this session. Fails its commands and opens a new
    /// session.
    pub(crate) fn on_closed(&mut self, callers: &mut Callers) {
        tracing::warn!(
            "the cluster closed the session that this replica uses to deduplicate its requests; \
             opening a new one. No action is needed, but requests that were in flight may fail"
        );
        self.abandon(&Reason::SessionClosed, callers);
        let next = Self::new(next_id(self.id), self.owner, self.request_timeout);
        let Self { idle_ms, answered_at, is_holding_relayed, .. } = *self;
        *self = Self { idle_ms, answered_at, is_holding_relayed, ..next };
    }

    /// Fails all commands, and stops waiting for anything.
    pub(crate) fn abandon(&mut self, reason: &Reason, callers: &mut Callers) {
        self.give_up(|_, _| Some(reason.clone()), callers);
        self.silent_since = None;
        self.end_doubt();
    }

    /// Removes the submissions for which `verdict` returns a reason, and fails their callers (rule
    /// S4). The second argument to `verdict` says whether the submission was ever sent. Returns
    /// whether any removed submission was.
    fn give_up(
        &mut self,
        verdict: impl Fn(&Submission, bool) -> Option<Reason>,
        callers: &mut Callers,
    ) -> bool {
        let sent_below = self.sent_below;
        let sent_end = self.sent_end();
        let verdict = |submission: &Submission| verdict(submission, submission.first < sent_below);
        if self.submissions.iter().all(|submission| verdict(submission).is_none()) {
            return false;
        }

        let mut has_doubt = false;
        self.next_sequence = sent_below;
        for mut submission in std::mem::take(&mut self.submissions) {
            let was_sent = submission.first < sent_below;
            let Some(reason) = verdict(&submission) else {
                if !was_sent {
                    submission.first = self.next_sequence;
                    self.next_sequence = submission.end();
                }
                submission.proposal.commands.detach();
                self.submissions.push_back(submission);
                continue;
            };
            has_doubt |= was_sent;
            self.lost_bytes += if was_sent { submission.len() } else { 0 };
            self.sent -= usize::from(submission.first < sent_end);
            self.bytes -= submission.window_bytes();
            let Submission { proposal: Proposal { caller, .. }, terms, .. } = submission;
            if !was_sent {
                callers.fail(caller, Failure::Rejected(reason));
            } else if terms.is_relayed && reason != Reason::TimedOut {
                // A relay's client does not know the deadline, so it cannot wait for it. We must
                // hold back the error for as long as a copy could still overtake the client's next
                // write.
                callers.fail_at(terms.deadline(), caller, Failure::Unknown(reason));
            } else {
                callers.fail(caller, Failure::Unknown(reason));
            }
        }
        has_doubt
    }

    /// Called when `count` commands, starting at sequence number `first`, were applied with these
    /// replies. Calls `record` with each submission's latency in microseconds and its number of
    /// callers.
    pub(crate) fn on_applied(
        &mut self,
        first: u64,
        count: u32,
        replies: &ReplyPayload,
        now: Nanos,
        callers: &mut Callers,
        mut record: impl FnMut(u64, u64),
    ) {
        let end = first + u64::from(count);
        let mut rest = &replies[..];
        let mut sequence = first;

        while let Some(oldest) = self.submissions.front()
            && oldest.first < end
        {
            if oldest.end() > end {
                // The batch's budget ran out in the middle of this submission (rule S7).
                self.split_where(|it| it.first < end);
            }
            let Some(submission) = self.submissions.pop_front_if(|it| it.end() <= end) else {
                break;
            };
            debug_assert!(submission.first >= sequence, "no reply is skipped");

            // Skip the replies to submissions that were already answered or abandoned.
            while sequence < submission.first && take_item(&mut rest).is_some() {
                sequence += 1;
            }
            let mut items = rest;
            if submission.end() < end {
                while sequence < submission.end() && take_item(&mut rest).is_some() {
                    sequence += 1;
                }
                items = &items[..items.len() - rest.len()];
            }

            self.on_completed(&submission, now);
            let caller = submission.proposal.caller;
            record(now.since(submission.terms.arrived_at).0 / 1_000, caller.count().into());
            callers.reply(caller, replies, items, now);
        }
    }

    /// `submission` has left the front of the queue.
    #[inline]
    fn on_completed(&mut self, submission: &Submission, now: Nanos) {
        self.sent = self.sent.saturating_sub(1);
        self.sent_max = self.sent_max.saturating_add(1);
        self.on_answer(now);
        self.bytes -= submission.window_bytes();
        self.window.on_completed(submission.window_bytes(), now);
        self.probe_timeout
            .on_reply(now.since(submission.terms.arrived_at + submission.terms.paused));
        self.progressed_at = now;
    }

    /// Called when the session table was restored from a checkpoint. Replies to the commands that
    /// the checkpoint covers.
    pub(crate) fn on_restored(&mut self, table: &SessionTable, now: Nanos, callers: &mut Callers) {
        let Some(next) = table.next_sequence(self.id) else {
            if self.open {
                self.on_closed(callers);
            }
            return;
        };
        self.open = true;

        // The table may have the replies to only some commands of a batch.
        self.split_where(|it| it.first < next);
        while self.submissions.front().is_some_and(|oldest| oldest.end() <= next) {
            let Some(submission) = self.submissions.pop_front() else { break };
            self.on_completed(&submission, now);
            let Proposal { count, caller, .. } = submission.proposal;
            match table.outcomes(self.id, submission.first, count) {
                Some(replies) => callers.reply(caller, &replies, &replies, now),
                None => callers.fail(caller, Failure::Unknown(Reason::ReplyDropped)),
            }
        }
        // The checkpoint may cover the answer to a probe, too.
        self.probe(now);
    }

    /// Excludes `time` from both the commands' timeouts and the time without an answer (rule S17).
    pub(crate) fn pause(&mut self, time: Nanos, now: Nanos) {
        self.submissions.iter_mut().for_each(|it| it.terms.pause(time));
        self.silent_since = self.silent_since.map(|since| now.min(since + time));
    }

    /// Called when the process has been paused for `time`. That time does not count for relayed
    /// commands in flight (rule S17). Their clients may still be waiting, and the real outcome is
    /// moments away. Nor does it say anything about the cluster's speed.
    pub(crate) fn skip_process_pause(&mut self, time: Nanos, now: Nanos) {
        self.window.begin(now);
        let in_flight = self.submissions.range_mut(..self.sent);
        for Submission { terms, .. } in in_flight.filter(|it| it.terms.is_relayed) {
            terms.pause(time.min(now.since(terms.arrived_at)));
            self.silent_since = Some(now);
        }
    }

    /// Gives sent commands more time, if their callers have asked for it and are still waiting.
    fn renew_timeouts(&mut self, now: Nanos) {
        let sent_below = self.sent_below;
        let sent = self.submissions.iter_mut().take_while(|it| it.first < sent_below);
        for Submission { terms, proposal, .. } in sent {
            if now >= terms.deadline() && !proposal.caller.is_gone() {
                terms.renew(now);
            }
        }
    }

    /// Abandons the commands that have expired, and probes for those that seem lost.
    pub(crate) fn on_time(&mut self, expiry: &Expiry, callers: &mut Callers) {
        let now = expiry.now;
        if !self.open {
            self.silent_since.get_or_insert(now);
        }
        // A relayed command ends when its own caller has gone, and not with the rest of its batch.
        self.split_where(|it| it.terms.is_relayed && it.proposal.caller.is_partly_gone());
        self.renew_timeouts(now);

        let verdict = |Submission { terms, proposal, .. }: &Submission, was_sent| {
            if was_sent {
                expiry.of_sent(terms, || proposal.caller.is_gone())
            } else {
                expiry.of(terms, || proposal.caller.is_gone())
            }
        };
        if self.give_up(verdict, callers) {
            self.is_doubted = true;
            self.probe(now);
        }

        if self.silent_since.is_some() && now.since(self.progressed_at) >= self.probe_timeout.get()
        {
            self.probe_timeout.back_off();
            self.probe(now);
        }
    }
}

/// The session ID after `id`; never 0.
fn next_id(id: u64) -> u64 {
    id.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(0x9e37_79b9) | 1
}

#[cfg(test)]
mod tests;
