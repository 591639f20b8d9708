use super::*;
use crate::batch::{GroupHeader, SessionCommand};
use crate::session::Admission;
use crate::session::clock::GRACE_MS;
use crate::{PROTOCOL_NEWEST, PROTOCOL_SESSIONS};
use bytes::BytesMut;

const START_MS: u64 = 1_000_000;
const TTL_MS: u64 = 800;

fn open(table: &mut SessionTable, session: u64, after: u64) {
    let principal = Some("host");
    let open = OpenNamed { session, ttl_ms: TTL_MS, after: Slot(after), name: "a", principal };
    table.open_named(Slot(after + 1), &open);
}

fn opened() -> SessionTable {
    let mut table = SessionTable::new();
    table.extend();
    table.set_protocol(PROTOCOL_NEWEST);
    table.advance(START_MS);
    open(&mut table, 7, 5);
    assert!(matches!(table.next_change(), Some(SessionChange::Opened(_))));
    table
}

/// Commits each timestamp `delay_ms` late. Returns when session 7 ends.
fn expiry_ms(table: &mut SessionTable, delay_ms: u64) -> u64 {
    while let Some(due_ms) = table.next_tick_ms() {
        table.advance(due_ms + delay_ms);
        table.expire_named();
    }
    assert_eq!(table.ended(7), Some(Ended::Expired));
    table.now_ms - START_MS
}

// Rule S19.
#[test]
fn name_fences_earlier_session() {
    let mut table = opened();
    let first = table.info(7).unwrap().clone();
    open(&mut table, 9, 6);
    assert_eq!(table.next_change(), Some(SessionChange::Ended(first.clone(), Ended::Fenced)));
    assert!(table.info(9).unwrap().id() > first.id());
    assert_eq!(table.admit(Slot(9), &GroupHeader::new(7, 1, 1, 0)), Admission::NoSession);
}

// Rule S19.
#[test]
fn late_open_does_not_fence() {
    let mut table = opened();
    open(&mut table, 9, 4);
    assert_eq!((table.next_change(), table.ended(9)), (None, Some(Ended::Fenced)));
    assert!(table.info(7).is_some());
}

// Rule S19.
#[test]
fn other_principal_does_not_fence() {
    for principal in [Some("other"), None] {
        let mut table = opened();
        let open = OpenNamed { session: 9, ttl_ms: TTL_MS, after: Slot(6), name: "a", principal };
        table.open_named(Slot(7), &open);
        assert_eq!((table.next_change(), table.ended(9)), (None, Some(Ended::Fenced)));
        assert!(table.info(7).is_some());
    }
}

// Rule S20.
#[test]
fn named_session_never_skips() {
    let skipping = GroupHeader { acknowledged_below: 3, ..GroupHeader::new(7, 3, 1, 0) };
    assert_eq!(opened().admit(Slot(9), &skipping), Admission::Gap { expected: 1 });
}

// Rule S21.
#[test]
fn silent_session_expires_on_time() {
    assert_eq!(expiry_ms(&mut opened(), 0), TTL_MS);
}

#[test]
fn renewal_postpones_expiry() {
    let mut table = opened();
    table.advance(START_MS + 100);
    table.control(Slot(8), SessionCommand::Renew { session: 7, acknowledged_below: 0 });
    assert_eq!(expiry_ms(&mut table, 0), 100 + TTL_MS);
}

// Rule S21.
#[test]
fn outage_adds_a_grace_period() {
    for (protocol, counted_ms) in [(PROTOCOL_SESSIONS, 0), (PROTOCOL_NEWEST, TTL_MS / 2)] {
        let mut table = opened();
        table.set_protocol(protocol);
        let mut elected = table.clone();
        table.advance(START_MS + 60_000);
        assert_eq!(expiry_ms(&mut table, 0), 60_000 + GRACE_MS + TTL_MS - counted_ms);
        elected.end_epoch();
        assert_eq!(expiry_ms(&mut elected, 0), GRACE_MS + TTL_MS);
    }
}

// Rule S21.
#[test]
fn elections_add_one_grace_period_in_all() {
    let mut table = opened();
    while table.ended(7).is_none() && table.now_ms < START_MS + 60_000 {
        table.end_epoch();
        table.advance(table.now_ms + 100);
        table.expire_named();
    }
    assert_eq!(table.now_ms - START_MS, TTL_MS + GRACE_MS);
}

// Rule S21.
#[test]
fn each_renewal_earns_another_grace_period() {
    let mut table = opened();
    for _ in 0..3 {
        table.end_epoch();
        for _ in 0..30 {
            table.advance(table.now_ms + 100);
            table.expire_named();
        }
        table.control(Slot(9), SessionCommand::Renew { session: 7, acknowledged_below: 0 });
    }
    assert_eq!(table.ended(7), None);
}

// Rule S21.
#[test]
fn earlier_election_gives_no_grace() {
    let mut table = opened();
    table.end_epoch();
    open(&mut table, 9, 6);
    table.advance(START_MS + TTL_MS / 2);
    table.advance(START_MS + 3 * TTL_MS / 4);
    table.advance(START_MS + TTL_MS);
    table.expire_named();
    assert_eq!(table.ended(9), Some(Ended::Expired));
}

