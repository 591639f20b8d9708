//! Tests publish/subscribe between clients of different replicas.

use crate::process::client::{Client, Reply, TIMEOUT, encode, read_reply};
use crate::process::{Cluster, PATIENCE};
use crate::process_checkpoint::frequent_checkpoints;
use std::io::{self, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Upper limit for what a replica can receive while it is paused.
const SENT_AHEAD_BYTES_MAX: usize = 48 << 20;

/// A connection that receives messages.
struct Subscriber(BufReader<TcpStream>);

impl Subscriber {
    /// Sends a command such as `SUBSCRIBE a` until it succeeds.
    fn start(cluster: &Cluster, node: u16, command: &str) -> Self {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        cluster.wait(command, || {
            let mut stream = TcpStream::connect(cluster.address(node)).ok()?;
            stream.set_read_timeout(Some(PATIENCE)).ok()?;
            stream.write_all(&encode(&words)).ok()?;
            let mut stream = BufReader::new(stream);
            (!matches!(read_reply(&mut stream).ok()?, Reply::Error(_))).then_some(Self(stream))
        })
    }

    /// Waits for a message. Returns its channel and its text.
    fn next(&mut self) -> io::Result<(String, String)> {
        let Reply::Array(Some(parts)) = read_reply(&mut self.0)? else {
            return Err(io::Error::other("not a message"));
        };
        let text = |part: &Reply| match part {
            Reply::Bulk(Some(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            other => panic!("{other:?}"),
        };
        let [.., channel, message] = &parts[..] else { panic!("{parts:?}") };
        Ok((text(channel), text(message)))
    }

    /// All messages before `end`.
    fn until(&mut self, end: &str) -> Vec<String> {
        let messages = std::iter::from_fn(|| Some(self.next().expect("a message").1));
        messages.take_while(|message| message != end).collect()
    }
}

/// Publishes numbered messages at a replica. Returns those that were acknowledged.
fn publish(address: &str, name: &str, count: usize) -> Vec<String> {
    let mut client = Client::new(address);
    let messages = (0..count).map(|number| format!("{name}-{number}"));
    messages
        .filter(|message| client.words(&format!("PUBLISH news {message}")).is_integer())
        .collect()
}

#[test]
#[ignore = "slow"]
fn messages_arrive_in_equal_order_everywhere_across_a_failover() {
    let mut cluster = Cluster::start("messages", "file");
    let subscribe = |node| Subscriber::start(&cluster, node, "SUBSCRIBE news");
    let mut subscribers: Vec<Subscriber> = (1..=3).map(subscribe).collect();

    let addresses = cluster.addresses();
    let publish_everywhere = |name: &str| {
        std::thread::scope(|scope| {
            let publishers: Vec<_> = addresses
                .iter()
                .map(|address| {
                    scope.spawn(move || publish(address, &format!("{name}-{address}"), 200))
                })
                .collect();
            publishers.into_iter().flat_map(|it| it.join().expect("it ends")).collect::<Vec<_>>()
        })
    };
    let mut acknowledged = publish_everywhere("before");
    assert_eq!(acknowledged.len(), 600);
    Client::new(&addresses[0]).insist("PUBLISH news end");
    let received: Vec<Vec<String>> = subscribers.iter_mut().map(|it| it.until("end")).collect();
    assert!(received.iter().all(|messages| *messages == received[0]));
    acknowledged.sort();
    let mut sorted = received[0].clone();
    sorted.sort();
    assert_eq!(sorted, acknowledged, "each message arrives once");

    // The other replicas continue, and their subscribers stay connected.
    let leader = cluster.leader();
    subscribers.remove(usize::from(leader) - 1);
    let acknowledged = std::thread::scope(|scope| {
        let publishing = scope.spawn(|| publish_everywhere("after"));
        cluster.kill(leader);
        publishing.join().expect("it ends")
    });
    let survivor = cluster.address(cluster.follower(&[leader]));
    Client::new(&survivor).insist("PUBLISH news end");
    let received: Vec<Vec<String>> = subscribers.iter_mut().map(|it| it.until("end")).collect();
    assert_eq!(received[0], received[1]);
    let missing = acknowledged.iter().find(|message| !received[0].contains(message));
    assert_eq!(missing, None, "an acknowledged message");
}

#[test]
#[ignore = "slow"]
fn restarted_replicas_do_not_deliver_old_messages() {
    let mut cluster = Cluster::start("old-messages", "file");
    assert_eq!(publish(&cluster.address(1), "old", 500).len(), 500);
    cluster.kill_all();
    cluster.start_all();
    let subscribe = |node| Subscriber::start(&cluster, node, "SUBSCRIBE news");
    let mut subscribers: Vec<Subscriber> = (1..=3).map(subscribe).collect();
    Client::new(&cluster.address(1)).insist("PUBLISH news new");
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.next().expect("a message").1, "new");
    }
}

#[test]
#[ignore = "slow"]
fn slow_subscriber_is_disconnected_and_others_are_not_delayed() {
    let cluster = Cluster::start("slow-subscriber", "memory");
    let _slow = Subscriber::start(&cluster, 1, "SUBSCRIBE flood");
    let mut quick = Subscriber::start(&cluster, 1, "SUBSCRIBE flood");
    let reader = std::thread::spawn(move || quick.until("end").len());

    let mut client = Client::new(&cluster.address(1));
    let message = vec![b'x'; 256 << 10];
    let subscribers = |count| Reply::Array(Some(vec![Reply::text("flood"), Reply::Integer(count)]));
    let mut sent = 0;
    while client.reply("PUBSUB NUMSUB flood") == subscribers(2) {
        // Each reply arrives before the timeout of the client.
        assert!(client.call(&[b"PUBLISH", b"flood", &message]).is_integer(), "within {TIMEOUT:?}");
        sent += 1;
        assert!(sent * message.len() < 64 << 20, "the messages are not limited");
    }
    assert_eq!(client.reply("PUBSUB NUMSUB flood"), subscribers(1));
    client.reply("PUBLISH flood end");
    assert_eq!(reader.join().expect("it ends"), sent, "the other subscriber receives everything");
}

#[test]
fn changes_of_keys_are_notified_at_every_replica() {
    let cluster = Cluster::start("notifications", "file");
    let mut client = Client::new(&cluster.address(1));
    assert!(client.insist("CONFIG SET notify-keyspace-events KEA").is_ok());
    let subscribe = |node| Subscriber::start(&cluster, node, "PSUBSCRIBE __keyevent@0__:*");
    let mut subscribers: Vec<Subscriber> = (1..=3).map(subscribe).collect();

    assert!(client.reply("SET a 1 PX 50").is_ok());
    for subscriber in &mut subscribers {
        for event in ["set", "expire", "expired"] {
            let (channel, key) = subscriber.next().expect("a notification");
            assert_eq!((&*channel, &*key), (&*format!("__keyevent@0__:{event}"), "a"));
        }
    }
    client.reply("SET b 1");
    client.reply("DEL b");
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.next().expect("a notification").0, "__keyevent@0__:set");
        assert_eq!(subscriber.next().expect("a notification").0, "__keyevent@0__:del");
    }
}

