//! Tests results that an application which comes from Redis or Valkey relies on.

use crate::process::Cluster;
use crate::process::client::{Client, Reply};
use crate::process_backup::{ran, text};
use std::fs;

/// A client checks that a lock is free, while another one takes and releases it on another replica.
#[test]
fn watch_notices_a_released_lock() {
    let cluster = Cluster::start("watch-lock", "memory");
    let mut other = Client::new(&cluster.address(cluster.leader()));
    let mut client = Client::new(&cluster.address(cluster.follower(&[])));
    for (lock, balance) in [("lock", "100"), ("unrelated", "90")] {
        other.insist("SET balance 100");
        client.insist("WATCH lock");
        other.insist(&format!("SET {lock} mine"));
        other.insist(&format!("DEL {lock}"));
        for command in ["MULTI", "SET balance 90", "EXEC"] {
            client.reply(command);
        }
        assert_eq!(other.insist("GET balance"), Reply::text(balance));
    }
}

#[test]
fn base_of_an_append_only_directory_is_imported_only_if_complete() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let base = b"REDIS0010\xfa\x08aof-base\xc0\x01\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0";
    fs::write(path("base.rdb"), base).unwrap();
    let restore = |target: &str, options: &[&str], code| {
        let words = ["restore", &text(&path("base.rdb")), "--dir", &text(&path(target))];
        ran(&[&words[..], options].concat(), code)
    };

    assert!(restore("alone", &[], 2).contains("writes since the last rewrite"));
    let manifest = "file base.rdb seq 1 type b\nfile incr.aof seq 1 type i\n";
    fs::write(path("appendonly.aof.manifest"), manifest).unwrap();
    restore("missing", &[], 2);
    fs::write(path("incr.aof"), "").unwrap();
    assert!(restore("complete", &[], 0).contains("imported 1 key"));
    fs::write(path("incr.aof"), "*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n").unwrap();
    restore("incomplete", &[], 2);
    assert!(restore("forced", &["--skip-unsupported"], 0).contains("warning"));
}

#[test]
fn export_of_an_ambiguous_stream_needs_a_reader() {
    let cluster = Cluster::start("rdb-reader", "file");
    let address = cluster.address(cluster.leader());
    Client::new(&address).insist(&format!("XADD events 1-1 field {}", "x".repeat(16_378)));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("dump.rdb");
    let export = ["backup", &address, &text(&file), "--rdb"];

    assert!(ran(&export, 2).contains("--rdb-for valkey9"));
    assert!(!file.exists());
    ran(&[&export[..], &["--rdb-for", "valkey9"]].concat(), 0);
    assert!(fs::read(&file).unwrap().windows(3).any(|bytes| bytes == b"x\x7f\xff"));
}

/// Both reads and logged commands follow the newest application version from the start.
#[test]
fn new_cluster_gives_valkeys_answers() {
    let cluster = Cluster::start("valkey-answers", "memory");
    let mut client = Client::new(&cluster.address(cluster.follower(&[])));
    assert_eq!(client.insist("ZINCRBY scores 1.1 ann"), Reply::text("1.1"));
    assert_eq!(client.insist("ZSCORE scores ann"), Reply::text("1.1"));
}

#[test]
fn wait_counts_the_replicas_that_have_the_write() {
    let mut cluster = Cluster::start("wait", "file");
    let (leader, follower) = (cluster.leader(), cluster.follower(&[]));
    let third = cluster.follower(&[follower]);
    let pair = |own, others| Reply::Array(Some(vec![Reply::Integer(own), Reply::Integer(others)]));
    for node in [leader, follower] {
        let mut client = Client::new(&cluster.address(node));
        client.insist("SET k 1");
        assert_eq!(client.reply("WAIT 2 0"), Reply::Integer(2));
        assert_eq!(client.reply("WAITAOF 1 2 0"), pair(1, 2));
        assert_eq!(client.reply("WAIT 3 20"), Reply::Integer(2));

        cluster.pause(third);
        client.insist("SET k 2");
        assert_eq!(client.reply("WAIT 2 150"), Reply::Integer(1));
        client.reply("MULTI");
        client.reply("WAITAOF 1 2 0");
        let Reply::Array(Some(replies)) = client.reply("EXEC") else { panic!("no array") };
        assert_eq!(replies, [pair(1, 1)]);
        cluster.resume(third);
        assert_eq!(client.reply("WAIT 2 0"), Reply::Integer(2));
    }

    // A replica that gets the write by catching up counts too.
    let mut client = Client::new(&cluster.address(follower));
    cluster.kill(third);
    client.insist("SET k 3");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| client.reply("WAIT 2 0"));
        let mut observer = Client::new(&cluster.address(follower));
        cluster.wait("a blocked client", || {
            let Reply::Bulk(Some(info)) = observer.reply("INFO clients") else { return None };
            String::from_utf8_lossy(&info).contains("blocked_clients:1").then_some(())
        });
        cluster.restart(third);
        assert_eq!(waiting.join().unwrap(), Reply::Integer(2));
    });
}

#[test]
fn waitaof_counts_no_log_in_memory() {
    let cluster = Cluster::start("waitaof", "memory");
    let mut client = Client::new(&cluster.address(cluster.leader()));
    client.insist("SET k 1");
    assert!(
        matches!(client.reply("WAITAOF 1 0 0"), Reply::Error(text) if text.contains("durable"))
    );
    assert_eq!(client.reply("WAITAOF 0 1 20"), Reply::Array(Some(vec![Reply::Integer(0); 2])));
}

#[test]
fn attempts_on_a_held_lock_take_few_slots() {
    let cluster = Cluster::start("held-lock", "memory");
    let mut client = Client::new(&cluster.address(cluster.follower(&[])));
    let mut holder = Client::new(&cluster.address(cluster.leader()));
    let attempt = "EVAL return(redis.call('setnx','lock',1)) 0";
    assert_eq!(holder.insist(attempt), Reply::Integer(1));
    let slot = |client: &mut Client| match client.insist("QUORATE SLOT") {
        Reply::Integer(slot) => slot,
        other => panic!("{other:?}"),
    };

    let before = slot(&mut holder);
    for _ in 0..100 {
        assert_eq!(client.insist(attempt), Reply::Integer(0));
    }
    assert!(slot(&mut holder) - before < 50);
    holder.insist("DEL lock");
    assert_eq!(client.insist(attempt), Reply::Integer(1));
    assert_eq!(holder.insist(attempt), Reply::Integer(0));
}

#[test]
fn info_has_the_average_time_to_live() {
    let cluster = Cluster::start("avg-ttl", "memory");
    let mut client = Client::new(&cluster.address(cluster.leader()));
    for command in ["SET a 1 EX 1000", "SET b 1 EX 9000", "SET c 1", "EXPIRE b 3000"] {
        client.insist(command);
    }
    let Reply::Bulk(Some(info)) = client.insist("INFO keyspace") else { panic!("no text") };
    let info = String::from_utf8(info).unwrap();
    let average: u64 = info.split("avg_ttl=").nth(1).unwrap().trim().parse().unwrap();
    assert!((1_900_000..=2_000_100).contains(&average), "{info}");
}
