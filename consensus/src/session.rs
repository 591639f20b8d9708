//! The replicated table of client sessions, which makes sure that each command is applied exactly
//! once.
//!
//! A session's commands have consecutive sequence numbers, and are applied in that order. Retrying
//! a command that was already applied returns the original reply. A command that arrives after a
//! gap is rejected and has no effect. Only chosen batches change the table, so it is the same on
//! all replicas.
//!
//! # Why a replica's clients share one session
//!
//! The usual way to deduplicate retries is a table with each client's last request. Instead, each
//! replica opens one session when it starts, and numbers all of its clients' commands in that
//! session. The table then has one row per replica rather than one per client, and the check costs
//! one comparison per group (a run of consecutive commands from one session).
//!
//! If a group is lost, the next group shows a gap in the sequence numbers. The sender then resends
//! everything from its first unanswered command. A command's original outcome is kept until the
//! session acknowledges it. The same acknowledgement is used to abandon a command that has timed
//! out: the table skips its number, so it leaves no gap and no late copy can take effect.
//!
//! The cost is that a restarted replica closes its old session, so the outcome of commands that
//! were in flight is unknown. Clients in other processes have their own sessions
//! (`quorate/src/remote`).
//!
//! # Why a session ID is used only once
//!
//! Replicas retry the commands that they forward, so the command that opens a session may be
//! applied again after the session was closed. If that reopened the session, an old group could
//! take effect twice. The table therefore remembers the IDs of the last `CLOSED_MAX` closed
//! sessions (rule S10). Deriving the ID from the slot that opens the session would make this list
//! unnecessary, but would delay each client's first command.

mod clock;
mod image;
mod limits;
mod named;
mod order;

pub use limits::{CLIENT_SESSIONS_MAX, CLOSED_MAX, SESSIONS_MAX, TABLE_BYTES_MAX};
pub use named::{
    Ended, NAME_BYTES_MAX, NAMED_SESSIONS_MAX, OpenSession, SessionChange, SessionInfo, TTL_MIN,
};

use crate::batch::{GroupHeader, SessionCommand, put_item, take_item};
use crate::{ReplyPayload, Slot, Value, ensures, old, requires};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use bytes::{Bytes, BytesMut};
use named::{Named, Names};
use order::Orders;

/// The idle limit for a session that is tied to a leadership. Only the next leader's barrier closes
/// such a session.
pub const EPOCH_IDLE_MS: u64 = u64::MAX;
/// The highest sequence number to which a session can skip.
const SEQUENCE_MAX: u64 = 1 << 62;
/// The overhead that we count for a group's replies, in addition to their length.
const OUTCOMES_OVERHEAD_BYTES: usize = 128;

/// What to do with a group of commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Apply the commands, but skip the first `known`, which were already applied.
    Apply {
        /// Number of applied commands at the start of the group.
        known: u32,
    },
    /// All commands were applied before.
    Duplicate,
    /// The group is rejected because an earlier command is missing. None of its commands was ever
    /// applied.
    Gap {
        /// The next sequence number of the session.
        expected: u64,
    },
    /// The group is rejected because the session does not exist or was closed. An earlier attempt
    /// of the same commands may have been applied.
    NoSession,
}

/// The replies to consecutive commands.
#[derive(Clone, Debug)]
struct Outcomes {
    /// The sequence number of the first command.
    first: u64,
    count: u32,
    /// Length-prefixed replies, one for each command that was executed.
    replies: ReplyPayload,
}

#[derive(Clone, Debug)]
struct Session {
    owner: u16,
    /// 0 for a closed session.
    next_sequence: u64,
    last_used: Slot,
    last_used_ms: u64,
    /// 0 for a session that does not expire.
    idle_ms: u64,
    outcomes: VecDeque<Outcomes>,
    /// The sum of [`Outcomes::bytes`].
    bytes: usize,
    /// The slot of the session's last group, and the value of `bytes` at its first group in that
    /// slot. This is meaningless in later slots, so checkpoints leave it out.
    backlog: (Slot, usize),
    /// Whether it is in [`Orders::silent`].
    is_silent: bool,
    /// Only while the session is open.
    named: Option<Box<Named>>,
    /// Why a named session was closed.
    ended: Option<Ended>,
}

