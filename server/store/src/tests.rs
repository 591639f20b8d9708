//! Scenarios of the store: determinism, time, versions and checkpoints.

mod collections;
mod disks;

use super::*;
use crate::frame::{put_bytes, put_varint};
use bytes::BytesMut;
use proptest::prelude::*;

fn encode(command: &Command<'_>) -> BytesMut {
    let mut out = BytesMut::new();
    command.encode(&mut out);
    out
}

fn apply(store: &mut Store, now_ms: u64, command: &Command<'_>) -> String {
    let mut reply = BytesMut::new();
    store.apply(now_ms, &encode(command), &mut reply);
    show(&reply)
}

fn query(store: &Store, now_ms: u64, command: &Command<'_>) -> String {
    let mut reply = BytesMut::new();
    store.query(now_ms, &encode(command), &mut reply);
    show(&reply)
}

fn show(mut reply: &[u8]) -> String {
    let mut tokens = Vec::new();
    while !reply.is_empty() {
        tokens.push(match Token::take(&mut reply).expect("own encoding") {
            Token::Nil => "nil".to_owned(),
            Token::Ok => "OK".to_owned(),
            Token::Int(value) => value.to_string(),
            Token::Array(length) => format!("*{length}"),
            Token::NilArray => "*nil".to_owned(),
            Token::Simple(text) => format!("+{}", String::from_utf8_lossy(text)),
            Token::Bulk(text) => format!("{:?}", String::from_utf8_lossy(text)),
            Token::Error(text) => format!("-{}", String::from_utf8_lossy(text)),
            other => format!("{other:?}"),
        });
    }
    tokens.join(" ")
}

fn set<'a>(key: &'a str, value: &'a str, expiry: Expiry) -> Command<'a> {
    Command::Set {
        key: key.as_bytes(),
        value: value.as_bytes(),
        condition: Condition::Always,
        expiry,
        get: false,
        form: SetForm::Set,
    }
}

fn get(key: &str) -> Command<'_> {
    Command::Get { key: key.as_bytes() }
}

fn packed(items: &[&[u8]]) -> BytesMut {
    let mut out = BytesMut::new();
    items.iter().for_each(|item| put_bytes(&mut out, item));
    out
}

#[test]
fn key_expires_when_replicated_time_reaches_its_deadline() {
    let mut store = Store::default();
    assert_eq!(apply(&mut store, 1_000, &set("k", "v", Expiry::In(500))), "OK");
    assert_eq!(store.next_deadline_ms(), Some(1_500));

    let pttl = Command::Ttl { key: b"k", form: TtlForm { absolute: false, milliseconds: true } };
    assert_eq!(query(&store, 1_200, &pttl), "300");

    // The reader's clock has passed the deadline, but the replicated time has not.
    assert_eq!(query(&store, 9_000, &get("k")), "\"v\"");
    assert_eq!(query(&store, 9_000, &pttl), "1");

    store.advance(1_499);
    assert_eq!(store.len(), 1);
    store.advance(1_500);
    assert_eq!((store.len(), store.next_deadline_ms()), (0, None));
    assert_eq!(query(&store, 1_500, &get("k")), "nil");
    assert_eq!(query(&store, 1_500, &pttl), "-2");
}

// Rule T2.
#[test]
fn replicated_time_never_decreases() {
    let mut store = Store::default();
    apply(&mut store, 5_000, &set("a", "1", Expiry::None));
    apply(&mut store, 1_000, &set("b", "1", Expiry::In(10)));
    assert_eq!((store.time_ms(), store.next_deadline_ms()), (5_000, Some(5_010)));
}

#[test]
fn deadline_in_the_past_removes_the_key() {
    let mut store = Store::default();
    apply(&mut store, 5_000, &set("k", "v", Expiry::None));
    assert_eq!(apply(&mut store, 5_000, &set("k", "w", Expiry::At(4_000))), "OK");
    assert_eq!((store.len(), store.expiring_len()), (0, 0));

    apply(&mut store, 5_000, &set("k", "v", Expiry::None));
    let expire = Command::Expire {
        key: b"k",
        expiry: Expiry::In(-6_000),
        options: ExpireOptions::default(),
        seconds: true,
    };
    assert_eq!(apply(&mut store, 5_000, &expire), "1");
    assert!(store.is_empty());
}

