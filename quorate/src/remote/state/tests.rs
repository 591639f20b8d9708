use super::*;
use crate::Session;
use crate::remote::wire::{Cluster, VERSIONS, take_client_message};
use bytes::Bytes;
use quorate_consensus::batch::{
    CONTROL_SESSION, GroupHeader, SessionCommand, put_item, take_group, take_item,
};
use quorate_consensus::session::Ended;
use quorate_consensus::{NodeId, Slot};
use quorate_replica::{ApplicationIdentity, Consistency, GroupOutcome, Pending};
use std::io::ErrorKind;
use std::time::Duration;

const IDLE_MS: u64 = 600_000;

/// A client under test. The test plays the replica, whose time is always 1,000 ms.
struct Tested {
    state: ClientState,
    client: Client,
    now: Nanos,
    /// The ID of the last message.
    last_id: u64,
}

impl Tested {
    fn new() -> Self {
        let (state, client) = ClientState::with_client(&ClientOptions::new(["a", "b"]), 7);
        let mut tested = Self { state, client, now: Nanos(0), last_id: 0 };
        assert!(tested.greet("b", &welcome(2, 2)));
        tested
    }

    fn opened() -> Self {
        let mut tested = Self::new();
        assert_eq!(tested.group().session, CONTROL_SESSION);
        assert_eq!(tested.send(), [], "it waits until the session is open");
        tested.answer(applied(&[]));
        tested
    }

    fn session(&mut self) -> Session {
        self.session_of(4)
    }

    fn session_of(&mut self, seconds: u64) -> Session {
        let opening = self.client.open_session("a", Duration::from_secs(seconds));
        for outcome in [GroupOutcome::NoSession, GroupOutcome::Applied([1; 8][..].into())] {
            assert_eq!(self.send().len(), 1);
            self.answer(Ok((Slot(3), outcome)));
        }
        opening.wait().unwrap()
    }

    fn propose(&mut self, text: &str, timeout_ms: u64) -> Pending {
        let client = self.client.with_timeout(Duration::from_millis(timeout_ms));
        let pending = client.propose(text.as_bytes());
        self.state.take_requests(self.now);
        pending
    }

    fn at(&mut self, ms: u64) -> &mut Self {
        self.now = Nanos::from_millis(ms);
        self.state.on_time(self.now);
        self
    }

    fn try_send(&mut self) -> Result<Vec<ClientMessage>, Disconnect> {
        let mut out = BytesMut::new();
        self.state.take_requests(self.now);
        self.state.poll_transmit(&mut out, self.now).map_or(Ok(()), Err)?;
        self.last_id = self.state.last_id;
        Ok(std::iter::from_fn(|| take_client_message(&mut out, 1 << 20).unwrap()).collect())
    }

    fn send(&mut self) -> Vec<ClientMessage> {
        self.try_send().unwrap()
    }

    fn group(&mut self) -> GroupHeader {
        let [ClientMessage::Group { group, .. }] = &self.send()[..] else {
            panic!("not one group")
        };
        take_group(&mut &group[..]).unwrap().header
    }

    /// Sends a group. Returns its acknowledgement, its first number and its count.
    fn numbers(&mut self) -> (u64, u64, u32) {
        let header = self.group();
        (header.acknowledged_below, header.first_sequence, header.count)
    }

    fn answer_to(&mut self, id: u64, outcome: Outcome) {
        let mut reply = BytesMut::new();
        let leader = self.state.route.leader;
        ReplicaMessage::Outcome { id, leader, stamp_ms: 1_000, outcome }.encode(&mut reply);
        assert_eq!(self.state.on_input(&mut reply, self.now), None);
    }

    fn answer(&mut self, outcome: Outcome) {
        self.answer_to(self.last_id, outcome);
    }

    fn greet(&mut self, address: &str, welcome: &ReplicaMessage) -> bool {
        self.state.on_greeting(address, Ok(welcome), self.now)
    }

    fn dial(&mut self) -> Option<String> {
        self.state.poll_dial(self.now)
    }

    /// Opens the side connections that the client wants, and returns their addresses.
    fn open_sides(&mut self) -> Vec<String> {
        let addresses = Vec::from_iter(std::iter::from_fn(|| self.state.poll_side()));
        for address in &addresses {
            let welcome = welcome(if address == "a" { 1 } else { 2 }, 2);
            assert!(self.state.on_side_greeting(address, &welcome, self.now));
        }
        addresses
    }