/// All of the cluster's sessions.
#[derive(Clone, Debug, Default)]
pub struct SessionTable {
    /// Open sessions, and recently closed ones.
    sessions: BTreeMap<u64, Session>,
    /// Closed sessions, by the slot of their last use.
    closed: BTreeSet<(Slot, u64)>,
    /// Replicated time.
    now_ms: u64,
    /// The time of the next expiry; 0 for never.
    expires_ms: u64,
    /// The sum of [`Session::bytes`].
    bytes: usize,
    /// Whether the rules of [`PROTOCOL_SESSIONS`](crate::PROTOCOL_SESSIONS) apply.
    is_extended: bool,
    /// Whether the commands of remote clients are deferred in the slot being applied.
    is_full: bool,
    /// The protocol version that is active in the slot being applied.
    protocol: u16,
    names: Names,
    orders: Orders,
}

impl SessionTable {
    /// An empty table.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Switches to the rules of [`PROTOCOL_SESSIONS`](crate::PROTOCOL_SESSIONS) for good (rule V9).
    #[inline]
    pub fn extend(&mut self) {
        self.is_extended = true;
    }

    /// Sets the protocol version whose rules apply. Checkpoints leave it out.
    pub fn set_protocol(&mut self, protocol: u16) {
        self.protocol = protocol;
    }

    /// Whether [`SessionTable::extend`] has been called.
    #[inline]
    #[must_use]
    pub fn is_extended(&self) -> bool {
        self.is_extended
    }

