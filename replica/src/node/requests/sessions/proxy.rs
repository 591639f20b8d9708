//! Forwards command groups for remote clients, which manage their own sessions.
//!
//! A remote client assigns its own sequence numbers (see [`quorate_consensus::session`]) and can
//! submit complete groups to any replica. The proxy sends them to the leader, and replies from the
//! session table when this replica applies them. Clients don't depend on any state in the proxy. If
//! a client gets no reply, it retries with the same sequence numbers, here or on another replica.

use super::expiry::Expiry;
use super::window::{command_window, window_bytes};
use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Terms;
use bytes::Bytes;
use quorate_consensus::batch::{
    CONTROL_SESSION, Group, GroupHeader, OpenNamed, SessionCommand, groups_are_whole, take_group,
    take_item,
};
use quorate_consensus::flow::FlowWindow;
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Nanos, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of groups in flight; further ones wait in the request queue.
pub const GROUPS_MAX: usize = 16_384;

/// A group without an outcome.
#[derive(Debug)]
struct PendingGroup {
    header: GroupHeader,
    /// The group with its header.
    bytes: Bytes,
    reply: ReplySender<(Slot, GroupOutcome)>,
    terms: Terms,
    /// Whether the group has been sent, and may therefore take effect.
    sent: bool,
}

/// Orders the pending groups by session and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    session: u64,
    /// First sequence number; 0 for commands that open, renew or close the session.
    first: u64,
    /// A local arrival counter, which identifies the group.
    arrival: u64,
}

/// The pending groups of all remote sessions.
#[derive(Debug)]
pub(crate) struct SessionProxy {
    /// Keyed by arrival number.
    pending: BTreeMap<u64, PendingGroup>,
    keys: BTreeMap<Key, ()>,
    /// The arrival numbers of the groups that are waiting to be sent to the leader.
    due: VecDeque<u64>,
    /// How much of the window `pending` uses.
    bytes: usize,
    /// How much of the window was used by the groups that were applied since its last update.
    completed: usize,
    window: FlowWindow,
    arrivals: u64,
    /// The slot whose outcomes are being delivered.
    pub(super) slot: Slot,
}

/// Parses a client's submission: one whole group. Rejects groups that open a session on behalf of a
/// replica.
pub(crate) fn parse(bytes: &[u8]) -> Option<Group<'_>> {
    let mut rest = bytes;
    let group = take_group(&mut rest)?;
    let is_plain = group.header.count > 0 && !group.header.is_one_request;
    if !is_plain || !rest.is_empty() || !groups_are_whole(bytes) {
        return None;
    }
    (group.header.session != CONTROL_SESSION || subject(&group).is_some()).then_some(group)
}

/// The only command of a control group.
fn control_item<'a>(group: &Group<'a>) -> Option<&'a [u8]> {
    let is_control = group.header.session == CONTROL_SESSION && group.header.count == 1;
    take_item(&mut { group.commands }).filter(|_| is_control)
}

/// The session that a control group is about, if a client may send that group.
fn subject(group: &Group) -> Option<u64> {
    let item = control_item(group)?;
    let session = match SessionCommand::decode(item) {
        Some(SessionCommand::Open { owner: 1.., .. }) => return None,
        Some(command) => command.session(),
        None => OpenNamed::decode(item)?.session,
    };
    (session != CONTROL_SESSION).then_some(session)
}

/// Whether a group only renews a session. It then overtakes all commands, so that an overloaded
/// replica does not let a live client's session expire.
pub(crate) fn is_renewal(mut bytes: &[u8]) -> bool {
    let command = take_group(&mut bytes).and_then(|it| SessionCommand::decode(control_item(&it)?));
    matches!(command, Some(SessionCommand::Renew { .. }))
}

/// The outcome of a group whose session is not open.
fn closed(session: u64, table: &SessionTable) -> GroupOutcome {
    table.ended(session).map_or(GroupOutcome::NoSession, GroupOutcome::Ended)
}

impl Key {
    fn of(group: &Group, arrival: u64) -> Self {
        let header = &group.header;
        match subject(group) {
            Some(session) => Self { session, first: 0, arrival },
            None => Self { session: header.session, first: header.first_sequence.max(1), arrival },
        }
    }
}

