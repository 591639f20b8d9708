//! Tests of the local session, without a log or a transport.

use super::*;
use crate::client::commands::Commands;
use crate::node::requests::sessions::fixtures::{self, Outcome, at, expiry, items};
use quorate_consensus::batch::{put_item, take_group};

const TIMEOUT: Nanos = Nanos::from_millis(100);
const UNKNOWN: Result<Bytes, Failure> = Err(Failure::Unknown(Reason::TimedOut));

fn open_session() -> LocalSession {
    let mut session = LocalSession::new(9, 1, TIMEOUT);
    session.on_opened(Nanos(0));
    session
}

fn submit(session: &mut LocalSession, texts: &[&str], timeout_ms: u64) -> Outcome {
    let (proposal, outcome) = fixtures::proposal(texts);
    session.submit(proposal, Terms::new(Nanos::from_millis(timeout_ms)), Nanos(0));
    outcome
}

/// Sends what is due. Returns the headers of its groups.
fn send(session: &mut LocalSession, ms: u64) -> Vec<GroupHeader> {
    let mut out = BatchBuffer::default();
    if session.is_due() {
        let taken = session.take_due(&mut out, 1 << 20, at(ms));
        session.on_sent(taken, at(ms));
    }
    let out = out.take();
    let mut rest = &out[..];
    std::iter::from_fn(|| Some(take_group(&mut rest)?.header)).collect()
}

/// First number and count of each group.
fn numbers(groups: &[GroupHeader]) -> Vec<(u64, u32)> {
    groups.iter().map(|group| (group.first_sequence, group.count)).collect()
}

fn apply(session: &mut LocalSession, first: u64, replies: &[&str]) {
    let count = replies.len() as u32;
    let callers = &mut Callers::default();
    session.on_applied(first, count, &items(replies).into(), Nanos(0), callers, |_, _| {});
}

fn pass(session: &mut LocalSession, ms: u64) {
    session.on_time(&expiry(ms), &mut Callers::default());
}

#[test]
fn each_submission_gets_its_own_replies() {
    let mut session = open_session();
    let mut first = submit(&mut session, &["a", "b"], 100);
    let mut second = submit(&mut session, &["c"], 100);
    let groups = send(&mut session, 0);
    assert_eq!(numbers(&groups), [(1, 2), (3, 1)]);
    assert!(groups[0].is_one_request && !groups[1].is_one_request && !session.is_due());

    apply(&mut session, 1, &["A", "B"]);
    apply(&mut session, 3, &["C"]);
    assert_eq!(first.try_recv().unwrap().unwrap(), items(&["A", "B"]));
    assert_eq!(second.try_recv().unwrap().unwrap(), items(&["C"]));
    assert!(session.is_idle());
}

#[test]
fn large_submission_becomes_a_batch_in_its_own_buffer() {
    let mut session = open_session();
    let command = vec![7; Commands::LARGE_BYTES];
    let commands = Commands::encode(command.len() + 5, |out| put_item(out, &command));
    let end = commands.as_ptr_range().end;
    let proposal = Proposal { commands, ..fixtures::proposal(&["a"]).0 };
    session.submit(proposal, Terms::new(TIMEOUT), Nanos(0));

    let mut copied = BatchBuffer::default();
    copied.put([&7u64.to_le_bytes()]);
    let taken = session.take_due(&mut copied, 1, at(7));
    let copied = copied.take();
    let (batch, in_place) =
        session.take_in_place(0, at(7), Stamp { ms: 7, fraction_ns: None }).unwrap();
    assert!(batch == copied && in_place == taken);
    assert_eq!(batch.as_ptr_range().end, end);

    // A proposed value never changes.
    session.on_sent(in_place, at(7));
    session.resend(Nanos(0));
    assert!(
        session.take_in_place(0, at(8), Stamp { ms: 8, fraction_ns: None }).is_none()
            && batch == copied
    );
    drop(batch);
    assert_eq!(
        session.take_in_place(0, at(8), Stamp { ms: 8, fraction_ns: None }).unwrap().0[..8],
        8u64.to_le_bytes()
    );
}