#[test]
#[ignore = "very slow"]
fn long_subscriber_is_disconnected_when_its_replica_skips_messages() {
    let mut cluster = Cluster::prepare("skipped-messages", "file", frequent_checkpoints);
    cluster.start_all();
    let lagging = cluster.follower(&[]);
    let mut subscriber = Subscriber::start(&cluster, lagging, "SUBSCRIBE news");
    let other = cluster.follower(&[lagging]);

    // More than the leader keeps in memory and sends ahead.
    cluster.pause(lagging);
    let mut client = Client::new(&cluster.address(other));
    client.insist("PUBLISH news first");
    let value = "x".repeat(60 << 10);
    for _ in 0..SENT_AHEAD_BYTES_MAX / value.len() {
        client.insist(&format!("SET k {value}"));
    }
    client.insist("PUBLISH news last");
    cluster.resume(lagging);

    // The network may hold the first message, but not all that follows.
    let error = loop {
        match subscriber.next() {
            Ok((_, message)) => assert_eq!(message, "first"),
            Err(error) => break error,
        }
    };
    assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "the connection is still open");
}

#[test]
#[ignore = "very slow"]
fn long_subscriber_stays_while_its_replica_is_updated_through_another_follower() {
    let Some(mut cluster) = Cluster::prepare_on_network("chained-subscriber", "memory") else {
        return;
    };
    cluster.start_all();
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    let mut subscriber = Subscriber::start(&cluster, follower, "SUBSCRIBE news");
    cluster.network().separate(leader, follower);

    // Wait longer than a replica keeps its subscribers when it receives no updates.
    let mut client = Client::new(&cluster.address(leader));
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(7) {
        client.insist("PUBLISH news text");
        assert_eq!(subscriber.next().expect("the connection is open").1, "text");
    }
}

#[test]
fn subscribers_count_at_all_replicas_until_they_or_their_replica_are_gone() {
    let mut cluster = Cluster::start("counts", "file");
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(follower));
    let [first, _second] = [0; 2].map(|_| Subscriber::start(&cluster, leader, "SUBSCRIBE news"));
    let _third = Subscriber::start(&cluster, cluster.follower(&[follower]), "PSUBSCRIBE n*");
    let mut sentinel = Subscriber::start(&cluster, follower, "SUBSCRIBE +switch-master");

    let counts = Reply::Array(Some(vec![Reply::text("news"), Reply::Integer(2)]));
    assert_eq!(client.insist("PUBSUB NUMSUB news"), counts);
    assert_eq!(client.insist("PUBLISH news x"), Reply::Integer(3));
    let mut until_receivers = |cluster: &Cluster, count| {
        let has_count = || (client.insist("PUBLISH news x") == Reply::Integer(count)).then_some(());
        cluster.wait("fewer receivers", has_count);
    };
    drop(first);
    until_receivers(&cluster, 2);
    cluster.kill(leader);
    until_receivers(&cluster, 1);

    let address = cluster.address(cluster.leader()).replace(':', " ");
    while !sentinel.next().expect("an announcement").1.ends_with(&address) {}
}