    /// Number of open sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len() - self.closed.len()
    }

    /// Whether no session is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the table with only the given sessions, leaving out any that are not open.
    /// It is as full as this table, so it admits and defers the same groups.
    #[must_use]
    pub fn only(&self, numbers: impl IntoIterator<Item = u64>) -> Self {
        let Self { bytes, is_extended, protocol, .. } = *self;
        let mut table = Self { bytes, is_extended, protocol, ..Self::restored(self.times()) };
        for number in numbers {
            if let Some(session) = self.get(number).filter(|_| table.get(number).is_none()) {
                table.insert(number, session.clone());
            }
        }
        table
    }

    fn get(&self, number: u64) -> Option<&Session> {
        self.sessions.get(&number).filter(|session| session.is_open())
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut Session> {
        self.sessions.get_mut(&number).filter(|session| session.is_open())
    }

    /// Closes a session permanently. Its replies are dropped, so its ID must never be used again
    /// (rule S10). `why` only matters for a named session.
    fn close(&mut self, number: u64, why: Ended) {
        let Some(session) = self.sessions.get_mut(&number).filter(|it| it.is_open()) else {
            return;
        };
        self.orders.remove(number, session);
        session.next_sequence = 0;
        let last_used = session.last_used;
        self.bytes -= session.drop_below(u64::MAX);
        if let Some(named) = session.named.take() {
            session.ended = Some(why);
            let is_held = named.is_held;
            self.names.on_ended(number, *named, why);
            // No client knows its number.
            if is_held {
                return drop(self.sessions.remove(&number));
            }
        }
        self.closed.insert((last_used, number));
        if self.closed.len() > CLOSED_MAX
            && let Some((_, forgotten)) = self.closed.pop_first()
        {
            self.sessions.remove(&forgotten);
        }
    }

    /// Closes the replicas' sessions that `ends` selects.
    fn close_of_replicas(&mut self, ends: impl Fn(&Session) -> bool, why: Ended) {
        let ending = self.orders.replicas.iter().copied().filter(|it| ends(&self.sessions[it]));
        alloc::vec::Vec::from_iter(ending).into_iter().for_each(|number| self.close(number, why));
    }

    /// Closes the sessions that were tied to earlier leaderships (rule S11), and gives named
    /// sessions time to reconnect (rule S21). Call this when a no-op is chosen, since only a new
    /// leader proposes one.
    pub fn end_epoch(&mut self) {
        self.close_of_replicas(|session| session.idle_ms == EPOCH_IDLE_MS, Ended::Closed);
        // We don't know when the last leader was lost, so no session counts as overdue.
        self.on_outage(0);
    }

    /// The size of the replies in the table.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The next sequence number of `session`. None if it is not open.
    #[must_use]
    pub fn next_sequence(&self, session: u64) -> Option<u64> {
        self.get(session).map(|session| session.next_sequence)
    }

    /// Closes the sessions that have expired by the replicated time `now_ms`, and returns how many
    /// there were. Call it with each batch's timestamp before applying the batch, so that all
    /// replicas close the same sessions at the same slot.
    pub fn advance(&mut self, now_ms: u64) -> usize {
        let before = old!(self.now_ms);
        self.advance_names(now_ms.saturating_sub(self.now_ms));
        self.now_ms = self.now_ms.max(now_ms);
        ensures!(
            checked,
            T2,
            before.is_none_or(|before| before <= self.now_ms),
            "replicated time moves forward only"
        );

        if self.expires_ms == 0 || self.now_ms < self.expires_ms {
            return 0;
        }
        let mut closed = 0;
        self.expires_ms = loop {
            let expires_ms = |number| self.sessions[&number].expires_ms().unwrap_or(0);
            match self.orders.expiring.first(expires_ms) {
                Some((at, number)) if at <= self.now_ms => self.close(number, Ended::Expired),
                first => break first.map_or(0, |(at, _)| at),
            }
            closed += 1;
        };
        closed
    }

    /// Executes a command of the control session.
    pub fn control(&mut self, slot: Slot, command: SessionCommand) {
        match command {
            SessionCommand::Open { session, owner, idle_ms } => {
                self.open(slot, session, owner, idle_ms);
            }
            SessionCommand::Close { session } => {
                if self.get(session).is_some_and(Session::has_client) {
                    self.close(session, Ended::Closed);
                }
            }
            SessionCommand::Renew { session, acknowledged_below } => {
                if self.is_extended {
                    self.renew(slot, session, acknowledged_below);
                }
            }
        }
    }

    fn renew(&mut self, slot: Slot, number: u64, acknowledged_below: u64) {
        let Some(next_sequence) = self.next_sequence(number) else { return };
        // A probe has the same effect, if it abandons no command.
        let acknowledged_below = acknowledged_below.min(next_sequence);
        self.admit(slot, &GroupHeader { acknowledged_below, ..GroupHeader::new(number, 0, 0, 0) });
    }

    fn open(&mut self, slot: Slot, number: u64, owner: u16, idle_ms: u64) {
        if number == 0 {
            return;
        }
        if let Some(session) = self.sessions.get_mut(&number) {
            if session.is_open() {
                session.last_used = slot;
                session.last_used_ms = self.now_ms;
            }
            return;
        }

        if owner != 0 {
            self.close_of_replicas(|session| session.owner == owner, Ended::Fenced);
        }
        self.make_room();

        let session = Session::new(slot, self.now_ms, owner, idle_ms);
        if let Some(at) = session.expires_ms() {
            self.expires_ms = if self.expires_ms == 0 { at } else { self.expires_ms.min(at) };
        }
        self.insert(number, session);
    }

    /// Decides whether to apply a group. Also drops the replies that its session has acknowledged,
    /// and skips the commands that the session has abandoned.
    #[inline]
    pub fn admit(&mut self, slot: Slot, group: &GroupHeader) -> Admission {
        let now_ms = self.now_ms;
        let session = self.sessions.get_mut(&group.session);
        let Some(session) = session.filter(|it| it.is_open() && it.has_client()) else {
            return Admission::NoSession;
        };
        requires!(
            checked,
            S8,
            session.expires_ms().is_none_or(|at| at > now_ms),
            "an expired session is closed before its next group"
        );
        session.last_used = slot;
        session.last_used_ms = now_ms;
        if session.is_silent {
            self.orders.reactivate(group.session, session);
        }
        if let Some(named) = &mut session.named {
            // Rule S20: it skips nothing.
            self.names.renew(group.session, named);
        } else {
            // Rule S4. No real session gets near the limit, which prevents an overflow.
            let given_up_below = group.acknowledged_below.min(SEQUENCE_MAX);
            session.next_sequence = session.next_sequence.max(given_up_below);
        }
        let next_sequence = session.next_sequence;
        let acknowledged_bytes = session.drop_below(group.acknowledged_below);
        if session.backlog.0 != slot {
            session.backlog = (slot, session.bytes);
        }
        self.bytes -= acknowledged_bytes;

        // Saturates: such a sequence number is invalid, and is reported as a gap.
        let end = group.first_sequence.saturating_add(u64::from(group.count));
        if group.first_sequence > next_sequence {
            Admission::Gap { expected: next_sequence }
        } else if end <= next_sequence {
            Admission::Duplicate
        } else {
            let known = next_sequence.saturating_sub(group.first_sequence) as u32;
            Admission::Apply { known }
        }
    }

    /// Stores the replies to `count` commands from `first` on, which were just applied.
    ///
    /// # Panics
    /// If `first` is not the next sequence number of the session.
    #[inline]
    pub fn record(&mut self, session: u64, first: u64, count: u32, replies: ReplyPayload) {
        let Some(session) = self.get_mut(session) else { return };
        requires!(
            always,
            S1,
            first == session.next_sequence,
            "a session's commands are applied in order"
        );
        session.next_sequence += u64::from(count);
        ensures!(
            checked,
            S2,
            session.next_sequence == first + u64::from(count),
            "the next sequence number follows the applied ones"
        );

        // Medium-sized replies share a large buffer. A replica acknowledges them quickly, but a
        // remote client could keep many such buffers alive.
        let is_shared = session.owner == 0 && replies.len() < Value::LARGE_BYTES;
        let replies = if is_shared { ReplyPayload::copy_from_slice(&replies) } else { replies };
        self.bytes += session.push(Outcomes { first, count, replies });
    }

    /// The original reply to an applied command, unless it has been dropped.
    #[must_use]
    pub fn outcome(&self, session: u64, sequence: u64) -> Option<Bytes> {
        let outcomes = &self.get(session)?.outcomes;
        let after = outcomes.partition_point(|outcome| outcome.first <= sequence);
        let outcome = outcomes.get(after.checked_sub(1)?)?;
        let index = sequence - outcome.first;
        if index >= u64::from(outcome.count) {
            return None;
        }
        let mut rest = &outcome.replies[..];
        for _ in 0..index {
            take_item(&mut rest)?;
        }
        let reply = take_item(&mut rest)?;
        Some(outcome.replies.slice_ref(reply).into())
    }

    /// The original replies to `count` commands starting at `first`, as length-prefixed items.
    /// Returns `None` if any of them was not applied, or if its reply has been dropped.
    #[must_use]
    pub fn outcomes(&self, session: u64, first: u64, count: u32) -> Option<ReplyPayload> {
        let kept = &self.get(session)?.outcomes;
        let after = kept.partition_point(|outcome| outcome.first <= first);
        let whole = kept.get(after.checked_sub(1)?)?;
        if (whole.first, whole.count) == (first, count) {
            return Some(whole.replies.clone());
        }
        let mut items = BytesMut::new();
        for sequence in first..first.checked_add(u64::from(count))? {
            put_item(&mut items, &self.outcome(session, sequence)?);
        }
        Some(items.freeze().into())
    }
}