// Rule S7.
#[test]
fn deferred_half_is_resent() {
    let mut session = open_session();
    let (proposal, [mut a, mut b, mut c]) = fixtures::batch(["a", "b", "c"]);
    session.submit(proposal, Terms::new(TIMEOUT), Nanos(0));
    let [group] = send(&mut session, 0)[..] else { panic!("one group") };
    assert!(group.count == 3 && !group.is_one_request);

    apply(&mut session, 1, &["A"]);
    session.on_deferred(Nanos(0));
    assert_eq!((a.try_recv(), b.try_recv()), (Some(Ok(items(&["A"]))), None));
    let [probe] = send(&mut session, 0)[..] else { panic!("one probe") };
    session.on_gap(&probe, Nanos(0));
    assert_eq!(numbers(&send(&mut session, 0)), [(2, 1)]);

    apply(&mut session, 2, &["B"]);
    assert_eq!(numbers(&send(&mut session, 0)), [(3, 1)]);
    pass(&mut session, 100);
    assert_eq!((b.try_recv(), c.try_recv()), (Some(Ok(items(&["B"]))), Some(UNKNOWN)));
}

// Rule S15.
#[test]
fn neighbour_renews_no_abandoned_command() {
    let mut session = open_session();
    let terms = Terms { is_relayed: true, renewable_ms: 1_000, ..Terms::new(TIMEOUT) };
    let (proposal, [gone, mut waiting]) = fixtures::batch(["a", "b"]);
    session.submit(proposal, terms, Nanos(0));
    send(&mut session, 0);
    drop(gone);
    pass(&mut session, 100);

    session.is_doubted = false;
    session.resend(Nanos::from_millis(100));
    assert_eq!(numbers(&send(&mut session, 100)), [(2, 1)]);
    assert_eq!(waiting.try_recv(), None);
}

// Rule S3.
#[test]
fn only_a_rejected_probe_causes_a_resend() {
    let mut session = open_session();
    session.submit(fixtures::batch(["a", "b", "c"]).0, Terms::new(Nanos(1 << 40)), Nanos(0));
    let commands = send(&mut session, 0);
    apply(&mut session, 1, &["A"]);

    let mut probes = Vec::new();
    for ms in (0..60_000).step_by(20) {
        pass(&mut session, ms);
        probes.extend(send(&mut session, ms));
    }
    assert!(probes.len() < 15 && probes.iter().all(|probe| probe.count == 0), "{probes:?}");

    let mut reject = |group: &GroupHeader, ms| {
        session.on_gap(group, at(ms).now);
        send(&mut session, ms)
    };
    assert_eq!(reject(&commands[0], 60_000), [], "a gap from before the probe");
    assert_eq!(numbers(&reject(&probes[0], 60_000)), [(2, 1), (3, 1)]);
    let newer = reject(&probes[1], 60_000);
    assert_eq!(numbers(&newer), [(4, 0)]);
    for late in &probes[2..] {
        assert_eq!(reject(late, 60_000), [], "a probe from before the resend");
    }
    assert_eq!(
        numbers(&reject(&newer[0], 60_000)),
        [(2, 1), (3, 1)],
        "the second copy was lost, too"
    );
}

// Rule S3.
#[test]
fn a_probe_counts_after_replicated_time_was_set_back() {
    let mut session = open_session();
    submit(&mut session, &["a"], 100_000);
    send(&mut session, 0);
    session.on_new_route(Nanos(0));
    send(&mut session, 9_000);

    session.on_new_route(Nanos(0));
    let probe = send(&mut session, 10)[0];
    session.on_gap(&probe, Nanos(0));
    assert_eq!(numbers(&send(&mut session, 10)), [(1, 1)]);
}

// Rules S4, S6.
#[test]
fn a_command_that_was_never_sent_is_rejected_and_leaves_no_gap() {
    let mut session = open_session();
    let mut short = submit(&mut session, &["a"], 50);
    submit(&mut session, &["b"], 100);
    pass(&mut session, 50);
    assert_eq!(short.try_recv().unwrap(), Err(Failure::Rejected(Reason::NoLeader)));
    assert_eq!(numbers(&send(&mut session, 50)), [(1, 1)]);
}

// Rules S4, S6, S16.
#[test]
fn after_a_command_is_given_up_the_next_one_waits_for_a_probe_that_skips_it() {
    let mut session = open_session();
    let mut first = submit(&mut session, &["a"], 50);
    send(&mut session, 0);
    pass(&mut session, 50);
    assert_eq!(first.try_recv().unwrap(), UNKNOWN);

    submit(&mut session, &["b"], 1_000);
    let [_padding, probe] = send(&mut session, 50)[..] else { panic!("one probe") };
    assert_eq!((probe.count, probe.acknowledged_below), (0, 2));
    assert!(!session.is_due());

    session.on_probe(&probe, at(500));
    assert_eq!(session.silent_since(), Some(Nanos(0)), "it came back too late");
    assert_eq!(numbers(&send(&mut session, 500)), [(2, 1)]);
    apply(&mut session, 2, &["B"]);
    assert!(session.is_idle());
}