    /// Answers all that was sent through a side connection, and returns how much that was.
    fn answer_side(&mut self, address: &str, leader: u16) -> usize {
        let (mut out, mut replies, leader) =
            (BytesMut::new(), BytesMut::new(), Some(NodeId(leader)));
        assert!(self.state.poll_side_transmit(address, &mut out, self.now));
        let messages = std::iter::from_fn(|| take_client_message(&mut out, 1 << 20).unwrap());
        let answer =
            |id| ReplicaMessage::Outcome { id, leader, stamp_ms: 0, outcome: applied(&[]) };
        let count = messages.map(|message| answer(message.id()).encode(&mut replies)).count();
        assert!(self.state.on_side_input(address, &mut replies, self.now));
        count
    }

    fn lose_connection(&mut self) {
        self.state.on_disconnect(Disconnect::Upgrade, self.now);
    }
}

/// From a cluster whose election timeout is 200 ms.
fn welcome(node: u16, leader: u16) -> ReplicaMessage {
    let members = (1..=3).map(|node| (NodeId(node), String::new())).collect();
    ReplicaMessage::Welcome {
        version: VERSIONS.newest,
        shard: 0,
        node: NodeId(node),
        leader: Some(NodeId(leader)),
        command_bytes_max: 1 << 20,
        election_timeout_us: 200_000,
        cluster: Cluster { id: 1, configuration: 1, members },
        application: ApplicationIdentity::new(crate::MachineKind::Raw, Some("store"), "", 1)
            .encode(),
        streams: None,
    }
}

/// The answer to a renewal or a check of a session that is not open.
fn not_open(slot: u64, session: u64, why: Option<Ended>) -> Outcome {
    let list = [&session.to_le_bytes()[..], &[why.map_or(0, |why| why as u8)]].concat();
    Ok((Slot(slot), GroupOutcome::Applied(list.into())))
}

fn applied(texts: &[&str]) -> Outcome {
    let mut items = BytesMut::new();
    texts.iter().for_each(|text| put_item(&mut items, text.as_bytes()));
    Ok((Slot(9), GroupOutcome::Applied(items.freeze())))
}

// Rule S9.
#[test]
fn commands_keep_their_numbers() {
    let mut tested = Tested::opened();
    let first = tested.propose("a", IDLE_MS);
    tested.send();
    tested.lose_connection();
    let second = tested.propose("b", IDLE_MS);
    assert_eq!(tested.numbers(), (1, 1, 2));
    tested.answer(applied(&["A", "B"]));
    assert_eq!([first, second].map(|it| it.wait().unwrap()), ["A", "B"]);
}

// Rule S7.
#[test]
fn deferred_part_of_a_batch_is_resent() {
    let mut tested = Tested::opened();
    let pendings = [b"a", b"b", b"c"].map(|command| tested.client.propose(command).with_slot());
    assert_eq!(tested.numbers(), (1, 1, 3));
    tested.answer(applied(&["A"]));
    assert_eq!(tested.numbers(), (2, 2, 2));
    tested.answer(applied(&["B", "C"]));
    let expected = ["A", "B", "C"].map(|reply| Ok((Bytes::from(reply), Slot(9))));
    assert_eq!(pendings.map(|it| it.wait()), expected);
}

// Rules S4, S6.
#[test]
fn next_group_skips_an_expired_command() {
    for failure in [Failure::Rejected, Failure::Unknown] {
        let mut tested = Tested::opened();
        let first = tested.propose("a", 20);
        tested.send();
        tested.answer(Err(failure(Reason::Busy)));
        assert_eq!(tested.send(), [], "not again at once");
        tested.at(20);
        assert_eq!(first.wait(), Err(failure(Reason::TimedOut)));

        let _second = tested.propose("b", IDLE_MS);
        assert_eq!(tested.numbers(), (2, 2, 1));
    }
}

