//! Tests for pub/sub, which compare against Redis if it is installed.

use super::differential::{Generator, Random, Redis};
use super::*;
use quorate::sockets::{Listener, Port};
use quorate_consensus::prng::Prng;
use quorate_support::server::client::encode;
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// The last request of each script, and the end of its reply.
const LAST: &str = "PING --marks--";
const MARK: &[u8] = b"--marks--\r\n";

/// One script per line. The clients in `OTHERS` are subscribed, too.
const SCRIPTS: &[&str] = &[
    "SUBSCRIBE a b a; GET x; PING; PING hi; PING a b; foo; GET; UNSUBSCRIBE a; MULTI; DISCARD",
    "SUBSCRIBE a; UNSUBSCRIBE; UNSUBSCRIBE; UNSUBSCRIBE x; PUNSUBSCRIBE; GET x; PING",
    "PSUBSCRIBE a* b?; SUBSCRIBE a; UNSUBSCRIBE; ECHO x; PUNSUBSCRIBE b? c; PUNSUBSCRIBE; ECHO x",
    "SUBSCRIBE a; RESET; ECHO x; PUBSUB NUMSUB a",
    "SUBSCRIBE; PSUBSCRIBE; PUBLISH; PUBLISH a; PUBLISH a b c; PUBSUB",
    "PUBLISH none x; PUBLISH news.art x; PUBLISH news.sport x; PUBLISH \"\" x; PUBLISH none \"\"",
    "PUBSUB CHANNELS; PUBSUB CHANNELS s*; PUBSUB CHANNELS x*; PUBSUB NUMSUB; PUBSUB NUMPAT",
    "PUBSUB NUMSUB shared none; PUBSUB FOO; PUBSUB CHANNELS a b; PUBSUB NUMPAT a",
    "MULTI; PUBLISH shared x; SET k 1; PUBLISH none x; EXEC; DEL k",
    "SUBSCRIBE a; PSUBSCRIBE b*; GET x; PING; UNSUBSCRIBE; PUNSUBSCRIBE; PUNSUBSCRIBE; ECHO x",
    "PUBLISH a x; SUBSCRIBE a; STRLEN a; UNSUBSCRIBE a; PUBLISH a x",
    "CONFIG SET notify-keyspace-events KEA; CONFIG GET notify-keyspace-events",
];
const OTHERS: [&str; 3] = ["SUBSCRIBE shared", "PSUBSCRIBE news.* sha*", "PSUBSCRIBE news.art"];

/// Sends requests over a new connection.
async fn ask(address: SocketAddr, protocol: u8, requests: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(address).await.expect("accepts");
    let hello = format!("HELLO {protocol}\r\n{LAST}\r\n");
    stream.write_all(hello.as_bytes()).await.expect("open");
    read_until(&mut stream, MARK).await;

    let lines = format!("{}\r\n{LAST}\r\n", requests.replace("; ", "\r\n"));
    stream.write_all(lines.as_bytes()).await.expect("open");
    let got = read_until(&mut stream, MARK).await;
    (stream, got)
}

async fn read_until(stream: &mut TcpStream, end: &[u8]) -> String {
    let mut got = Vec::new();
    while !got.ends_with(end) {
        let read = timeout(DEADLINE, stream.read_buf(&mut got)).await;
        let shown = String::from_utf8_lossy(&got);
        assert_ne!(read.expect("in time").expect("readable"), 0, "closed after {shown}");
    }
    String::from_utf8_lossy(&got).into_owned()
}

