//! Tests for the store's determinism, time handling, key versions and checkpoints.

mod collections;
mod dialects;
mod disks;
mod formats;
mod limits;
mod packed;
mod rdb_export;
mod scripts;
mod watches;

use super::*;
use crate::atomic::transaction::TRANSACTION_REJECTED;
use crate::frame::put_varint;
use crate::limits::budget::REPLY_TOO_LONG;
use bytes::BytesMut;
use proptest::prelude::*;

/// Anything that a test can pass as a command: a `Command`, its encoding, or space-separated words.
trait Request {
    fn encoded(&self) -> BytesMut;
}

impl Request for Command<'_> {
    fn encoded(&self) -> BytesMut {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out
    }
}

impl Request for BytesMut {
    fn encoded(&self) -> BytesMut {
        self.clone()
    }
}

impl Request for str {
    fn encoded(&self) -> BytesMut {
        let mut words = self.split(' ');
        let name = words.next().expect("not empty");
        let args: OwnedArgs = words.collect();
        let operation = OPERATIONS.iter().find(|it| it.name == name).expect(name);
        Command::Call { operation, seed: 1, args: Items::Args(args.args()) }.encoded()
    }
}

impl Request for String {
    fn encoded(&self) -> BytesMut {
        self.as_str().encoded()
    }
}

fn apply(store: &mut Store, now_ms: u64, command: &(impl Request + ?Sized)) -> String {
    let mut reply = BytesMut::new();
    store.apply(now_ms, &command.encoded(), &mut reply);
    show(&reply)
}

/// Applies a command at the time 1.
fn run(store: &mut Store, command: &(impl Request + ?Sized)) -> String {
    apply(store, 1, command)
}

fn query(store: &Store, now_ms: u64, command: &(impl Request + ?Sized)) -> String {
    let mut reply = BytesMut::new();
    store.query(now_ms, &command.encoded(), &mut reply);
    show(&reply)
}

fn restored(store: &Store) -> Store {
    Store::restore(store.limits(), &image(&store.freeze())).expect("its own image")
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
            Token::Error(text) | Token::HardLimit(text) => {
                format!("-{}", String::from_utf8_lossy(text))
            }
            other => format!("{other:?}"),
        });
    }
    tokens.join(" ")
}

#[test]
fn key_expires_when_replicated_time_reaches_its_deadline() {
    let mut store = Store::default();
    assert_eq!(apply(&mut store, 1_000, "set k v px 500"), "OK");
    assert_eq!(store.next_deadline_ms(), Some(1_500));

    let pttl = "pttl k";
    assert_eq!(query(&store, 1_200, pttl), "300");

    // The reader's clock has passed the deadline, but the replicated time has not.
    assert_eq!(query(&store, 9_000, "get k"), "\"v\"");
    assert_eq!(query(&store, 9_000, pttl), "1");

    store.advance(1_499);
    assert_eq!(store.len(), 1);
    store.advance(1_500);
    assert_eq!((store.len(), store.next_deadline_ms()), (0, None));
    assert_eq!(query(&store, 1_500, "get k"), "nil");
    assert_eq!(query(&store, 1_500, pttl), "-2");
}

// Rule T2.
#[test]
fn replicated_time_never_decreases() {
    let mut store = Store::default();
    apply(&mut store, 5_000, "set a 1");
    apply(&mut store, 1_000, "set b 1 px 10");
    assert_eq!((store.time_ms(), store.next_deadline_ms()), (5_000, Some(5_010)));
}

#[test]
fn deadline_in_the_past_removes_the_key() {
    let mut store = Store::default();
    apply(&mut store, 5_000, "set k v");
    assert_eq!(apply(&mut store, 5_000, "set k w pxat 4000"), "OK");
    assert_eq!((store.len(), store.expiring_len()), (0, 0));

    apply(&mut store, 5_000, "set k v");
    assert_eq!(apply(&mut store, 5_000, "expire k -6"), "1");
    assert!(store.is_empty());
}