// Rule S21.
#[test]
fn renewed_session_needs_no_timestamps() {
    let mut table = opened();
    for _ in 0..10 {
        let renewed_ms = table.now_ms + TTL_MS / 4;
        assert!(table.next_tick_ms() > Some(renewed_ms));
        table.advance(renewed_ms);
        table.control(Slot(9), SessionCommand::Renew { session: 7, acknowledged_below: 0 });
    }
}

#[test]
fn slow_cluster_still_expires() {
    assert_eq!(expiry_ms(&mut opened(), 700), 3 * 700 + 400 + 200 + 100);
}

// Rule S21.
#[test]
fn endless_slow_commits_still_expire() {
    let mut table = opened();
    for step in 1..=30 {
        table.advance(START_MS + step * 1_200);
        table.expire_named();
    }
    assert_eq!(table.ended(7), Some(Ended::Expired));
}

// Rule S21.
#[test]
fn old_renewal_keeps_the_time_to_reconnect() {
    let mut table = opened();
    table.end_epoch();
    table.control(Slot(9), SessionCommand::Renew { session: 7, acknowledged_below: 1 });
    assert_eq!(expiry_ms(&mut table, 0), GRACE_MS + TTL_MS);
}

// Rule S21.
#[test]
fn rare_elections_keep_no_session_alive() {
    let mut table = opened();
    table.hold(Slot(8), "long", 60_000);
    for step in 1..=400u64 {
        table.advance(START_MS + step * 200);
        if step.is_multiple_of(100) {
            table.end_epoch();
        }
        table.expire_named();
    }
    assert!(table.named("long").is_none());
}

// Rule S22.
#[test]
fn keeping_takes_the_name_from_a_client() {
    let mut table = opened();
    table.hold(Slot(8), "a", 10);
    assert_eq!(table.ended(7), Some(Ended::Fenced));
    table.control(Slot(9), SessionCommand::Close { session: 7 });
    assert!(table.named("a").unwrap().1.is_held);
}

// Rule S22.
#[test]
fn old_protocol_leaves_the_name_to_a_client() {
    let mut table = opened();
    table.set_protocol(PROTOCOL_SESSIONS);
    table.hold(Slot(8), "a", 10);
    assert_eq!(expiry_ms(&mut table, 0), TTL_MS);
}

// Rule S22.
#[test]
fn client_fences_a_lease_only_in_old_logs() {
    for (protocol, is_kept) in [(PROTOCOL_SESSIONS, false), (PROTOCOL_KEPT_NAMES, true)] {
        let mut table = opened();
        table.set_protocol(protocol);
        table.hold(Slot(8), "b", 100);
        let open = OpenNamed { session: 9, ttl_ms: 50, after: Slot(8), name: "b", principal: None };
        table.open_named(Slot(9), &open);
        assert_eq!(table.named("b").unwrap().1.is_held, is_kept);
        assert_eq!(table.ended(9), is_kept.then_some(Ended::Fenced));
    }
}

// Rule S22.
#[test]
fn ending_spares_an_unannounced_successor() {
    let mut table = opened();
    open(&mut table, 9, 6);
    assert!(matches!(table.next_change(), Some(SessionChange::Ended(..))));
    table.revoke("a");
    assert!(matches!(table.next_change(), Some(SessionChange::Opened(_))));
    assert_eq!(table.ended(9), None);
    table.revoke("a");
    assert_eq!(table.ended(9), Some(Ended::Revoked));
}

// Rule S22.
#[test]
fn held_session_takes_no_commands() {
    let mut table = opened();
    table.hold(Slot(8), "lease", 100);
    let (number, _) = table.named("lease").unwrap();
    assert_eq!(table.admit(Slot(9), &GroupHeader::new(number, 1, 1, 0)), Admission::NoSession);
    table.control(Slot(9), SessionCommand::Close { session: number });
    table.enter_new_cluster();
    assert!(table.named("lease").is_some() && table.named("a").is_none());
}

#[test]
fn names_are_bounded() {
    let mut table = SessionTable::new();
    (0..NAMED_SESSIONS_MAX).for_each(|it| table.hold(Slot(1), &alloc::format!("{it}"), 100));
    open(&mut table, 7, 5);
    assert_eq!((table.ended(7), table.len()), (Some(Ended::TooMany), NAMED_SESSIONS_MAX));
}

#[test]
fn names_survive_a_checkpoint() {
    let mut before = opened();
    open(&mut before, 9, 4);
    before.advance(START_MS + 100);
    before.end_epoch();

    let mut after = SessionTable::restored(before.times());
    after.restore_extension(before.extension().unwrap());
    after.restore_last_outage(before.last_outage().unwrap());
    after.set_protocol(PROTOCOL_NEWEST);
    let (mut last, mut out) = (0, BytesMut::new());
    while let Some(number) = before.put_next(last, &mut out) {
        after.take_next(out.split().freeze()).unwrap();
        last = number;
    }
    assert_eq!((after.info(7), after.ended(9)), (before.info(7), Some(Ended::Fenced)));
    assert_eq!(expiry_ms(&mut after, 0), TTL_MS + GRACE_MS);
}
