//! Tests for the packed encoding: its size, its equivalence with trees, conversions, and images.

use super::*;
use crate::data::packed::{Packed, is_valid};
use crate::data::page::{NewValue, Value};
use crate::limits::headroom::NO_MEMORY;
use quorate_consensus::prng::Prng;
use std::ops::Range;
use std::sync::Arc;

/// Repeats `template` with each number in place of `#`.
fn repeat(template: &str, numbers: Range<usize>) -> String {
    numbers.map(|number| template.replace('#', &number.to_string())).collect()
}

fn is_packed(store: &Store, key: &str) -> bool {
    store.entry(key.as_bytes()).unwrap().is_packed
}

#[test]
fn collections_within_the_redis_thresholds_are_compact_however_they_were_built() {
    let long = format!(" {}#", "x".repeat(61));
    for (name, element, len, element_bytes, store_command) in [
        ("hset", " f# v#".into(), 512, 12, "copy k c"),
        ("hset", long.repeat(2), 512, 132, "copy k c"),
        ("sadd", " #".into(), 512, 2, "sunionstore c k"),
        ("sadd", long.clone(), 128, 66, "sinterstore c k k"),
        ("zadd", " 1700000# id#".into(), 128, 13, "zrangestore c k 0 -1"),
        ("zadd", format!(" #.5{long}"), 128, 76, "zunionstore c 1 k"),
        ("rpush", " #".into(), 4_096, 2, "sort k store c"),
    ] {
        let mut store = Store::default();
        run(&mut store, &format!("{name} k{}", repeat(&element, 0..len)));
        for number in 0..len {
            run(&mut store, &format!("{name} s{}", repeat(&element, number..number + 1)));
        }
        run(&mut store, store_command);
        let payload =
            rdb::dump(b"", store.entry(b"k").unwrap().unpacked().as_deref(), store.dialect);
        let args: OwnedArgs = [&b"r"[..], b"0", &payload].into_iter().collect();
        let operation = OPERATIONS.iter().find(|it| it.name == "restore").unwrap();
        run(&mut store, &Command::Call { operation, seed: 1, args: Items::Args(args.args()) });

        assert_eq!(store.len(), 4);
        assert!(store.memory_bytes() <= 4 * (68 + len * element_bytes), "{name}{element}");
        assert_eq!(restored(&store).memory_bytes(), store.memory_bytes());
    }
}

#[test]
#[ignore = "slow"]
fn packed_collections_reply_as_trees_do() {
    const COMMANDS: &str = "hset h T T T T;hset h T T;hdel h T T;hmget h T T;hincrby h T N;\
        hgetall h;hrandfield h N withvalues;sadd s T T T;sadd s T T;srem s T;spop s;smembers s;\
        smismember s T T;smove s t T;sinter s t;sscan s 0 count 999;lpush l T T;rpush l T T T;\
        rpop l 2;lset l N T;lrem l N T;linsert l after T T;lrange l N N;lindex l N;ltrim l 0 -1;\
        lpos l T rank -1;rpush m T T T T;lmove l m left right;ltrim m N N;zadd z S T S T;\
        zadd z gt ch S T S T S T;zincrby z S T;zrem z T;zrank z T;zpopmax z;zcount z (S S;\
        zrange z N N rev withscores;zadd y 0 T 0 T 0 T;zrangebylex y (T [T;zremrangebyrank y N N;\
        zunion 2 z y withscores";
    const TEXTS: &str = "0 -0 007 +1  32767 32768 -16384 -16385 9223372036854775807 \
        -9223372036854775808 9223372036854775808";
    const SCORES: &str = "0 -0 1 1.5 -70000 inf -inf 1e300 9223372036854775808 1700000000000";
    fn pick(random: &mut Prng, list: &str, separator: char) -> String {
        let items: Vec<_> = list.split(separator).collect();
        items[random.below(items.len() as u64) as usize].into()
    }

    let mut random = Prng::new(1);
    for (steps, length_max) in [(5_000, 60), (2_000, 300), (1_000, 9_000)] {
        let [mut packed, mut trees] = [Store::default(), Store::default()];
        // In later versions, a packed hash or set has its own order.
        packed.set_version(1);
        trees.set_version(1);
        for _ in 0..steps {
            let template = pick(&mut random, COMMANDS, ';');
            let expand = |letter| match (letter, random.below(5)) {
                ('T', 0) => pick(&mut random, TEXTS, ' '),
                ('T', 1) => "x".repeat(random.below(length_max) as usize),
                ('T', _) => random.below(200).pow(3).to_string(),
                ('S', _) => pick(&mut random, SCORES, ' '),
                ('N', _) => (random.below(20) as i64 - 10).to_string(),
                _ => String::from(letter),
            };
            let command: String = template.chars().map(expand).collect();
            assert_eq!(run(&mut packed, &command), run(&mut trees, &command), "{command}");

            for entry in trees.table.clone().entries() {
                assert_eq!(packed.version(entry.key), Some(entry.version), "{command}");
                let mut tree = entry.unpacked().unwrap().into_owned();
                tree.order = None;
                let tree = Value::Collection(Arc::new(tree));
                trees.insert(entry.key, NewValue::Moved(tree), 0, entry.version);
            }
        }
        assert_eq!(restored(&packed).digest(), trees.digest());
    }
}

