//! The session of this replica's own clients.
//!
//! It numbers their commands, sends them to the current leader, resends what was lost, and replies
//! when this replica applies them.
//!
//! # Why a doubt is settled by a probe
//!
//! A command without a reply is usually waiting, not lost. To send it again would add work exactly
//! when there is too much. The session therefore sends a *probe* behind its commands: a group of
//! 32 bytes without any. If they were only slow, they are applied before it. If one was lost, the
//! session table rejects the probe as a gap, and only then are they sent again.
//!
//! # Why the replica that received a command replies
//!
//! A follower forwards commands to the leader and keeps them, and the protocol has no reply
//! message. Every replica computes every reply anyway, so the leader needs no table of waiting
//! clients. A change of the leader loses no replies: either the new leader commits the command, or
//! the follower sends it again. Clients also read their own writes at their replica.
//!
//! The reply of a follower takes one message delay longer than that of the leader, because the
//! follower must first receive the commit slot. In the server, `client.on_follower = "redirect"`
//! sends clients to the leader instead.

use crate::arena;
use crate::client::commands::Commands;
use crate::client::local_client::{Caller, Callers};
use crate::client::outcome::{Failure, Reason};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{GROUP_HEADER_BYTES, GroupHeader, SessionCommand, take_item};
use quorate_consensus::flow::{FlowWindow, RetryTimeout};
use quorate_consensus::session::{EPOCH_IDLE_MS, SessionTable};
use quorate_consensus::{Nanos, ReplyPayload};
use std::collections::VecDeque;

/// Maximum size of the commands in flight.
const BYTES_MAX: usize = 32 << 20;
/// What a command counts for besides its length: a short one may take as long as a long one.
const COMMAND_OVERHEAD_BYTES: usize = 1 << 10;
/// Time without progress before the first probe.
const PROBE_AFTER: Nanos = Nanos::from_millis(250);

/// A window for the commands of clients. What it admits has its reply within a fifth of the request
/// timeout, so that an overloaded cluster does not work for callers that have given up.
pub(crate) fn command_window(request_timeout: Nanos) -> FlowWindow {
    let bytes = 16 * COMMAND_OVERHEAD_BYTES..=BYTES_MAX;
    FlowWindow::new(64 * COMMAND_OVERHEAD_BYTES, bytes, Nanos(request_timeout.0 / 5))
}

/// What `count` commands of `length` bytes in total count for in such a window.
pub(crate) fn window_bytes(count: u32, length: usize) -> usize {
    length + count as usize * COMMAND_OVERHEAD_BYTES
}

/// Whether the commands that were sent are on their way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Trusted,
    /// One may be lost. Further commands wait: behind a gap they would enter the log in vain.
    ProbeDue,
    ProbeSent,
}

/// Commands of one client request.
#[derive(Debug)]
struct Submission {
    /// Sequence number of the first command.
    first: u64,
    count: u32,
    commands: Commands,
    /// `None` after a timeout. The commands remain in flight, or the session would have a gap.
    reply: Option<Caller>,
    submitted_at: Nanos,
}

