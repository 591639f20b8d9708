//! The session of this replica's own clients.
//!
//! It numbers their commands, sends them to the current leader, resends what may be lost, and
//! replies when this replica applies them.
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
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::{
    CONTROL_SESSION, GROUP_HEADER_BYTES, GroupHeader, SessionCommand, take_item,
};
use quorate_consensus::session::SessionTable;
use std::collections::VecDeque;

/// Maximum number of commands in flight. Bounds the replies that every replica keeps for the
/// session.
const COMMANDS_MAX: u64 = 1 << 15;
/// Maximum number of payload bytes in flight.
const BYTES_MAX: usize = 32 << 20;
/// Time without progress after which all commands in flight are sent again. Duplicates cost
/// bandwidth only.
const RESEND_AFTER: Nanos = Nanos::from_millis(1_000);
/// Minimum time between two resends that gaps trigger.
const GAP_RESEND_INTERVAL: Nanos = Nanos::from_millis(20);
/// Size of the item that opens a session.
const OPEN_ITEM_BYTES: usize = 12;

/// Commands of one client request.
#[derive(Debug)]
struct Submission {
    /// Sequence number of the first command.
    first: u64,
    count: u32,
    commands: Commands,
    /// `None` after a timeout. The commands remain in flight, or the session would have a gap.
    reply: Option<ReplySender>,
    submitted_at: Nanos,
}

impl Submission {
    /// Sequence number after the last command.
    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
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
    open: bool,
    /// Whether the command that opens the session was sent to the current leader.
    open_sent: bool,
    next_sequence: u64,
    submissions: VecDeque<Submission>,
    /// Payload bytes of `submissions`.
    bytes: usize,
    /// Number of submissions, from the front, that were sent to the current leader.
    sent: usize,
    progressed_at: Nanos,
    resent_at: Nanos,
    request_timeout: Nanos,
}