#[test]
fn deadline_index_follows_every_change() {
    let mut store = Store::default();
    apply(&mut store, 1, "set k v pxat 100");
    apply(&mut store, 1, "set k v pxat 200");
    assert_eq!((store.expiring_len(), store.next_deadline_ms()), (1, Some(200)));
    apply(&mut store, 1, "set k w keepttl");
    assert_eq!(store.next_deadline_ms(), Some(200));

    assert_eq!(apply(&mut store, 1, "rename k l"), "OK");
    assert_eq!((store.expiring_len(), store.next_deadline_ms()), (1, Some(200)));

    assert_eq!(apply(&mut store, 1, "persist l"), "1");
    assert_eq!(store.expiring_len(), 0);
    store.advance(1_000);
    assert_eq!(query(&store, 1, "get l"), "\"w\"");
}

#[test]
fn expiry_that_overflows_is_rejected() {
    let mut store = Store::default();
    let reply = apply(&mut store, 1_000, &format!("set k v px {}", i64::MAX));
    assert_eq!(reply, "-ERR invalid expire time in 'set' command");
    assert!(store.is_empty());
}

/// A transaction with the versions of watched keys.
fn exec(watches: &[(u64, &str)], commands: &[impl AsRef<str>]) -> BytesMut {
    let commands: Vec<_> = commands.iter().map(|command| command.as_ref().encoded()).collect();
    exec_encoded(watches, &commands)
}

fn exec_encoded(watches: &[(u64, &str)], commands: &[BytesMut]) -> BytesMut {
    let mut watched = PackedItems::default();
    watches.iter().for_each(|(version, key)| watched.push_watch(0, key.as_bytes(), *version));
    let writes = commands.iter().any(|it| Command::decode(it).is_ok_and(|it| it.is_write()));
    let commands: OwnedArgs = commands.iter().collect();
    Command::Transaction {
        writes,
        watches: watched.items(),
        commands: Items::Args(commands.args()),
    }
    .encoded()
}

fn version(store: &Store, key: &str) -> u64 {
    let keys = OwnedArgs::from_iter([key]);
    let reply = query(store, 0, &Command::Versions { keys: Items::Args(keys.args()) });
    reply.strip_prefix("*1 ").and_then(|v| v.parse().ok()).expect("one version")
}

#[test]
fn transaction_runs_only_if_no_watched_key_was_modified() {
    let mut store = Store::default();
    run(&mut store, "set k 1");
    let seen = version(&store, "k");
    let both = exec(&[(seen, "k"), (0, "absent")], &["incr k", "get k"]);
    assert_eq!(run(&mut store, &both), "*2 2 \"2\"");
    assert_eq!(run(&mut store, &exec(&[(seen, "k")], &["incr k"])), "*nil");

    // A key that is removed and set to the same value has another version.
    let seen = version(&store, "k");
    run(&mut store, "del k");
    run(&mut store, "set k 2");
    assert_eq!(run(&mut store, &exec(&[(seen, "k")], &["incr k"])), "*nil");

    // The key was absent when it was watched.
    assert_eq!(run(&mut store, &exec(&[(0, "k")], &["incr k"])), "*nil");

    // A transaction of reads is a read.
    assert_eq!(query(&store, 1, &exec(&[(version(&store, "k"), "k")], &["get k"])), "*1 \"2\"");
}

#[test]
fn write_in_a_transaction_of_reads_is_rejected() {
    let mut store = Store::default();
    let bodies = OwnedArgs::from_iter(["set k v".encoded()]);
    let watches = Items::Packed { count: 0, bytes: &[] };
    let reads =
        Command::Transaction { writes: false, watches, commands: Items::Args(bodies.args()) };
    assert_eq!(
        run(&mut store, &reads),
        "*1 -ERR internal error: a write was submitted as a read. Please report this bug"
    );

    let nested = exec_encoded(&[], &[reads.encoded()]);
    assert_eq!(run(&mut store, &nested), format!("*1 -ERR {}", Malformed));
    assert!(store.is_empty());
}