impl Submission {
    /// Sequence number after the last command.
    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn window_bytes(&self) -> usize {
        window_bytes(self.count, self.commands.len())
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
    /// Sequence number after the last command that was ever sent.
    sent_below: u64,
    delivery: Delivery,
    /// The last reply, probe or resend.
    progressed_at: Nanos,
    probe_timeout: RetryTimeout,
    request_timeout: Nanos,
    pub(crate) callers: Callers,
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
            sent_below: 0,
            delivery: Delivery::Trusted,
            progressed_at: Nanos(0),
            probe_timeout: RetryTimeout::new(PROBE_AFTER),
            request_timeout,
            callers: Callers::default(),
        }
    }

    /// A session that the next barrier closes (rule S11).
    pub(crate) fn of_epoch(id: u64, request_timeout: Nanos) -> Self {
        Self { idle_ms: EPOCH_IDLE_MS, ..Self::new(id, 0, request_timeout) }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn request_timeout(&self) -> Nanos {
        self.request_timeout
    }

    /// Whether another submission fits.
    pub(crate) fn has_room(&self) -> bool {
        self.open && self.bytes < self.window.limit()
    }

    /// Number of commands in flight.
    pub(crate) fn in_flight(&self) -> u64 {
        self.submissions.front().map_or(0, |oldest| self.next_sequence - oldest.first)
    }

    /// Assigns sequence numbers to commands, which have waited since `submitted_at`.
    #[inline]
    pub(crate) fn submit(
        &mut self,
        count: u32,
        commands: Commands,
        caller: impl Into<Caller>,
        submitted_at: Nanos,
        now: Nanos,
    ) {
        if self.submissions.is_empty() {
            self.progressed_at = now;
            self.window.begin(now);
        }
        let first = self.next_sequence;
        self.next_sequence += u64::from(count);
        self.bytes += window_bytes(count, commands.len());
        let reply = Some(caller.into());
        self.submissions.push_back(Submission { first, count, commands, reply, submitted_at });
    }

    /// Whether commands wait to be sent to the leader.
    pub(crate) fn is_due(&self) -> bool {
        match self.delivery {
            _ if !self.open => !self.open_sent,
            Delivery::Trusted => self.sent < self.sendable(),
            Delivery::ProbeDue => true,
            Delivery::ProbeSent => false,
        }
    }

    /// Number of submissions, from the front, that may be on their way at once.
    fn sendable(&self) -> usize {
        self.submissions.len().min(self.sent_max)
    }

    /// Sequence number after the commands that were sent.
    fn sent_end(&self) -> u64 {
        self.submissions.get(self.sent).map_or(self.next_sequence, |next| next.first)
    }

    /// Length of the next submission to send.
    pub(crate) fn due_bytes(&self) -> usize {
        self.submissions.get(self.sent).map_or(0, |submission| submission.commands.len())
    }

    /// Arrival of the oldest commands that wait to be sent.
    pub(crate) fn due_since(&self) -> Option<Nanos> {
        self.submissions.get(self.sent).map(|submission| submission.submitted_at)
    }

    /// Appends the groups that are [due](LocalSession::is_due) to `out`, of about `bytes_max` at
    /// most. [`LocalSession::on_sent`] must follow once they were sent.
    #[inline]
    pub(crate) fn take_due(&self, out: &mut BytesMut, bytes_max: usize) -> Taken {
        if !self.open {
            self.put_open_command(out);
            return Taken { submissions: 0, commands: 1 };
        }
        if self.delivery == Delivery::ProbeDue {
            self.header(self.sent_end(), 0, 0).encode(out);
            return Taken::default();
        }

        if self.sent + 1 == self.sendable() {
            let next = &self.submissions[self.sent];
            let header = self.header(next.first, next.count, next.commands.len());
            arena::reserve(out, GROUP_HEADER_BYTES + next.commands.len());
            GroupHeader { is_one_request: next.count > 1, ..header }.encode(out);
            out.extend_from_slice(&next.commands);
            return Taken { submissions: 1, commands: next.count };
        }

        let mut end = self.sent;
        let mut length = 0;
        for submission in self.submissions.range(self.sent..self.sendable()) {
            length += submission.commands.len();
            if end > self.sent && length > bytes_max {
                break;
            }
            end += 1;
        }

        let mut taken = Taken::default();
        while self.sent + taken.submissions < end {
            let group = self.put_group(self.sent + taken.submissions, end, out);
            taken.submissions += group.submissions;
            taken.commands += group.commands;
        }
        taken
    }

    /// Appends a group that begins with submission `start`, and ends before `end` at the latest.
    /// Single commands share a group. Several commands of one caller need a group of their own,
    /// which marks them as one request.
    fn put_group(&self, start: usize, end: usize, out: &mut BytesMut) -> Taken {
        let singles = self.submissions.range(start..end).take_while(|next| next.count == 1).count();
        let members = self.submissions.range(start..start + singles.max(1));
        let commands = members.clone().map(|member| member.count).sum();
        let length = members.clone().map(|member| member.commands.len()).sum();

        arena::reserve(out, GROUP_HEADER_BYTES + length);
        let header = self.header(self.submissions[start].first, commands, length);
        GroupHeader { is_one_request: singles == 0, ..header }.encode(out);
        members.for_each(|member| out.extend_from_slice(&member.commands));
        Taken { submissions: singles.max(1), commands }
    }

    /// The next submission as a whole batch with this time stamp, if that needs no copy.
    /// [`LocalSession::on_sent`] must follow once it was sent.
    pub(crate) fn take_in_place(&mut self, stamp_ms: u64) -> Option<(Bytes, Taken)> {
        if !self.open || self.delivery != Delivery::Trusted || !self.is_due() {
            return None;
        }

        let next = Some(&self.submissions[self.sent]).filter(|next| next.commands.is_large())?;
        let header = self.header(next.first, next.count, next.commands.len());
        let batch = self.submissions[self.sent].commands.prepend_headers(|| {
            let mut headers = BytesMut::from(&stamp_ms.to_le_bytes()[..]);
            GroupHeader { is_one_request: header.count > 1, ..header }.encode(&mut headers);
            headers
        })?;
        Some((batch, Taken { submissions: 1, commands: header.count }))
    }

    fn header(&self, first_sequence: u64, count: u32, length: usize) -> GroupHeader {
        GroupHeader {
            session: self.id,
            first_sequence,
            acknowledged_below: self.submissions[0].first,
            count,
            length: length as u32,
            is_one_request: false,
        }
    }

    fn put_open_command(&self, out: &mut BytesMut) {
        let Self { id: session, owner, idle_ms, .. } = *self;
        out.extend_from_slice(&SessionCommand::Open { session, owner, idle_ms }.to_group());
    }

    /// The groups from [`LocalSession::take_due`] were sent.
    pub(crate) fn on_sent(&mut self, taken: Taken, now: Nanos) {
        if !self.open {
            self.open_sent = true;
            self.progressed_at = now;
        } else if self.delivery == Delivery::ProbeDue {
            self.delivery = Delivery::ProbeSent;
        }
        self.sent += taken.submissions;
        self.sent_below = self.sent_below.max(self.sent_end());
    }

    /// The way to the leader has changed: commands that were sent may be lost.
    pub(crate) fn on_new_route(&mut self, now: Nanos) {
        self.probe_timeout = RetryTimeout::new(PROBE_AFTER);
        self.probe(now);
    }

    fn probe(&mut self, now: Nanos) {
        self.open_sent = false;
        self.progressed_at = now;
        self.delivery = if self.sent > 0 { Delivery::ProbeDue } else { Delivery::Trusted };
    }

    /// Sends all commands in flight again. The session table skips those that were applied.
    pub(crate) fn resend(&mut self, now: Nanos) {
        self.sent = 0;
        self.probe(now);
    }

    pub(crate) fn on_opened(&mut self) {
        self.open = true;
    }

    /// A group of this session was rejected, since an earlier one is missing. That may be old news:
    /// only the probe comes behind everything that was sent.
    pub(crate) fn on_gap(&mut self, group: &GroupHeader, now: Nanos) {
        let is_probe = group.count == 0 && group.first_sequence == self.sent_end();
        match self.delivery {
            Delivery::Trusted => self.probe(now),
            Delivery::ProbeDue | Delivery::ProbeSent if is_probe => self.resend(now),
            Delivery::ProbeDue | Delivery::ProbeSent => {}
        }
    }

    /// Commands of this session were deferred, because the replies before them were long. If all
    /// were sent again, most would be deferred again.
    pub(crate) fn on_deferred(&mut self, now: Nanos) {
        self.sent_max = 1;
        if self.delivery == Delivery::Trusted {
            self.probe(now);
        }
    }

    /// The session table no longer has this session. Returns the number of failed requests.
    pub(crate) fn on_closed(&mut self) -> u64 {
        tracing::warn!("the session of this replica was closed; opening another");
        self.reopen()
    }

    /// Fails all commands in flight and opens a new session, which closes this one (rule S5).
    /// Returns the number of failed requests.
    fn reopen(&mut self) -> u64 {
        let failed = self.abandon(&Reason::SessionClosed);
        let callers = std::mem::take(&mut self.callers);
        let next = Self::new(next_id(self.id), self.owner, self.request_timeout);
        *self = Self { callers, idle_ms: self.idle_ms, ..next };
        failed
    }

    /// Fails all commands in flight, which are not sent again. Returns the number of failed
    /// requests.
    pub(crate) fn abandon(&mut self, reason: &Reason) -> u64 {
        let mut failed = 0;
        for submission in self.submissions.drain(..) {
            let Some(reply) = submission.reply else { continue };
            let was_sent = submission.first < self.sent_below;
            let failure = if was_sent { Failure::Unknown } else { Failure::Rejected };
            self.callers.fail(reply, failure(reason.clone()));
            failed += 1;
        }
        failed
    }

    /// The `count` commands from sequence number `first` were applied, with these replies. Calls
    /// `record` with the latency of each submission in microseconds.
    pub(crate) fn on_applied(
        &mut self,
        first: u64,
        count: u32,
        replies: &ReplyPayload,
        now: Nanos,
        mut record: impl FnMut(u64),
    ) {
        let end = first + u64::from(count);
        let mut rest = &replies[..];
        let mut sequence = first;

        while self.submissions.front().is_some_and(|oldest| oldest.end() <= end) {
            let Some(submission) = self.submissions.pop_front() else { break };
            debug_assert!(submission.first >= sequence, "groups contain whole submissions");

            // Replies to submissions that the client has received already.
            while sequence < submission.first && take_item(&mut rest).is_some() {
                sequence += 1;
            }
            let start = rest;
            let mut taken = 0;
            while taken < submission.count && take_item(&mut rest).is_some() {
                taken += 1;
            }
            sequence += u64::from(taken);

            self.on_completed(&submission, now);
            record(now.since(submission.submitted_at).0 / 1_000);
            if let Some(reply) = submission.reply {
                let own = &start[..start.len() - rest.len()];
                self.callers.reply(reply, replies, own);
            }
        }
    }

    /// `submission` has left the front of the queue.
    #[inline]
    fn on_completed(&mut self, submission: &Submission, now: Nanos) {
        self.sent = self.sent.saturating_sub(1);
        self.sent_max = self.sent_max.saturating_add(1);
        if self.sent == 0 {
            self.delivery = Delivery::Trusted;
        }
        self.bytes -= submission.window_bytes();
        self.window.on_completed(submission.window_bytes(), now);
        self.probe_timeout.on_reply(now.since(submission.submitted_at));
        self.progressed_at = now;
    }

    /// The session table was restored from a checkpoint: replies to commands that it covers.
    /// Returns false if this session was open and is not in the table:
    /// [`LocalSession::on_closed`] must follow.
    pub(crate) fn on_restored(&mut self, table: &SessionTable, now: Nanos) -> bool {
        let Some(next) = table.next_sequence(self.id) else { return !self.open };
        self.open = true;

        while self.submissions.front().is_some_and(|oldest| oldest.end() <= next) {
            let Some(submission) = self.submissions.pop_front() else { break };
            self.on_completed(&submission, now);
            let replies = table.outcomes(self.id, submission.first, submission.count);
            let Some(reply) = submission.reply else { continue };
            match replies.map(ReplyPayload::from) {
                Some(replies) => self.callers.reply(reply, &replies, &replies),
                None => self.callers.fail(reply, Failure::Unknown(Reason::ReplyDropped)),
            }
        }
        // The checkpoint may cover the answer to a probe, too.
        self.probe(now);
        true
    }

    /// Fails requests after their timeout, and probes for commands that seem lost. Returns the
    /// number of failed requests.
    pub(crate) fn on_time(&mut self, now: Nanos) -> u64 {
        let waiting = !self.submissions.is_empty() || !self.open;
        if waiting && now.since(self.progressed_at) >= self.probe_timeout.get() {
            self.probe_timeout.back_off();
            self.probe(now);
        }

        let mut failed = 0;
        for submission in &mut self.submissions {
            if now.since(submission.submitted_at) < self.request_timeout {
                break;
            }
            if let Some(reply) = submission.reply.take() {
                failed += 1;
                self.callers.fail(reply, Failure::Unknown(Reason::TimedOut));
            }
        }

        // Rule S4. The window cannot know the length of replies when it admits commands, so those
        // that were deferred can be minutes of work.
        let has_deferred = self.sent_max < self.submissions.len();
        if has_deferred && self.submissions.back().is_some_and(|newest| newest.reply.is_none()) {
            tracing::warn!(commands = self.in_flight(), "abandoning commands that have timed out");
            failed += self.reopen();
        }
        failed
    }

    /// Fails all requests: this replica will apply no further commands.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        for submission in &mut self.submissions {
            if let Some(reply) = submission.reply.take() {
                self.callers.fail(reply, Failure::Unknown(reason.clone()));
            }
        }
    }
}