async fn listen(backend: Single) -> SocketAddr {
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(serve(
        entrance(listener, &Settings::default()),
        backend,
        Arc::default(),
        Arc::default(),
        std::future::pending(),
    ));
    address
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn replies_to_subscribers_match_redis() {
    let Some((_redis, theirs)) = Redis::start().await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    let ours = listen(Single::new(1)).await;
    let mut others = Vec::new();
    for address in [theirs, ours] {
        for requests in OTHERS {
            others.push(ask(address, 2, requests).await);
        }
    }

    for script in SCRIPTS {
        for protocol in [2, 3] {
            let (_, expected) = ask(theirs, protocol, script).await;
            let (_, got) = ask(ours, protocol, script).await;
            assert_eq!(got, expected, "ours (left) and Redis' (right) on {script} ({protocol})");
        }
    }
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn notifications_about_keys_match_redis() {
    let Some((_redis, theirs)) = Redis::start().await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    let backend = Single::new(1);
    let ours = listen(backend.clone()).await;
    let subscribe = "PSUBSCRIBE __key*@0__:*; SUBSCRIBE __keyevent@0__:set";
    let set_up = async |address| {
        ask(address, 2, "CONFIG SET notify-keyspace-events KEA").await;
        (ask(address, 2, subscribe).await.0, ask(address, 2, "ECHO x").await.0)
    };
    let ((mut their_events, mut they), (mut our_events, mut we)) =
        (set_up(theirs).await, set_up(ours).await);

    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    backend.set_time(now.expect("after 1970").as_millis() as u64);
    for seed in 0..1_000 {
        let random = Random(Prng::new(seed));
        let floating = seed % 8 == 7;
        let mut generator =
            Generator { random, absolute: seed % 2 == 0, floating, scripted: false };
        let commands = generator.sequence();
        let mut requests: Vec<u8> = commands.iter().flat_map(|command| encode(command)).collect();
        requests.extend_from_slice(b"DISCARD\r\nUNWATCH\r\nFLUSHALL\r\n");
        requests.extend_from_slice(b"PUBLISH __keyspace@0__:end --marks--\r\nPING --marks--\r\n");

        let mut events = Vec::new();
        for (client, subscriber) in [(&mut they, &mut their_events), (&mut we, &mut our_events)] {
            client.write_all(&requests).await.expect("open");
            read_until(client, MARK).await;
            events.push(read_until(subscriber, MARK).await);
        }
        assert_eq!(events[1], events[0], "ours (left) and Redis' (right) on {commands:?} ({seed})");
    }
}

#[tokio::test]
async fn expiry_is_notified_once() {
    let backend = Single::new(1_000);
    let mut c = Client::connect(&backend);
    let mut subscriber = Client::connect(&backend);
    subscriber.send(b"PSUBSCRIBE __keyevent*:expired\r\n").await;
    subscriber.expect("*3\r\n$10\r\npsubscribe\r\n$19\r\n__keyevent*:expired\r\n:1\r\n").await;

    c.check("SET a 1 PX 10", "+OK\r\n").await;
    c.check("SET b 1 PX 20", "+OK\r\n").await;
    backend.set_time(1_010);
    c.check("SET a 2", "+OK\r\n").await;
    backend.set_time(1_020);
    for key in ["a", "b"] {
        subscriber.expect("*4\r\n$8\r\npmessage\r\n$19\r\n__keyevent*:expired\r\n").await;
        subscriber.expect(&format!("$22\r\n__keyevent@0__:expired\r\n$1\r\n{key}\r\n")).await;
    }
}

#[tokio::test]
async fn resp3_client_receives_messages_between_replies() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.send(b"HELLO 3\r\nECHO mark\r\n").await;
    while c.stream.read_u8().await.expect("open") != b'k' {}
    c.expect("\r\n").await;
    c.check("SUBSCRIBE a", ">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n").await;
    for _ in 0..100 {
        c.send(b"PUBLISH a hi\r\n").await;
        c.expect(":1\r\n>3\r\n$7\r\nmessage\r\n$1\r\na\r\n$2\r\nhi\r\n").await;
    }

    backend.take_calls();
    c.send(b"XREAD BLOCK 0 STREAMS jobs 0\r\n").await;
    backend.expect_reads(1).await;
    Client::connect(&backend).check("PUBLISH a up", ":1\r\n").await;
    c.expect(">3\r\n$7\r\nmessage\r\n$1\r\na\r\n$2\r\nup\r\n").await;
}

#[tokio::test]
async fn pattern_for_messages_does_not_match_notifications() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let mut subscriber = Client::connect(&backend);
    subscriber.send(b"PSUBSCRIBE *\r\n").await;
    subscriber.expect("*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n").await;
    c.check("SET a 1", "+OK\r\n").await;
    c.check("PUBLISH a hi", ":1\r\n").await;
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\na\r\n$2\r\nhi\r\n").await;
}

#[tokio::test]
async fn subscriber_that_does_not_read_is_disconnected() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let mut slow = Client::connect(&backend);
    slow.send(b"SUBSCRIBE a\r\n").await;
    slow.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n").await;

    let message = "x".repeat(1 << 20);
    for _ in 0..40 {
        c.send(format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\na\r\n$1048576\r\n{message}\r\n").as_bytes())
            .await;
        let mut reply = [0; 4];
        c.stream.read_exact(&mut reply).await.expect("open");
    }
    slow.ended().await.expect_err("disconnected without waiting for the write timeout");
    c.check("PUBSUB NUMSUB a", "*2\r\n$1\r\na\r\n:0\r\n").await;
}

#[tokio::test]
async fn subscriber_is_disconnected_when_messages_are_skipped() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.send(b"SUBSCRIBE a\r\n").await;
    c.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n").await;
    backend.0.publisher.skip();
    assert_eq!(c.read_to_end().await, b"", "no reply without a request");
}

