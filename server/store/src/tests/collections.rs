//! Tests for collections in checkpoints and transactions.

use super::scripts::{Increment, script};
use super::*;

#[test]
#[ignore = "slow"]
fn checkpoint_has_all_kinds_as_they_were_at_its_start() {
    let mut store = Store::default();
    for number in 0..9_000 {
        for command in ["hset h # v", "rpush l #", "sadd s #", "zadd z # m#", "xadd x * f #"] {
            run(&mut store, &command.replace('#', &number.to_string()));
        }
    }
    run(&mut store, "xadd empty maxlen 0 7-7 f v");
    apply(&mut store, 1, &Command::ScriptLoad { sha: b"sha", source: b"return 1" });
    let before = (store.digest(), store.memory_bytes());
    let frozen = store.freeze();
    for command in ["hdel h 1", "lpop l 99", "spop s 99", "zpopmin z 99", "xtrim x maxlen 1"] {
        run(&mut store, command);
    }

    let mut restored = Store::restore(Limits::default(), &image(&frozen)).expect("own image");
    assert_eq!((restored.digest(), restored.memory_bytes()), before);
    assert_eq!(image(&restored.freeze()), image(&frozen));
    assert_eq!(run(&mut restored, "zrank z m8999"), "8999");
    assert_eq!(run(&mut restored, "xadd empty 7-* f v"), "\"7-8\"");
    assert_eq!(query(&restored, 1, "script|exists exists sha"), "*1 1");
}

#[test]
fn transaction_is_undone_if_a_write_to_a_collection_lacks_the_work() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::TimeLimitMs(40)));
    (0..13).for_each(|_| drop(run(&mut store, &format!("rpush l{}", " x".repeat(10_000)))));
    let before = (store.digest(), store.memory_bytes(), version(&store, "l"));
    store.record(Recorded { keys: true, ..Recorded::default() });

    let reply = run(&mut store, &exec(&[], &["set a 1 px 5", "lpop l", "lrem l 0 x"]));
    assert!(reply.starts_with("-EXECABORT"), "{reply}");
    assert_eq!((store.digest(), store.memory_bytes(), version(&store, "l")), before);
    assert_eq!((store.expiring_len(), store.has_events()), (0, false));
}

#[test]
fn write_without_a_change_keeps_the_version() {
    let mut store = Store::default();
    run(&mut store, "sadd s a");
    let seen = version(&store, "s");
    assert_eq!((run(&mut store, "sadd s a"), version(&store, "s")), ("0".into(), seen));
    assert_eq!(run(&mut store, "srem s a"), "1");
    assert_eq!((store.len(), store.memory_bytes()), (0, 0));
}

#[test]
fn checkpoint_has_databases_groups_and_subscriptions() {
    let mut store = Store::default();
    let mut counts = PackedItems::default();
    Subscriptions::push_count(&mut counts, b"news", SubscriptionKind::Shard, 3);
    let report = Command::Subscribed { replica: 2, is_reset: true, counts: counts.items() };
    apply(&mut store, 1, &report);
    (0..5_000).for_each(|_| drop(run(&mut store, "xadd x * f v")));
    for command in ["xgroup create x g 0", "xreadgroup group g ann streams x >", "hset h f v"] {
        run(&mut store, command);
    }
    run(&mut store, "copy x x db 9");
    run(&mut store, "move h 3");

    let restored = Store::restore(Limits::default(), &image(&store.freeze())).expect("own image");
    assert_eq!(
        (restored.digest(), restored.memory_bytes()),
        (store.digest(), store.memory_bytes())
    );
    assert_eq!(restored.subscriptions().subscribers(SubscriptionKind::Shard, b"news", 1), 3);
    let keys = restored.databases().iter().map(|database| database.counts().0);
    assert_eq!(keys.collect::<Vec<_>>(), [1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
}

#[test]
fn collection_that_shrinks_is_packed_again() {
    let [mut small, mut shrunk] = [Store::default(), Store::default()];
    run(&mut small, "sadd s a");
    let many: String = (0..600).map(|number| format!(" {number}")).collect();
    run(&mut shrunk, &format!("sadd s a{many}"));
    run(&mut shrunk, &format!("srem s{many}"));
    assert_eq!((shrunk.digest(), shrunk.memory_bytes()), (small.digest(), small.memory_bytes()));
    assert!(small.memory_bytes() < 80);
}

#[test]
fn transaction_cannot_return_a_copied_string_without_limit() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::MemoryMax(64 << 20)));
    run(&mut store, &format!("set large {}", "v".repeat(1 << 20)));
    let mut commands = vec!["getex copy persist"; 100];
    commands[0] = "copy large copy";
    let reply = run(&mut store, &exec(&[], &commands));
    assert!(reply.len() < 200 && store.len() == 1, "{} bytes", reply.len());
}