impl SessionProxy {
    pub(crate) fn new(request_timeout: Nanos) -> Self {
        Self {
            pending: BTreeMap::new(),
            keys: BTreeMap::new(),
            due: VecDeque::new(),
            bytes: 0,
            completed: 0,
            window: command_window(request_timeout),
            arrivals: 0,
            slot: Slot::ZERO,
        }
    }

    /// Adjusts the window based on the groups that were applied since the last call.
    pub(crate) fn measure(&mut self, now: Nanos) {
        if self.completed > 0 {
            self.window.on_completed(std::mem::take(&mut self.completed), now);
        }
    }

    /// Keeps a pause of the process from shrinking the window.
    pub(crate) fn skip_process_pause(&mut self, now: Nanos) {
        self.window.begin(now);
    }

    /// Whether another group fits.
    pub(crate) fn has_room(&self) -> bool {
        self.pending.len() < GROUPS_MAX && self.bytes < self.window.limit()
    }

    /// Whether the group in `bytes` fits.
    pub(crate) fn has_room_for(&self, bytes: &[u8]) -> bool {
        self.has_room() || self.pending.len() < 2 * GROUPS_MAX && is_renewal(bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The arrival of the oldest group.
    pub(crate) fn waiting_since(&self) -> Option<Nanos> {
        self.pending.values().next().map(|group| group.terms.arrived_at)
    }

    /// Takes a group; `bytes` is the group with its header.
    pub(crate) fn submit(
        &mut self,
        group: &Group,
        bytes: Bytes,
        reply: ReplySender<(Slot, GroupOutcome)>,
        terms: Terms,
        now: Nanos,
    ) {
        if self.is_empty() {
            self.window.begin(now);
        }
        self.arrivals += 1;
        self.bytes += window_bytes(group.header.count, bytes.len());
        self.window.on_admitted(self.bytes);
        self.keys.insert(Key::of(group, self.arrivals), ());
        if is_renewal(&bytes) {
            self.due.push_front(self.arrivals);
        } else {
            self.due.push_back(self.arrivals);
        }
        let header = group.header;
        let pending = PendingGroup { header, bytes, reply, terms, sent: false };
        self.pending.insert(self.arrivals, pending);
    }

    /// Whether groups wait to be sent to the leader.
    pub(crate) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// The next group to send to the leader, and its number of commands.
    /// [`SessionProxy::on_sent`] must follow once it was sent.
    pub(crate) fn next_due(&mut self) -> Option<(Bytes, u32)> {
        loop {
            let arrival = *self.due.front()?;
            if let Some(group) = self.pending.get(&arrival) {
                return Some((group.bytes.clone(), group.header.count));
            }
            // Another attempt has completed the group.
            self.due.pop_front();
        }
    }

    /// The group from [`SessionProxy::next_due`] was sent.
    pub(crate) fn on_sent(&mut self) {
        if let Some(group) = self.due.pop_front().and_then(|at| self.pending.get_mut(&at)) {
            group.sent = true;
        }
    }

    /// Resends all pending groups in arrival order, because the receiver may have lost them.
    pub(crate) fn resend(&mut self) {
        self.due = self.pending.keys().copied().collect();
    }

    /// Called when the session table was restored from a checkpoint, which may cover groups in
    /// flight.
    ///
    /// Their outcomes stay in the table only while the session is open, so we collect them now,
    /// before it can expire. If the session is not open, the outcome is unknown, because it may
    /// have been closed after the group was applied.
    pub(crate) fn on_restored(&mut self, table: &SessionTable) {
        let mut sessions: Vec<u64> = self.keys.keys().map(|key| key.session).collect();
        sessions.dedup();
        for session in sessions {
            self.on_applied(session, table);
        }

        let groups: Vec<Key> = self.keys.keys().filter(|key| key.first > 0).copied().collect();
        for key in groups {
            let is_sent = self.pending.get(&key.arrival).is_some_and(|group| group.sent);
            match table.next_sequence(key.session) {
                None if is_sent => self.complete(key, Err(Failure::Unknown(Reason::SessionClosed))),
                // The rest was deferred. A later `NoSession` would wrongly suggest that nothing was
                // applied.
                Some(next) if key.first < next => self.complete_from(table, key, next),
                _ => {}
            }
        }
        self.resend();
    }

    /// The session table contains new replies for `session`: completes the groups that it covers.
    pub(crate) fn on_applied(&mut self, session: u64, table: &SessionTable) {
        let Some(next) = table.next_sequence(session) else { return };
        while let Some((key, end)) = self.first_from(session, 1)
            && end <= next
        {
            self.complete_from(table, key, end);
        }
    }

    /// The commands of a group were deferred from sequence number `expected` on.
    pub(crate) fn on_deferred(
        &mut self,
        header: &GroupHeader,
        expected: u64,
        table: &SessionTable,
    ) {
        self.on_applied(header.session, table);
        while let Some((key, _)) = self.first_from(header.session, 1)
            && key.first < expected
        {
            self.complete_from(table, key, expected);
        }
        self.on_gap(header, expected);
    }

    /// Completes a group with the replies to its commands before sequence number `end`.
    fn complete_from(&mut self, table: &SessionTable, key: Key, end: u64) {
        let Some(group) = self.pending.get(&key.arrival) else { return };
        let count = (end - key.first).min(group.header.count.into()) as u32;
        let replies = table.outcomes(key.session, key.first, count);
        let outcome = replies.map_or(GroupOutcome::Forgotten { count }, GroupOutcome::Applied);
        self.complete(key, Ok(outcome));
    }

    /// A group was rejected, since an earlier one is missing. Later groups of the session are
    /// rejected one by one.
    pub(crate) fn on_gap(&mut self, header: &GroupHeader, expected: u64) {
        let session = header.session;
        let first = header.first_sequence;
        let range = Key { session, first, arrival: 0 }..=Key { session, first, arrival: u64::MAX };
        let keys: Vec<Key> = self.keys.range(range).map(|(key, ())| *key).collect();
        for key in keys {
            self.complete(key, Ok(GroupOutcome::Gap { expected }));
        }
    }

    /// A group was rejected, since its session is not open.
    pub(crate) fn on_no_session(&mut self, session: u64, table: &SessionTable) {
        while let Some((key, _)) = self.first_from(session, 1) {
            self.complete(key, Ok(closed(session, table)));
        }
    }

    /// A session was opened, renewed or closed. Every command about it is answered with its state,
    /// from which the client can tell whether to send that command again.
    pub(crate) fn on_session_command(&mut self, session: u64, table: &SessionTable) {
        while let Some((key, _)) = self.first_from(session, 0)
            && key.first == 0
        {
            let outcome = match (table.info(session), table.next_sequence(session)) {
                (Some(info), _) => {
                    Ok(GroupOutcome::Applied(info.id().to_le_bytes().to_vec().into()))
                }
                (None, Some(_)) => Ok(GroupOutcome::Applied(Bytes::new())),
                (None, None) if self.is_too_new(key, table) => {
                    Err(Failure::Rejected(Reason::ProtocolTooOld))
                }
                (None, None) => Ok(closed(session, table)),
            };
            self.complete(key, outcome);
        }
    }

    /// Whether the group opens a named session, which the protocol does not have yet.
    fn is_too_new(&self, key: Key, table: &SessionTable) -> bool {
        let group = self.pending.get(&key.arrival).and_then(|it| take_group(&mut &it.bytes[..]));
        !table.is_extended() && group.and_then(|it| OpenNamed::decode(control_item(&it)?)).is_some()
    }

    /// The first pending group of `session` at or after sequence number `first`, and the sequence
    /// number after its end.
    fn first_from(&self, session: u64, first: u64) -> Option<(Key, u64)> {
        let start = Key { session, first, arrival: 0 };
        let end = Key { session, first: u64::MAX, arrival: u64::MAX };
        let (key, ()) = self.keys.range(start..=end).next()?;
        let count = self.pending.get(&key.arrival).map_or(0, |group| group.header.count);
        Some((*key, key.first.saturating_add(u64::from(count))))
    }

    fn complete(&mut self, key: Key, outcome: Result<GroupOutcome, Failure>) {
        self.keys.remove(&key);
        if let Some(group) = self.pending.remove(&key.arrival) {
            let bytes = window_bytes(group.header.count, group.bytes.len());
            self.bytes -= bytes;
            self.completed += if outcome.is_ok() { bytes } else { 0 };
            let _ = group.reply.send(outcome.map(|outcome| (self.slot, outcome)));
        }
    }

    /// Fails the groups that have expired, and returns how many. This includes groups that were
    /// sent, since their client can get the outcome from another replica.
    pub(crate) fn expire(&mut self, expiry: &Expiry) -> u64 {
        let verdict = |(arrival, group): (&u64, &PendingGroup)| {
            Some((*arrival, expiry.of(&group.terms, || group.reply.is_closed())?))
        };
        let expired: Vec<_> = self.pending.iter().filter_map(verdict).collect();
        for (arrival, reason) in &expired {
            self.fail(*arrival, reason);
        }
        // Without a leader nothing else takes them off this queue.
        if !expired.is_empty() {
            self.due.retain(|arrival| self.pending.contains_key(arrival));
        }
        expired.len() as u64
    }

    /// Fails all groups, because this replica will not apply any more commands.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        while let Some((&arrival, _)) = self.pending.first_key_value() {
            self.fail(arrival, reason);
        }
    }

