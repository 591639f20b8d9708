//! The encoding of commands.

use super::*;
use crate::store::{NOT_IMPLEMENTED, Store};
use proptest::prelude::*;

#[test]
fn every_command_survives_the_round_trip_and_is_implemented() {
    let mut keys = BytesMut::new();
    put_bytes(&mut keys, b"a");
    put_bytes(&mut keys, b"bc");
    let items = Items::Packed { count: 2, bytes: &keys };
    let key = &b"key"[..];
    let form = TtlForm { absolute: true, milliseconds: false };
    let options = ExpireOptions::XX.with(ExpireOptions::GT);
    let commands = [
        Command::Get { key },
        Command::Strlen { key },
        Command::GetRange { key, start: -5, end: i64::MAX },
        Command::MGet { keys: items },
        Command::Exists { keys: items },
        Command::Ttl { key, form },
        Command::Type { key },
        Command::RandomKey { seed: u64::MAX },
        Command::Keys { pattern: b"*" },
        Command::Scan { cursor: 9, count: 10, pattern: b"x*", kinds: 1 },
        Command::DbSize,
        Command::Versions { keys: items },
        Command::Set {
            key,
            value: b"v",
            condition: Condition::Equals(b"w"),
            expiry: Expiry::At(-7),
            get: true,
            form: SetForm::PSetEx,
        },
        Command::GetEx { key, expiry: Expiry::Keep },
        Command::GetDel { key },
        Command::MSet { pairs: items, only_if_absent: true },
        Command::Del { keys: items },
        Command::IncrBy { key, by: i64::MIN },
        Command::IncrByFloat { key, by: b"1.5" },
        Command::Append { key, value: b"" },
        Command::SetRange { key, offset: 1 << 40, value: b"v" },
        Command::Expire { key, expiry: Expiry::In(1), options, seconds: true },
        Command::Persist { key },
        Command::Rename { from: key, to: b"other", only_if_absent: false },
        Command::FlushAll,
        Command::Transaction { writes: true, watches: items, commands: items },
        Command::Initialize { hash_key: [1, u64::MAX], memory_max: 1 << 30 },
        Command::SetMemoryMax { bytes: 0 },
        Command::DelIfEqual { key, value: b"v" },
        Command::Publish { channel: key, message: b"v" },
        Command::WatchPrefix { prefix: key },
        Command::Collection { operation: &OPERATIONS[0], seed: 7, args: items },
        Command::Eval(Script {
            sha: key,
            source: Some(b""),
            user: b"u",
            is_read_only: true,
            only_loads: false,
            client: 1,
            key_count: 1,
            arguments: items,
        }),
        Command::Effects { digest: 1, writes: items, reply: b"\0" },
        Command::ScriptLoad { sha: key, source: b"v" },
        Command::ScriptFlush,
        Command::ScriptExists { shas: items },
        Command::Select { database: 15 },
        Command::FlushDb,
        Command::Subscribed { replica: 300, is_reset: true, counts: items },
        Command::DiskLimit(crate::DiskLimit {
            replica: 300,
            bytes: 1 << 40,
            tolerated: 1,
            is_shared: true,
        }),
    ];
    let codes: Vec<Code> = commands.iter().map(Command::code).collect();
    assert!((0..=255).filter_map(Code::from_byte).eq(codes), "one sample for each code");

    let seeds = include_str!("../../../../tests/fuzz/src/kv.rs").split("Command::").skip(1);
    let fuzzed = seeds.filter_map(|seed| seed.split(|c: char| !c.is_alphanumeric()).next());
    let fuzzed: Vec<&str> = fuzzed.collect();

    for command in commands {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        let decoded = Command::decode(&out).expect("own encoding");
        assert_eq!(format!("{decoded:?}"), format!("{command:?}"));

        let mut reply = BytesMut::new();
        Store::default().apply(1, &out, &mut reply);
        let reply = String::from_utf8_lossy(&reply);
        assert!(!reply.contains(NOT_IMPLEMENTED), "{command:?}");

        let variant = format!("{command:?}");
        let name = variant.split([' ', '(']).next().expect("not empty");
        assert!(fuzzed.contains(&name), "{name} is not in tests/fuzz/src/kv.rs");

        for cut in 0..out.len() {
            assert!(Command::decode(&out[..cut]).is_err(), "truncated {command:?}");
        }
        out.put_u8(0);
        assert!(Command::decode(&out).is_err(), "trailing byte after {command:?}");
    }
}

proptest! {
    #[test]
    fn any_bytes_are_decoded_or_rejected(
        bytes in proptest::collection::vec(any::<u8>(), 0..100),
    ) {
        if let Ok(command) = Command::decode(&bytes) {
            let mut out = BytesMut::new();
            command.encode(&mut out);
            prop_assert!(Command::decode(&out).is_ok());
        }
    }
}