#[test]
#[ignore = "slow"]
fn trim_that_leaves_few_elements_has_no_limit_and_counts_memory_as_a_restart_does() {
    let mut store = Store::default();
    run(&mut store, &Command::Configure(Setting::TimeLimitMs(40)));
    for number in 1..=130_000 {
        for command in ["rpush l #", "zadd z # m#", "xadd x #-0 f v"] {
            run(&mut store, &command.replace('#', &number.to_string()));
        }
    }
    for command in ["xgroup create x g 0", "xreadgroup group g ann count 9 streams x >", "copy x y"]
    {
        run(&mut store, command);
    }

    for (command, reply) in [
        ("zremrangebyrank z 0 65000", &*format!("-{}", crate::limits::budget::TOO_MUCH_WORK)),
        ("zremrangebyscore z 51 129950", "129900"),
        ("zrange z 49 50", "*2 \"m50\" \"m129951\""),
        ("zrank z m130000", "99"),
        ("ltrim l 70000 70001", "OK"),
        ("lrange l 0 -1", "*2 \"70001\" \"70002\""),
        ("xtrim x maxlen 100", "129900"),
        ("xdel x 129900-0 129901-0 130000-0", "2"),
        ("xack x g 9-0", "1"),
        ("xadd y maxlen 1 130000-* f v", "\"130000-1\""),
        ("xrange y - +", "*1 *2 \"130000-1\" *2 \"f\" \"v\""),
    ] {
        assert_eq!(run(&mut store, command), reply, "{command}");
    }

    let restored = Store::restore(Limits::default(), &image(&store.freeze())).expect("own image");
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(restored.memory_bytes(), store.memory_bytes());
}

#[test]
fn hash_that_is_changed_packed_equals_one_that_is_changed_as_a_tree() {
    let mut random = quorate_consensus::prng::Prng::new(1);
    for _ in 0..200 {
        let [mut packed, mut tree] = [Store::default(), Store::default()];
        let length_max = 1 + random.below(80);
        for _ in 0..40 {
            let field = random.below(20).to_string();
            let value = "v".repeat(random.below(length_max) as usize);
            let reply = run(&mut packed, &format!("hset h {field} first {field} {value}"));
            let put = |hash: &mut Collection| {
                assert_eq!(hash.put(field.as_bytes(), value.as_bytes()), reply == "1");
                true
            };
            tree.change(b"h", Kind::Hash, "hset", put).expect("a hash");
            assert_eq!(packed.entry(b"h"), tree.entry(b"h"));
            assert_eq!(packed.memory_bytes(), tree.memory_bytes());
        }
    }
}

// Rule D4. A difference between these images would take a healthy replica out of service.
#[test]
#[ignore = "slow"]
fn equal_states_have_equal_images_whatever_was_restored_or_undone() {
    // If this fails, the image bytes have changed. Raise the version in `MAGIC`, and update the
    // values here. The states differ because application version 2 orders small collections.
    assert_eq!(&IMAGE_FORMAT.to_be_bytes(), b"MG07");
    assert_eq!([1, 2].map(checksum_of_equal_images), [2_789_250_727, 1_160_853_886]);
}

/// Checks that three stores reach the same image by different routes, and returns its checksum.
fn checksum_of_equal_images(version: u32) -> u32 {
    let grow = ["hset h% # v", "rpush l% #", "sadd s% #", "zadd z% # m#", "rpush k# v"];
    let shrink = ["hdel h% #", "lpop l% 2", "spop s% 2", "zpopmin z% 2", "lpop k#"];
    // Collections and the table grow and shrink. The smallest collections are packed at times.
    let commands_of = |round: usize| -> Vec<Vec<u8>> {
        let mut commands = Vec::new();
        for number in round % 4 * 400..(round % 4 + 1) * 400 {
            for template in if round % 8 < 4 { grow } else { shrink } {
                let text = template.replace('%', &number.trailing_zeros().to_string());
                let text = text.replace('#', &number.to_string());
                commands.push(text.encoded().to_vec());
            }
        }
        commands.push(format!("set t{round} v px 2").encoded().to_vec());
        commands
    };

    let [mut follower, mut leader, mut restarted] = [(); 3].map(|()| Store::default());
    leader.set_version(version);
    let script = script(0);
    for round in 0..10 {
        let now_ms = round as u64 + 1;
        // The leader also executes a batch that is then lost.
        for ahead in [round + 4, round] {
            let commands = commands_of(ahead);
            let batch: Vec<&[u8]> =
                commands.iter().map(Vec::as_slice).chain([&script[..]]).collect();
            leader.resolve(now_ms, &batch, 1_000, &mut Increment);
        }
        restarted = Store::restore(Limits::default(), &image(&restarted.freeze())).expect("own");

        let [expected, undone, restored] =
            [&mut follower, &mut leader, &mut restarted].map(|store| {
                store.set_version(version);
                for command in commands_of(round) {
                    store.apply(now_ms, &command, &mut BytesMut::new());
                }
                image(&store.freeze())
            });
        assert!(undone == expected && restored == expected, "round {round}");
    }

    crc_fast::crc32_iscsi(&image(&follower.freeze()))
}