/// Only the old session can keep a late copy from overtaking the next command (rule S4).
#[test]
fn unknown_outcome_keeps_an_idle_session() {
    let mut tested = Tested::opened();
    let _a = tested.propose("a", 20);
    tested.send();
    tested.lose_connection();

    let _b = tested.at(IDLE_MS).propose("b", IDLE_MS);
    assert_eq!(tested.numbers(), (2, 2, 1));
    tested.answer(applied(&["B"]));
    let _c = tested.at(2 * IDLE_MS).propose("c", IDLE_MS);
    assert_eq!(tested.group().session, CONTROL_SESSION);
}

#[test]
fn late_reply_goes_to_no_other_command() {
    let mut tested = Tested::opened();
    let [first, second] = [1, 2].map(|ms| tested.propose("a", ms));
    assert_eq!(tested.numbers(), (1, 1, 2));
    tested.at(1).answer(applied(&["A", "B"]));
    assert_eq!(first.wait(), Err(Failure::Unknown(Reason::TimedOut)));
    assert_eq!(second.wait().unwrap(), "B");
}

// Rule S15.
#[test]
fn deadlines_follow_the_last_outcome() {
    let mut tested = Tested::opened();
    let _pending = tested.propose("a", 600);
    assert_eq!(tested.at(100).group().deadline_ms, 1_000 + 90 + 400);
}

#[test]
fn lowered_limit_spares_uncertain_commands() {
    let mut tested = Tested::opened();
    let uncertain = tested.propose("a long command", 20);
    tested.send();
    tested.lose_connection();
    let [new, _short] = [&b"another one"[..], b"a"].map(|command| tested.client.propose(command));
    tested.state.command_bytes_max = 5;
    assert_eq!(tested.send(), [], "the replica would reject it");

    assert_eq!(tested.at(20).numbers(), (2, 2, 1));
    assert_eq!(uncertain.wait(), Err(Failure::Unknown(Reason::TimedOut)));
    assert!(matches!(new.wait(), Err(Failure::Rejected(Reason::TooLarge { .. }))));
}

#[test]
fn closed_session_fails_only_uncertain_commands() {
    let mut tested = Tested::opened();
    let uncertain = tested.propose("a", IDLE_MS);
    tested.send();
    tested.lose_connection();
    let fresh = tested.propose("b", IDLE_MS);
    tested.send();
    tested.answer(Ok((Slot(2), GroupOutcome::NoSession)));
    assert_eq!(uncertain.wait(), Err(Failure::Unknown(Reason::SessionClosed)));

    tested.send();
    tested.answer(applied(&[]));
    assert_ne!(tested.group().session, 7);
    tested.answer(applied(&["B"]));
    assert_eq!(fresh.wait().unwrap(), "B");
}

#[test]
fn idle_client_continues_in_a_new_session() {
    let mut tested = Tested::opened();
    assert_eq!(tested.at(IDLE_MS).send(), []);
    let _pending = tested.propose("a", 3 * IDLE_MS);
    assert_eq!(tested.group().session, CONTROL_SESSION);
    tested.at(2 * IDLE_MS).answer(applied(&[]));
    assert!(![CONTROL_SESSION, 7].contains(&tested.group().session));
}

#[test]
fn commands_that_all_refuse_are_rejected() {
    let mut tested = Tested::opened();
    // Their deadlines put them into two groups, which are in flight together.
    let pendings = [1_000, 1_100].map(|timeout_ms| tested.propose("x", timeout_ms));
    for now_ms in [100, 400] {
        assert_eq!(tested.at(now_ms).send().len(), 2);
        for id in [tested.last_id - 1, tested.last_id] {
            tested.answer_to(id, Err(Failure::Rejected(Reason::Unavailable)));
        }
        let disconnect = tested.try_send().unwrap_err();
        tested.state.on_disconnect(disconnect, tested.now);
    }

    tested.at(900).send();
    tested.at(1_100);
    for pending in pendings {
        assert_eq!(pending.wait(), Err(Failure::Rejected(Reason::Unavailable)));
    }
}

#[test]
fn impatient_queries_leave_a_silent_replica() {
    let mut tested = Tested::opened();
    let client = tested.client.with_timeout(Duration::from_millis(300));
    let mut pendings = Vec::new();
    let has_left = (0..5_000).step_by(10).any(|now_ms| {
        pendings.extend((now_ms % 400 == 0).then(|| client.query(b"", Consistency::Stale)));
        tested.at(now_ms).send();
        tested.dial().is_some()
    });
    assert!(has_left);
}

