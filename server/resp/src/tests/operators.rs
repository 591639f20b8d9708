//! Tests for `CLIENT LIST`, `CLIENT KILL`, `SLOWLOG`, the `INFO` counters and `CONFIG SET`.

use super::differential::ask;
use super::*;
use quorate::sockets::{Listener, Port};
use tokio::net::TcpStream;

/// Connections to one new server.
async fn connect<const N: usize>(backend: &Single) -> [TcpStream; N] {
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let never = std::future::pending();
    tokio::spawn(serve(
        entrance(listener, &Settings::default()),
        backend.clone(),
        Arc::default(),
        Arc::default(),
        never,
    ));
    let mut streams = Vec::new();
    for _ in 0..N {
        streams.push(TcpStream::connect(address).await.expect("accepts"));
    }
    streams.try_into().expect("as many as requested")
}

async fn text(stream: &mut TcpStream, requests: &str) -> String {
    String::from_utf8_lossy(&ask(stream, format!("{requests}\r\n").as_bytes()).await).into()
}

#[tokio::test]
async fn a_blocked_client_is_listed_and_takes_nothing_once_it_is_killed() {
    let backend = Single::new(1);
    let [mut worker, mut admin] = connect(&backend).await;
    worker.write_all(b"CLIENT SETNAME worker\r\nSELECT 2\r\nBLPOP jobs 0\r\n").await.expect("open");
    collections::until_blocked(&backend, 1).await;

    let list = text(&mut admin, "CLIENT LIST").await;
    let line = list.lines().find(|line| line.contains("name=worker")).expect("listed");
    assert!(line.contains("flags=b db=2") && line.contains("cmd=blpop"), "{line}");
    assert!(text(&mut admin, "CLIENT KILL TYPE pubsub").await.starts_with(":0"));
    assert!(text(&mut admin, "CLIENT KILL TYPE normal").await.starts_with(":1"));
    assert!(!text(&mut admin, "CLIENT LIST").await.contains("worker"));

    let mut rest = String::new();
    timeout(DEADLINE, worker.read_to_string(&mut rest)).await.expect("closed").expect("readable");
    assert_eq!((&*rest, backend.broker().blocked()), ("+OK\r\n+OK\r\n", 0));
}

#[tokio::test]
async fn a_user_that_is_no_admin_sees_only_its_own_connections() {
    let [mut admin, mut app] = connect(&Single::new(1)).await;
    text(&mut admin, "ACL SETUSER app on nopass ~* +@read").await;
    let replies =
        text(&mut app, "AUTH app x\r\nCLIENT LIST\r\nCLIENT KILL ID 1\r\nSLOWLOG GET").await;
    assert!(replies.contains("user=app") && !replies.contains("user=default"), "{replies}");
    assert_eq!(replies.matches("-NOPERM").count(), 2, "{replies}");
}

#[tokio::test]
async fn slow_log_is_bounded_and_shows_no_password() {
    let [mut client] = connect(&Single::new(1)).await;
    text(&mut client, "CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 9").await;
    text(&mut client, "AUTH default secret").await;
    text(&mut client, &format!("GET a\r\nSET k {}", "v".repeat(200))).await;
    let entries = text(&mut client, "SLOWLOG GET").await;
    assert!(
        entries.contains("v... (72 more bytes)") && entries.contains("(redacted)"),
        "{entries}"
    );

    assert!(text(&mut client, "CONFIG SET maxmemory-policy allkeys-lru").await.starts_with("-ERR"));
    assert!(
        text(&mut client, "CONFIG SET slowlog-max-len 1 timeout 1").await.contains("- 'timeout'")
    );
    assert!(!text(&mut client, "SLOWLOG LEN").await.starts_with(":1\r"));
    text(&mut client, "CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 1").await;
    let replies = text(&mut client, "SLOWLOG LEN\r\nSLOWLOG RESET\r\nSLOWLOG LEN").await;
    assert!(replies.starts_with(":1\r\n+OK\r\n:0\r\n"), "{replies}");
}

#[tokio::test]
async fn info_counts_calls_and_hits_until_they_are_reset() {
    let [mut client] = connect(&Single::new(1)).await;
    text(&mut client, "SET k v\r\nGET k\r\nGET k\r\nHGETALL absent").await;
    let info = text(&mut client, "INFO all").await;
    for line in ["cmdstat_get:calls=2,", "keyspace_hits:2\r", "keyspace_misses:1\r"] {
        assert!(info.contains(line), "{line} is not in {info}");
    }
    let info = text(&mut client, "CONFIG RESETSTAT\r\nINFO all").await;
    assert!(!info.contains("cmdstat_get") && info.contains("keyspace_hits:0"), "{info}");
}

#[tokio::test]
async fn only_the_selected_notifications_are_sent() {
    let backend = Single::new(1);
    let mut subscriber = Client::connect(&backend);
    subscriber.send(b"PSUBSCRIBE __key*\r\n").await;
    subscriber.expect("*3\r\n$10\r\npsubscribe\r\n$6\r\n__key*\r\n:1\r\n").await;

    let mut client = Client::connect(&backend);
    client.check("CONFIG SET notify-keyspace-events Es", "+OK\r\n").await;
    client.check("CONFIG GET notify*", "*2\r\n$22\r\nnotify-keyspace-events\r\n$2\r\nsE\r\n").await;
    client.check("SET k v\r\nSADD s v", "+OK\r\n:1\r\n").await;
    let message = "$19\r\n__keyevent@0__:sadd\r\n$1\r\ns\r\n";
    subscriber.expect(&format!("*4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n{message}")).await;
}