impl Session {
    fn new(slot: Slot, now_ms: u64, owner: u16, idle_ms: u64) -> Self {
        Self {
            owner,
            next_sequence: 1,
            last_used: slot,
            last_used_ms: now_ms,
            idle_ms,
            outcomes: VecDeque::new(),
            bytes: 0,
            backlog: (Slot::ZERO, 0),
            is_silent: false,
            named: None,
            ended: None,
        }
    }

    #[inline]
    fn has_client(&self) -> bool {
        self.named.as_ref().is_none_or(|named| !named.is_held)
    }

    fn is_open(&self) -> bool {
        self.next_sequence > 0
    }

    /// When the session expires unless it is used before. None for never.
    fn expires_ms(&self) -> Option<u64> {
        (self.idle_ms > 0).then(|| self.last_used_ms.saturating_add(self.idle_ms))
    }

    /// Keeps replies. Returns their size.
    #[inline]
    fn push(&mut self, outcomes: Outcomes) -> usize {
        let bytes = outcomes.bytes();
        self.outcomes.push_back(outcomes);
        self.bytes += bytes;
        bytes
    }

    /// Drops the replies of the groups that end before `sequence`. Returns their size.
    #[inline]
    fn drop_below(&mut self, sequence: u64) -> usize {
        let before = self.bytes;
        let is_below = |front: &mut Outcomes| front.first + u64::from(front.count) <= sequence;
        while let Some(dropped) = self.outcomes.pop_front_if(is_below) {
            self.bytes -= dropped.bytes();
        }
        if self.outcomes.capacity() > 4 * self.outcomes.len() + 64 {
            self.outcomes.shrink_to(2 * self.outcomes.len());
        }
        before - self.bytes
    }
}