#[test]
fn deadline_index_follows_every_change() {
    let mut store = Store::default();
    apply(&mut store, 1, &set("k", "v", Expiry::At(100)));
    apply(&mut store, 1, &set("k", "v", Expiry::At(200)));
    assert_eq!((store.expiring_len(), store.next_deadline_ms()), (1, Some(200)));
    apply(&mut store, 1, &set("k", "w", Expiry::Keep));
    assert_eq!(store.next_deadline_ms(), Some(200));

    let rename = Command::Rename { from: b"k", to: b"l", only_if_absent: false };
    assert_eq!(apply(&mut store, 1, &rename), "OK");
    assert_eq!((store.expiring_len(), store.next_deadline_ms()), (1, Some(200)));

    assert_eq!(apply(&mut store, 1, &Command::Persist { key: b"l" }), "1");
    assert_eq!(store.expiring_len(), 0);
    store.advance(1_000);
    assert_eq!(query(&store, 1, &get("l")), "\"w\"");
}

#[test]
fn expiry_that_overflows_is_rejected() {
    let mut store = Store::default();
    let reply = apply(&mut store, 1_000, &set("k", "v", Expiry::In(i64::MAX)));
    assert_eq!(reply, "-ERR invalid expire time in 'set' command");
    assert!(store.is_empty());
}