/// The session ID after `id`; never 0.
fn next_id(id: u64) -> u64 {
    id.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(0x9e37_79b9) | 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::batch::CONTROL_SESSION;
    use quorate_consensus::batch::{put_item, take_group};
    use tokio::sync::oneshot;

    fn items(texts: &[&str]) -> Bytes {
        let mut out = BytesMut::new();
        for text in texts {
            put_item(&mut out, text.as_bytes());
        }
        out.freeze()
    }

    fn open_session() -> LocalSession {
        let mut session = LocalSession::new(9, 1, Nanos::from_millis(100));
        session.on_opened();
        session
    }

    fn taken(submissions: usize, commands: u32) -> Taken {
        Taken { submissions, commands }
    }

    #[test]
    fn each_submission_gets_its_own_replies() {
        let mut session = open_session();
        let (first, mut first_reply) = oneshot::channel();
        let (second, mut second_reply) = oneshot::channel();
        session.submit(2, items(&["a", "b"]).into(), first, Nanos(0), Nanos(0));
        session.submit(1, items(&["c"]).into(), second, Nanos(0), Nanos(0));

        let mut out = BytesMut::new();
        assert_eq!(session.take_due(&mut out, 1 << 20), taken(2, 3));
        session.on_sent(taken(2, 3), Nanos(0));
        assert!(!session.is_due());
        let mut groups = &out[..];
        for expected in [(1, 2, true), (3, 1, false)] {
            let header = take_group(&mut groups).unwrap().header;
            assert_eq!((header.first_sequence, header.count, header.is_one_request), expected);
        }

        session.on_applied(1, 2, &items(&["A", "B"]).into(), Nanos(0), |_| {});
        session.on_applied(3, 1, &items(&["C"]).into(), Nanos(0), |_| {});
        assert_eq!(first_reply.try_recv().unwrap().unwrap(), items(&["A", "B"]));
        assert_eq!(second_reply.try_recv().unwrap().unwrap(), items(&["C"]));
        assert_eq!(session.in_flight(), 0);
    }

    #[test]
    fn large_submission_becomes_a_batch_in_its_own_buffer() {
        let mut session = open_session();
        let command = vec![7; Commands::LARGE_BYTES];
        let commands = Commands::encode(command.len() + 5, |out| put_item(out, &command));
        let end = commands.as_ptr_range().end;
        session.submit(1, commands, oneshot::channel().0, Nanos(0), Nanos(0));

        let mut copied = BytesMut::from(&700u64.to_le_bytes()[..]);
        assert_eq!(session.take_due(&mut copied, 1), taken(1, 1));
        let (batch, in_place) = session.take_in_place(700).unwrap();
        assert!(batch == copied && in_place == taken(1, 1));
        assert_eq!(batch.as_ptr_range().end, end);

        // A proposed value never changes.
        session.on_sent(in_place, Nanos(0));
        session.resend(Nanos(0));
        assert!(session.take_in_place(800).is_none() && batch == copied);
        drop(batch);
        assert_eq!(session.take_in_place(800).unwrap().0[..8], 800u64.to_le_bytes());
    }

    // Rule S3.
    #[test]
    fn lost_commands_are_resent_in_order() {
        let mut session = open_session();
        for text in ["a", "b", "c"] {
            let (reply, _) = oneshot::channel();
            session.submit(1, items(&[text]).into(), reply, Nanos(0), Nanos(0));
        }
        let mut out = BytesMut::new();
        assert_eq!(session.take_due(&mut out, 1), taken(1, 1), "at least one, whatever the limit");
        session.on_sent(taken(1, 1), Nanos(0));
        session.on_applied(1, 1, &items(&["A"]).into(), Nanos(0), |_| {});

        session.resend(Nanos(0));
        let mut again = BytesMut::new();
        assert_eq!(session.take_due(&mut again, 1 << 20), taken(2, 2));
        let group = take_group(&mut &again[..]).unwrap();
        assert_eq!((group.header.first_sequence, group.commands), (2, &items(&["b", "c"])[..]));
    }

    /// Sends what is due. Returns the header of its first group.
    fn send(session: &mut LocalSession) -> Option<GroupHeader> {
        let mut out = BytesMut::new();
        if session.is_due() {
            let taken = session.take_due(&mut out, 1 << 20);
            session.on_sent(taken, Nanos(0));
        }
        Some(take_group(&mut &out[..])?.header)
    }

    // Rule S3.
    #[test]
    fn only_a_rejected_probe_causes_a_resend() {
        let mut session = open_session();
        session.submit(1, items(&["a"]).into(), oneshot::channel().0, Nanos(0), Nanos(0));
        let command = send(&mut session).unwrap();

        let mut probes = Vec::new();
        for ms in (0..60_000).step_by(20) {
            session.on_time(Nanos::from_millis(ms));
            probes.extend(send(&mut session));
        }
        assert!(probes.len() < 15 && probes.iter().all(|probe| probe.count == 0), "{probes:?}");

        session.on_gap(&command, Nanos(0));
        assert_eq!(send(&mut session), None, "a gap from before the probe");
        session.on_gap(&probes[0], Nanos(0));
        assert_eq!(send(&mut session), Some(command));
        session.on_gap(&probes[1], Nanos(0));
        assert_eq!(send(&mut session), Some(probes[0]), "a late probe does not repeat the resend");
    }

    // Rules S4, S6.
    #[test]
    fn a_timed_out_command_stays_in_flight() {
        let mut session = open_session();
        let (reply, mut receiver) = oneshot::channel();
        session.submit(1, items(&["a"]).into(), reply, Nanos(0), Nanos(0));
        session.on_sent(taken(1, 1), Nanos(0));

        assert_eq!(session.on_time(Nanos::from_millis(101)), 1);
        assert_eq!(receiver.try_recv().unwrap(), Err(Failure::Unknown(Reason::TimedOut)));
        assert_eq!(session.in_flight(), 1);
    }

    // Rule S4.
    #[test]
    fn deferred_commands_are_abandoned_when_nobody_waits_for_them() {
        let mut session = open_session();
        for at in [0, 50].map(Nanos::from_millis) {
            session.submit(1, items(&["a"]).into(), oneshot::channel().0, at, at);
        }
        send(&mut session);
        session.on_deferred(Nanos(0));

        session.on_time(Nanos::from_millis(101));
        assert_eq!((session.id(), session.in_flight()), (9, 2));
        session.on_time(Nanos::from_millis(151));
        assert!(session.id() != 9 && session.in_flight() == 0);
        assert_eq!(send(&mut session).unwrap().session, CONTROL_SESSION);
    }
}
