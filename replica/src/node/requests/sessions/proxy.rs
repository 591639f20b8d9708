//! Forwards command groups for remote clients, which manage their own sessions.
//!
//! A remote client assigns its own sequence numbers (see [`quorate_consensus::session`]) and can
//! submit complete groups to any replica. The proxy sends them to the leader, and replies from the
//! session table when this replica applies them. Clients don't depend on any state in the proxy. If
//! a client gets no reply, it retries with the same sequence numbers, here or on another replica.

use super::expiry::Expiry;
use super::window::{command_window, window_bytes};
use crate::client::group::{GroupKind, RemoteGroup, renewed};
use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::client::port_client::PortReply;
use crate::client::request::Terms;
use crate::client::sessions::list_closed;
use bytes::Bytes;
use quorate_consensus::batch::GroupHeader;
use quorate_consensus::flow::FlowWindow;
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Nanos, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of groups in flight; further ones wait in the request queue.
pub const GROUPS_MAX: usize = 16_384;

/// A group without an outcome.
#[derive(Debug)]
struct PendingGroup {
    group: RemoteGroup,
    /// A local counter, which identifies the group.
    arrival: u64,
    reply: PortReply,
    terms: Terms,
    /// Whether the group has been sent, and may therefore take effect.
    sent: bool,
}

/// Finds a pending group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    arrival: u64,
    session: u64,
    first: u64,
}

impl PendingGroup {
    fn key(&self) -> Key {
        Key { arrival: self.arrival, session: self.group.session, first: self.group.first }
    }
}

/// The pending groups of all remote sessions.
#[derive(Debug)]
pub(crate) struct SessionProxy {
    /// Those of each session, by sequence number and then by arrival. An empty queue stays until
    /// the next check, since its session usually sends more.
    sessions: BTreeMap<u64, VecDeque<PendingGroup>>,
    /// The groups that are waiting to be sent to the leader.
    due: VecDeque<Key>,
    usage: Usage,
    window: FlowWindow,
    arrivals: u64,
    /// The arrival and the count of the commands that were answered since the last measurement.
    answered: Vec<(Nanos, u32)>,
    /// The slot whose outcomes are being delivered.
    pub(super) slot: Slot,
}

#[derive(Debug, Default)]
struct Usage {
    groups: usize,
    /// How much of the window they use.
    bytes: usize,
    /// How much of the window was used by the groups that were applied since its last update.
    completed: usize,
}

impl Usage {
    /// Stops counting a group, and returns where its outcome goes.
    #[inline]
    fn release(
        &mut self,
        PendingGroup { group, reply, .. }: PendingGroup,
        is_ok: bool,
    ) -> PortReply {
        let bytes = window_bytes(group.count, group.bytes.len());
        self.groups -= 1;
        self.bytes -= bytes;
        self.completed += if is_ok { bytes } else { 0 };
        reply
    }
}

/// The outcome of a group whose session is not open.
fn closed(session: u64, table: &SessionTable) -> GroupOutcome {
    table.ended(session).map_or(GroupOutcome::NoSession, GroupOutcome::Ended)
}

fn outcome_of_control(group: &RemoteGroup, table: &SessionTable) -> Result<GroupOutcome, Failure> {
    let (session, too_old) = (group.session, Err(Failure::Rejected(Reason::ProtocolTooOld)));
    let others = || renewed(group.items()).flatten().filter(|other| *other != session);
    match (group.kind, table.info(session), table.next_sequence(session)) {
        (GroupKind::Renewal, ..) if others().next().is_some() => {
            Ok(GroupOutcome::Applied(list_closed(others(), table)))
        }
        (GroupKind::EndSession, ..) if !table.obeys_operators() => too_old,
        (_, Some(info), _) => Ok(GroupOutcome::Applied(info.id().to_le_bytes().to_vec().into())),
        (_, None, Some(_)) => Ok(GroupOutcome::Applied(Bytes::new())),
        (GroupKind::OpenNamed, None, None) if !table.is_extended() => too_old,
        (_, None, None) => Ok(closed(session, table)),
    }
}

impl SessionProxy {
    pub(crate) fn new(request_timeout: Nanos) -> Self {
        let (sessions, due, usage, answered) = Default::default();
        let window = command_window(request_timeout);
        Self { sessions, due, usage, window, arrivals: 0, answered, slot: Slot::ZERO }
    }