#[test]
fn waiting_query_needs_only_pongs() {
    let mut tested = Tested::opened();
    let _pending = tested.client.query(b"", Consistency::AtLeast(Slot(100)));
    tested.send();
    for now_ms in (500..5_000).step_by(500) {
        assert!(matches!(tested.at(now_ms).send()[..], [ClientMessage::Ping { .. }]));
        tested.answer(applied(&[]));
    }
    tested.at(5_000).send();
    assert_eq!(tested.dial(), None);
    tested.at(6_500).send();
    assert_eq!(tested.dial().as_deref(), Some("a"));
}

#[test]
fn query_in_a_batch_fails_alone() {
    let mut tested = Tested::opened();
    let pendings = [(); 3].map(|()| tested.client.query(b"", Consistency::Stale));
    let failed = Err(Failure::Rejected(Reason::QueryFailed("panic".into())));
    for outcome in [applied(&["A"]), failed, applied(&["C"])] {
        assert_eq!(tested.send().len(), 1);
        tested.answer(outcome);
    }
    assert_eq!(pendings.map(|it| it.wait().ok()), [Some("A".into()), None, Some("C".into())]);
}

#[test]
fn only_requests_need_a_timer() {
    let mut tested = Tested::opened();
    assert_eq!(tested.state.poll_timeout(Nanos(0)), None);

    let _pending = tested.propose("x", 1_000);
    assert_eq!(tested.state.poll_timeout(Nanos(0)), Some(TICK));
    tested.send();
    tested.answer(Ok((Slot(2), GroupOutcome::Forgotten { count: 1 })));
    assert_eq!(tested.state.poll_timeout(Nanos(0)), None);
}

#[test]
fn client_uses_its_connection_until_another_is_ready() {
    let mut tested = Tested::opened();
    tested.state.route.leader = Some(NodeId(1));
    assert_eq!(tested.dial().as_deref(), Some("a"));
    let pendings =
        ["x", "y"].map(|text| (tested.propose(text, 5_000), tested.send(), tested.last_id));
    tested.answer_to(pendings[0].2, applied(&["X"]));

    assert!(tested.greet("a", &welcome(1, 1)));
    assert_eq!(tested.numbers(), (2, 2, 1), "what was in flight");
    tested.answer(applied(&["Y"]));
    assert_eq!(pendings.map(|it| it.0.wait().unwrap()), ["X", "Y"]);
}

#[test]
fn new_connection_waits_briefly_for_the_leader() {
    let mut tested = Tested::new();
    tested.state.route.leader = Some(NodeId(1));
    assert_eq!((tested.send(), tested.dial().is_some()), (vec![], true));
    assert_eq!(tested.at(100).send().len(), 1);
}

#[test]
fn one_connection_asks_who_replaces_a_silent_leader() {
    let mut tested = Tested::opened();
    tested.lose_connection();
    let _pending = tested.propose("x", 5_000);
    tested.send();
    assert_eq!(tested.at(199).open_sides(), [""; 0]);
    assert_eq!(tested.at(200).open_sides(), ["a"]);
    for now_ms in [300, 400, 500] {
        assert_eq!((tested.answer_side("a", 2), tested.dial()), (1, None));
        assert_eq!(tested.at(now_ms).open_sides(), [""; 0]);
    }
    tested.answer_side("a", 1);
    assert_eq!(tested.dial().as_deref(), Some("a"));
}

#[test]
fn stale_reads_hide_no_unanswered_command() {
    let mut tested = Tested::opened();
    let _pending = tested.propose("x", 5_000);
    tested.send();
    let left_at = (100..5_000).step_by(100).find(|now_ms| {
        let _read = tested.client.query(b"", Consistency::Stale);
        tested.at(*now_ms).send();
        tested.answer(applied(&["answer"]));
        tested.dial().is_some()
    });
    assert_eq!(left_at, Some(1_500));
}

