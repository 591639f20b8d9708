//! Tests for the commands whose results depend on the application version.
//!
//! The replies of version 1 are those that its logs had, and must never change. Those of version 2
//! are the replies of Valkey 9.1.

use super::*;

/// Runs the commands, which are separated by `;`, and returns the last reply.
fn last_reply(store: &mut Store, commands: &str) -> String {
    let mut last = BytesMut::new();
    for command in commands.split(';') {
        last.clear();
        store.apply(1, &command.encoded(), &mut last);
    }
    let mut reply = &last[..];
    let word = |token: Token<'_>| match token {
        Token::Bulk(text) | Token::Double(text) | Token::Error(text) => {
            Some(String::from_utf8_lossy(text).into_owned())
        }
        Token::Int(number) => Some(number.to_string()),
        _ => None,
    };
    std::iter::from_fn(|| Token::take(&mut reply)).filter_map(word).collect::<Vec<_>>().join(" ")
}

fn store_of(version: u32) -> Store {
    let mut store = Store::default();
    store.set_version(version);
    store
}

#[test]
fn each_version_keeps_its_replies() {
    let group = "xgroup create s g $ mkstream";
    let consumers = |command| format!("{group};{command};xinfo consumers s g");
    for (commands, original, valkey) in [
        ("zadd z 1.1 a;zscore z a", "1.1000000000000001", "1.1"),
        ("zadd z 1.1 a;zscan z 0", "0 a 1.1000000000000001", "0 a 1.1"),
        ("zadd z 1 a 2 b 3 c;zrangebylex z [b [c", "", "b c"),
        ("zadd z 1 a 2 b 3 c;zrevrangebylex z (c -", "a", "b a"),
        ("set f 128;incrbyfloat f 0.1", "128.1", "128.10000000000000001"),
        ("hset h f 128;hincrbyfloat h f 0.1", "128.1", "128.10000000000000001"),
        ("scan 0 type text", "0", "ERR unknown type name 'text'"),
        ("bitcount absent x y", "0", "ERR value is not an integer or out of range"),
        ("rpush l  1;sort l", " 1", "ERR One or more scores can't be converted into double"),
        (
            "xadd s 5 f v;xdel s 5;xsetid s 1",
            "",
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ),
        ("set b foobar;bitcount b 1", "ERR syntax error", "22"),
        ("bitfield b overflow sat set i8 0 -9223372036854775808 get i8 0", "0 -128", "0 127"),
        ("hset h d 1 a 2 c 3 b 4;hset h a 5;hkeys h", "a d b c", "d a c b"),
        ("sadd s 5 3 10 -1;smembers s", "5 -1 10 3", "-1 3 5 10"),
        ("sadd s 5 3 x 1;smembers s", "5 1 3 x", "3 5 x 1"),
        ("sadd s 5 3;sadd t 10 4 -1;sunion s t", "4 5 -1 10 3", "-1 3 4 5 10"),
        ("sadd s d a c b;sort s by nosort", "a d b c", "d a c b"),
        (&consumers("xreadgroup group g c streams s >"), "", "name c pending 0 idle 0"),
        (&consumers("xautoclaim s g c 0 0"), "", "name c pending 0 idle 0"),
        (&consumers("xclaim s g c 0 1-1"), "", "name c pending 0 idle 0"),
    ] {
        let replies = [1, 2, 3].map(|version| last_reply(&mut store_of(version), commands));
        assert_eq!(replies, [original, valkey, valkey], "{commands}");
    }
}

#[test]
fn error_for_a_long_string_names_a_setting_only_before_version_3() {
    let before = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
    for edit in ["setrange k 8388608 x", "setbit k 67108864 1", "setrange k 8388607 x;append k x"] {
        let [one, two, three] = [1, 2, 3].map(|version| last_reply(&mut store_of(version), edit));
        assert_eq!([one, two], [before; 2]);
        assert!(three.contains("to 8388608 bytes"), "{three}");
    }
}