fn exec(watches: &[(u64, &str)], commands: &[Command<'_>]) -> BytesMut {
    let mut keys = BytesMut::new();
    let mut bodies = BytesMut::new();
    for (version, key) in watches {
        let mut item = BytesMut::new();
        put_varint(&mut item, *version);
        item.extend_from_slice(&[b"\0", key.as_bytes()].concat());
        put_bytes(&mut keys, &item);
    }
    commands.iter().for_each(|command| put_bytes(&mut bodies, &encode(command)));
    encode(&Command::Transaction {
        writes: commands.iter().any(Command::is_write),
        watches: Items::Packed { count: watches.len(), bytes: &keys },
        commands: Items::Packed { count: commands.len(), bytes: &bodies },
    })
}

fn version(store: &Store, key: &str) -> u64 {
    let keys = packed(&[key.as_bytes()]);
    let reply =
        query(store, 0, &Command::Versions { keys: Items::Packed { count: 1, bytes: &keys } });
    reply.strip_prefix("*1 ").and_then(|v| v.parse().ok()).expect("one version")
}

#[track_caller]
fn check_exec(store: &mut Store, command: &[u8], expected: &str) {
    let mut reply = BytesMut::new();
    store.apply(0, command, &mut reply);
    assert_eq!(show(&reply), expected);
}

#[test]
fn transaction_runs_only_if_no_watched_key_was_modified() {
    let mut store = Store::default();
    apply(&mut store, 1, &set("k", "1", Expiry::None));
    let seen = version(&store, "k");
    let incr = Command::IncrBy { key: b"k", by: 1 };
    check_exec(&mut store, &exec(&[(seen, "k"), (0, "absent")], &[incr, get("k")]), "*2 2 \"2\"");
    check_exec(&mut store, &exec(&[(seen, "k")], &[incr]), "*nil");

    // A key that is removed and set to the same value has another version.
    let seen = version(&store, "k");
    let keys = packed(&[b"k"]);
    apply(&mut store, 1, &Command::Del { keys: Items::Packed { count: 1, bytes: &keys } });
    apply(&mut store, 1, &set("k", "2", Expiry::None));
    check_exec(&mut store, &exec(&[(seen, "k")], &[incr]), "*nil");

    // The key was absent when it was watched.
    check_exec(&mut store, &exec(&[(0, "k")], &[incr]), "*nil");

    // A transaction of reads is a read.
    let mut reply = BytesMut::new();
    store.query(1, &exec(&[(version(&store, "k"), "k")], &[get("k")]), &mut reply);
    assert_eq!(show(&reply), "*1 \"2\"");
}

#[test]
fn write_in_a_transaction_of_reads_is_rejected() {
    let mut store = Store::default();
    let bodies = packed(&[&encode(&set("k", "v", Expiry::None))]);
    let commands = Items::Packed { count: 1, bytes: &bodies };
    let watches = Items::Packed { count: 0, bytes: &[] };
    let command = encode(&Command::Transaction { writes: false, watches, commands });
    check_exec(&mut store, &command, "*1 -ERR a write cannot be answered as a read");

    let nested = packed(&[&command]);
    let commands = Items::Packed { count: 1, bytes: &nested };
    let command = encode(&Command::Transaction { writes: true, watches, commands });
    check_exec(&mut store, &command, "*1 -ERR malformed command");
    assert!(store.is_empty());
}

#[test]
fn reply_that_exceeds_the_limit_becomes_an_error() {
    let limits = Limits { max_value_bytes: 100, max_reply_bytes: 150 };
    let mut store = Store::new(limits);
    let value = "x".repeat(100);
    apply(&mut store, 1, &set("k", &value, Expiry::None));
    let keys = packed(&[b"k", b"k"]);
    let mget = Command::MGet { keys: Items::Packed { count: 2, bytes: &keys } };
    assert_eq!(query(&store, 1, &mget), "-ERR the reply exceeds the limit of the server");

    let long = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
    let append = Command::Append { key: b"k", value: b"y" };
    assert_eq!(apply(&mut store, 1, &append), format!("-{long}"));
    let far = Command::SetRange { key: b"k", offset: u64::MAX, value: b"y" };
    assert_eq!(apply(&mut store, 1, &far), format!("-{long}"));

    let mut reply = BytesMut::new();
    store.apply(1, &exec(&[], &[get("k"), get("k"), Command::DbSize]), &mut reply);
    let expected = format!("*3 {value:?} -ERR the reply exceeds the limit of the server 1");
    assert_eq!(show(&reply), expected);

    // A transaction must not delete what it could not return.
    reply.clear();
    let take = [set("other", "v", Expiry::None), get("k"), Command::GetDel { key: b"k" }];
    store.apply(1, &exec(&[], &take), &mut reply);
    assert_eq!(show(&reply), format!("-{TRANSACTION_REJECTED}{}", reply::REPLY_TOO_LONG));
    assert!(store.contains(b"k") && !store.contains(b"other"));
}

#[test]
fn lower_limit_leaves_a_read_empty_and_a_write_without_effect() {
    let mut store = Store::default();
    apply(&mut store, 1, &set("k", &"x".repeat(100), Expiry::None));
    let mut apply_within = |max_bytes, command: &Command<'_>| {
        let mut reply = BytesMut::new();
        store.apply_within(max_bytes, 1, &encode(command), &mut reply);
        show(&reply)
    };

    let too_long = "-ERR the reply exceeds the limit of the server";
    assert_eq!(apply_within(99, &Command::GetDel { key: b"k" }), too_long);
    assert_eq!(apply_within(99, &Command::GetEx { key: b"k", expiry: Expiry::At(1) }), too_long);
    assert_eq!(apply_within(100, &get("k")), format!("{:?}", "x".repeat(100)));
}

#[test]
fn scan_step_is_limited_in_bytes_whatever_its_count() {
    let mut store = Store::default();
    for i in 0..40 {
        let key = format!("{i}:{}", "k".repeat(100_000));
        apply(&mut store, 1, &set(&key, "v", Expiry::None));
    }

    let mut cursor = 0;
    let mut found = 0;
    loop {
        let scan = Command::Scan { cursor, count: u64::MAX, pattern: b"*", kinds: 1 };
        let mut reply = BytesMut::new();
        store.query(1, &encode(&scan), &mut reply);
        assert!(reply.len() < 2 << 20, "{} bytes", reply.len());

        let mut input = &reply[..];
        Token::take(&mut input);
        let Some(Token::Bulk(next)) = Token::take(&mut input) else { panic!("a cursor") };
        cursor = std::str::from_utf8(next).expect("digits").parse().expect("a number");
        let Some(Token::Array(keys)) = Token::take(&mut input) else { panic!("keys") };
        found += keys;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found, 40);
}