    /// Adjusts the window based on the groups that were applied since the last call, and passes
    /// their latencies in microseconds to `record`.
    #[inline]
    pub(crate) fn measure(&mut self, now: Nanos, mut record: impl FnMut(u64, u64)) {
        if self.usage.completed > 0 {
            self.answered.drain(..).for_each(|(at, n)| record(now.since(at).0 / 1_000, n.into()));
            self.window.on_completed(std::mem::take(&mut self.usage.completed), now);
        }
    }

    /// Keeps a pause of the process from shrinking the window.
    pub(crate) fn skip_process_pause(&mut self, now: Nanos) {
        self.window.begin(now);
    }

    /// Whether another group fits.
    pub(crate) fn has_room(&self) -> bool {
        self.usage.groups < GROUPS_MAX && self.usage.bytes < self.window.limit()
    }

    pub(crate) fn has_room_for(&self, group: &RemoteGroup) -> bool {
        self.has_room() || self.usage.groups < 2 * GROUPS_MAX && group.kind == GroupKind::Renewal
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.usage.groups == 0
    }

    /// The arrival of the oldest group.
    pub(crate) fn waiting_since(&self) -> Option<Nanos> {
        self.sessions.values().flatten().map(|pending| pending.terms.arrived_at).min()
    }

    #[inline]
    pub(crate) fn submit(
        &mut self,
        group: RemoteGroup,
        reply: PortReply,
        terms: Terms,
        now: Nanos,
    ) {
        if self.is_empty() {
            self.window.begin(now);
        }
        self.arrivals += 1;
        self.usage.groups += 1;
        self.usage.bytes += window_bytes(group.count, group.bytes.len());
        self.window.on_admitted(self.usage.bytes);

        let key = Key { arrival: self.arrivals, session: group.session, first: group.first };
        if group.kind == GroupKind::Renewal {
            self.due.push_front(key);
        } else {
            self.due.push_back(key);
        }
        let queue = self.sessions.entry(key.session).or_insert_with(|| VecDeque::with_capacity(1));
        let pending = PendingGroup { group, arrival: key.arrival, reply, terms, sent: false };
        if queue.back().is_none_or(|last| last.group.first <= key.first) {
            queue.push_back(pending);
        } else {
            queue.insert(queue.partition_point(|it| it.group.first <= key.first), pending);
        }
    }

    /// Whether groups wait to be sent to the leader.
    pub(crate) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Passes the groups that are due to `send`, until it returns that it has not sent one.
    #[inline]
    pub(crate) fn send_due(&mut self, mut send: impl FnMut(&RemoteGroup) -> bool) {
        while let Some(&Key { arrival, session, first }) = self.due.front() {
            // Another attempt may have completed the group.
            if let Some(queue) = self.sessions.get_mut(&session)
                && let Ok(index) =
                    queue.binary_search_by_key(&(first, arrival), |it| (it.group.first, it.arrival))
            {
                if !send(&queue[index].group) {
                    return;
                }
                queue[index].sent = true;
            }
            self.due.pop_front();
        }
    }

    /// Resends all pending groups in arrival order, because the receiver may have lost them.
    pub(crate) fn resend(&mut self) {
        self.due = self.sessions.values().flatten().map(PendingGroup::key).collect();
        self.due.make_contiguous().sort_unstable();
    }

    /// Called when the session table was restored from a checkpoint, which may cover groups in
    /// flight.
    ///
    /// Their outcomes stay in the table only while the session is open, so we collect them now,
    /// before it can expire. If the session is not open, the outcome is unknown, because it may
    /// have been closed after the group was applied.
    pub(crate) fn on_restored(&mut self, table: &SessionTable) {
        for session in Vec::from_iter(self.sessions.keys().copied()) {
            match table.next_sequence(session) {
                // The rest of a group was deferred. A later `NoSession` would wrongly suggest that
                // nothing was applied.
                Some(next) => self.reply_from(table, session, next, |group| group.first < next),
                None => self.complete_where(session, |it| {
                    let is_lost = it.sent && it.group.first > 0;
                    is_lost.then_some(Err(Failure::Unknown(Reason::SessionClosed)))
                }),
            }
        }
        self.resend();
    }

    /// The session table contains new replies for `session`: completes the groups that it covers.
    #[inline]
    pub(crate) fn on_applied(&mut self, session: u64, table: &SessionTable) {
        let Some(next) = table.next_sequence(session) else { return };
        self.reply_from(table, session, next, |group| group.end() <= next);
    }

    /// The commands of a group were deferred from sequence number `expected` on.
    pub(crate) fn on_deferred(
        &mut self,
        header: &GroupHeader,
        expected: u64,
        table: &SessionTable,
    ) {
        self.on_applied(header.session, table);
        self.reply_from(table, header.session, expected, |group| group.first < expected);
        self.on_gap(header, expected);
    }