#[tokio::test]
async fn a_subscription_waits_while_the_replica_is_loading() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("READONLY", "+OK\r\n").await;
    backend.fail_with(Some(SubmitError::Loading));
    c.send(b"SUBSCRIBE a\r\n").await;
    backend.expect_reads(1).await;
    backend.fail_with(None);

    c.expect(&confirmation("subscribe", "a", 1)).await;
    let freshness = backend.0.freshness.lock().last().copied();
    assert_eq!(freshness, Some(Freshness::Linearizable), "the connection permits stale reads");
}

fn confirmation(verb: &str, channel: &str, count: usize) -> String {
    format!("*3\r\n${}\r\n{verb}\r\n$1\r\n{channel}\r\n:{count}\r\n", verb.len())
}

fn message(channel: &str, text: &str) -> String {
    format!("*3\r\n$7\r\nmessage\r\n$1\r\n{channel}\r\n${}\r\n{text}\r\n", text.len())
}

#[tokio::test]
async fn a_subscription_starts_at_its_read_and_not_at_its_confirmation() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let mut subscriber = Client::connect(&backend);
    let before = backend.0.before_reads.lock().await;
    let after = backend.0.after_reads.lock().await;
    subscriber.send(b"SUBSCRIBE a\r\n").await;
    backend.expect_reads(1).await;
    // A request that is not confirmed does not delay the next ones.
    subscriber.send(b"SUBSCRIBE b\r\nUNSUBSCRIBE b\r\nSUBSCRIBE b\r\nPING\r\n").await;
    backend.expect_reads(1).await;

    c.check("PUBLISH a old", ":0\r\n").await;
    drop(before);
    drop(backend.0.before_reads.lock().await);
    c.check("PUBLISH b new", ":0\r\n").await;
    drop(after);

    let requests = [("subscribe", "a", 1), ("subscribe", "b", 2), ("unsubscribe", "b", 1)];
    for (verb, channel, count) in requests {
        subscriber.expect(&confirmation(verb, channel, count)).await;
    }
    subscriber.expect(&confirmation("subscribe", "b", 2)).await;
    subscriber.expect(&message("b", "new")).await;
    subscriber.expect("*2\r\n$4\r\npong\r\n$0\r\n\r\n").await;
    c.check("PUBLISH b counted", ":1\r\n").await;
    subscriber.expect(&message("b", "counted")).await;
}

#[tokio::test]
async fn a_read_that_may_have_overtaken_a_subscription_is_retried() {
    let backend = Single::new(1);
    let [mut reader, mut writer, mut subscriber] = [0; 3].map(|_| Client::connect(&backend));
    let after = backend.0.after_reads.lock().await;
    reader.send(b"GET a\r\n").await;
    backend.expect_reads(1).await;
    writer.check("SET a 1", "+OK\r\n").await;
    subscriber.send(b"SUBSCRIBE a\r\n").await;
    backend.expect_reads(1).await;

    drop(after);
    reader.expect("$1\r\n1\r\n").await;
}

#[tokio::test]
async fn a_read_is_retried_for_a_subscription_that_is_not_parsed_yet() {
    let backend = Single::new(1);
    let [mut writer, mut reader, mut subscriber] = [0; 3].map(|_| Client::connect(&backend));
    // The connections run in this order, and the backend answers at once.
    writer.send(b"PUBLISH other x\r\n").await;
    reader.send(b"GET a\r\n").await;
    subscriber.send(b"SUBSCRIBE a\r\n").await;

    reader.expect("$-1\r\n").await;
    subscriber.expect(&confirmation("subscribe", "a", 1)).await;
    assert_eq!(backend.take_calls(), (1, 3), "two reads for GET and one for SUBSCRIBE");
}

#[tokio::test]
async fn a_subscription_starts_again_after_a_gap() {
    let backend = Single::new(1);
    let [mut c, mut earlier, mut subscriber] = [0; 3].map(|_| Client::connect(&backend));
    earlier.send(b"SUBSCRIBE a\r\n").await;
    earlier.expect(&confirmation("subscribe", "a", 1)).await;
    let after = backend.0.after_reads.lock().await;
    subscriber.send(b"SUBSCRIBE a\r\n").await;
    backend.expect_reads(2).await;

    c.check("PUBLISH a before", ":1\r\n").await;
    backend.0.publisher.skip();
    earlier.read_to_end().await;
    drop(after);
    subscriber.expect(&confirmation("subscribe", "a", 1)).await;
    c.check("PUBLISH a after", ":1\r\n").await;
    subscriber.expect(&message("a", "after")).await;
}

