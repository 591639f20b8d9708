//! Tests for the log encoding of commands, and for RDB files.

use super::*;
use crate::rdb::{self, Error};

/// One command for each code that has no row in the table.
fn others(items: Items<'_>) -> [Command<'_>; 12] {
    let script = Script {
        sha: b"sha",
        source: Some(b"source"),
        user: b"user",
        peer: b"peer",
        is_read_only: true,
        only_loads: false,
        key_count: 1,
        arguments: items,
    };
    [
        Command::Select { database: 15 },
        Command::Transaction { writes: true, watches: items, commands: items },
        Command::Versions { keys: items },
        Command::Eval(script),
        Command::Effects { digest: 1, work: 300, writes: items, reply: b"\0" },
        Command::ScriptLoad { sha: b"sha", source: b"source" },
        Command::Initialize { hash_key: [1, 2], memory_max: 300 },
        Command::Configure(Setting::MemoryMax(300)),
        Command::Configure(Setting::TimeLimitMs(300)),
        Command::Subscribed { replica: 300, is_reset: true, counts: items },
        Command::DiskLimit(DiskLimit { replica: 300, bytes: 5, tolerated: 2, is_shared: true }),
        Command::LastIds { keys: items },
    ]
}

/// Future builds must be able to replay the log, and two different builds apply it side by side
/// during an upgrade. So never change a line in the fixture. A new command adds a line, with a
/// protocol version that has not been released yet.
#[test]
fn each_command_has_the_code_version_and_encoding_of_the_fixture() {
    let words = OwnedArgs::from_iter(["a", "bc", "d", "e", "f", "g"]);
    let calls = OPERATIONS.iter().map(|operation| {
        let args = Items::Args(words.args().first(operation.arity.unsigned_abs() as usize - 1));
        Command::Call { operation, seed: 7, args }
    });

    let mut lines = Vec::new();
    for command in others(Items::Args(words.args().first(2))).into_iter().chain(calls) {
        let encoded = command.encoded();
        assert_eq!(Command::decode(&encoded).map(|it| it.encoded()), Ok(encoded.clone()));
        assert!((0..encoded.len()).all(|cut| Command::decode(&encoded[..cut]).is_err()));
        assert!(Command::decode(&[&encoded[..], &[0]].concat()).is_err());

        let name: String = match command {
            Command::Call { operation, .. } => operation.name.into(),
            _ => format!("{command:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
        };
        let [code, fields @ ..] = &encoded[..] else { panic!("empty") };
        let version = command.introduced_in();
        lines.push(format!("{code:3} {name} since {version}: {}", fields.escape_ascii()));
    }
    lines.sort();
    let fixture = include_str!("../formats/fixtures/commands.txt");
    let new = lines.iter().filter(|line| !fixture.lines().any(|known| known == *line));
    let new: String = new.map(|line| format!("{line}\n")).collect();
    assert!(new.is_empty() && lines.len() == fixture.lines().count(), "not in the fixture:\n{new}");
}

#[test]
fn only_a_database_other_than_0_takes_bytes() {
    let mut frames = BytesMut::new();
    for database in [3, 0] {
        Command::NOTHING.encode_framed(database, &mut frames);
    }
    assert_eq!(&frames[..], b"\x04\x02\x03\x04\x00\x02\x04\x00");
}

proptest! {
    #[test]
    fn any_bytes_are_decoded_or_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
        if let Ok(command) = Command::decode(&bytes) {
            prop_assert!(Command::decode(&command.encoded()).is_ok());
        }
    }
}

/// Imports these records, as a file of Redis 8.8 without a checksum.
fn import(records: &[&[u8]], trailer: &[u8], memory_max: u64) -> Result<rdb::Imported, Error> {
    let file = [b"REDIS0014", &records.concat()[..], b"\xff\0\0\0\0\0\0\0\0", trailer].concat();
    rdb::import(&file[..], (Limits::default(), memory_max), [1, 2])
}

/// Returns the reply to `RESTORE` with this payload, after adding its checksum.
fn restore(mut payload: Vec<u8>) -> String {
    payload.extend(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Redis, &payload).to_le_bytes());
    let args: OwnedArgs = [&b"k"[..], b"0", &payload].into_iter().collect();
    let operation = OPERATIONS.iter().find(|it| it.name == "restore").expect("a command");
    let restore = Command::Call { operation, seed: 1, args: Items::Args(args.args()) };
    run(&mut Store::new(Limits::default()), &restore)
}