#[test]
fn reply_that_exceeds_the_limit_becomes_an_error() {
    let limits = Limits { max_value_bytes: 100, max_reply_bytes: 150 };
    let mut store = Store::new(limits);
    let value = "x".repeat(100);
    run(&mut store, &format!("set k {value}"));
    assert_eq!(query(&store, 1, "mget k k"), format!("-{REPLY_TOO_LONG}"));

    let long = "-ERR string exceeds maximum allowed size (an edit can grow a string to 100 bytes. \
                Split it across several keys)";
    assert_eq!(run(&mut store, "append k y"), long);
    assert_eq!(run(&mut store, &format!("setrange k {} y", i64::MAX)), long);

    let reads = exec(&[], &["get k", "get k", "dbsize"]);
    assert_eq!(run(&mut store, &reads), format!("*3 {value:?} -{REPLY_TOO_LONG} 1"));

    // A transaction must not delete what it could not return.
    let take = exec(&[], &["set other v", "get k", "getdel k"]);
    assert_eq!(run(&mut store, &take), format!("-{TRANSACTION_REJECTED}{REPLY_TOO_LONG}"));
    assert!(store.contains(b"k") && !store.contains(b"other"));
}

#[test]
fn lower_limit_leaves_a_read_empty_and_a_write_without_effect() {
    let mut store = Store::default();
    run(&mut store, &format!("set k {}", "x".repeat(100)));
    let mut apply_within = |max_bytes, command: &str| {
        let mut reply = BytesMut::new();
        store.limits.max_reply_bytes = max_bytes;
        store.apply(1, &command.encoded(), &mut reply);
        show(&reply)
    };

    for write in ["getdel k", "getex k pxat 1", "getset k v", "set k v get"] {
        assert_eq!(apply_within(99, write), format!("-{REPLY_TOO_LONG}"));
    }
    assert_eq!(apply_within(100, "get k"), format!("{:?}", "x".repeat(100)));
}