impl Outcomes {
    fn bytes(&self) -> usize {
        OUTCOMES_OVERHEAD_BYTES + self.replies.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(session: u64, first_sequence: u64, count: u32) -> GroupHeader {
        GroupHeader::new(session, first_sequence, count, 0)
    }

    fn replies(texts: &[&str]) -> Bytes {
        let mut out = BytesMut::new();
        for text in texts {
            put_item(&mut out, text.as_bytes());
        }
        out.freeze()
    }

    fn table() -> SessionTable {
        let mut table = SessionTable::new();
        table.control(Slot(1), SessionCommand::Open { session: 5, owner: 1, idle_ms: 0 });
        table
    }

    // Rule S2.
    #[test]
    fn retry_returns_the_first_reply() {
        let mut table = table();
        assert_eq!(table.admit(Slot(2), &group(5, 1, 2)), Admission::Apply { known: 0 });
        table.record(5, 1, 2, replies(&["one", "two"]).into());
        assert_eq!(table.admit(Slot(3), &group(5, 1, 2)), Admission::Duplicate);
        assert_eq!(table.outcome(5, 1).unwrap(), "one");
        assert_eq!(table.outcome(5, 2).unwrap(), "two");
        assert_eq!(table.outcome(5, 3), None);
        assert_eq!(table.admit(Slot(3), &group(5, 2, 3)), Admission::Apply { known: 1 });
    }

    // Rule S1.
    #[test]
    fn command_after_a_gap_is_rejected() {
        let mut table = table();
        assert_eq!(table.admit(Slot(2), &group(5, 2, 1)), Admission::Gap { expected: 1 });
        assert_eq!(table.admit(Slot(2), &group(6, 1, 1)), Admission::NoSession);
        let invalid = group(5, u64::MAX, 2);
        assert_eq!(table.admit(Slot(2), &invalid), Admission::Gap { expected: 1 });
    }

    // Rule S4.
    #[test]
    fn a_command_that_was_given_up_leaves_no_gap_and_is_never_applied() {
        let mut table = table();
        let next = GroupHeader { acknowledged_below: 3, ..group(5, 3, 1) };
        assert_eq!(table.admit(Slot(2), &next), Admission::Apply { known: 0 });
        assert_eq!(table.admit(Slot(3), &group(5, 1, 2)), Admission::Duplicate);
    }

    #[test]
    fn acknowledged_replies_are_dropped() {
        let mut table = table();
        for sequence in 1..=3 {
            table.admit(Slot(2), &group(5, sequence, 1));
            table.record(5, sequence, 1, replies(&["x"]).into());
        }
        let mut next = group(5, 4, 1);
        next.acknowledged_below = 3;
        table.admit(Slot(3), &next);
        assert_eq!(table.outcome(5, 2), None);
        assert_eq!(table.outcome(5, 3).unwrap(), "x");
    }

    // Rule S5.
    #[test]
    fn restarted_front_end_closes_its_previous_session() {
        let mut table = table();
        table.control(Slot(2), SessionCommand::Open { session: 6, owner: 1, idle_ms: 0 });
        assert_eq!(table.admit(Slot(3), &group(5, 1, 1)), Admission::NoSession);
        assert_eq!(table.admit(Slot(3), &group(6, 1, 1)), Admission::Apply { known: 0 });
        // Opening an open session changes nothing.
        table.record(6, 1, 1, replies(&["y"]).into());
        table.control(Slot(4), SessionCommand::Open { session: 6, owner: 1, idle_ms: 0 });
        assert_eq!(table.admit(Slot(5), &group(6, 1, 1)), Admission::Duplicate);
    }

    // Rule S10.
    #[test]
    fn delayed_open_does_not_reopen_a_closed_session() {
        let mut table = SessionTable::new();
        table.advance(1_000);
        let open = |session, idle_ms| SessionCommand::Open { session, owner: 0, idle_ms };
        let owned = |session| SessionCommand::Open { session, owner: 4, idle_ms: 0 };
        // One is closed, one expires, and one is closed by the next session of its owner.
        for command in [open(7, 0), open(8, 500), owned(9)] {
            table.control(Slot(2), command);
        }
        for session in [7, 8, 9] {
            assert_eq!(table.admit(Slot(3), &group(session, 1, 1)), Admission::Apply { known: 0 });
            table.record(session, 1, 1, replies(&["x"]).into());
        }
        table.control(Slot(4), SessionCommand::Close { session: 7 });
        assert_eq!(table.advance(1_500), 1);
        table.control(Slot(5), owned(10));
        for command in [open(7, 0), open(8, 500), owned(9)] {
            table.control(Slot(6), command);
        }
        for session in [7, 8, 9] {
            assert_eq!(table.admit(Slot(7), &group(session, 1, 1)), Admission::NoSession);
            assert_eq!((table.next_sequence(session), table.outcome(session, 1)), (None, None));
        }
        assert_eq!(table.admit(Slot(7), &group(10, 1, 1)), Admission::Apply { known: 0 });
        assert_eq!(table.len(), 1);
    }

    // Rule S7.
    #[test]
    fn closed_sessions_are_bounded() {
        let mut table = SessionTable::new();
        for number in 1..=CLOSED_MAX as u64 + 1 {
            let open = SessionCommand::Open { session: number, owner: 0, idle_ms: 0 };
            table.control(Slot(number), open);
            table.control(Slot(number), SessionCommand::Close { session: number });
        }
        assert_eq!((table.len(), table.sessions.len()), (0, CLOSED_MAX));
        let open = |session| SessionCommand::Open { session, owner: 0, idle_ms: 0 };
        table.control(Slot(1 << 20), open(1));
        table.control(Slot(1 << 20), open(2));
        assert_eq!((table.next_sequence(1), table.next_sequence(2)), (Some(1), None));
    }

    // Rule S7.
    #[test]
    fn open_sessions_are_bounded() {
        let mut table = SessionTable::new();
        for number in 1..=SESSIONS_MAX as u64 + 1 {
            table.control(
                Slot(number),
                SessionCommand::Open { session: number, owner: 0, idle_ms: 0 },
            );
        }
        assert_eq!(table.len(), SESSIONS_MAX);
        assert_eq!(table.next_sequence(1), None);
        assert_eq!(table.next_sequence(2), Some(1));
    }

    #[test]
    fn replies_of_a_range() {
        let mut table = table();
        for (first, texts) in [(1, &["a", "b"][..]), (3, &["c"])] {
            assert!(matches!(
                table.admit(Slot(2), &group(5, first, texts.len() as u32)),
                Admission::Apply { .. }
            ));
            table.record(5, first, texts.len() as u32, replies(texts).into());
        }
        assert_eq!(table.outcomes(5, 1, 2).map(Bytes::from), Some(replies(&["a", "b"])));
        assert_eq!(table.outcomes(5, 2, 2).map(Bytes::from), Some(replies(&["b", "c"])));
        assert_eq!(table.outcomes(5, 3, 2), None);
        assert_eq!(table.outcomes(6, 1, 1), None);
        let mut later = group(5, 4, 1);
        later.acknowledged_below = 3;
        table.admit(Slot(3), &later);
        assert_eq!(table.outcomes(5, 1, 2), None, "acknowledged and dropped");
    }

    // Rule S8.
    #[test]
    fn idle_sessions_expire_by_replicated_time() {
        let mut table = table();
        table.advance(1_000);
        let open = |session| SessionCommand::Open { session, owner: 0, idle_ms: 500 };
        table.control(Slot(2), open(7));
        table.control(Slot(2), open(8));
        assert_eq!(table.advance(1_400), 0);
        assert_eq!(table.admit(Slot(3), &group(8, 1, 1)), Admission::Apply { known: 0 });
        assert_eq!(table.advance(1_499), 0);
        assert_eq!(table.advance(1_500), 1, "session 7 was idle for 500 ms");
        assert_eq!(table.admit(Slot(4), &group(7, 1, 1)), Admission::NoSession);
        assert_eq!(table.advance(1_899), 0, "session 8 was used at 1400");
        table.control(Slot(5), open(8));
        assert_eq!(table.advance(1_900), 0, "opening a session uses it");
        assert_eq!(table.advance(2_399), 1);
        assert_eq!(table.advance(1 << 50), 0, "session 5 does not expire");
        assert_eq!(table.len(), 1);
    }
}