    fn fail(&mut self, arrival: u64, reason: &Reason) {
        let Some(pending) = self.pending.get(&arrival) else { return };
        let failure = if pending.sent { Failure::Unknown } else { Failure::Rejected };
        let bytes = pending.bytes.clone();
        if let Some(group) = take_group(&mut &bytes[..]) {
            self.complete(Key::of(&group, arrival), Err(failure(reason.clone())));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::node::requests::sessions::fixtures::{expiry, items};
    use bytes::{BufMut, BytesMut};
    use quorate_consensus::session::Admission;
    use tokio::sync::oneshot;

    fn group(session: u64, first: u64, texts: &[&str]) -> (Group<'static>, Bytes) {
        let commands = items(texts);
        let header = GroupHeader::new(session, first, texts.len() as u32, commands.len() as u32);
        let mut out = BytesMut::new();
        header.encode(&mut out);
        out.put_slice(&commands);
        let bytes = out.freeze();
        (parse(bytes.to_vec().leak()).unwrap(), bytes)
    }

    type Receiver = oneshot::Receiver<Result<(Slot, GroupOutcome), Failure>>;

    fn submit(
        proxy: &mut SessionProxy,
        session: u64,
        first: u64,
        texts: &[&str],
        at: u64,
    ) -> Receiver {
        let (reply, receiver) = oneshot::channel();
        let (group, bytes) = group(session, first, texts);
        proxy.submit(&group, bytes, reply, Terms::new(Nanos::from_millis(100 + at)), Nanos(0));
        receiver
    }

    fn apply(table: &mut SessionTable, session: u64, first: u64, texts: &[&str]) {
        let (group, _) = group(session, first, texts);
        match table.admit(Slot(9), &group.header) {
            Admission::Apply { known: 0 } => {
                table.record(session, first, texts.len() as u32, items(texts).into());
            }
            other => panic!("{other:?}"),
        }
    }

    fn table(session: u64) -> SessionTable {
        let mut table = SessionTable::new();
        table.control(Slot(1), SessionCommand::Open { session, owner: 0, idle_ms: 0 });
        table
    }

    #[test]
    fn a_restored_checkpoint_completes_groups_in_flight() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let mut table = SessionTable::new();
        table.control(Slot(1), SessionCommand::Open { session: 7, owner: 0, idle_ms: 5 });
        let header = group(7, 1, &["a"]).0.header;
        assert!(matches!(table.admit(Slot(2), &header), Admission::Apply { .. }));
        table.record(7, 1, 1, Bytes::from_static(b"done").into());

        let mut covered = submit(&mut proxy, 7, 1, &["a"], 0);
        let mut closed = submit(&mut proxy, 8, 1, &["b"], 0);
        for _ in 0..2 {
            proxy.next_due().unwrap();
            proxy.on_sent();
        }
        let mut unsent = submit(&mut proxy, 9, 1, &["c"], 0);
        proxy.on_restored(&table);

        let outcome = covered.try_recv().unwrap().unwrap().1;
        assert_eq!(outcome, GroupOutcome::Applied(Bytes::from_static(b"done")));
        let unknown = closed.try_recv().unwrap().unwrap_err();
        assert_eq!(unknown, Failure::Unknown(Reason::SessionClosed));
        assert!(unsent.try_recv().is_err() && proxy.next_due().is_some());
    }

    // Rules S7, S9.
    #[test]
    fn a_group_gets_the_replies_of_its_applied_part_and_no_others() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let mut table = SessionTable::new();
        table.control(Slot(1), SessionCommand::Open { session: 7, owner: 0, idle_ms: 0 });
        apply(&mut table, 7, 1, &["a", "b"]);
        let applied = |texts| GroupOutcome::Applied(items(texts));

        let mut long = submit(&mut proxy, 7, 1, &["a", "b", "c"], 0);
        proxy.on_restored(&table);
        assert_eq!(long.try_recv().unwrap().unwrap().1, applied(&["a", "b"]));

        let mut long = submit(&mut proxy, 7, 1, &["a", "b", "c"], 0);
        let mut short = submit(&mut proxy, 7, 1, &["a"], 0);
        proxy.on_deferred(&group(7, 1, &["a", "b", "c"]).0.header, 3, &table);
        assert_eq!(long.try_recv().unwrap().unwrap().1, applied(&["a", "b"]));
        assert_eq!(short.try_recv().unwrap().unwrap().1, applied(&["a"]));
    }