// Rule S16.
#[test]
fn callers_that_give_up_quickly_do_not_postpone_the_next_probe() {
    let mut session = open_session();
    let mut probes = 0;
    for ms in (0..2_000).step_by(50) {
        let terms = Terms { arrived_at: at(ms).now, ..Terms::new(Nanos::from_millis(50)) };
        session.submit(fixtures::proposal(&["a"]).0, terms, at(ms).now);
        probes += send(&mut session, ms).iter().filter(|group| group.count == 0).count();
        pass(&mut session, ms + 50);
    }
    assert!(probes >= 3, "{probes}");
}

// Rule S16.
#[test]
fn a_probe_is_as_long_as_the_lost_command() {
    let mut session = open_session();
    submit(&mut session, &[&"a".repeat(4_000)], 50);
    send(&mut session, 0);
    pass(&mut session, 50);
    let groups = send(&mut session, 50);
    assert!(groups.len() == 2 && groups[0].length > 4_000);

    session.on_probe(groups.last().unwrap(), at(60));
    session.expect_answer(at(60).now);
    assert_eq!(send(&mut session, 60).len(), 1);
}

// Rule S16.
#[test]
fn one_padded_probe_is_on_its_way_however_often_the_route_changes() {
    let mut session = open_session();
    submit(&mut session, &[&"a".repeat(4_000)], 50);
    send(&mut session, 0);
    pass(&mut session, 50);
    assert_eq!(send(&mut session, 50).len(), 2, "padding and a probe, which are lost");

    let short = [51, 52, 53].map(|ms| {
        session.on_new_route(at(ms).now);
        let [probe] = send(&mut session, ms)[..] else { panic!("a probe without padding") };
        probe
    });

    // The first of them reveals the loss. None counts as an answer, since long groups may still not
    // get through.
    session.on_probe(&short[0], at(60));
    let [_padding, padded] = send(&mut session, 60)[..] else { panic!("a padded probe") };
    for probe in &short[1..] {
        session.on_probe(probe, at(61));
        assert!(!session.is_due() && session.silent_since().is_some());
    }

    session.on_probe(&padded, at(70));
    assert_eq!(session.silent_since(), None);
}

// Rule S3.
#[test]
fn late_probes_do_not_multiply() {
    const DELAY_MS: u64 = 10_000;
    let mut session = open_session();
    session.expect_answer(Nanos(0));
    let mut under_way = VecDeque::new();
    for ms in (0..6 * DELAY_MS).step_by(10) {
        pass(&mut session, ms);
        under_way.extend(send(&mut session, ms).pop().map(|probe| (ms + DELAY_MS, probe)));
        if let Some((_, probe)) = under_way.pop_front_if(|(back_at, _)| *back_at <= ms) {
            session.on_probe(&probe, at(ms));
        }
    }
    assert!((1..=2).contains(&under_way.len()), "{}", under_way.len());
}

// Rule S16.
#[test]
fn the_newest_probe_has_a_successor_at_once_if_it_is_late() {
    let mut session = open_session();
    session.expect_answer(Nanos(0));
    let [probe] = send(&mut session, 0)[..] else { panic!("one probe") };
    session.on_probe(&probe, at(200));
    assert!(session.is_due());
}

// Rule S15.
#[test]
fn each_copy_ends_before_its_caller_does() {
    let mut session = open_session();
    for timeout_ms in [100, 1_000, 500] {
        submit(&mut session, &["a"], timeout_ms);
    }
    let deadlines = |groups: Vec<GroupHeader>| groups.into_iter().map(|it| it.deadline_ms);
    assert!(deadlines(send(&mut session, 0)).eq([80, 800, 400]));
    session.resend(Nanos(0));
    assert!(deadlines(send(&mut session, 50)).eq([90, 810, 410]));
}

// Rule S15.
#[test]
fn a_relayed_command_is_not_reported_as_unknown_before_its_deadline() {
    for reason in [Reason::LogFailed, Reason::Diverged, Reason::SessionClosed] {
        let mut session = open_session();
        let (proposal, mut sent) = fixtures::proposal(&["a"]);
        session.submit(proposal, Terms { is_relayed: true, ..Terms::new(TIMEOUT) }, Nanos(0));
        send(&mut session, 0);
        let mut unsent = submit(&mut session, &["b"], 100);

        let mut callers = Callers::default();
        session.abandon(&reason, &mut callers);
        assert_eq!(unsent.try_recv().unwrap(), Err(Failure::Rejected(reason.clone())));
        callers.on_time(Nanos::from_millis(99));
        assert!(sent.try_recv().is_none() && !callers.is_idle());
        callers.on_time(TIMEOUT);
        assert_eq!(sent.try_recv().unwrap(), Err(Failure::Unknown(reason)));
    }
}