#[tokio::test]
async fn unconfirmed_requests_are_bounded_and_survive_the_end_of_the_input() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let before = backend.0.before_reads.lock().await;
    for _ in 0..1_000 {
        c.send(b"SUBSCRIBE a\r\nUNSUBSCRIBE a\r\n").await;
        tokio::task::yield_now().await;
    }
    c.stream.shutdown().await.expect("open");
    let reads = backend.take_calls().1;
    assert!((2..50).contains(&reads), "{reads} reads in progress");

    drop(before);
    let pair = confirmation("subscribe", "a", 1) + &confirmation("unsubscribe", "a", 0);
    assert!(c.read_to_end().await == pair.repeat(1_000).as_bytes());
}

#[tokio::test]
async fn a_subscription_without_a_majority_ends_the_connection_without_an_error() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    backend.fail_with(Some(SubmitError::NoLeader));
    c.send(b"SUBSCRIBE a\r\nPING\r\n").await;
    assert_eq!(c.read_to_end().await, b"", "clients subscribe again only after a reconnect");
}

#[tokio::test]
async fn the_backlog_of_a_replica_does_not_fill_the_mailbox_of_a_new_subscriber() {
    let backend = Single::new(1);
    let [mut c, mut subscriber] = [0; 2].map(|_| Client::connect(&backend));
    let before = backend.0.before_reads.lock().await;
    let patterns: Vec<String> = (1..=40).map(|length| "*".repeat(length)).collect();
    subscriber.send(format!("PSUBSCRIBE {}\r\n", patterns.join(" ")).as_bytes()).await;
    backend.expect_reads(1).await;

    c.send(&encode(&["PUBLISH", "a", &"x".repeat(1 << 20)])).await;
    c.expect(":0\r\n").await;
    drop(before);
    subscriber.expect(&confirmation("psubscribe", "*", 1)).await;
}

#[tokio::test]
async fn messages_before_the_read_belong_to_the_old_subscriptions() {
    let backend = Single::new(1);
    let [mut c, mut subscriber] = [0; 2].map(|_| Client::connect(&backend));
    subscriber.send(b"SUBSCRIBE a\r\n").await;
    subscriber.expect(&confirmation("subscribe", "a", 1)).await;
    let before = backend.0.before_reads.lock().await;
    let after = backend.0.after_reads.lock().await;
    subscriber.send(b"PSUBSCRIBE ?\r\nUNSUBSCRIBE a\r\n").await;
    backend.expect_reads(2).await;

    c.check("PUBLISH a 1", ":1\r\n").await;
    // Simulate another subscriber's read, which makes a message's position ambiguous.
    backend.broker().query(b"", &mut BytesMut::new());
    c.check("PUBLISH a 2", ":1\r\n").await;
    drop(before);
    drop(backend.0.before_reads.lock().await);
    c.check("PUBLISH a 3", ":1\r\n").await;
    drop(after);

    subscriber.expect(&(message("a", "1") + &message("a", "2"))).await;
    subscriber.expect(&confirmation("psubscribe", "?", 2)).await;
    subscriber.expect(&confirmation("unsubscribe", "a", 1)).await;
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$1\r\n?\r\n$1\r\na\r\n$1\r\n3\r\n").await;
    c.check("PUBLISH a 4", ":1\r\n").await;
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$1\r\n?\r\n$1\r\na\r\n$1\r\n4\r\n").await;
}

#[tokio::test]
async fn shard_channels_have_names_of_their_own() {
    let backend = Single::new(1);
    let [mut sharded, mut plain, mut c] = [(); 3].map(|()| Client::connect(&backend));
    sharded.send(b"SSUBSCRIBE a\r\n").await;
    sharded.expect("*3\r\n$10\r\nssubscribe\r\n$1\r\na\r\n:1\r\n").await;
    plain.send(b"PSUBSCRIBE *\r\n").await;
    plain.expect("*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n").await;

    c.check("PUBSUB SHARDCHANNELS", "*1\r\n$1\r\na\r\n").await;
    c.check("PUBSUB SHARDNUMSUB a", "*2\r\n$1\r\na\r\n:1\r\n").await;
    c.check("PUBSUB CHANNELS", "*0\r\n").await;
    for command in ["PUBLISH a 1", "SPUBLISH a 2", "PUBLISH a 3"] {
        c.check(command, ":1\r\n").await;
    }
    sharded.expect("*3\r\n$8\r\nsmessage\r\n$1\r\na\r\n$1\r\n2\r\n").await;
    for text in [1, 3] {
        plain
            .expect(&format!("*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\na\r\n$1\r\n{text}\r\n"))
            .await;
    }
    sharded.send(b"SUNSUBSCRIBE\r\n").await;
    sharded.expect("*3\r\n$12\r\nsunsubscribe\r\n$1\r\na\r\n:0\r\n").await;
}