#[test]
fn scan_returns_every_lasting_key_exactly_once() {
    let mut store = Store::default();
    for i in 0..1_000 {
        apply(&mut store, 1, &set(&format!("stay:{i}"), "v", Expiry::None));
    }

    let mut cursor = 0;
    let mut found = Vec::new();
    let mut rounds = 0;
    loop {
        let scan = Command::Scan { cursor, count: 7, pattern: b"stay:*", kinds: 1 };
        let mut reply = BytesMut::new();
        store.query(1, &encode(&scan), &mut reply);

        let mut input = &reply[..];
        assert_eq!(Token::take(&mut input), Some(Token::Array(2)));
        let Some(Token::Bulk(next)) = Token::take(&mut input) else { panic!("a cursor") };
        cursor = std::str::from_utf8(next).expect("digits").parse().expect("a number");
        assert!(matches!(Token::take(&mut input), Some(Token::Array(_))));
        while let Some(Token::Bulk(key)) = Token::take(&mut input) {
            found.push(key.to_vec());
        }

        apply(&mut store, 1, &set(&format!("come:{rounds}"), "v", Expiry::None));
        rounds += 1;
        if cursor == 0 {
            break;
        }
    }

    let count = found.len();
    found.sort_unstable();
    found.dedup();
    assert_eq!((count, found.len()), (1_000, 1_000));
    assert!(rounds > 50, "{rounds}");
}

fn image(store: &FrozenStore) -> Vec<u8> {
    let mut view = store.clone().into_view();
    let mut image = BytesMut::new();
    while view.next_piece(&mut image) {}
    image.to_vec()
}

#[test]
fn checkpoint_is_not_affected_by_later_writes() {
    let mut store = Store::default();
    for i in 0..500 {
        let key = format!("k{i}");
        apply(&mut store, 10, &set(&key, "old", Expiry::At(1_000 + i)));
    }

    let frozen = store.freeze();
    let digest = store.digest();
    for i in 0..500 {
        apply(&mut store, 10, &set(&format!("k{i}"), "new", Expiry::None));
    }
    assert_ne!(store.digest(), digest);

    let restored = Store::restore(Limits::default(), &image(&frozen)).expect("own image");
    assert_eq!(restored.digest(), digest);
    assert_eq!((restored.len(), restored.expiring_len()), (500, 500));
    assert_eq!((restored.time_ms(), restored.next_deadline_ms()), (10, Some(1_000)));
    assert_eq!(restored.modifications(), 500);
    assert_eq!(version(&restored, "k7"), 8);
    assert_eq!(image(&restored.freeze()), image(&frozen));
}

#[test]
fn large_checkpoint_is_restored_by_several_threads() {
    let mut store = Store::default();
    for i in 0..40_000i64 {
        let deadline = if i % 3 == 0 { Expiry::At(1_000 + i / 5) } else { Expiry::None };
        let value = "v".repeat(if i % 1_000 == 0 { 600 } else { 64 });
        apply(&mut store, 10, &set(&format!("key-{i}"), &value, deadline));
    }
    let image = image(&store.freeze());
    assert!(image.len() > 2 << 20);

    let mut restored = Store::restore(Limits::default(), &image).expect("own image");
    for store in [&mut store, &mut restored] {
        assert_eq!((store.len(), store.expiring_len()), (40_000, 13_334));
        for step in 1..=20 {
            store.advance(5_000 + step);
        }
    }
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(restored.memory_bytes(), store.memory_bytes());
    assert_eq!(restored.expiring_len(), store.expiring_len());
    assert!(restored.len() < 40_000);
    assert_eq!(self::image(&restored.freeze()), self::image(&store.freeze()));
}

