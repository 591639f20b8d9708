//! Tests for the hard limits on work and memory.

use super::*;
use crate::limits::budget::TOO_MUCH_WORK;
use crate::limits::headroom::NO_MEMORY;
use std::time::Duration;

fn cost(store: &mut Store, command: &str) -> (String, Duration) {
    let mut reply = BytesMut::new();
    let cost = store.apply(1, &command.encoded(), &mut reply);
    (show(&reply), cost)
}

fn with_list(len: usize) -> Store {
    let mut store = Store::default();
    (0..len / 10_000)
        .for_each(|_| drop(run(&mut store, &format!("rpush l{}", " x".repeat(10_000)))));
    store
}

#[test]
#[ignore = "slow"]
fn a_large_command_completes_and_ends_its_log_entry() {
    let mut store = with_list(200_000);
    assert_eq!(cost(&mut store, "incr n"), ("1".into(), Duration::ZERO));
    let (reply, work) = cost(&mut store, "lrem l 0 x");
    assert!(reply == "200000" && work > Duration::from_millis(40));
}

#[test]
#[ignore = "slow"]
fn a_command_that_fails_is_charged_for_what_it_has_done() {
    let mut store = Store::new(Limits { max_reply_bytes: 64 << 20, ..Limits::default() });
    (0..9).for_each(|_| drop(run(&mut store, &format!("rpush l {}", "x".repeat(8_000_000)))));
    let (reply, cost) = cost(&mut store, "lpop l 9");
    assert_eq!(reply, format!("-{REPLY_TOO_LONG}"));
    assert!(cost > Duration::from_millis(30), "{cost:?}");
}

#[test]
#[ignore = "slow"]
fn a_runaway_command_exceeds_the_hard_limit_on_work() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::TimeLimitMs(40)));
    let mut store = restored(&store);
    run(&mut store, &format!("set {} v", "a".repeat(96 << 10)));
    let pattern = format!("*{}b", "a".repeat(12 << 10));
    for command in [
        format!("keys {pattern}"),
        format!("scan 0 match {pattern}"),
        format!("keys *[{}]b", "b".repeat(12 << 10)),
        format!("del{}", " k".repeat(500_000)),
    ] {
        assert_eq!(run(&mut store, &command), format!("-{TOO_MUCH_WORK}"));
    }

    // A few bytes for each large value, and visits that return no key.
    let large: Vec<_> = (0..9).map(|key| format!("setrange {key} 8000000 x")).collect();
    let mut visits = vec!["scan 0 type stream"; 200];
    visits[0] = "set 1 1";
    for transaction in [exec(&[], &large), exec(&[], &visits)] {
        assert_eq!(
            run(&mut store, &transaction),
            format!("-{TRANSACTION_REJECTED}{TOO_MUCH_WORK}")
        );
        assert_eq!(store.len(), 1);
    }
}

#[test]
fn unpacking_spends_the_budget() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::TimeLimitMs(10)));
    run(&mut store, &format!("rpush l{}", " 1".repeat(4_096)));
    let mut commands = PackedItems::default();
    (0..10).for_each(|_| commands.push(|out| out.extend("dump l".encoded())));
    commands.push(|out| out.extend("llen l".encoded()));
    let watches = PackedItems::default();
    let reads = Command::Transaction {
        writes: false,
        watches: watches.items(),
        commands: commands.items(),
    };

    let mut reply = BytesMut::new();
    store.query(1, &reads.encoded(), &mut reply);
    assert!(reply.ends_with(TOO_MUCH_WORK.to_string().as_bytes()), "the last command ran");
}

#[test]
fn a_transaction_pays_for_the_length_of_an_edited_string_only_before_version_3() {
    let cost = |version, commands: &[&str]| {
        let mut store = Store::default();
        store.set_version(version);
        run(&mut store, "setrange bits 3999999 x");
        store.apply(1, &exec(&[], commands), &mut BytesMut::new()).as_nanos()
    };
    let edits = ["setbit bits 7 1"; 1_000];
    let after_expire = [&["expire bits 9"], &edits[..]].concat();
    for version in [1, 2] {
        assert_eq!(cost(version, &edits), cost(3, &edits) + 4_000_000);
        assert_eq!(cost(version, &after_expire), cost(3, &after_expire));
    }
    assert!(cost(3, &edits) < 4_000_000);
}