    /// Completes the first groups of `session` while `is_over`, with the replies to their commands
    /// before sequence number `end`.
    #[inline]
    fn reply_from(
        &mut self,
        table: &SessionTable,
        session: u64,
        end: u64,
        is_over: impl Fn(&RemoteGroup) -> bool,
    ) {
        let Some(queue) = self.sessions.get_mut(&session) else { return };
        let controls = queue.iter().take_while(|it| it.group.first == 0).count();
        while queue.get(controls).is_some_and(|it| is_over(&it.group))
            && let Some(pending) =
                if controls == 0 { queue.pop_front() } else { queue.remove(controls) }
        {
            let first = pending.group.first;
            let count = (end.min(pending.group.end()) - first) as u32;
            self.answered.push((pending.terms.arrived_at, count));
            let reply = self.usage.release(pending, true);
            match table.outcomes(session, first, count) {
                Some(replies) => reply.send_replies(self.slot, replies),
                None => reply.send(Ok((self.slot, GroupOutcome::Forgotten { count }))),
            }
        }
    }

    /// A group was rejected, since an earlier one is missing. Later groups of the session are
    /// rejected one by one.
    pub(crate) fn on_gap(&mut self, header: &GroupHeader, expected: u64) {
        self.complete_where(header.session, |it| {
            (it.group.first == header.first_sequence).then_some(Ok(GroupOutcome::Gap { expected }))
        });
    }

    /// A group was rejected, since its session is not open.
    pub(crate) fn on_no_session(&mut self, session: u64, table: &SessionTable) {
        self.complete_where(session, |it| (it.group.first > 0).then(|| Ok(closed(session, table))));
    }

    /// A session was opened, renewed or closed. Every command about it is answered with its state,
    /// from which the client can tell whether to send that command again.
    pub(crate) fn on_session_command(&mut self, session: u64, table: &SessionTable) {
        self.complete_where(session, |PendingGroup { group, .. }| {
            (group.first == 0).then(|| outcome_of_control(group, table))
        });
    }

    /// Completes each group of `session` for which `verdict` returns an outcome.
    fn complete_where(
        &mut self,
        session: u64,
        mut verdict: impl FnMut(&PendingGroup) -> Option<Result<GroupOutcome, Failure>>,
    ) {
        let Some(queue) = self.sessions.get_mut(&session) else { return };
        let mut index = 0;
        while let Some(pending) = queue.get(index) {
            match verdict(pending).and_then(|outcome| Some((outcome, queue.remove(index)?))) {
                Some((outcome, pending)) => {
                    let reply = self.usage.release(pending, outcome.is_ok());
                    reply.send(outcome.map(|outcome| (self.slot, outcome)));
                }
                None => index += 1,
            }
        }
    }

    /// Fails the groups that have expired, and returns how many. This includes groups that were
    /// sent, since their client can get the outcome from another replica.
    pub(crate) fn expire(&mut self, expiry: &Expiry) -> u64 {
        self.fail_where(|it| expiry.of(&it.terms, || it.reply.is_closed()))
    }