#[test]
fn damaged_checkpoint_never_panics() {
    let mut store = Store::default();
    for i in 0..20 {
        apply(&mut store, 10, &set(&format!("k{i}"), "value", Expiry::At(1_000 + i)));
    }
    let image = image(&store.freeze());

    for cut in 0..image.len() {
        assert!(Store::restore(Limits::default(), &image[..cut]).is_err(), "cut at {cut}");
    }

    for at in 0..image.len() {
        let mut flipped = image.clone();
        flipped[at] ^= 0x55;
        // The image has no checksums, so a damaged value is not detected here.
        let _ = Store::restore(Limits::default(), &flipped);
    }
}

#[test]
fn full_store_rejects_data_and_accepts_everything_else() {
    const FULL: &str = "-OOM command not allowed when used memory > 'maxmemory'.";
    let mut store = Store::default();
    apply(&mut store, 1, &set("a", "1", Expiry::None));
    let initialize = Command::Initialize { hash_key: [1, 2], memory_max: 1_000 };
    assert_eq!(apply(&mut store, 1, &initialize), "OK");
    let again = Command::Initialize { hash_key: [3, 4], memory_max: 0 };
    assert_eq!(apply(&mut store, 1, &again), "OK");
    assert_eq!((store.memory_max(), store.memory_bytes()), (Some(1_000), 66));

    // A few bytes can become a large value: each command checks the limit.
    let grow = Command::SetRange { key: b"b", offset: 5_000, value: b"x" };
    assert_eq!(apply(&mut store, 1, &grow), "5001");
    let keys = packed(&[b"a", b"x"]);
    let pair = Items::Packed { count: 2, bytes: &keys };
    let additions = [
        set("c", "1", Expiry::None),
        grow,
        Command::MSet { pairs: pair, only_if_absent: false },
        Command::IncrBy { key: b"a", by: 1 },
        Command::IncrByFloat { key: b"a", by: b"1" },
        Command::Append { key: b"a", value: b"1" },
    ];
    for command in additions {
        assert_eq!(apply(&mut store, 1, &command), FULL, "{command:?}");
    }
    let mut reply = BytesMut::new();
    store.apply(1, &exec(&[], &[get("a"), grow]), &mut reply);
    assert!(show(&reply).starts_with("-EXECABORT Transaction discarded because of: OOM"));

    let mut restored = Store::restore(Limits::default(), &image(&store.freeze())).expect("own");
    assert_eq!(restored.memory_bytes(), store.memory_bytes());
    assert_eq!(apply(&mut restored, 1, &set("c", "1", Expiry::None)), FULL);

    assert_eq!(apply(&mut store, 1, &get("a")), "\"1\"");
    assert_eq!(apply(&mut store, 1, &Command::GetDel { key: b"b" }).len(), 10_003);
    assert_eq!(apply(&mut store, 1, &set("c", "1", Expiry::None)), "OK");
    assert_eq!(apply(&mut store, 1, &Command::SetMemoryMax { bytes: 1 }), "OK");
    assert_eq!(apply(&mut store, 1, &set("c", "2", Expiry::None)), FULL);
    assert_eq!(apply(&mut store, 1, &Command::FlushAll), "OK");
    assert_eq!(apply(&mut store, 1, &set("c", "2", Expiry::None)), "OK");
}