/// With `TYPE`, a step visits every page in hash order.
#[test]
fn scan_that_skips_pages_has_the_same_replies_and_work() {
    let mut store = Store::default();
    for key in 0..4_000 {
        let expiry = if key % 3 == 0 { " px 1" } else { "" };
        run(&mut store, &format!("set {key}{} v{expiry}", "x".repeat(key % 7)));
    }
    // This leaves a few expired keys in the table.
    store.advance(2);
    let mut step = |arguments: String| {
        let mut reply = BytesMut::new();
        let work = store.apply(2, &format!("scan {arguments}").encoded(), &mut reply);
        (show(&reply), work)
    };
    for cursor in [0, 1u64 << 46, 123_456_789_012_345] {
        for (pattern, count) in [("none*", 100), ("*77*", 1_000), ("1?3*", 9_999), ("*", 50)] {
            let arguments = format!("{cursor} match {pattern} count {count}");
            let visited = step(format!("{arguments} type string"));
            assert_eq!(step(format!("{arguments} count {count}")), visited, "{arguments}");
        }
    }
}

#[test]
fn restored_store_with_other_pages_has_the_same_replies_and_work() {
    // A table shrinks later than it grows, but a restored one has the pages for its keys.
    let mut store = Store::default();
    (0..4_000).for_each(|key| drop(run(&mut store, &format!("set {key} "))));
    (1_100..4_000).for_each(|key| drop(run(&mut store, &format!("del {key}"))));
    let mut restored = restored(&store);

    for read in ["scan 0 count 3", "randomkey", "keys 7"] {
        assert_eq!(cost(&mut store, read), cost(&mut restored, read));
    }
}

#[test]
fn full_store_rejects_data_and_accepts_everything_else() {
    const FULL: &str = "-OOM command not allowed when used memory > 'maxmemory'.";
    let mut store = Store::default();
    run(&mut store, "set a 1");
    assert_eq!(run(&mut store, &Command::Initialize { hash_key: [1, 2], memory_max: 1_000 }), "OK");
    assert_eq!(run(&mut store, &Command::Initialize { hash_key: [3, 4], memory_max: 0 }), "OK");
    assert_eq!((store.memory_max(), store.memory_bytes()), (Some(1_000), 66));
    assert_eq!(run(&mut store, "memory usage a"), "66");

    // A short command can create a large value, so every command must check the limit.
    let grow = "setrange b 5000 x";
    assert_eq!(run(&mut store, grow), "5001");
    for command in ["set c 1", grow, "mset a x", "incr a", "incrbyfloat a 1", "append a 1"] {
        assert_eq!(run(&mut store, command), FULL, "{command}");
    }
    let reply = run(&mut store, &exec(&[], &["get a", grow]));
    assert!(reply.starts_with("-EXECABORT Transaction discarded because of: OOM"));
    assert_eq!(run(&mut restored(&store), "set c 1"), FULL);

    assert_eq!(run(&mut store, "get a"), "\"1\"");
    assert_eq!(run(&mut store, "getdel b").len(), 10_003);
    assert_eq!(run(&mut store, "set c 1"), "OK");
    assert_eq!(run(&mut store, &Command::Configure(Setting::MemoryMax(1))), "OK");
    assert_eq!(run(&mut store, "set c 2"), FULL);
    assert_eq!(run(&mut store, "flushall"), "OK");
    assert_eq!(run(&mut store, "set c 2"), "OK");
}

#[test]
fn the_limit_of_memory_does_not_take_effect_between_the_writes_of_a_transaction() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::MemoryMax(1 << 20)));
    let reply = run(&mut store, &exec(&[], &["setrange z 2000000 x", "append z x", "set last 1"]));
    assert_eq!(reply, "*3 2000001 2000002 OK");
}

