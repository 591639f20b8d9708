//! Collections in checkpoints and transactions, and scripts ahead of the commit.

use super::*;

fn with_operation<R>(text: &str, with: impl FnOnce(&Command<'_>) -> R) -> R {
    let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
    let operation = OPERATIONS.iter().find(|it| it.name.as_bytes() == words[0]).expect("known");
    let args = Items::Packed { count: words.len() - 1, bytes: &packed(&words[1..]) };
    with(&Command::Collection { operation, seed: 1, args })
}

fn run(store: &mut Store, text: &str) -> String {
    with_operation(text, |command| apply(store, 1, command))
}

#[test]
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
    let shas = Items::Packed { count: 1, bytes: &packed(&[b"sha"]) };
    assert_eq!(query(&restored, 1, &Command::ScriptExists { shas }), "*1 1");
}

#[test]
fn transaction_is_undone_if_a_write_to_a_collection_lacks_the_work() {
    let mut store = Store::default();
    (0..13).for_each(|_| drop(run(&mut store, &format!("rpush l{}", " x".repeat(10_000)))));
    let before = (store.digest(), store.memory_bytes(), version(&store, "l"));
    store.record(Recorded { keys: true, ..Recorded::default() });

    let transaction = with_operation("lpop l", |pop| {
        with_operation("lrem l 0 x", |all| exec(&[], &[set("a", "1", Expiry::In(5)), *pop, *all]))
    });
    let mut reply = BytesMut::new();
    store.apply(1, &transaction, &mut reply);
    assert!(show(&reply).starts_with("-EXECABORT"), "{}", show(&reply));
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

/// Every script increments `n`. One that is read-only meets a limit afterwards.
struct Increment;

impl Interpreter for Increment {
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        workspace.execute(&Command::IncrBy { key: b"n", by: 1 }, reply)?;
        if script.is_read_only { Err("ERR limit".into()) } else { Ok(()) }
    }
}

fn script() -> Command<'static> {
    let arguments = Items::Packed { count: 0, bytes: &[] };
    let script = Script {
        sha: b"",
        source: None,
        user: b"",
        is_read_only: false,
        only_loads: false,
        client: 1,
        key_count: 0,
        arguments,
    };
    Command::Eval(script)
}

// Rules S13, D1.
#[test]
fn the_reply_to_a_script_shows_whether_its_writes_met_the_state_of_the_leader() {
    let first = encode(&set("n", "5", Expiry::None));
    let script = encode(&script());

    let mut store = Store::default();
    let before = image(&store.freeze());
    let replaced = store.resolve((1_000, 7), &[&first, &script], 1_000, &mut Increment);
    assert_eq!(image(&store.freeze()), before);
    let [None, Some(effects)] = &replaced[..] else { panic!("{replaced:?}") };

    let last_reply = |commands: &[&[u8]]| {
        let (mut store, mut reply) = (Store::default(), BytesMut::new());
        for command in commands {
            reply.clear();
            store.apply(7, command, &mut reply);
        }
        (show(&reply), query(&store, 7, &get("n")))
    };
    assert_eq!(last_reply(&[&first, effects]), ("6".into(), "\"6\"".into()));
    let [one, other] =
        ["7", "8"].map(|n| last_reply(&[&encode(&set("n", n, Expiry::None)), effects]));
    assert!(one.0.starts_with("-ERR the writes of the script were executed"), "{one:?}");
    assert_ne!(one.0, other.0);
    assert_eq!(last_reply(&[&script]), (format!("-{NOT_RESOLVED}"), "nil".into()));
}

#[test]
fn script_that_is_undone_leaves_the_writes_of_its_neighbours() {
    let Command::Eval(call) = script() else { unreachable!() };
    let failing = encode(&Command::Eval(Script { is_read_only: true, ..call }));
    let plain = encode(&Command::IncrBy { key: b"n", by: 10 });
    let script = encode(&script());
    let batch: [&[u8]; 8] =
        [&script, &plain, &failing, &script, &failing, &failing, &plain, &script];

    let mut store = Store::default();
    let before = image(&store.freeze());
    let replaced = store.resolve((1_000, 7), &batch, 1_000, &mut Increment);
    assert_eq!(image(&store.freeze()), before);

    let replies = batch.iter().zip(&replaced).map(|(command, effects)| {
        let mut reply = BytesMut::new();
        store.apply(7, effects.as_deref().unwrap_or(command), &mut reply);
        show(&reply)
    });
    let limit = "-ERR limit";
    assert_eq!(replies.collect::<Vec<_>>(), ["1", "11", limit, "12", limit, limit, "22", "23"]);
}