#[test]
fn command_beyond_the_limit_of_work_fails() {
    const TOO_MUCH: &str = "-ERR the command takes too long";
    let mut store = Store::default();
    apply(&mut store, 1, &set(&"a".repeat(96 << 10), "v", Expiry::None));
    let pattern = [b"*", &[b'a'; 12 << 10][..], b"b"].concat();
    #[expect(clippy::disallowed_methods, reason = "only the test reads the clock")]
    let started = std::time::Instant::now();
    let keys = Command::Keys { pattern: &pattern };
    assert!(apply(&mut store, 1, &keys).starts_with(TOO_MUCH));
    let scan = Command::Scan { cursor: 0, count: 10, pattern: &pattern, kinds: 1 };
    assert!(query(&store, 1, &scan).starts_with(TOO_MUCH));
    let class = [b"*[", &[b'b'; 12 << 10][..], b"]b"].concat();
    assert!(query(&store, 1, &Command::Keys { pattern: &class }).starts_with(TOO_MUCH));

    // A few bytes for each large value.
    let grow = Command::SetRange { key: b"b", offset: (8 << 20) - 1, value: b"x" };
    let mut reply = BytesMut::new();
    store.apply(1, &exec(&[], &[grow; 100]), &mut reply);
    let replies = show(&reply);
    assert!(replies.starts_with("-EXECABORT") && replies.contains("takes too long"));
    assert_eq!(query(&store, 1, &get("b")), "nil");

    let many = vec![&b"k"[..]; 500_000];
    let names = packed(&many);
    let delete = Command::Del { keys: Items::Packed { count: many.len(), bytes: &names } };
    assert!(apply(&mut store, 1, &delete).starts_with(TOO_MUCH));
    assert!(started.elapsed() < std::time::Duration::from_secs(20), "{:?}", started.elapsed());
}

#[test]
fn visits_count_as_work_also_if_no_key_is_returned() {
    let mut store = Store::default();
    (0..1_000).for_each(|key| drop(apply(&mut store, 1, &set(&key.to_string(), "", Expiry::None))));

    let other_type = Command::Scan { cursor: 0, count: 1_000, pattern: b"*", kinds: 2 };
    let random = Command::RandomKey { seed: 0 };
    for (commands, start) in [(vec![other_type; 90], "*90"), (vec![random; 200], "-EXECABORT")] {
        let mut reply = BytesMut::new();
        store.apply(1, &exec(&[], &commands), &mut reply);
        let reply = show(&reply);
        assert!(reply.starts_with(start) && reply.contains("takes too long"), "{reply}");
    }
}

#[test]
fn restored_store_with_other_pages_has_the_same_replies_and_work() {
    // A table shrinks later than it grows, but a restored one has the pages for its keys.
    let mut store = Store::default();
    let keys: Vec<String> = (0..4_000).map(|key| key.to_string()).collect();
    keys.iter().for_each(|key| drop(apply(&mut store, 1, &set(key, "", Expiry::None))));
    for key in &keys[1_100..] {
        apply(&mut store, 1, &Command::GetDel { key: key.as_bytes() });
    }
    let mut view = store.freeze().into_view();
    let mut image = BytesMut::new();
    while view.next_piece(&mut image) {}
    let mut restored = Store::restore(store.limits(), &image).expect("own image");

    let scan = Command::Scan { cursor: 0, count: 3, pattern: b"*", kinds: 1 };
    for read in [scan, Command::RandomKey { seed: 1 << 60 }, Command::Keys { pattern: b"7" }] {
        // The reads at the end show how much work was left.
        let mut commands = vec![read; 90];
        commands.extend(vec![get("n"); 6_000]);
        let commands = exec(&[], &commands);
        let [one, two] = [&mut store, &mut restored].map(|store| {
            let mut reply = BytesMut::new();
            store.apply(1, &commands, &mut reply);
            assert!(show(&reply).starts_with('*'), "it is admitted");
            (store.digest(), reply)
        });
        assert!(one == two, "{read:?}");
    }
}

#[test]
fn no_limit_takes_effect_between_the_writes_of_a_transaction() {
    let mut store = Store::default();
    apply(&mut store, 1, &Command::SetMemoryMax { bytes: 1 << 20 });

    // The first write fills the store. Fifty reads exceed the work, and twenty do not.
    for (reads, length) in [(50, 0), (20, (1 << 20) + 21)] {
        let mut commands = vec![Command::SetRange { key: b"z", offset: 1 << 20, value: b"x" }];
        commands.extend([get("z"), Command::Append { key: b"z", value: b"x" }].repeat(reads));
        commands.push(set("last", "1", Expiry::None));
        store.apply(1, &exec(&[], &commands), &mut BytesMut::new());
        assert_eq!(query(&store, 1, &Command::Strlen { key: b"z" }), length.to_string());
    }
    assert_eq!(query(&store, 1, &get("last")), "\"1\"");
}