const STRING: &[u8] = b"\x00\x01k\x01v";

#[test]
fn an_import_names_all_unsupported_records_and_keeps_the_others() {
    let module = [&[0x81][..], &(1u64 << 58).to_be_bytes(), b"\x02\x07\x05\x01x\x00"].concat();
    let records: [&[u8]; 8] = [
        b"\xf5\x04code",
        b"\xf7",
        &module,
        b"\x07\x01m",
        &module,
        b"\x18\x01h\0\0\0\0\0\0\0\0\x01\x05\x01f\x01v",
        STRING,
        b"\xfe\x10\x00\x01d\x01v",
    ];
    let imported = import(&records, b"", u64::MAX).expect("readable");
    assert_eq!((imported.store.len(), imported.skipped.len()), (1, 5));
    let expected = [
        "a function library",
        "data from the module BAAAAAAAA",
        "a data type from the module BAAAAAAAA (key \"m\")",
        "a hash with expiring fields (key \"h\")",
        "database 16 (key \"d\")",
    ];
    assert_eq!(imported.skipped, expected);
    assert!(matches!(import(&[b"\x63\x01k", STRING], b"", u64::MAX), Err(Error::Unreadable(_))));
}

#[test]
fn an_import_accepts_a_transfer_mark_notes_an_append_only_base_and_is_limited_in_memory() {
    assert!(import(&[STRING], &[b'a'; 40], u64::MAX).is_ok_and(|it| !it.is_append_only_base));
    assert!(matches!(import(&[STRING], b"*1\r\n$4\r\nPING\r\n", u64::MAX), Err(Error::Corrupt(_))));
    let base = import(&[b"\xfa\x08aof-base\xc0\x01", STRING], b"", u64::MAX);
    assert!(base.is_ok_and(|it| it.is_append_only_base));

    let list = [&b"\x01\x01l\x3f"[..], &b"\x01x".repeat(63)].concat();
    assert!(import(&[&list], b"", 1_000).is_ok());
    assert!(matches!(import(&[&list], b"", 500), Err(Error::TooLarge)));
}