#[test]
fn refused_client_fails_its_feeds() {
    for (kind, fails) in [(ErrorKind::PermissionDenied, true), (ErrorKind::TimedOut, false)] {
        let mut tested = Tested::opened();
        let mut feed = tested.client.subscribe_to("topic", Position::START);
        tested.send();
        tested.state.on_disconnect(Disconnect::Next(Reason::Stopped), tested.now);
        for now_ms in (0..11_000).step_by(100) {
            let Some(address) = tested.at(now_ms).dial() else { continue };
            tested.state.on_greeting(&address, Err(&kind.into()), tested.now);
            assert!(now_ms >= 10_000 || feed.try_next().is_ok());
        }
        assert_eq!(feed.try_next().is_err(), fails);
        assert!(tested.client.last_error().unwrap().to_string().contains(&kind.to_string()));
    }
}

/// Without a leader, every replica refuses to open the session.
#[test]
fn refused_session_waits_for_commands() {
    let mut tested = Tested::new();
    tested.send();
    tested.answer(Err(Failure::Rejected(Reason::NoLeader)));
    tested.state.on_disconnect(Disconnect::Next(Reason::NoLeader), Nanos(0));
    tested.greet("b", &welcome(2, 2));
    assert_eq!(tested.at(1_000).send(), []);
    assert_eq!(tested.state.poll_timeout(tested.now), None);

    let _pending = tested.propose("x", 1_000);
    assert_eq!(tested.send().len(), 1);
}

#[test]
fn idle_time_is_not_latency() {
    let mut tested = Tested::opened();
    let timeout = tested.state.response_timeout.get();
    tested.at(60_000).answer_to(0, applied(&[]));
    assert_eq!(tested.state.response_timeout.get(), timeout);
}

// Rule S7.
#[test]
fn idle_client_acknowledges_large_replies() {
    let mut tested = Tested::opened();
    let _pending = tested.propose("x", 1_000);
    tested.send();
    tested.answer(applied(&[&"x".repeat(100_000)]));
    let due = tested.state.poll_timeout(tested.now).unwrap();
    assert_eq!(tested.at(due.0 / 1_000_000).group().session, CONTROL_SESSION);
    assert_eq!(tested.state.poll_timeout(tested.now), None);
}

// Rule S20.
#[test]
fn timeout_ends_a_named_session() {
    let mut tested = Tested::opened();
    let session = tested.session();
    let first = session.with_timeout(Duration::from_millis(20)).propose(b"cancel");
    let second = session.propose(b"place");
    assert_eq!(tested.send().len(), 2);
    tested.at(20);
    let (third, ended) = (session.propose(b"later"), session.ended());
    assert_eq!(tested.group().session, CONTROL_SESSION, "it closes the session");

    let closed = Reason::SessionEnded(Ended::Closed);
    assert_eq!(first.wait(), Err(Failure::Unknown(Reason::TimedOut)));
    assert_eq!(second.wait(), Err(Failure::Unknown(closed.clone())));
    assert_eq!(third.wait(), Err(Failure::Rejected(closed)));
    assert_eq!(ended.wait(), Ok(Ended::Closed));
}

// Rule S20.
#[test]
fn refused_command_spares_only_earlier_ones() {
    let mut tested = Tested::opened();
    let session = tested.session();
    tested.state.command_bytes_max = 5;
    let pendings = [&b"a"[..], b"too large", b"c"].map(|command| session.propose(command));
    assert_eq!(tested.numbers(), (1, 1, 1));
    tested.answer(applied(&["A"]));
    assert_eq!(pendings.map(|it| it.wait().is_ok()), [true, false, false]);
}

// Rule S20.
#[test]
fn later_success_proves_that_a_command_took_effect() {
    for has_ended in [false, true] {
        let mut tested = Tested::opened();
        let session = tested.session();
        let first = session.with_timeout(Duration::from_millis(20)).propose(b"cancel");
        tested.send();
        let unanswered = tested.last_id;
        let second = session.propose(b"place");
        tested.send();
        tested.answer(applied(&["placed"]));
        if has_ended {
            tested.answer_to(unanswered, Ok((Slot(9), GroupOutcome::Ended(Ended::Closed))));
            tested.send();
        } else {
            tested.at(20);
            let _third = session.propose(b"later");
            assert_eq!(tested.numbers(), (3, 3, 1), "the session goes on");
        }
        assert_eq!(second.wait().unwrap(), "placed");
        assert_eq!(first.wait(), Err(Failure::Unknown(Reason::ReplyDropped)));
    }
}