    /// Fails all groups, because this replica will not apply any more commands.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        self.fail_where(|_| Some(reason.clone()));
    }

    fn fail_where(&mut self, verdict: impl Fn(&PendingGroup) -> Option<Reason>) -> u64 {
        let before = self.usage.groups;
        let is_affected = |queue: &VecDeque<_>| queue.iter().any(|it| verdict(it).is_some());
        let affected = self.sessions.iter().filter(|(_, queue)| is_affected(queue));
        for session in Vec::from_iter(affected.map(|(session, _)| *session)) {
            self.complete_where(session, |it| {
                let failure = if it.sent { Failure::Unknown } else { Failure::Rejected };
                Some(Err(failure(verdict(it)?)))
            });
        }
        self.sessions.retain(|_, queue| !queue.is_empty());

        // Without a leader nothing else takes them off this queue.
        if self.usage.groups < before {
            let mut left = Vec::from_iter(self.sessions.values().flatten().map(|it| it.arrival));
            left.sort_unstable();
            self.due.retain(|key| left.binary_search(&key.arrival).is_ok());
        }
        (before - self.usage.groups) as u64
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::client::port_client::{Letter, PortClient, PortOutcome};
    use crate::node::requests::sessions::fixtures::{expiry, items};
    use bytes::{BufMut, BytesMut};
    use quorate_consensus::batch::{Group, SessionCommand, take_group};
    use quorate_consensus::session::Admission;
    use std::task::Waker;

    fn group(session: u64, first: u64, texts: &[&str]) -> (Group<'static>, Bytes) {
        let commands = items(texts);
        let header = GroupHeader::new(session, first, texts.len() as u32, commands.len() as u32);
        let mut out = BytesMut::new();
        header.encode(&mut out);
        out.put_slice(&commands);
        let bytes = out.freeze();
        (take_group(&mut &*bytes.to_vec().leak()).unwrap(), bytes)
    }

    struct Receiver(PortClient);

    impl Receiver {
        fn try_recv(&mut self) -> Result<PortOutcome, ()> {
            let mut letters = Vec::new();
            self.0.take(&mut letters);
            match letters.pop().ok_or(())? {
                Letter::Applied(_, slot, items) => {
                    Ok(Ok((slot, GroupOutcome::Applied(items.into()))))
                }
                Letter::Group(_, outcome) => Ok(outcome),
                other => panic!("{other:?}"),
            }
        }
    }

    fn parse(bytes: &[u8]) -> Option<RemoteGroup> {
        RemoteGroup::parse(Bytes::copy_from_slice(bytes))
    }

    /// Sends up to `count` groups, and returns their sizes.
    fn send(proxy: &mut SessionProxy, count: usize) -> Vec<u32> {
        let mut sent = Vec::new();
        proxy.send_due(|group| (sent.len() < count).then(|| sent.push(group.count)).is_some());
        sent
    }

    fn channel() -> (PortReply, Receiver) {
        let client = PortClient::new(Waker::noop().clone(), None);
        (client.reply(1, false), Receiver(client))
    }

    fn submit(
        proxy: &mut SessionProxy,
        session: u64,
        first: u64,
        texts: &[&str],
        at: u64,
    ) -> Receiver {
        let (reply, receiver) = channel();
        let group = parse(&group(session, first, texts).1).unwrap();
        proxy.submit(group, reply, Terms::new(Nanos::from_millis(100 + at)), Nanos(0));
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
        assert_eq!(send(&mut proxy, 2), [1, 1]);
        let mut unsent = submit(&mut proxy, 9, 1, &["c"], 0);
        proxy.on_restored(&table);

        let outcome = covered.try_recv().unwrap().unwrap().1;
        assert_eq!(outcome, GroupOutcome::Applied(Bytes::from_static(b"done")));
        let unknown = closed.try_recv().unwrap().unwrap_err();
        assert_eq!(unknown, Failure::Unknown(Reason::SessionClosed));
        assert!(unsent.try_recv().is_err() && send(&mut proxy, 9) == [1]);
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
        assert_eq!(send(&mut proxy, 1), [2]);

        apply(&mut table, 7, 1, &["a", "b"]);
        proxy.on_applied(7, &table);
        assert_eq!(one.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(items(&["a", "b"])));
        assert!(two.try_recv().is_err());

        let mut again = submit(&mut proxy, 7, 1, &["x", "y"], 0);
        proxy.on_applied(7, &table);
        assert_eq!(again.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(items(&["a", "b"])));
        assert_eq!(proxy.usage.groups, 1);
        assert_eq!(send(&mut proxy, 9), [1], "a completed group is not sent");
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
        let (reply, mut opened) = channel();
        proxy.submit(parse(&open).unwrap(), reply, Terms::new(Nanos(0)), Nanos(0));
        proxy.on_no_session(8, &table);
        assert_eq!(lost.try_recv().unwrap().unwrap().1, GroupOutcome::NoSession);
        assert!(opened.try_recv().is_err());
        proxy.on_session_command(8, &self::table(8));
        assert_eq!(opened.try_recv().unwrap().unwrap().1, GroupOutcome::Applied(Bytes::new()));
        assert!(proxy.is_empty() && proxy.usage.bytes == 0);
    }

    #[test]
    fn a_timeout_is_unknown_only_for_groups_that_were_sent() {
        let mut proxy = SessionProxy::new(Nanos(0));
        let mut sent = submit(&mut proxy, 7, 1, &["a"], 0);
        let mut kept = submit(&mut proxy, 7, 2, &["b"], 1);
        send(&mut proxy, 1);

        assert_eq!([99, 101].map(|ms| proxy.expire(&expiry(ms))), [0, 2]);
        let failed = |receiver: &mut Receiver| receiver.try_recv().unwrap().unwrap_err();
        assert_eq!(failed(&mut sent), Failure::Unknown(Reason::NoLeader));
        assert_eq!(failed(&mut kept), Failure::Rejected(Reason::NoLeader));
        assert!(!proxy.is_due() && proxy.sessions.is_empty());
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