#[test]
#[ignore = "slow"]
fn no_write_grows_the_data_beyond_the_hard_memory_limit() {
    let mut store = with_list(10_000);
    run(&mut store, &format!("set long {}", "v".repeat(10_000)));
    run(&mut store, &format!("set x {}", "v".repeat(4_000)));
    run(&mut store, &Command::Configure(Setting::MemoryMax(2 << 20)));
    let before = (store.digest(), store.memory_bytes());

    let strings =
        exec(&[], &["setrange a 8000000 x", "setbit b 64000000 1", "setrange c 8000000 x"]);
    for command in ["sort l by nosort get * store sorted".encoded(), strings] {
        let reply = run(&mut store, &command);
        assert!(reply.ends_with(&NO_MEMORY.to_string()), "{reply}");
        assert_eq!((store.digest(), store.memory_bytes()), before);
    }
}

#[test]
#[ignore = "slow"]
fn consumers_drain_a_full_store_and_cannot_overfill_it() {
    const ENTRIES: usize = 20_000;
    let mut store = Store::default();
    (0..ENTRIES).for_each(|_| drop(run(&mut store, "xadd x * f v")));
    run(&mut store, "xgroup create x g 0");
    run(&mut store, &Command::Configure(Setting::MemoryMax(1)));
    let hard_limit = store.memory_bytes() * 17 / 16 + (16 << 20);

    // If all entries became pending for this consumer, they would use 40 MB.
    let read = format!("xreadgroup group g {} streams x >", "c".repeat(1_000));
    let mut acknowledged = 0;
    while acknowledged < ENTRIES {
        while !run(&mut store, &read).starts_with(['-', '*']) {
            assert!(store.memory_bytes() <= hard_limit);
        }
        let pending = run(&mut store, "xpending x g");
        let count: usize =
            pending.split(' ').nth(1).and_then(|it| it.parse().ok()).expect("a count");
        assert!((1..ENTRIES).contains(&count), "{pending}");
        let ids: String = (acknowledged..acknowledged + count).map(|n| format!(" 1-{n}")).collect();
        assert_eq!(run(&mut store, &format!("xack x g{ids}")), count.to_string());
        acknowledged += count;
    }
}

#[test]
fn a_reader_of_a_stream_gets_a_shorter_reply_instead_of_an_error() {
    let mut store = Store::new(Limits { max_value_bytes: 100, max_reply_bytes: 4_000 });
    (0..1_000).for_each(|_| drop(run(&mut store, "xadd x * f v")));
    run(&mut store, "xgroup create x g 0");
    for read in ["xread streams x 0", "xreadgroup group g c streams x >"] {
        assert!(run(&mut store, read).starts_with("Groups(1) Group \"x\" *1"), "{read}");
    }
}

#[test]
fn the_hard_limit_follows_the_data_down_to_a_lowered_soft_limit() {
    let mut store = Store::default();
    let fill: Vec<_> = (0..5).map(|key| format!("setrange {key} 8000000 x")).collect();
    run(&mut store, &exec(&[], &fill));
    run(&mut store, &Command::Configure(Setting::MemoryMax(1 << 20)));
    run(&mut store, "flushall");
    assert_eq!(run(&mut store, &exec(&[], &fill)), format!("-{TRANSACTION_REJECTED}{NO_MEMORY}"));
}

#[test]
fn replies_of_integers_count_towards_the_limit_of_a_transaction_of_reads() {
    let mut reply = BytesMut::new();
    let mut store = with_list(10_000);
    store.limits.max_reply_bytes = 100_000;
    store.query(1, &exec(&[], &["lpos l x count 0"; 50]), &mut reply);
    assert!((50_000..110_000).contains(&reply.len()), "{} bytes", reply.len());
}

#[test]
fn a_reply_may_use_the_unused_headroom() {
    let mut store = Store::default();
    run(&mut store, "setrange k 8000000 x");
    let [small, large] = [16, 512].map(|mebibytes: u64| {
        run(&mut store, &Command::Configure(Setting::MemoryMax(mebibytes << 20)));
        let mut reply = BytesMut::new();
        store.query(1, &"mget k k k k k k k k k k".encoded(), &mut reply);
        reply.len()
    });
    assert!(small < 1_000 && large > 80_000_000, "{small} and {large} bytes");
}