#[test]
fn long_queues_count_little() {
    let mut store = Store::default();
    run(&mut store, &format!("rpush l{}", repeat(" #", 100_000..105_000)));
    assert!(store.memory_bytes() < 5_000 * 15);

    // The disk limits rely on the accounted size, even for the longest IDs.
    for sequence in 0..1_000 {
        run(&mut store, &format!("xadd s {}-{sequence} f v", u64::MAX));
    }
    assert!(store.memory_bytes() < 5_000 * 15 + 1_000 * 30);
    assert_eq!(restored(&store).memory_bytes(), store.memory_bytes());
    run(&mut store, "del l");
    assert!(image(&store.freeze()).len() <= store.memory_bytes());
}

#[test]
fn tree_just_below_the_threshold_survives_a_rollback_and_a_restore() {
    let mut store = Store::default();
    run(&mut store, &format!("zadd z{}", repeat(" # m#", 0..129)));
    run(&mut store, "zpopmin z");
    let bytes = store.memory_bytes();

    let savepoint = store.savepoint();
    run(&mut store, "zpopmin z 32");
    assert!(is_packed(&store, "z"));
    store.roll_back(savepoint);
    for store in [&restored(&store), &store] {
        assert_eq!((is_packed(store, "z"), store.memory_bytes()), (false, bytes));
    }
}

#[test]
fn largest_conversion_is_charged_and_respects_the_hard_limit() {
    let mut store = Store::default();
    run(&mut store, &format!("rpush l{}", " -10000".repeat(4_096)));
    let cost = restored(&store).apply(1, &"rpush l x".encoded(), &mut BytesMut::new());
    assert!(cost.as_millis() >= 1);

    // Bypass `apply`, which would recompute the hard limit.
    let write = |store: &mut Store, headroom: usize, command: &str| {
        store.settings.hard_limits[Resource::Memory as usize] =
            (store.memory_bytes() + headroom) as u64;
        let encoded = command.encoded();
        let command = Command::decode(&encoded).unwrap();
        let mut budget = crate::limits::budget::Budget::new(1 << 20, store.limits, 1_000);
        store.write_within_hard_limits(&command, encoded.len(), &mut budget, &mut BytesMut::new())
    };
    assert_eq!(write(&mut store, 48_000, "rpush l x"), Err(NO_MEMORY));
    for command in ["rpop l", "lrem l 100 -10000", "lpop l 100", "ltrim l 0 9"] {
        assert_eq!(write(&mut store, 0, command), Ok(()));
        assert!(is_packed(&store, "l"));
    }
}

#[test]
fn validation_of_corrupt_collections_does_not_panic() {
    for command in ["hset k a 1 70000 b", "zadd k inf a 70000 3", "sadd k 1 2 a", "rpush k 1 a"] {
        let mut store = Store::default();
        run(&mut store, command);
        let valid = store.entry(b"k").unwrap().value;
        for at in 0..valid.len() {
            assert!(!is_valid(&valid[..at]));
            for byte in 0..=u8::MAX {
                let corrupt = [&valid[..at], &[byte], &valid[at + 1..]].concat();
                if is_valid(&corrupt) {
                    assert_eq!(Packed::new(&corrupt).unpack().len(), Packed::new(&corrupt).len());
                }
            }
        }
    }
}

/// Commit 99dbfce0 wrote the fixture after these commands. It stored only `tree` as a tree.
#[test]
fn legacy_image_restores_with_the_same_contents() {
    let mut expected = Store::default();
    for command in [
        "hset h a 1 b 007 70000 text",
        "rpush l b -5 a b",
        "sadd s 1 two 3",
        "zadd z 2 a -1.5 b inf c 2 4",
        "pexpireat z 5000000000000",
        "copy h h db 3",
        "set string value",
        &format!("sadd tree{}", repeat(" #", 0..20)),
    ] {
        run(&mut expected, command);
    }
    let image = include_bytes!("../formats/fixtures/99dbfce0.image");
    assert!(image.starts_with(crate::formats::checkpoint::LEGACY_MAGIC));
    let store = Store::restore(Limits::default(), image).unwrap();
    assert_eq!(store.digest(), expected.digest());
    assert_eq!(store.memory_bytes(), expected.memory_bytes());
    assert_eq!(store.next_deadline_ms(), Some(5_000_000_000_000));
}