#[test]
fn waiting_for_room_is_no_timeout() {
    let mut tested = Tested::opened();
    let session = tested.session();
    let [_first, second] = [b"a", b"b"].map(|command| session.propose(command));
    tested.send();
    tested.at(9_000).answer(applied(&["A"]));
    tested.at(18_000).send();
    tested.answer(applied(&["B"]));
    assert_eq!(second.wait().unwrap(), "B");
}

// Rule S21.
#[test]
fn late_renewal_goes_around_the_connection() {
    let mut tested = Tested::opened();
    tested.state.election_timeout = Nanos(u64::MAX);
    let session = tested.session();
    assert_eq!(tested.at(1_000).group().session, CONTROL_SESSION);
    assert_eq!(tested.at(1_500).open_sides(), ["b"]);
    assert_eq!(tested.at(2_000).open_sides(), ["a"]);
    assert_eq!(session.certain_until_nanos(), Nanos::from_millis(3_600));
    for now_ms in [2_500, 3_000, 3_500] {
        tested.at(now_ms);
    }
    assert_eq!(tested.answer_side("b", 2), 2, "one more after half of the time to live");
    assert_eq!(session.certain_until_nanos(), Nanos::from_millis(7_100));
}

// Rule S21.
#[test]
fn holder_is_in_doubt_before_its_session_can_expire() {
    let mut tested = Tested::opened();
    let session = tested.session();
    let mut doubt = session.in_doubt();
    tested.send();
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    let told_at = (0..5_000).find(|now_ms| {
        tested.at(*now_ms);
        std::pin::Pin::new(&mut doubt).poll(context).is_ready()
    });
    assert_eq!(told_at, Some(3_600));
}

#[test]
fn one_rare_command_renews_all_sessions() {
    let mut tested = Tested::opened();
    let _sessions = Vec::from_iter((0..100).map(|_| tested.session_of(3_600)));
    tested.at(20_000).send();
    assert_eq!(tested.state.poll_timeout(tested.now), Some(Nanos::from_millis(900_000)));
    assert_eq!(tested.at(900_000).group().count, 101);
}

#[test]
fn awaited_end_is_found_without_a_renewal() {
    let mut tested = Tested::opened();
    let session = tested.session_of(3_600);
    let ended = session.ended();
    tested.send();
    let [ClientMessage::Check { sessions, .. }] = &tested.at(1_000).send()[..] else { panic!() };
    tested.answer(not_open(
        9,
        u64::from_le_bytes(sessions[..].try_into().unwrap()),
        Some(Ended::Fenced),
    ));
    assert_eq!((ended.wait(), session.certain_until_nanos()), (Ok(Ended::Fenced), Nanos(0)));
}

#[test]
fn session_that_is_reported_as_ended_is_still_closed() {
    let mut tested = Tested::opened();
    let closed = tested.session().close();
    tested.send();
    tested.at(10_000).lose_connection();
    assert_eq!(closed.wait(), Err(Failure::Unknown(Reason::TimedOut)));
    assert_eq!(tested.at(60_000).group().session, CONTROL_SESSION);
    tested.answer(Ok((Slot(9), GroupOutcome::Ended(Ended::Closed))));
    tested.lose_connection();
    assert_eq!(tested.send(), []);
}

#[test]
fn waiting_queries_hold_up_no_others() {
    let mut tested = Tested::opened();
    let at_least = |slot| tested.client.query(b"later", Consistency::AtLeast(Slot(slot)));
    let _waiting: Vec<_> = (100..2_000).map(at_least).collect();
    tested.send();
    let reply = tested.client.query(b"now", Consistency::Linearizable);
    assert_eq!(tested.send().len(), 1);
    tested.answer(applied(&["answer"]));
    assert_eq!(reply.wait().unwrap(), "answer");
}

// Rule S21.
#[test]
fn lagging_replica_ends_no_session() {
    let mut tested = Tested::opened();
    let session = tested.session();
    let [ClientMessage::Group { group, .. }] = &tested.at(1_000).send()[..] else { panic!() };
    let item = take_item(&mut take_group(&mut &group[..]).unwrap().commands).unwrap();
    tested.answer(not_open(2, SessionCommand::decode(item).unwrap().session(), None));

    let reply = session.propose(b"a");
    assert_eq!(tested.send().len(), 1);
    tested.answer(applied(&["done"]));
    assert_eq!(reply.wait().unwrap(), "done");
}