#[test]
fn a_stream_of_redis_8_is_imported_with_its_pending_entries() {
    let file = include_bytes!("../formats/fixtures/redis-8.8.rdb");
    let imported = rdb::import(&file[..], (Limits::default(), u64::MAX), [1, 2]).expect("valid");
    let rdb::Imported { mut store, skipped: mut named, .. } = imported;
    assert_eq!(run(&mut store, "xpending jobs g"), r#"*4 1 "1-1" "1-1" *1 *2 "ann" "1""#);
    assert_eq!(
        (run(&mut store, "xlen once"), run(&mut store, "hget plain f")),
        ("1".into(), "\"v\"".into())
    );

    named.sort();
    let expected = [
        "a function library",
        "a hash with expiring fields (key \"large\")",
        "a hash with expiring fields (key \"small\")",
        "a stream with entries released by XNACK (key \"released\")",
    ];
    assert_eq!(named, expected);
}

/// Saved by Redis 8.8 after `HPERSIST`, with both encodings of hashes, and two arrays.
/// The type and the value of a stream with the one entry 1-1, and with this length and last ID.
fn stream_value(length: u8, last_id: [u8; 2]) -> (u8, Vec<u8>) {
    let mut store = Store::new(Limits::default());
    run(&mut store, "xadd s 1-1 f v");
    let item = store.databases()[0].items().next().expect("a key");
    let payload = rdb::dump(b"", item.collection.as_deref(), dialect::Dialect::Valkey);
    // Drop the version and the checksum. The value then ends with three IDs and three counts.
    let mut value = payload[1..payload.len() - 10].to_vec();
    let at = value.len() - 9;
    value[at..at + 3].copy_from_slice(&[length, last_id[0], last_id[1]]);
    (payload[0], value)
}

#[test]
fn import_counts_the_entries_of_a_stream() {
    for length in [0, 1, 5] {
        let (tag, value) = stream_value(length, [1, 1]);
        let imported = import(&[&[tag, 1, b's'], &value, STRING], b"", u64::MAX).expect("readable");
        assert_eq!(query(&imported.store, 0, "xlen s"), "1");
        assert_eq!(imported.store.len(), 2);

        let reply = restore([&[tag][..], &value, &[10, 0]].concat());
        assert_eq!(reply.contains("Bad data format"), length != 1, "{reply}");
    }
}

#[test]
fn corrupt_key_is_named() {
    let (tag, value) = stream_value(1, [0, 1]);
    let error =
        |records: &[&[u8]]| import(records, b"", u64::MAX).expect_err("corrupt").to_string();
    assert!(error(&[&[tag, 1, b's'], &value]).contains("inconsistent (key \"s\")"));
    assert!(error(&[STRING, STRING]).contains("twice (key \"k\")"));
}

#[test]
fn hashes_without_deadlines_are_imported() {
    let file = include_bytes!("../formats/fixtures/redis-8.8-persisted.rdb");
    let imported = rdb::import(&file[..], (Limits::default(), u64::MAX), [1, 2]).expect("valid");
    let rdb::Imported { mut store, mut skipped, .. } = imported;
    for key in ["persisted", "persisted-large"] {
        assert_eq!(run(&mut store, &format!("hmget {key} name token")), r#"*2 "a" "b""#);
    }
    for key in ["expired", "expired-large"] {
        assert_eq!(run(&mut store, &format!("hkeys {key}")), r#"*1 "name""#);
    }
    assert_eq!(store.len(), 4);

    skipped.sort();
    let expected = [
        "a hash with expiring fields (key \"expiring\")",
        "a hash with expiring fields (key \"expiring-large\")",
        "an array (key \"array\")",
        "an array (key \"inserted\")",
    ];
    assert_eq!(skipped, expected);
}

#[test]
fn deadlines_of_valkey_hashes() {
    let field =
        |name: u8, deadline_ms: i64| [&[1, name, 1, b'v'][..], &deadline_ms.to_le_bytes()].concat();
    let file = [
        &b"VALKEY080\xfa\x05ctime\xc0\x05"[..],
        b"\x16\x04kept\x02",
        &field(b'a', -1),
        &field(b'b', 4_999),
        b"\x16\x04gone\x01",
        &field(b'a', 4_999),
        b"\x16\x05later\x02",
        &field(b'a', 5_000),
        &field(b'b', -1),
        b"\xff\0\0\0\0\0\0\0\0",
    ];
    let mut imported =
        rdb::import(&file.concat()[..], (Limits::default(), u64::MAX), [1, 2]).expect("valid");
    assert_eq!(run(&mut imported.store, "hgetall kept"), r#"Map(1) "a" "v""#);
    assert_eq!(imported.store.len(), 1);
    assert_eq!(imported.skipped, ["a hash with expiring fields (key \"later\")"]);
}

#[test]
fn long_strings_are_skipped() {
    let long = &[&[11][..], b"eleven byte"].concat()[..];
    let compressed = b"\xc3\x05\x0b\x00x\xe0\x01\x00";
    let file = [
        &b"REDIS0014\x00\x05plain"[..],
        long,
        b"\x00\x03lzf",
        compressed,
        b"\x00",
        long,
        b"\x01v\x01\x04list\x01",
        long,
        b"\xff\0\0\0\0\0\0\0\0",
    ];
    let limits = Limits { max_reply_bytes: 10, ..Limits::default() };
    let imported = rdb::import(&file.concat()[..], (limits, u64::MAX), [1, 2]).expect("valid");
    let expected = [
        "a string of more than 10 bytes (key \"plain\")",
        "a string of more than 10 bytes (key \"lzf\")",
        "a key of more than 10 bytes (key \"eleven byte\")",
    ];
    assert_eq!(imported.skipped, expected);
    assert!(imported.store.contains(b"list"));
}

#[test]
fn every_skipped_record_is_named() {
    let metadata = b"\xf3\x01name\x02\x07\x00";
    let imported = import(&[&b"\xf5\x04code".repeat(100), metadata, STRING], b"", u64::MAX);
    assert!(imported.is_ok_and(|it| it.skipped.len() == 101 && it.store.contains(b"k")));
}

/// Replicas of an older release must get the same result from `RESTORE`.
#[test]
fn restore_refuses_the_encoding_with_deadlines() {
    let reply = restore(b"\x18\0\0\0\0\0\0\0\0\x01\x00\x01f\x01v\x0e\x00".to_vec());
    assert!(reply.contains("a hash with expiring fields is not supported"), "{reply}");
}

#[test]
fn watches_and_flags_of_scripts_have_the_recorded_format() {
    let mut watches = PackedItems::default();
    watches.push_watch(3, b"key", 300);
    let empty = Items::Packed { count: 0, bytes: &[] };
    let commands = [
        Command::Transaction { writes: false, watches: watches.items(), commands: empty },
        Command::Eval(Script { is_read_only: true, key_count: 2, ..scripts::CALL }),
        Command::Eval(Script { only_loads: true, ..scripts::CALL }),
    ];
    quorate_support::assert_recorded("store-commands.hex", commands.map(|it| it.encoded()));
}

/// None of the commands in the recorded directory fail, so its digests don't cover these replies.
#[test]
fn rare_replies_have_the_recorded_format() {
    let tokens =
        [Token::NilArray, Token::Error(b"error"), Token::HardLimit(b"ceiling"), Token::Postponed];
    let encodings = tokens.map(|token| {
        let mut out = BytesMut::new();
        token.encode(&mut out);
        out
    });
    quorate_support::assert_recorded("store-replies.hex", encodings);
}

#[test]
fn state_other_than_keys_and_values_has_the_recorded_image() {
    let mut store = Store::default();
    store.set_version(1);
    for command in [
        "xadd stream 11-12 field value",
        "xsetid stream 13-14 entriesadded 15 maxdeletedid 6-7",
        "xgroup create stream group 0",
        "xreadgroup group group ann streams stream >",
    ] {
        assert!(!apply(&mut store, 1_000, command).starts_with('-'), "{command}");
    }

    let mut counts = PackedItems::default();
    Subscriptions::push_count(&mut counts, b"channel", SubscriptionKind::Channel, 3);
    Subscriptions::push_count(&mut counts, b"pattern", SubscriptionKind::Pattern, 4);
    Subscriptions::push_count(&mut counts, b"shard", SubscriptionKind::Shard, 5);
    let report = Command::Subscribed { replica: 300, is_reset: true, counts: counts.items() };
    for command in [
        report,
        Command::ScriptLoad { sha: b"sha", source: b"source" },
        Command::DiskLimit(DiskLimit { replica: 3, bytes: 9_000, tolerated: 2, is_shared: true }),
        Command::DiskLimit(DiskLimit { replica: 4, bytes: 8_000, tolerated: 1, is_shared: false }),
    ] {
        assert!(!apply(&mut store, 2_000, &command).starts_with('-'), "{command:?}");
    }

    let bytes = image(&store.freeze());
    assert_eq!(image(&restored(&store).freeze()), bytes);
    quorate_support::assert_recorded("store-image.hex", [report.encoded().to_vec(), bytes]);
}

/// Replies are included in the digests, so replicas whose error messages differ by a single word
/// would report a divergence. Line N of the recording covers line N of `commands.txt`, with each
/// argument replaced by invalid values in turn.
#[test]
fn commands_with_wrong_arguments_have_the_recorded_replies() {
    let commands = include_str!("../../../../tests/formats/0.1/commands.txt");
    let mut store = Store::default();
    store.set_version(1);
    let digests = commands.lines().map(|line| {
        let words: Vec<&str> = line.split(' ').collect();
        let mut replies = String::new();
        // The front end executes the others.
        if OPERATIONS.iter().any(|it| it.name == words[0]) {
            let mut copy = restored(&store);
            copy.set_version(1);
            for at in 1..words.len() {
                for wrong in ["-1", "0", "9223372036854775807", "plain", "hash"] {
                    let mut words = words.clone();
                    words[at] = wrong;
                    replies += &run(&mut copy, &words.join(" "));
                }
            }
            run(&mut store, line);
        }
        siphasher::sip::SipHasher13::new().hash(replies.as_bytes()).to_le_bytes()
    });
    quorate_support::assert_recorded("store-errors.hex", digests);
}
