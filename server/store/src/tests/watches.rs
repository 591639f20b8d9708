//! Tests for watching a key that doesn't exist.

use super::*;

fn transaction(watched: (u64, &str)) -> BytesMut {
    exec(&[watched], &["set done 1"])
}

/// Resolves a batch as the leader does, and returns what goes into the log.
fn resolved(leader: &mut Store, batch: &[BytesMut]) -> Vec<BytesMut> {
    let commands: Vec<&[u8]> = batch.iter().map(|command| &command[..]).collect();
    let mut replacements = leader.resolve(1, &commands, 0, &mut ()).into_iter();
    let logged =
        |command: &BytesMut| replacements.next().flatten().map_or(command.clone(), Into::into);
    batch.iter().map(logged).collect()
}

/// Commits a transaction, and returns whether it ran.
fn commits(store: &mut Store, watched: (u64, &str)) -> bool {
    let logged = resolved(store, &[transaction(watched)]);
    run(store, &logged[0]) != "*nil"
}

#[test]
fn key_that_came_and_went_aborts() {
    for commands in [
        "set k v,del k",
        "set k v,getdel k",
        "set k v,rename k other",
        "set other v,rename other k,unlink k",
        "set k v,move k 1",
        "set k v,expire k -1",
        "set k v,getex k pxat 1",
        "set k v,set k w pxat 1",
        "set k v,flushdb",
        "set k v,flushall",
        "set k v px 5",
        "rpush k a,lpop k",
        "sadd k a,sinterstore k absent",
        "zadd k 1 a,zremrangebyrank k 0 -1",
        "xgroup create k g 0 mkstream,del k",
    ] {
        let mut store = Store::default();
        apply(&mut store, 10, "set unrelated v");
        let [touched, untouched] = ["k", "absent"].map(|key| (version(&store, key), key));
        commands.split(',').for_each(|command| drop(run(&mut store, command)));
        store.advance(20);

        assert!(!commits(&mut store, touched), "{commands}");
        assert!(commits(&mut store, untouched), "{commands}");
        let again = (version(&store, "k"), "k");
        assert!(commits(&mut store, again), "{commands}");
    }
}

#[test]
fn expired_key_counts_before_its_removal() {
    let mut store = Store::default();
    let before = version(&store, "k");
    for number in 0..2_000 {
        run(&mut store, &format!("set {number} v px 1"));
    }
    run(&mut store, "set k v px 2");
    store.advance(10);
    assert!(store.table.get(b"k").is_some());

    let after = version(&store, "k");
    assert!(!commits(&mut store, (before, "k")));
    store.advance(11);
    store.advance(12);
    assert!(store.table.get(b"k").is_none() && commits(&mut store, (after, "k")));
}

#[test]
fn forgotten_removals_abort() {
    let mut store = Store::default();
    let watched = (version(&store, "k"), "k");
    run(&mut store, "set k v");
    for number in 0..5_000 {
        run(&mut store, &format!("set {number} v"));
    }
    run(&mut store, "flushdb");
    assert!(!commits(&mut restored(&store), watched));
    assert!(!commits(&mut store, watched));

    let watched = (version(&store, "k"), "k");
    assert!(commits(&mut restored(&store), watched));
    run(&mut store, "set k v");
    run(&mut store, "del k");
    run(&mut store, &Command::Initialize { hash_key: [1, 2], memory_max: 0 });
    assert!(!commits(&mut store, watched));
}

#[test]
fn displaced_removal_aborts() {
    let mut store = Store::default();
    let watched = (version(&store, "k"), "k");
    run(&mut store, "set k v");
    run(&mut store, "del k");
    for other in 1..10 {
        store.removals.record(0, store.table.hash(b"k") ^ other << 32, 10 + other);
        assert!(!commits(&mut store, watched));
    }
}

#[test]
fn other_keys_rarely_abort() {
    let mut store = Store::default();
    let since = version(&store, "k");
    for number in 0..10_000 {
        store.put(format!("lock:{number}").as_bytes(), b"v");
        store.remove(format!("lock:{number}").as_bytes());
    }
    assert!((0..500).all(|number| commits(&mut store, (since, &format!("absent:{number}")))));
}

/// The log must not depend on what the leader remembers, because the followers may not.
#[test]
fn followers_follow_the_leaders_verdict() {
    let mut leader = Store::default();
    let watched = (version(&leader, "k"), "k");
    run(&mut leader, "set other v");
    let mut follower = restored(&leader);

    let batch =
        [transaction(watched), "set k v".encoded(), "del k".encoded(), transaction(watched)];
    let logged = resolved(&mut leader, &batch);
    assert_eq!(logged[0], transaction((0, "k")));
    for store in [&mut leader, &mut follower] {
        let replies: Vec<String> = logged.iter().map(|command| run(store, command)).collect();
        assert_eq!(replies, ["*1 OK", "OK", "1", "*nil"]);
    }
}

#[test]
fn lost_batch_leaves_no_removals() {
    let mut store = Store::default();
    let watched = (version(&store, "k"), "k");
    resolved(&mut store, &[exec(&[], &["set k v", "del k"]), transaction(watched)]);
    assert!(commits(&mut store, watched));
}

#[test]
fn read_only_transaction_aborts_too() {
    let mut store = Store::default();
    let mut watches = PackedItems::default();
    watches.push_watch(0, b"k", version(&store, "k"));
    let commands = Items::Packed { count: 0, bytes: &[] };
    let read = Command::Transaction { writes: false, watches: watches.items(), commands };

    assert_eq!(query(&store, 1, &read), "*0");
    run(&mut store, "set k v");
    run(&mut store, "del k");
    assert_eq!(query(&store, 1, &read), "*nil");
}