#[test]
fn admitted_transaction_has_work_left_for_its_last_write() {
    let mut commands = vec![Command::Get { key: b"a" }; 45_000];
    commands.push(set("a", "1", Expiry::None));

    let mut store = Store::default();
    store.apply(1, &exec(&[], &commands), &mut BytesMut::new());
    assert_eq!(store.len(), 1);
}

#[test]
fn image_of_the_first_format_is_restored() {
    let image = b"QKVIMG01\x05\x02\x02\x06\x01a\x011\x00\x01\x06\x01b\x012\x09\x02";
    let mut store = Store::restore(Limits::default(), image).expect("a valid image");
    assert_eq!((store.time_ms(), store.modifications(), store.len()), (5, 2, 2));
    assert_eq!((store.next_deadline_ms(), version(&store, "b")), (Some(9), 2));
    assert_eq!(apply(&mut store, 9, &get("a")), "\"1\"");
    assert_eq!(apply(&mut store, 9, &get("b")), "nil");
}

#[test]
fn mass_expiry_is_removed_in_steps_and_invisible_at_once() {
    const KEYS: u64 = 3_500;
    let mut store = Store::default();
    for number in 0..KEYS {
        apply(&mut store, 1, &set(&format!("k{number}"), "v", Expiry::At(10)));
    }

    let mut steps = 0;
    while let Some(deadline) = store.next_deadline_ms() {
        let now = deadline + steps;
        store.advance(now);
        assert_eq!(query(&store, now, &get("k3499")), "nil");
        assert_eq!(query(&store, now, &Command::RandomKey { seed: 7 }), "nil");
        assert_eq!(query(&store, now, &Command::Keys { pattern: b"*" }), "*0");
        steps += 1;
    }
    assert_eq!((steps, store.len(), store.memory_bytes()), (4, 0, 0));

    // A key that is set again has no deadline, although the expired one is not removed yet.
    for number in 0..KEYS {
        apply(&mut store, 20, &set(&format!("k{number}"), "v", Expiry::At(30)));
    }
    let last = (0..KEYS).map(|number| format!("k{number}"));
    store.advance(30);
    for key in last {
        apply(&mut store, 30, &set(&key, "w", Expiry::Keep));
    }
    store.advance(1_000);
    assert_eq!((store.len() as u64, store.expiring_len()), (KEYS, 0));
}

#[test]
fn checkpoint_with_numbers_out_of_range_is_rejected() {
    let varint = |number: u64| {
        let mut out = BytesMut::new();
        put_varint(&mut out, number);
        out.to_vec()
    };

    let worn = [&b"QKVIMG01"[..], &varint(5), &varint(u64::MAX), &varint(0)].concat();
    assert!(Store::restore(Limits::default(), &worn).is_err(), "the next write would overflow");

    let entry = [&b"\x01k\x01v"[..], &varint(u64::MAX), &varint(1)].concat();
    let frame = [&varint(entry.len() as u64)[..], &entry].concat();
    let never = [&b"QKVIMG01"[..], &varint(5), &varint(1), &varint(1), &frame].concat();
    let refused = Store::restore(Limits::default(), &never).unwrap_err();
    assert!(refused.to_string().contains("deadline"), "{refused}");
}