// Rule S17.
#[test]
fn a_pause_of_the_process_does_not_expire_a_relayed_command_in_flight() {
    let mut session = open_session();
    let (proposal, mut relayed) = fixtures::proposal(&["a"]);
    session.submit(proposal, Terms { is_relayed: true, ..Terms::new(TIMEOUT) }, Nanos(0));
    let mut own = submit(&mut session, &["b"], 100);
    send(&mut session, 0);

    session.skip_process_pause(Nanos::from_millis(7_000), Nanos::from_millis(7_000));
    pass(&mut session, 7_000);
    assert_eq!(own.try_recv().unwrap(), UNKNOWN);
    apply(&mut session, 1, &["A"]);
    assert_eq!(relayed.try_recv().unwrap().unwrap(), items(&["A"]));
}

// Rule S15.
#[test]
fn renewal_keeps_copies_short_lived() {
    let mut session = open_session();
    let terms = Terms { is_relayed: true, renewable_ms: 150, ..Terms::new(TIMEOUT) };
    let (proposal, mut outcome) = fixtures::proposal(&["a"]);
    session.submit(proposal, terms, Nanos(0));
    assert_eq!(send(&mut session, 0)[0].deadline_ms, 80);

    for (now_ms, deadline_ms) in [(100, 180), (200, 240)] {
        pass(&mut session, now_ms);
        assert!(outcome.try_recv().is_none());
        session.resend(Nanos::from_millis(now_ms));
        let copy = send(&mut session, now_ms)[0];
        assert_eq!((copy.first_sequence, copy.deadline_ms), (1, deadline_ms));
    }
    pass(&mut session, 250);
    assert_eq!(outcome.try_recv().unwrap(), UNKNOWN);
}

// Rule S15.
#[test]
fn abandoned_command_is_not_renewed() {
    let mut session = open_session();
    let terms = Terms { is_relayed: true, renewable_ms: 1_000, ..Terms::new(TIMEOUT) };
    let (proposal, outcome) = fixtures::proposal(&["a"]);
    session.submit(proposal, terms, Nanos(0));
    send(&mut session, 0);
    drop(outcome);
    pass(&mut session, 100);
    assert_eq!(session.in_flight(), 0);
}

// Rule S15.
#[test]
fn relayed_copy_expires_long_before_its_timeout() {
    let mut session = open_session();
    let terms = Terms { is_relayed: true, ..Terms::new(Nanos::from_millis(5_000)) };
    let (proposal, _outcome) = fixtures::proposal(&["a"]);
    session.submit(proposal, terms, Nanos(0));
    assert_eq!(send(&mut session, 0)[0].deadline_ms, 400);

    // The link takes a second.
    session.resend(Nanos::from_millis(1_000));
    assert_eq!(send(&mut session, 1_000)[0].deadline_ms, 2_600);
}

// Rule S18.
#[test]
fn hold_stops_at_the_first_relayed_command() {
    let mut session = open_session();
    session.hold_relayed(true);
    let _own = submit(&mut session, &["a"], 100);
    let (proposal, _relayed) = fixtures::proposal(&["b"]);
    session.submit(proposal, Terms { is_relayed: true, ..Terms::new(TIMEOUT) }, Nanos(0));
    assert_eq!(numbers(&send(&mut session, 0)), [(1, 1)]);
    assert!(!session.is_due());

    session.hold_relayed(false);
    assert_eq!(numbers(&send(&mut session, 0)), [(2, 1)]);
}

// Rule S17.
#[test]
fn pause_is_not_latency() {
    let mut session = open_session();
    let terms = Terms { is_relayed: true, ..Terms::new(TIMEOUT) };
    let _outcomes = ["a", "b"].map(|command| {
        let (proposal, outcome) = fixtures::proposal(&[command]);
        session.submit(proposal, terms, Nanos(0));
        outcome
    });
    send(&mut session, 0);
    let (limit, resumed) = (session.window.limit(), Nanos::from_millis(7_000));

    session.skip_process_pause(resumed, resumed);
    let replies = items(&["A"]).into();
    session.on_applied(1, 1, &replies, resumed, &mut Callers::default(), |_, _| {});
    assert_eq!((session.window.limit(), session.probe_timeout.get()), (limit, PROBE_AFTER));
}