    #[test]
    fn a_retry_returns_the_first_outcome() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let mut table = table(7);
        let mut one = submit(&mut proxy, 7, 1, &["a", "b"], 0);
        let mut two = submit(&mut proxy, 7, 3, &["c"], 0);
        assert_eq!(proxy.next_due().unwrap().1, 2);
        proxy.on_sent();

        apply(&mut table, 7, 1, &["a", "b"]);
        proxy.on_applied(7, &table);
        assert_eq!(one.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(items(&["a", "b"])));
        assert!(two.try_recv().is_err());

        let mut again = submit(&mut proxy, 7, 1, &["x", "y"], 0);
        proxy.on_applied(7, &table);
        assert_eq!(again.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(items(&["a", "b"])));
        assert_eq!(proxy.pending.len(), 1);
        assert_eq!(proxy.next_due().unwrap().1, 1, "a completed group is not sent");
    }

    #[test]
    fn gaps_closed_sessions_and_session_commands_have_their_own_outcomes() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let table = table(7);
        let mut early = submit(&mut proxy, 7, 5, &["e"], 0);
        proxy.on_applied(7, &table);
        assert!(early.try_recv().is_err());
        proxy.on_gap(&group(7, 5, &["e"]).0.header, 1);
        assert_eq!(early.try_recv().unwrap().unwrap().1, GroupOutcome::Gap { expected: 1 });

        let mut lost = submit(&mut proxy, 8, 5, &["e"], 0);
        let open = SessionCommand::Open { session: 8, owner: 0, idle_ms: 5 }.to_group();
        let (reply, mut opened) = oneshot::channel();
        proxy.submit(&parse(&open).unwrap(), open.clone(), reply, Terms::new(Nanos(0)), Nanos(0));
        proxy.on_no_session(8, &table);
        assert_eq!(lost.try_recv().unwrap().unwrap().1, GroupOutcome::NoSession);
        assert!(opened.try_recv().is_err());
        proxy.on_session_command(8, &self::table(8));
        assert_eq!(opened.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(Bytes::new()));
        assert!(proxy.pending.is_empty() && proxy.keys.is_empty() && proxy.bytes == 0);
    }

    #[test]
    fn a_timeout_is_unknown_only_for_groups_that_were_sent() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let mut sent = submit(&mut proxy, 7, 1, &["a"], 0);
        let mut kept = submit(&mut proxy, 7, 2, &["b"], 1);
        proxy.next_due();
        proxy.on_sent();

        assert_eq!([99, 101].map(|ms| proxy.expire(&expiry(ms))), [0, 2]);
        let failed = |receiver: &mut Receiver| receiver.try_recv().unwrap().unwrap_err();
        assert_eq!(failed(&mut sent), Failure::Unknown(Reason::NoLeader));
        assert_eq!(failed(&mut kept), Failure::Rejected(Reason::NoLeader));
        assert!(proxy.next_due().is_none() && proxy.keys.is_empty());
    }

    #[test]
    fn only_one_whole_group_of_a_remote_session_is_accepted() {
        let (_, good) = group(7, 1, &["a"]);
        assert!(parse(&good).is_some());
        assert!(parse(&good.slice(..good.len() - 1)).is_none());
        let two = [&good[..], &good[..]].concat();
        assert!(parse(&Bytes::from(two)).is_none());
        let owned = SessionCommand::Open { session: 8, owner: 2, idle_ms: 0 }.to_group();
        assert!(parse(&owned).is_none());
        assert!(parse(&SessionCommand::Close { session: 8 }.to_group()).is_some());
    }
}