impl LocalSession {
    pub(crate) fn new(id: u64, owner: u16, request_timeout: Nanos) -> Self {
        Self {
            id,
            owner,
            open: false,
            open_sent: false,
            next_sequence: 1,
            submissions: VecDeque::new(),
            bytes: 0,
            sent: 0,
            progressed_at: Nanos(0),
            resent_at: Nanos(0),
            request_timeout,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Whether another submission fits.
    pub(crate) fn has_room(&self) -> bool {
        self.open && self.bytes < BYTES_MAX && self.in_flight() < COMMANDS_MAX
    }

    /// Number of commands in flight.
    pub(crate) fn in_flight(&self) -> u64 {
        self.submissions.front().map_or(0, |oldest| self.next_sequence - oldest.first)
    }

    /// Assigns sequence numbers to commands.
    pub(crate) fn submit(
        &mut self,
        count: u32,
        commands: Commands,
        reply: ReplySender,
        now: Nanos,
    ) {
        if self.submissions.is_empty() {
            self.progressed_at = now;
        }
        let first = self.next_sequence;
        self.next_sequence += u64::from(count);
        self.bytes += commands.len();
        let reply = Some(reply);
        self.submissions.push_back(Submission { first, count, commands, reply, submitted_at: now });
    }

    /// Whether commands wait to be sent to the leader.
    pub(crate) fn is_due(&self) -> bool {
        self.sent < self.submissions.len() || (!self.open && !self.open_sent)
    }

    /// Arrival of the oldest commands that wait to be sent.
    pub(crate) fn due_since(&self) -> Option<Nanos> {
        self.submissions.get(self.sent).map(|submission| submission.submitted_at)
    }

    /// Appends the next group to `out`, of about `bytes_max` at most. [`LocalSession::on_sent`]
    /// must follow once it was sent.
    pub(crate) fn take_due(&self, out: &mut BytesMut, bytes_max: usize) -> Taken {
        if !self.open {
            self.put_open_command(out);
            return Taken { submissions: 0, commands: 1 };
        }

        let mut taken = Taken::default();
        let mut length = 0;
        for submission in self.submissions.range(self.sent..) {
            let larger = length + submission.commands.len();
            if taken.submissions > 0 && larger > bytes_max {
                break;
            }
            length = larger;
            taken.commands += submission.count;
            taken.submissions += 1;
        }
        if taken.submissions == 0 {
            return taken;
        }

        arena::reserve(out, GROUP_HEADER_BYTES + length);
        let header = self.next_header();
        GroupHeader { count: taken.commands, length: length as u32, ..header }.encode(out);
        for submission in self.submissions.range(self.sent..self.sent + taken.submissions) {
            out.put_slice(&submission.commands);
        }
        taken
    }

    /// The next submission as a whole batch with this time stamp, if that needs no copy.
    /// [`LocalSession::on_sent`] must follow once it was sent.
    pub(crate) fn take_in_place(&mut self, stamp_ms: u64) -> Option<(Bytes, Taken)> {
        if !self.open || self.sent == self.submissions.len() {
            return None;
        }

        let header = self.next_header();
        let batch = self.submissions[self.sent].commands.prepend_headers(|| {
            let mut headers = BytesMut::from(&stamp_ms.to_le_bytes()[..]);
            header.encode(&mut headers);
            headers
        })?;
        Some((batch, Taken { submissions: 1, commands: header.count }))
    }

    /// The header of a group that contains only the next submission to send.
    fn next_header(&self) -> GroupHeader {
        let next = &self.submissions[self.sent];
        GroupHeader {
            session: self.id,
            first_sequence: next.first,
            acknowledged_below: self.submissions[0].first,
            count: next.count,
            length: next.commands.len() as u32,
        }
    }

    fn put_open_command(&self, out: &mut BytesMut) {
        let start = out.len();
        let header = GroupHeader {
            session: CONTROL_SESSION,
            first_sequence: 0,
            acknowledged_below: 0,
            count: 1,
            length: OPEN_ITEM_BYTES as u32,
        };
        header.encode(out);
        SessionCommand::Open { session: self.id, owner: self.owner, idle_ms: 0 }.encode(out);
        debug_assert_eq!(out.len() - start, GROUP_HEADER_BYTES + OPEN_ITEM_BYTES);
    }

    /// The group from [`LocalSession::take_due`] was sent.
    pub(crate) fn on_sent(&mut self, taken: Taken, now: Nanos) {
        if self.open {
            self.sent += taken.submissions;
        } else {
            self.open_sent = true;
            self.progressed_at = now;
        }
    }

    /// Sends all commands in flight again: the receiver may have lost them. The session table skips
    /// those that were applied.
    pub(crate) fn resend(&mut self, now: Nanos) {
        self.sent = 0;
        self.open_sent = false;
        self.progressed_at = now;
        self.resent_at = now;
    }

    pub(crate) fn on_opened(&mut self) {
        self.open = true;
    }

    /// A group of this session was rejected, since an earlier one is missing.
    pub(crate) fn on_gap(&mut self, now: Nanos) {
        if now.since(self.resent_at) >= GAP_RESEND_INTERVAL {
            self.resend(now);
        }
    }

    /// The session was closed: fails all commands in flight and opens a new session. Returns the
    /// number of failed requests.
    pub(crate) fn reopen(&mut self) -> u64 {
        let mut failed = 0;
        for (index, submission) in self.submissions.drain(..).enumerate() {
            let Some(reply) = submission.reply else { continue };
            let was_sent = index < self.sent;
            let failure = if was_sent { Failure::Unknown } else { Failure::Rejected };
            let _ = reply.send(Err(failure(Reason::SessionClosed)));
            failed += 1;
        }

        *self = Self::new(next_id(self.id), self.owner, self.request_timeout);
        tracing::warn!(failed, "the session of this replica was closed; opening another");
        failed
    }

    /// The `count` commands from sequence number `first` were applied, with one reply each. Calls
    /// `record` with the latency of each submission in microseconds.
    pub(crate) fn on_applied(
        &mut self,
        first: u64,
        count: u32,
        replies: &Bytes,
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

            self.sent = self.sent.saturating_sub(1);
            self.bytes -= submission.commands.len();
            self.progressed_at = now;
            record(now.since(submission.submitted_at).0 / 1_000);
            if let Some(reply) = submission.reply {
                let own = &start[..start.len() - rest.len()];
                let _ = reply.send(Ok(replies.slice_ref(own)));
            }
        }
    }

    /// The session table was restored from a checkpoint: replies to commands that it covers, and
    /// sends the others again. Returns false if this session was open and is not in the table:
    /// [`LocalSession::reopen`] must follow.
    pub(crate) fn on_restored(&mut self, table: &SessionTable, now: Nanos) -> bool {
        let Some(next) = table.next_sequence(self.id) else { return !self.open };
        self.open = true;

        while self.submissions.front().is_some_and(|oldest| oldest.end() <= next) {
            let Some(submission) = self.submissions.pop_front() else { break };
            self.bytes -= submission.commands.len();
            let replies = table.outcomes(self.id, submission.first, submission.count);
            if let Some(reply) = submission.reply {
                // The table keeps replies that are not acknowledged, so this should not fail.
                let _ = reply.send(replies.ok_or(Failure::Unknown(Reason::SessionClosed)));
            }
        }
        self.resend(now);
        true
    }

    /// Fails requests after their timeout, and resends commands that seem lost. Returns the number
    /// of failed requests.
    pub(crate) fn on_time(&mut self, now: Nanos) -> u64 {
        let waiting = !self.submissions.is_empty() || !self.open;
        if waiting && now.since(self.progressed_at) >= RESEND_AFTER {
            self.resend(now);
        }

        let mut failed = 0;
        for submission in &mut self.submissions {
            if now.since(submission.submitted_at) < self.request_timeout {
                break;
            }
            if let Some(reply) = submission.reply.take() {
                failed += 1;
                let _ = reply.send(Err(Failure::Unknown(Reason::TimedOut)));
            }
        }
        failed
    }

    /// Fails all requests: this replica will apply no further commands.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        for submission in &mut self.submissions {
            if let Some(reply) = submission.reply.take() {
                let _ = reply.send(Err(Failure::Unknown(reason.clone())));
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
        session.submit(2, items(&["a", "b"]).into(), first, Nanos(0));
        session.submit(1, items(&["c"]).into(), second, Nanos(0));

        let mut out = BytesMut::new();
        assert_eq!(session.take_due(&mut out, 1 << 20), taken(2, 3));
        session.on_sent(taken(2, 3), Nanos(0));
        assert!(!session.is_due());
        let group = take_group(&mut out.freeze()).unwrap();
        assert_eq!((group.header.first_sequence, group.header.count), (1, 3));

        session.on_applied(1, 3, &items(&["A", "B", "C"]), Nanos(0), |_| {});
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
        session.submit(1, commands, oneshot::channel().0, Nanos(0));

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
            session.submit(1, items(&[text]).into(), reply, Nanos(0));
        }
        let mut out = BytesMut::new();
        assert_eq!(session.take_due(&mut out, 1), taken(1, 1), "at least one, whatever the limit");
        session.on_sent(taken(1, 1), Nanos(0));
        session.on_applied(1, 1, &items(&["A"]), Nanos(0), |_| {});

        session.resend(Nanos(0));
        let mut again = BytesMut::new();
        assert_eq!(session.take_due(&mut again, 1 << 20), taken(2, 2));
        let group = take_group(&mut again.freeze()).unwrap();
        assert_eq!((group.header.first_sequence, group.commands), (2, items(&["b", "c"])));
    }

    // Rules S4, S6.
    #[test]
    fn a_timed_out_command_stays_in_flight() {
        let mut session = open_session();
        let (reply, mut receiver) = oneshot::channel();
        session.submit(1, items(&["a"]).into(), reply, Nanos(0));
        session.on_sent(taken(1, 1), Nanos(0));

        assert_eq!(session.on_time(Nanos::from_millis(101)), 1);
        assert_eq!(receiver.try_recv().unwrap(), Err(Failure::Unknown(Reason::TimedOut)));
        assert_eq!(session.in_flight(), 1);

        assert_eq!(session.on_time(Nanos::from_millis(1_001)), 0);
        assert!(session.is_due(), "resent after one second");
    }
}
