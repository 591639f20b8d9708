//! Tests for the disk limits that replicas report.

use super::*;

fn report(store: &mut Store, now_ms: u64, limit: DiskLimit) {
    assert_eq!(apply(store, now_ms, &Command::DiskLimit(limit)), "OK");
}

fn takes_data(store: &mut Store, now_ms: u64) -> bool {
    let reply = apply(store, now_ms, "set key value");
    assert!(reply == "OK" || reply == format!("-{DISK_LOW}"), "{reply}");
    reply == "OK"
}

#[test]
fn one_small_disk_rejects_further_data_until_data_is_deleted_or_its_report_ends() {
    let small = DiskLimit { replica: 3, bytes: 320, tolerated: 0, is_shared: false };
    let mut store = Store::default();
    report(&mut store, 1, small);
    report(&mut store, 1, DiskLimit { replica: 1, bytes: 1 << 30, tolerated: 0, is_shared: false });
    assert!(takes_data(&mut store, 1) && !takes_data(&mut store, 1));
    assert_eq!(apply(&mut store, 1, "getdel key"), "\"value\"");
    assert!(takes_data(&mut store, 1) && !takes_data(&mut store, 1));

    report(&mut store, 1, DiskLimit { bytes: u64::MAX, ..small });
    assert!(takes_data(&mut store, 1));

    report(&mut store, 5_000, DiskLimit { is_shared: true, ..small });
    assert_eq!(store.smallest_disk(), Some(1));
    store.set_time_back(4_000);
    assert!(!takes_data(&mut store, 1_000 + DISK_LIMIT_LIFETIME_MS - 1));
    assert!(takes_data(&mut store, 1_000 + DISK_LIMIT_LIFETIME_MS));

    report(&mut store, 20_000, small);
    store.set_time_back(4_000);
    assert!(!takes_data(&mut store, 1 << 40), "the limit of a small disk does not lapse");
    assert_eq!(store.smallest_disk(), Some(3));
}

#[test]
fn a_long_key_is_in_the_image_of_its_collection_once() {
    let mut store = Store::default();
    let key = "k".repeat(100_000);
    for _ in 0..20 {
        run(&mut store, &format!("rpush {key} {}", "e".repeat(100_000)));
    }

    let mut image = BytesMut::new();
    let mut view = store.freeze().into_view();
    while view.next_piece(&mut image) {}
    assert!(image.len() < 2_110_000, "{}", image.len());
    let restored = Store::restore(Limits::default(), &image).expect("its own image");
    assert_eq!(restored.digest(), store.digest());
}

#[test]
fn a_tolerated_limit_needs_a_second_one_that_is_reached_and_survives_a_checkpoint() {
    let limit = |replica, bytes| DiskLimit { replica, bytes, tolerated: 1, is_shared: true };
    let mut store = Store::default();
    report(&mut store, 1, limit(1, 0));
    report(&mut store, 1, limit(2, 320));
    assert!(takes_data(&mut store, 1));

    let mut image = BytesMut::new();
    let mut view = store.freeze().into_view();
    while view.next_piece(&mut image) {}
    let mut restored = Store::restore(Limits::default(), &image).expect("its own image");
    assert!(!takes_data(&mut restored, 1));
    assert_eq!(restored.reached_disk_limit(), Some(limit(1, 0)));
}

/// Returns a store with one small value and a disk limit of `bytes`.
fn limited_to(bytes: u64) -> Store {
    let mut store = Store::default();
    report(&mut store, 1, DiskLimit { replica: 1, bytes, tolerated: 0, is_shared: false });
    assert!(takes_data(&mut store, 1));
    store
}

#[test]
fn no_command_grows_the_state_beyond_the_hard_limit() {
    let long = "n".repeat(400_000);
    let mut names = PackedItems::default();
    Subscriptions::push_count(&mut names, long.as_bytes(), SubscriptionKind::Channel, 1);
    let commands = [
        "setrange key 400000 x".encoded(),
        exec(&[], &["setrange one 200000 x", "setrange two 200000 x"]),
        format!("append key {long}").encoded(),
        format!("rename key {long}").encoded(),
        Command::Subscribed { replica: 1, is_reset: false, counts: names.items() }.encoded(),
        Command::ScriptLoad { sha: b"sha", source: long.as_bytes() }.encoded(),
    ];
    for command in commands {
        let mut store = limited_to(100_000);
        let before = (store.digest(), store.stored_bytes());
        let reply = run(&mut store, &command);
        assert!(reply.ends_with(&crate::limits::headroom::NO_DISK_SPACE.to_string()), "{reply}");
        assert_eq!((store.digest(), store.stored_bytes()), before);

        // The command that reaches the soft limit may end up between the soft and the hard limit.
        assert_eq!(apply(&mut store, 1, "setrange key 105000 x"), "105001");
        assert!(!takes_data(&mut store, 1));
    }
}

#[test]
fn a_state_above_the_hard_limit_can_shrink() {
    let mut store = limited_to(100_000);
    assert_eq!(apply(&mut store, 1, "set other value"), "OK");
    report(&mut store, 1, DiskLimit { replica: 1, bytes: 1, tolerated: 0, is_shared: false });
    assert_eq!(apply(&mut store, 1, "getdel key"), "\"value\"");
    assert_eq!(apply(&mut store, 1, "flushdb"), "OK");
    assert!(store.is_empty());
}

#[test]
fn scripts_are_evicted_before_they_crowd_out_data() {
    let mut store = limited_to(100_000);
    for number in 0..200_u8 {
        apply(&mut store, 1, &Command::ScriptLoad { sha: &[number], source: &[0; 1_000] });
        assert!(store.scripts.find(&[number]).is_some());
    }
    assert!(store.stored_bytes() < 7_000 && takes_data(&mut store, 1));
}

#[test]
fn consumers_drain_a_queue_whose_disk_limit_has_fallen_below_it() {
    let mut store = Store::default();
    run(&mut store, "xgroup create jobs workers 0 mkstream");
    for id in 1..=20 {
        run(&mut store, &format!("xadd jobs {id} job {}", "v".repeat(100_000)));
    }
    report(&mut store, 1, DiskLimit { replica: 1, bytes: 0, tolerated: 0, is_shared: false });

    for id in 1..=20 {
        assert!(!takes_data(&mut store, 1));
        run(&mut store, "xreadgroup group workers one count 1 streams jobs >");
        assert_eq!(run(&mut store, &format!("xack jobs workers {id}")), "1");
        assert_eq!(run(&mut store, &format!("xdel jobs {id}")), "1");
    }
    // The hard limit has followed the data down.
    assert!(run(&mut store, &format!("rename jobs {}", "n".repeat(400_000))).starts_with("-OOM"));
}
