//! Tests large values, which take many socket reads to arrive.

use crate::process::client::{Client, Outcome, Reply};
use crate::process::{Cluster, PATIENCE, wait};
use std::time::{Duration, Instant};

#[test]
#[ignore = "slow"]
fn large_values_are_written_without_retries() {
    let cluster = Cluster::start("values-half-megabyte", "file");
    let mut client = Client::new(&cluster.address(cluster.leader()));
    let value = vec![b'v'; 512 << 10];
    let mut slowest = Duration::ZERO;
    for number in 0..150 {
        let sent = Instant::now();
        let outcome = client.call(&[b"SET", format!("key-{number}").as_bytes(), &value]);
        assert!(outcome.is_ok(), "{outcome:?}");
        slowest = slowest.max(sent.elapsed());
    }
    println!("the slowest of 150 writes of 512 KiB took {slowest:?}");
    cluster.converged();
    // A lost command is retried after a second and counted here, for example if a follower
    // ignores a record whose last bytes arrive late.
    for report in cluster.reports().into_iter().flatten() {
        assert_eq!(report.counters.commands_deduplicated, 0, "replica {}: {report:?}", report.node);
    }
}

#[test]
fn value_above_the_limit_is_rejected_as_redis_does() {
    const LIMIT: usize = 8 << 20;
    let cluster = Cluster::start("values-limit", "memory");
    let leader = cluster.leader();
    for node in [leader, cluster.follower(&[])] {
        let address = cluster.address(node);
        let mut client = Client::new(&address);
        let value = vec![b'v'; LIMIT];
        let stored = wait("a value at the limit to be stored", PATIENCE, || {
            Some(client.call(&[b"SET", b"key", &value])).filter(Outcome::is_ok)
        });
        assert!(stored.is_ok());
        assert_eq!(client.reply("STRLEN key"), Reply::Integer(LIMIT as i64));
        // Redis treats a bulk string over `proto-max-bulk-len` as a protocol error and disconnects.
        let rejected = client.call(&[b"SET", b"key", &vec![b'v'; LIMIT + 1]]);
        match rejected {
            Outcome::Reply(Reply::Error(text)) => {
                assert!(text.starts_with("ERR Protocol error: invalid bulk length"), "{text}");
                assert!(text.contains(&format!("exceeds {LIMIT} bytes")), "{text}");
            }
            // The server closes before it has read everything, and the reset can drop the error
            // reply.
            Outcome::Unknown(_) => {}
            other => panic!("{other:?}"),
        }
        let mut client = Client::new(&address);
        assert_eq!(client.reply("STRLEN key"), Reply::Integer(LIMIT as i64));
        // Growing a value above the limit is rejected as well, without a disconnect.
        assert!(matches!(client.reply("APPEND key more"), Reply::Error(_)));
        assert!(matches!(client.reply("SETRANGE key 1073741824 x"), Reply::Error(_)));
        assert_eq!(client.reply("STRLEN key"), Reply::Integer(LIMIT as i64));
    }
}

#[test]
fn full_store_rejects_data_at_all_replicas_and_after_a_restart() {
    const FULL: &str = "OOM command not allowed when used memory > 'maxmemory'.";
    let mut cluster = Cluster::start("values-maxmemory", "file");
    let mut client = Client::new(&cluster.address(cluster.follower(&[])));
    assert!(matches!(client.insist("CONFIG GET maxmemory"), Reply::Array(_)));
    assert!(client.words("CONFIG SET maxmemory 1mb").is_ok());

    let value = vec![b'v'; 100 << 10];
    let store = |client: &mut Client, number: u32| {
        client.call(&[b"SET", format!("key-{number}").as_bytes(), &value])
    };
    let mut stored = 0;
    while store(&mut client, stored).is_ok() {
        stored += 1;
        assert!(stored < 100, "the limit has no effect");
    }
    assert_eq!(stored, 11, "the write that exceeds the limit is the last one");

    cluster.kill_all();
    cluster.start_all();
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        assert_eq!(client.insist("DBSIZE"), Reply::Integer(11));
        assert_eq!(client.reply("SET more data"), Reply::Error(FULL.into()));
        assert_eq!(client.reply("STRLEN key-0"), Reply::Integer(value.len() as i64));
    }
    let mut client = Client::new(&cluster.address(cluster.leader()));
    assert_eq!(client.reply("DEL key-0 key-1"), Reply::Integer(2));
    assert!(client.words("SET more data").is_ok());
}

/// The client of a cluster of one replica.
fn alone(name: &str) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare_of(1, name, "memory", |config| {
        config.client.value_bytes_max = None;
    });
    cluster.start_all();
    let mut client = Client::new(&cluster.address(1)).timeout(PATIENCE);
    client.insist("DEL absent");
    (cluster, client)
}

#[test]
fn the_dump_of_a_large_value_is_restored() {
    let (_cluster, mut client) = alone("values-dump");
    assert!(client.call(&[b"SET", b"key", &vec![b'v'; 9_000_000]]).is_ok());
    let Reply::Bulk(Some(dump)) = client.reply("DUMP key") else { panic!("no dump") };
    assert!(client.call(&[b"RESTORE", b"copy", b"0", &dump]).is_ok());
    assert_eq!(client.reply("STRLEN copy"), Reply::Integer(9_000_000));
}

#[test]
fn a_watch_that_exceeds_a_hard_limit_reports_that_limit() {
    let (_cluster, mut client) = alone("values-watch");
    assert!(client.insist("CONFIG SET command-time-limit 10").is_ok());
    let keys: String = (0..30_000).map(|key| format!(" {key}")).collect();
    let reply = format!("{:?}", client.reply(&format!("WATCH{keys}")));
    assert!(reply.contains("command-time-limit"), "{reply}");
}