#[test]
fn checkpoint_has_databases_groups_and_subscriptions() {
    let mut store = Store::default();
    let mut counts = PackedItems::default();
    Subscriptions::push_count(&mut counts, b"news", false, 3);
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
    assert_eq!(restored.subscriptions().subscribers(b"news", 1), 3);
    let keys = restored.databases().iter().map(|database| database.counts().0);
    assert_eq!(keys.collect::<Vec<_>>(), [1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
}

#[test]
fn memory_of_a_collection_does_not_depend_on_its_history() {
    let [mut small, mut shrunk] = [Store::default(), Store::default()];
    run(&mut small, "sadd s a");
    let many: String = (0..40).map(|number| format!(" {number}")).collect();
    run(&mut shrunk, &format!("sadd s a{many}"));
    run(&mut shrunk, &format!("srem s{many}"));
    assert_eq!((shrunk.digest(), shrunk.memory_bytes()), (small.digest(), small.memory_bytes()));
    assert!(small.memory_bytes() < 80);
}

#[test]
fn transaction_cannot_return_a_copied_string_without_limit() {
    let mut store = Store::default();
    apply(&mut store, 1, &set("large", &"v".repeat(1 << 20), Expiry::None));
    let transaction = with_operation("copy large copy", |copy| {
        let mut commands = vec![Command::GetEx { key: b"copy", expiry: Expiry::None }; 100];
        commands[0] = *copy;
        exec(&[], &commands)
    });
    let mut reply = BytesMut::new();
    store.apply(1, &transaction, &mut reply);
    assert!(reply.len() < 200 && store.len() == 1, "{} bytes", reply.len());
}

#[test]
fn script_in_a_transaction_adds_nothing_to_a_full_store() {
    let mut store = Store::default();
    apply(&mut store, 1, &set("k", "v", Expiry::None));
    apply(&mut store, 1, &Command::SetMemoryMax { bytes: 1 });
    let transaction = exec(&[], &[script()]);
    let replaced = store.resolve((1_000, 1), &[&transaction], 1_000, &mut Increment);

    let mut reply = BytesMut::new();
    store.apply(1, replaced[0].as_ref().expect("resolved"), &mut reply);
    assert!(show(&reply).starts_with("*1 -OOM") && store.len() == 1, "{}", show(&reply));
}

#[test]
fn trim_that_leaves_few_elements_has_no_limit_and_counts_memory_as_a_restart_does() {
    let mut store = Store::default();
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
        ("zremrangebyrank z 0 65000", &*format!("-{}", budget::TOO_MUCH_WORK)),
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

#[test]
fn pipeline_is_repeated_from_a_script_without_room_unless_a_write_has_overtaken_it() {
    let write = set("k", "v", Expiry::None);
    for (pipeline, answered) in [
        ([script(), script(), get("k")], Some(0)),
        ([write, script(), get("k")], Some(1)),
        ([script(), write, script()], Some(2)),
        ([script(), get("k"), write], None),
    ] {
        let mut store = Store::default();
        let [mut commands, mut replies] = [BytesMut::new(), BytesMut::new()];
        let offsets = pipeline.map(|command| {
            let offset = replies.len();
            command.encode_framed(0, &mut commands);
            frame::put_framed(&mut replies, |reply| store.apply(1, &encode(&command), reply));
            offset
        });
        assert_eq!(
            repeatable_from(&commands, &replies),
            answered.map(|count: usize| offsets[count])
        );
    }
}

#[test]
fn script_without_room_postpones_only_those_of_its_client() {
    let Command::Eval(call) = script() else { unreachable!() };
    // A long call leaves room for its own effects.
    let long = |client| Command::Eval(Script { client, user: &[0; 100], ..call });
    let short = encode(&script());
    let growth = |store: &mut Store| {
        let effects = store.resolve((1_000, 1 << 40), &[&short], 1_000, &mut Increment);
        effects[0].as_ref().expect("resolved").len() - short.len()
    };

    let mut store = Store::default();
    let room = growth(&mut store);
    let batch: [&[u8]; 5] =
        [&short, &short, &encode(&long(1)), &exec(&[], &[long(1)]), &encode(&long(2))];
    let replaced = store.resolve((1_000, 1 << 40), &batch, room, &mut Increment);
    for (command, effects) in batch.iter().zip(&replaced) {
        store.apply(1 << 40, effects.as_deref().unwrap_or(command), &mut BytesMut::new());
    }
    assert!(replaced.iter().map(Option::is_some).eq([true, false, false, false, true]));
    assert_eq!(query(&store, 0, &get("n")), "\"2\"");
}

// Rule D4. A difference between these images would take a healthy replica out of service.
#[test]
fn equal_states_have_equal_images_whatever_was_restored_or_undone() {
    let grow = ["hset h% # v", "rpush l% #", "sadd s% #", "zadd z% # m#", "rpush k# v"];
    let shrink = ["hdel h% #", "lpop l% 2", "spop s% 2", "zpopmin z% 2", "lpop k#"];
    // Collections and the table grow and shrink. The smallest collections are packed at times.
    let commands_of = |round: usize| -> Vec<Vec<u8>> {
        let mut commands = Vec::new();
        for number in round % 4 * 400..(round % 4 + 1) * 400 {
            for template in if round % 8 < 4 { grow } else { shrink } {
                let text = template.replace('%', &number.trailing_zeros().to_string());
                let text = text.replace('#', &number.to_string());
                commands.push(with_operation(&text, |command| encode(command).to_vec()));
            }
        }
        commands.push(encode(&set(&format!("t{round}"), "v", Expiry::In(2))).to_vec());
        commands
    };

    let [mut follower, mut leader, mut restarted] = [(); 3].map(|()| Store::default());
    let script = encode(&script());
    for round in 0..10 {
        let now_ms = round as u64 + 1;
        // The leader also executes a batch that is then lost.
        for ahead in [round + 4, round] {
            let commands = commands_of(ahead);
            let batch: Vec<&[u8]> =
                commands.iter().map(Vec::as_slice).chain([&script[..]]).collect();
            leader.resolve((1_000, now_ms), &batch, 1_000, &mut Increment);
        }
        restarted = Store::restore(Limits::default(), &image(&restarted.freeze())).expect("own");

        let [expected, undone, restored] =
            [&mut follower, &mut leader, &mut restarted].map(|store| {
                for command in commands_of(round) {
                    store.apply(now_ms, &command, &mut BytesMut::new());
                }
                image(&store.freeze())
            });
        assert!(undone == expected && restored == expected, "round {round}");
    }

    // If this fails, the bytes have changed: raise the version in `MAGIC`, and note both here.
    let checksum = crc_fast::crc32_iscsi(&image(&follower.freeze()));
    assert_eq!((&IMAGE_FORMAT.to_be_bytes(), checksum), (b"MG05", 2_830_722_681));
}