/// Replicas compare the digits, so these digests must never change.
#[test]
fn each_version_keeps_its_digits() {
    let mut random = quorate_consensus::prng::Prng::new(1);
    let mut texts = [Vec::new(), Vec::new()];
    for step in 0..30_000 {
        let bits = random.below(u64::MAX);
        let number = match step % 3 {
            0 => f64::from_bits(bits),
            1 => f64::from_bits(bits >> random.below(64)),
            _ => (bits >> random.below(64)) as f64 / [2.0, 10.0, 1e3, -1e9, 1e17][step % 5],
        };
        texts[0].extend_from_slice(format_double(number, 17).as_bytes());
        texts[1].extend_from_slice(format_shortest(number).as_bytes());
    }
    let digests = texts.map(|text| siphasher::sip::SipHasher13::new().hash(&text));
    assert_eq!(digests, [16_766_541_157_292_524_329, 6_755_696_077_654_753_767]);
}

#[test]
fn group_changes_only_modify_the_key_in_version_1() {
    for version in [1, 2] {
        let mut store = store_of(version);
        run(&mut store, "xgroup create s g $ mkstream");
        let before = store.version(b"s");
        last_reply(&mut store, "xgroup createconsumer s g c;xgroup destroy s g");
        assert_eq!(store.version(b"s") != before, version == 1);
        assert_eq!(run(&mut store, "xinfo groups s"), "*0");
    }
}

fn names(numbers: impl Iterator<Item = usize>, suffix: &str) -> String {
    numbers.map(|number| format!("m{number}{suffix}")).collect::<Vec<_>>().join(" ")
}

/// Bulk commands go through a tree, which has another order.
#[test]
fn order_survives_bulk_changes() {
    let mut store = Store::default();
    run(&mut store, &format!("hset h {}", names(0..500, " v")));
    run(&mut store, &format!("hdel h {}", names(100..300, "")));
    let mut store = restored(&store);
    assert_eq!(last_reply(&mut store, "hkeys h"), names((0..100).chain(300..500), ""));

    run(&mut store, &format!("sadd s {}", names(0..128, "")));
    let popped = last_reply(&mut store, "spop s 100");
    let is_left = |number: &usize| !popped.split(' ').any(|name| name == format!("m{number}"));
    assert_eq!(last_reply(&mut store, "smembers s"), names((0..128).filter(is_left), ""));
}

#[test]
fn order_survives_an_export() {
    let mut store = Store::default();
    run(&mut store, &format!("hset h {}", names(0..9, " v")));
    let mut file = Vec::new();
    rdb::export(&store, "", None, &mut file).unwrap();
    let mut imported = rdb::import(&file[..], (Limits::default(), u64::MAX), [1, 2]).unwrap();
    assert_eq!(last_reply(&mut imported.store, "hkeys h"), names(0..9, ""));
}

#[test]
fn ambiguous_dump_has_valkeys_version() {
    for (version, expected) in [(1, 10), (2, 80)] {
        let mut store = store_of(version);
        run(&mut store, &format!("xadd s 1-1 f {}", "x".repeat(16_378)));
        let mut reply = BytesMut::new();
        store.query(1, &"dump s".encoded(), &mut reply);
        // The version has two bytes, and the checksum eight.
        assert_eq!(reply[reply.len() - 10], expected);
    }
}

/// The replies of version 4 are those of Valkey 9.1.
#[test]
fn version_4_has_exact_scores() {
    let long = "x".repeat(65);
    let many: String = (0..128).map(|number| format!(" 1 m{number}")).collect();
    let both = "zadd z -0 b 0 a 0 c;zrangebyscore z 0 0 withscores";
    for (commands, before, exact) in [
        ("zadd z 1e-400 a", "1", "ERR value is not a valid float"),
        ("zadd z 0.0e-400 a 5e-324 b", "2", "2"),
        ("zunion 1 z weights -1e-400", "", "ERR weight value is not a float"),
        (
            "rpush l 1e-400;sort l",
            "1e-400",
            "ERR One or more scores can't be converted into double",
        ),
        (both, "a 0 b 0 c 0", "a 0 b 0 c 0"),
        (&format!("zadd z 1 {long};{both}"), "a 0 b 0 c 0", "a 0 b -0 c 0"),
        (&format!("zadd z{many};{both}"), "a 0 b 0 c 0", "a 0 b -0 c 0"),
        ("zadd z 0 a;zunion 1 z weights -1 withscores", "a 0", "a -0"),
        ("zadd z 0 a;zunionstore y 1 z weights -1;zscore y a", "0", "0"),
    ] {
        for (version, expected) in [(3, before), (4, exact)] {
            let mut store = store_of(version);
            assert_eq!(last_reply(&mut store, commands), expected, "{commands}");
            assert_eq!(restored(&store).digest(), store.digest(), "{commands}");
        }
    }
}