#[test]
fn scan_step_is_limited_in_bytes_whatever_its_count() {
    let mut store = Store::default();
    for i in 0..40 {
        let key = format!("{i}:{}", "k".repeat(100_000));
        apply(&mut store, 1, &format!("set {key} v"));
    }

    let mut cursor = 0u64;
    let mut found = 0;
    loop {
        let scan = format!("scan {cursor} count {}", i64::MAX);
        let mut reply = BytesMut::new();
        store.query(1, &scan.encoded(), &mut reply);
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
        apply(&mut store, 1, &format!("set stay:{i} v"));
    }

    let mut cursor = 0u64;
    let mut found = Vec::new();
    let mut rounds = 0;
    loop {
        let scan = format!("scan {cursor} count 7 match stay:*");
        let mut reply = BytesMut::new();
        store.query(1, &scan.encoded(), &mut reply);

        let mut input = &reply[..];
        assert_eq!(Token::take(&mut input), Some(Token::Array(2)));
        let Some(Token::Bulk(next)) = Token::take(&mut input) else { panic!("a cursor") };
        cursor = std::str::from_utf8(next).expect("digits").parse().expect("a number");
        assert!(matches!(Token::take(&mut input), Some(Token::Array(_))));
        while let Some(Token::Bulk(key)) = Token::take(&mut input) {
            found.push(key.to_vec());
        }

        apply(&mut store, 1, &format!("set come:{rounds} v"));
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
        apply(&mut store, 10, &format!("set {key} old pxat {}", 1_000 + i));
    }

    let frozen = store.freeze();
    let digest = store.digest();
    for i in 0..500 {
        apply(&mut store, 10, &format!("set k{i} new"));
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
#[ignore = "slow"]
fn large_checkpoint_is_restored_by_several_threads() {
    let mut store = Store::default();
    for i in 0..40_000i64 {
        let deadline = if i % 3 == 0 { format!(" pxat {}", 1_000 + i / 5) } else { String::new() };
        let value = "v".repeat(if i % 1_000 == 0 { 600 } else { 64 });
        apply(&mut store, 10, &format!("set key-{i} {value}{deadline}"));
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
fn corrupt_checkpoint_never_panics() {
    let mut store = Store::default();
    for i in 0..20 {
        apply(&mut store, 10, &format!("set k{i} value pxat {}", 1_000 + i));
    }
    let image = image(&store.freeze());

    for cut in 0..image.len() {
        assert!(Store::restore(Limits::default(), &image[..cut]).is_err(), "cut at {cut}");
    }

    for at in 0..image.len() {
        let mut flipped = image.clone();
        flipped[at] ^= 0x55;
        // The image has no checksums, so a corrupt value is not detected here.
        let _ = Store::restore(Limits::default(), &flipped);
    }
}

#[test]
fn mass_expiry_is_removed_in_steps_and_invisible_at_once() {
    const KEYS: u64 = 3_500;
    let mut store = Store::default();
    for number in 0..KEYS {
        apply(&mut store, 1, &format!("set k{number} v pxat 10"));
    }

    let mut steps = 0;
    while let Some(deadline) = store.next_deadline_ms() {
        let now = deadline + steps;
        store.advance(now);
        assert_eq!(query(&store, now, "get k3499"), "nil");
        assert_eq!(query(&store, now, "randomkey"), "nil");
        assert_eq!(query(&store, now, "keys *"), "*0");
        steps += 1;
    }
    assert_eq!((steps, store.len(), store.memory_bytes()), (4, 0, 0));

    // A key that is set again has no deadline, although the expired one is not removed yet.
    for number in 0..KEYS {
        apply(&mut store, 20, &format!("set k{number} v pxat 30"));
    }
    let last = (0..KEYS).map(|number| format!("k{number}"));
    store.advance(30);
    for key in last {
        apply(&mut store, 30, &format!("set {key} w keepttl"));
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

    // The time, the modification and key counts, the hash key and sequence, the settings, and an
    // empty scheduler state.
    let header = |modifications, keys| {
        let numbers = [5, modifications, keys, 0, 0, 0, 0, u64::MAX, 1_000, 0];
        [b"QKVIMG06".to_vec(), numbers.map(varint).concat()].concat()
    };
    assert!(Store::restore(Limits::default(), &header(1, 0)).is_ok());
    let worn = header(u64::MAX, 0);
    assert!(Store::restore(Limits::default(), &worn).is_err(), "the next write would overflow");

    let entry = [&b"\x01k\x01v"[..], &varint(u64::MAX), &varint(1)].concat();
    let never = [header(1, 1), varint(entry.len() as u64), entry].concat();
    let refused = Store::restore(Limits::default(), &never).unwrap_err();
    assert!(refused.to_string().contains("expiry time"), "{refused}");
}

fn arbitrary_command() -> impl Strategy<Value = BytesMut> {
    let texts = [
        "set [a-f] [0-9]{0,3}( keepttl| px -?[0-9]{1,2}| pxat [0-9]{1,3})?",
        "incrby [a-f] -?[0-9]{1,19}",
        "append [a-f] [0-9]{0,3}",
        "setrange [a-f] 1?[0-9] [0-9]{0,3}",
        "rename [a-f] [a-f]",
        "pexpire(at)? [a-f] -?[0-9]{1,2}",
        "getex [a-f]( persist| px [0-9]{1,2})?",
        "(del|persist) [a-f]",
        "flushall",
    ];
    prop_oneof![
        10 => proptest::strategy::Union::new(texts).prop_map(|text| text.encoded()),
        1 =>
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
        apply(&mut one, now, "flushall");
        prop_assert_eq!((one.len(), one.expiring_len(), one.memory_bytes()), (0, 0, 0));
    }
}

#[test]
fn value_shares_its_command_only_if_it_is_most_of_it() {
    let mut store = Store::default();
    let value = "v".repeat(8_000);
    let long_key = "k".repeat(2_000);
    for (key, is_shared) in [("k", true), (&long_key, false)] {
        let encoded = format!("set {key} {value}").encoded();
        let command = bytes::Bytes::copy_from_slice(&encoded);
        store.apply_shared(1, &command, &mut BytesMut::new());
        assert_eq!(command.is_unique(), !is_shared);

        // A change in place leaves the command as it is, and releases it.
        assert_eq!(apply(&mut store, 1, &format!("setrange {key} 0 w")), "8000");
        assert_eq!(query(&store, 1, &format!("get {key}")), format!("\"w{}\"", &value[1..]));
        assert!(command == encoded && command.is_unique());
    }
}