fn arbitrary_command() -> impl Strategy<Value = BytesMut> {
    let key = || "[a-f]";
    let value = || "[0-9]{0,3}";
    let expiry = || {
        prop_oneof![
            Just(Expiry::None),
            Just(Expiry::Keep),
            (-5i64..50).prop_map(Expiry::In),
            (-5i64..200).prop_map(Expiry::At),
        ]
    };
    prop_oneof![
        (key(), value(), expiry()).prop_map(|(k, v, e)| encode(&set(&k, &v, e))),
        (key(), any::<i64>())
            .prop_map(|(k, by)| encode(&Command::IncrBy { key: k.as_bytes(), by })),
        (key(), value()).prop_map(|(k, v)| {
            encode(&Command::Append { key: k.as_bytes(), value: v.as_bytes() })
        }),
        (key(), 0u64..20, value()).prop_map(|(k, offset, v)| {
            encode(&Command::SetRange { key: k.as_bytes(), offset, value: v.as_bytes() })
        }),
        (key(), key()).prop_map(|(a, b)| {
            let from = a.as_bytes();
            let to = b.as_bytes();
            encode(&Command::Rename { from, to, only_if_absent: false })
        }),
        (key(), expiry()).prop_map(|(k, expiry)| {
            let options = ExpireOptions::default();
            encode(&Command::Expire { key: k.as_bytes(), expiry, options, seconds: false })
        }),
        (key(), expiry())
            .prop_map(|(k, expiry)| encode(&Command::GetEx { key: k.as_bytes(), expiry })),
        key().prop_map(|k| {
            let keys = packed(&[k.as_bytes()]);
            encode(&Command::Del { keys: Items::Packed { count: 1, bytes: &keys } })
        }),
        key().prop_map(|k| encode(&Command::Persist { key: k.as_bytes() })),
        Just(encode(&Command::FlushAll)),
        proptest::collection::vec(any::<u8>(), 0..30).prop_map(|bytes| BytesMut::from(&bytes[..])),
    ]
}

proptest! {
    /// Two replicas agree on every reply and on the state, even if one of them is restored from its
    /// checkpoint. The counters match the contents.
    #[test]
    fn replicas_agree_on_any_commands(
        steps in proptest::collection::vec((0u64..8, arbitrary_command()), 1..120),
        restart in 0usize..120,
    ) {
        let mut one = Store::default();
        let mut two = Store::default();
        let mut now = 0;

        for (index, (pause, command)) in steps.iter().enumerate() {
            now += pause;
            if index == restart {
                two = Store::restore(Limits::default(), &image(&two.freeze())).expect("own image");
            }

            let mut a = BytesMut::new();
            let mut b = BytesMut::new();
            one.apply(now, command, &mut a);
            two.apply(now, command, &mut b);
            prop_assert_eq!(show(&a), show(&b));
        }

        prop_assert_eq!(one.digest(), two.digest());
        prop_assert_eq!(image(&one.freeze()), image(&two.freeze()));

        let entries: Vec<_> = one.table.entries().collect();
        prop_assert_eq!(entries.len(), one.len());
        let expiring = entries.iter().filter(|entry| entry.deadline_ms != 0).count();
        prop_assert_eq!(expiring, one.expiring_len());
        prop_assert!(entries.iter().all(|entry| !one.is_past(entry.deadline_ms)));
        prop_assert_eq!(one.memory_bytes(), two.memory_bytes());
        let none = Command::FlushAll;
        apply(&mut one, now, &none);
        prop_assert_eq!((one.len(), one.expiring_len(), one.memory_bytes()), (0, 0, 0));
    }
}

#[test]
fn value_shares_its_command_only_if_it_is_most_of_it() {
    let mut store = Store::default();
    let value = "v".repeat(8_000);
    let long_key = "k".repeat(2_000);
    for (key, is_shared) in [("k", true), (&long_key, false)] {
        let encoded = encode(&set(key, &value, Expiry::None));
        let command = bytes::Bytes::copy_from_slice(&encoded);
        store.apply_shared(100, 1, &command, &mut BytesMut::new());
        assert_eq!(command.is_unique(), !is_shared);

        // A change in place leaves the command as it is, and releases it.
        let change = Command::SetRange { key: key.as_bytes(), offset: 0, value: b"w" };
        assert_eq!(apply(&mut store, 1, &change), "8000");
        assert_eq!(query(&store, 1, &get(key)), format!("\"w{}\"", &value[1..]));
        assert!(command == encoded && command.is_unique());
    }
}
