//! Tests for batches, transactions, and misbehaving or slow clients.

use super::*;
use crate::memory::Account;
use quorate::sockets::Port;
use quorate_transport_rdma::stream::{Endpoint, EndpointOptions, TokioStream};

#[tokio::test]
async fn pipeline_of_reads_is_one_read_and_mixed_pipeline_is_one_write() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.send(b"GET a\r\nPING\r\nEXISTS a\r\n").await;
    c.expect("$-1\r\n+PONG\r\n:0\r\n").await;
    assert_eq!(backend.take_calls(), (0, 1));
    c.send(b"SET a 1\r\nGET a\r\nfoo\r\nINCR a\r\nGET\r\nGET a\r\n").await;
    c.expect("+OK\r\n$1\r\n1\r\n").await;
    c.expect("-ERR unknown command 'foo', with args beginning with: \r\n:2\r\n").await;
    c.expect("-ERR wrong number of arguments for 'get' command\r\n$1\r\n2\r\n").await;
    assert_eq!(backend.take_calls(), (1, 0));
}

#[tokio::test]
async fn pipeline_that_exceeds_a_batch_is_answered_in_order() {
    let backend = Single::new(1);
    let settings = Settings { max_batch_commands: 10, ..Settings::default() };
    let mut c = Client::connect_with(&backend, settings, 1 << 20);
    c.send("INCR n\r\n".repeat(95).as_bytes()).await;
    let expected: String = (1..=95).map(|n| format!(":{n}\r\n")).collect();
    c.expect(&expected).await;
    assert!(backend.take_calls().0 >= 10);

    let settings = Settings { max_batch_bytes: 100, ..Settings::default() };
    let mut c = Client::connect_with(&backend, settings, 1 << 20);
    c.send(format!("SET k {}\r\n", "x".repeat(60)).repeat(5).as_bytes()).await;
    c.expect(&"+OK\r\n".repeat(5)).await;
    assert_eq!(backend.take_calls().0, 5);
}

#[tokio::test]
async fn large_set_is_a_batch_of_its_own() {
    let backend = Single::new(1);
    let length = Commands::LARGE_BYTES;
    let set =
        |length| format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${length}\r\n{}\r\n", "x".repeat(length));
    backend.limit_commands(length + 100);
    let mut c = Client::connect_with(&backend, Settings::default(), 4 * length);

    c.send(format!("{}APPEND k y\r\n", set(length)).as_bytes()).await;
    c.expect(&format!("+OK\r\n:{}\r\n", length + 1)).await;
    assert_eq!(backend.take_calls(), (2, 0));

    c.send(format!("{}STRLEN k\r\n", set(length + 100)).as_bytes()).await;
    let too_large = "-ERR command of 262254 bytes exceeds the limit of 262244 bytes. Split \
                     it, or raise proto-max-bulk-len with CONFIG SET (up to 31mb)\r\n";
    c.expect(too_large).await;
    c.expect(&format!(":{}\r\n", length + 1)).await;
}

#[tokio::test]
async fn a_membership_change_replies_in_order_and_is_no_part_of_a_transaction() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.send(b"SET k 1\r\nQUORATE MEMBERS \"remove 2\"\r\nGET k\r\n").await;
    c.expect("+OK\r\n-REJECTED this command is only available on a replicated server\r\n").await;
    c.expect("$1\r\n1\r\n").await;

    c.send(b"MULTI\r\nQUORATE MEMBERS x\r\nEXEC\r\n").await;
    c.expect("+OK\r\n-ERR Command not allowed inside a transaction\r\n").await;
    c.expect("-EXECABORT Transaction discarded because of previous errors.\r\n").await;
}

#[tokio::test]
async fn transaction_is_one_command_with_local_replies_inside() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.send(b"MULTI\r\nSET k 1\r\nPING\r\nSET k v FOO\r\nINCR k\r\nCLIENT SETNAME x\r\nEXEC\r\n")
        .await;
    c.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n").await;
    c.expect("*5\r\n+OK\r\n+PONG\r\n-ERR syntax error\r\n:2\r\n+OK\r\n").await;
    assert_eq!(backend.take_calls(), (1, 0));
    c.check("CLIENT GETNAME", "$1\r\nx\r\n").await;

    // A transaction of reads does not need the log. An empty transaction returns an empty array.
    c.send(b"MULTI\r\nGET k\r\nEXEC\r\nMULTI\r\nEXEC\r\n").await;
    c.expect("+OK\r\n+QUEUED\r\n*1\r\n$1\r\n2\r\n+OK\r\n*0\r\n").await;
    assert_eq!(backend.take_calls(), (0, 1));
}

#[tokio::test]
async fn transaction_with_an_unknown_command_is_aborted() {
    let mut c = Client::connect(&Single::new(1));
    let abort = "-EXECABORT Transaction discarded because of previous errors.\r\n";
    c.check("EXEC", "-ERR EXEC without MULTI\r\n").await;
    c.check("DISCARD", "-ERR DISCARD without MULTI\r\n").await;
    c.send(b"MULTI\r\nSET k 1\r\nDISCARD\r\nGET k\r\n").await;
    c.expect("+OK\r\n+QUEUED\r\n+OK\r\n$-1\r\n").await;
    c.send(b"MULTI\r\nSET k 1\r\nGET\r\nEXEC\r\n").await;
    c.expect("+OK\r\n+QUEUED\r\n-ERR wrong number of arguments for 'get' command\r\n").await;
    c.expect(abort).await;
    c.send(b"MULTI\r\nnosuch\r\nSET k 1\r\nEXEC\r\n").await;
    c.expect("+OK\r\n-ERR unknown command 'nosuch', with args beginning with: \r\n").await;
    c.expect("+QUEUED\r\n").await;
    c.expect(abort).await;
}

#[tokio::test]
async fn misplaced_command_aborts_the_transaction() {
    let mut c = Client::connect(&Single::new(1));
    for (command, error) in [
        ("MULTI", "MULTI calls can not be nested"),
        ("WATCH k", "WATCH inside MULTI is not allowed"),
        ("XGROUP FOO", "unknown subcommand 'FOO'. Try XGROUP HELP."),
        ("XINFO STREAM", "wrong number of arguments for 'xinfo|stream' command"),
    ] {
        c.send(format!("MULTI\r\n{command}\r\nEXEC\r\n").as_bytes()).await;
        c.expect(&format!("+OK\r\n-ERR {error}\r\n")).await;
        c.expect("-EXECABORT Transaction discarded because of previous errors.\r\n").await;
    }
}

#[tokio::test]
async fn modified_watched_key_cancels_the_transaction() {
    let backend = Single::new(1);
    let mut a = Client::connect(&backend);
    let mut b = Client::connect(&backend);
    a.check("WATCH k l", "+OK\r\n").await;
    b.check("SET k theirs", "+OK\r\n").await;
    a.send(b"MULTI\r\nSET k mine\r\nEXEC\r\n").await;
    a.expect("+OK\r\n+QUEUED\r\n*-1\r\n").await;

    // `EXEC` has removed the watch.
    a.send(b"MULTI\r\nSET k mine\r\nEXEC\r\n").await;
    a.expect("+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n").await;
    for forget in ["UNWATCH", "MULTI\r\nDISCARD"] {
        a.send(format!("WATCH k\r\nSET k x\r\n{forget}\r\nMULTI\r\nGET k\r\nEXEC\r\n").as_bytes())
            .await;
        let multi = if forget == "UNWATCH" { "" } else { "+OK\r\n" };
        a.expect(&format!("+OK\r\n+OK\r\n{multi}+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\nx\r\n")).await;
    }

    // A write of the same client counts as well, and so does an expiry.
    a.send(b"WATCH k\r\nSET k x\r\nMULTI\r\nGET k\r\nEXEC\r\n").await;
    a.expect("+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n").await;
    a.check("SET k x PX 10", "+OK\r\n").await;
    a.check("WATCH k", "+OK\r\n").await;
    backend.set_time(11);
    a.send(b"MULTI\r\nGET k\r\nEXEC\r\n").await;
    a.expect("+OK\r\n+QUEUED\r\n*-1\r\n").await;
}

#[tokio::test]
async fn backend_error_is_the_reply_to_every_command_of_the_batch() {
    let backend = Single::new(1);
    let leader = Some("10.0.0.2:6379".to_owned());
    let cases = [
        (SubmitError::Busy, "TRYAGAIN"),
        (SubmitError::NoLeader, "CLUSTERDOWN"),
        (SubmitError::Loading, "LOADING"),
        (SubmitError::NotLeader { leader }, "MOVED 0 10.0.0.2:6379"),
        (SubmitError::NotLeader { leader: Some("[::1]:7000".into()) }, "MOVED 0 ::1:7000"),
        (SubmitError::NotLeader { leader: None }, "CLUSTERDOWN"),
        (SubmitError::Unknown("the leader changed".to_owned()), "UNKNOWN"),
        (SubmitError::Rejected("no".to_owned()), "ERR rejected"),
        (SubmitError::TooLarge { bytes: 2, limit: 1 }, "ERR command of 2 bytes"),
        (SubmitError::ShuttingDown, "CLUSTERDOWN"),
    ];
    for (failure, prefix) in cases {
        let line = format!("-{failure}\r\n");
        assert!(line[1..].starts_with(prefix), "{line}");
        backend.fail_with(Some(failure));
        let mut c = Client::connect(&backend);
        c.send(b"SET k v\r\nPING\r\nGET k\r\nMULTI\r\nINCR n\r\nEXEC\r\nWATCH k\r\n").await;
        c.expect(&format!("{line}+PONG\r\n{line}+OK\r\n+QUEUED\r\n{line}{line}")).await;
    }
    backend.fail_with(None);
    Client::connect(&backend).check("EXISTS k n", ":0\r\n").await;
}

/// Every command is newer than version 0, so existing commands can stand in for future
/// ones.
#[tokio::test]
async fn command_newer_than_the_cluster_is_rejected_until_its_version_is_active() {
    let backend = Single::new(1);
    *backend.0.application_version.lock() = 0;
    let mut session = RedisSession::new(1, None, Arc::default(), Arc::default());
    session.active_version = 0;
    let mut c = Client::connect_as(&backend, session, 1 << 20);

    let rejected = |command: &str| {
        format!(
            "-ERR {command} requires application version 1, but the cluster is still on version \
             0. Upgrade all replicas, then run `quorate activate 1`\r\n"
        )
    };
    c.check("SET k v", &rejected("SET")).await;
    c.check("GET k", &rejected("GET")).await;
    c.check("WATCH k", &rejected("WATCH")).await;
    c.send(b"MULTI\r\nSET k v\r\nEXEC\r\n").await;
    c.expect(&format!("+OK\r\n{}", rejected("SET"))).await;
    c.expect("-EXECABORT Transaction discarded because of previous errors.\r\n").await;
    assert_eq!(backend.take_calls(), (0, 0), "nothing reached the log");
    // This connection lets `EVAL` through, but the script's own commands are checked on the leader.
    let script = "EVAL \"return redis.call('set', 'k', 'v')\" 0";
    Client::connect(&backend).check(script, &rejected("SET")).await;

    *backend.0.application_version.lock() = 1;
    c.check("SET k v", "+OK\r\n").await;
    c.check("GET k", "$1\r\nv\r\n").await;
}

#[tokio::test]
async fn protocol_violation_closes_the_connection_after_an_error() {
    let backend = Single::new(1);
    for (input, error) in [
        ("*1\r\n:", "expected '$', got ':'"),
        ("*99999999\r\n", "invalid multibulk length"),
        ("*1\r\n$-9\r\n", "invalid bulk length"),
        ("set 'a\r\n", "unbalanced quotes in request"),
    ] {
        let mut c = Client::connect(&backend);
        c.send(format!("SET k v\r\n{input}PING\r\n").as_bytes()).await;
        let got = c.read_to_end().await;
        let expected = format!("+OK\r\n-ERR Protocol error: {error}\r\n");
        assert_eq!(String::from_utf8_lossy(&got), expected);
        c.ended().await.expect("closed without an error");
    }
    let mut c = Client::connect(&backend);
    c.send(b"PING\r\nQUIT\r\nPING\r\n").await;
    assert_eq!(c.read_to_end().await, b"+PONG\r\n+OK\r\n");
}

#[tokio::test]
async fn http_request_closes_the_connection_before_its_body_is_executed() {
    let backend = Single::new(1);
    for request in ["POST / HTTP/1.1", "Host: 127.0.0.1:7000", "host:localhost", "*1\r\n$4\r\npost"]
    {
        let mut c = Client::connect(&backend);
        c.send(format!("SET before 1\r\n{request}\r\n\r\nSET after 1\r\n").as_bytes()).await;
        assert_eq!(String::from_utf8_lossy(&c.read_to_end().await), "+OK\r\n", "{request}");
        c.ended().await.expect("closed without an error");
    }
    let mut c = Client::connect(&backend);
    c.check("MGET before after", "*2\r\n$1\r\n1\r\n$-1\r\n").await;
}

#[test]
fn http_requests_log_one_warning_a_minute() {
    let statistics = Statistics::default();
    assert!(statistics.http_warning_is_due());
    assert!(!statistics.http_warning_is_due());
}

/// The replica executes only the first commands of a call if their replies are large.
#[tokio::test]
async fn commands_after_large_replies_follow_in_another_call() {
    let backend = Single::new(1);
    backend.limit_replies(3);
    let mut c = Client::connect(&backend);
    c.send(b"SET a 1\r\nGET a\r\nECHO x\r\nGET a\r\nGET a\r\nGET a\r\nGET a\r\nGET b\r\n").await;
    c.expect("+OK\r\n$1\r\n1\r\n$1\r\nx\r\n").await;
    c.expect(&("$1\r\n1\r\n".repeat(4) + "$-1\r\n")).await;
    assert_eq!(backend.take_calls(), (1, 2));

    c.send(b"GET a\r\nGET a\r\nGET a\r\nGET a\r\nSET a 2\r\nGET a\r\n").await;
    c.expect(&("$1\r\n1\r\n".repeat(4) + "+OK\r\n$1\r\n2\r\n")).await;
    assert_eq!(backend.take_calls(), (2, 0));
}

#[tokio::test]
async fn large_value_is_accepted_up_to_the_limit() {
    let mut c = Client::connect(&Single::new(1));
    let value = "v".repeat((8 << 20) - 100);
    let request = format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n{value}\r\n", value.len());
    c.send(request.as_bytes()).await;
    c.expect("+OK\r\n").await;
    c.send(b"GET big\r\n").await;
    c.expect(&format!("${}\r\n{value}\r\n", value.len())).await;
    let value = "v".repeat(8 << 20);
    let request = format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n{value}\r\n", value.len());
    c.send(request.as_bytes()).await;
    let too_large = "-ERR command of 8388622 bytes exceeds the limit of 8388608 bytes. Split \
                     it, or raise proto-max-bulk-len with CONFIG SET (up to 31mb)\r\n";
    c.expect(too_large).await;
    c.check("STRLEN big", ":8388508\r\n").await;
}

#[tokio::test]
async fn transaction_that_exceeds_the_limit_is_aborted() {
    let backend = Single::new(1);
    backend.limit_commands(1_000);
    let mut c = Client::connect_with(&backend, Settings::default(), 1 << 20);
    let set = format!("SET k {}\r\n", "x".repeat(600));
    c.send(format!("MULTI\r\n{set}{set}PING\r\nEXEC\r\n").as_bytes()).await;
    let rejected = "-ERR transaction exceeds the limit of 1000 bytes, or has too many \
                    commands. Split it into smaller transactions\r\n";
    c.expect(&format!("+OK\r\n+QUEUED\r\n{rejected}{rejected}")).await;
    c.expect("-EXECABORT Transaction discarded because of previous errors.\r\n").await;
    c.check("EXISTS k", ":0\r\n").await;
}

#[tokio::test]
async fn client_that_does_not_read_its_replies_is_disconnected() {
    let backend = Single::new(1);
    let write_timeout = Duration::from_millis(50);
    let settings = Settings { write_timeout, ..Settings::default() };
    let mut c = Client::connect_with(&backend, settings, 4_096);
    // The pipe buffers 4 KiB in each direction, and replies are much longer than requests.
    let set = format!("SET k {}\r\n", "v".repeat(2_000));
    c.send(set.as_bytes()).await;
    c.expect("+OK\r\n").await;
    c.send(&b"GET k\r\n".repeat(100)).await;
    let error = c.ended().await.expect_err("the client was too slow");
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn long_reply_waits_while_slow_clients_occupy_the_memory() {
    let backend = Single::new(1);
    let statistics = Arc::<Statistics>::default();
    let session = RedisSession::new(1, None, Arc::clone(&statistics), Arc::default());
    let mut c = Client::connect_as(&backend, session, 1 << 20);
    let value = format!("$100000\r\n{}\r\n", "v".repeat(100_000));
    c.send(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{value}").as_bytes()).await;
    c.expect("+OK\r\n").await;

    let mut others = [2, 3].map(|id| Account::new(Arc::clone(&statistics.memory), id));
    others.iter_mut().for_each(|other| other.set(128 << 20));
    c.send(b"GET k\r\n").await;
    while backend.0.reads.load(Ordering::SeqCst) == 0 {
        tokio::task::yield_now().await;
    }
    drop(others);
    c.expect(&value).await;
    assert_eq!(backend.take_calls(), (1, 2), "the read was repeated when there was memory");
}

#[tokio::test]
async fn large_values_keep_their_place_among_the_replies() {
    let mut c = Client::connect_with(&Single::new(1), Settings::default(), 10_000);
    c.send(b"SETRANGE a 39999 a\r\nSETRANGE b 39999 b\r\n").await;
    c.expect(":40000\r\n:40000\r\n").await;
    let [a, b] = ["a", "b"].map(|last| format!("$40000\r\n{}{last}\r\n", "\0".repeat(39_999)));

    c.send(b"GET a\r\nPING\r\nMGET b c a\r\nMULTI\r\nGET b\r\nEXEC\r\n").await;
    c.send(b"CLIENT REPLY OFF\r\nMULTI\r\nGET a\r\nEXEC\r\nCLIENT REPLY ON\r\nGET b\r\n").await;
    c.expect(&format!("{a}+PONG\r\n*3\r\n{b}$-1\r\n{a}+OK\r\n+QUEUED\r\n*1\r\n{b}+OK\r\n{b}"))
        .await;
}

#[tokio::test]
async fn client_that_does_not_read_buffered_replies_is_disconnected() {
    // Like a TLS stream, the writer accepts replies before it can send them.
    let (mut client, server) = tokio::io::duplex(64);
    let settings = Settings { write_timeout: Duration::from_millis(50), ..Settings::default() };
    let session = RedisSession::new(1, None, Arc::default(), Arc::new(settings));
    let (_stop, stopped) = watch::channel(false);
    let server = tokio::io::BufWriter::new(server);
    let connection = Connection::new(server, Single::new(1), session, stopped);

    client.write_all(&b"PING\r\n".repeat(10)).await.expect("the pipe buffers 64 bytes");
    let ended = timeout(DEADLINE, connection.serve()).await.expect("in time");
    assert_eq!(ended.expect_err("too slow").kind(), std::io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn idle_client_is_disconnected_only_if_configured() {
    let idle_timeout = Some(Duration::from_millis(50));
    let settings = Settings { idle_timeout, ..Settings::default() };
    let mut quick = Client::connect_with(&Single::new(1), settings, 4_096);
    let mut patient = Client::connect(&Single::new(1));
    assert_eq!(quick.read_to_end().await, b"");
    let error = quick.ended().await.expect_err("closed for idleness");
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
    patient.check("PING", "+PONG\r\n").await;
}

#[tokio::test]
async fn shutdown_ends_idle_connections() {
    let mut c = Client::connect(&Single::new(1));
    c.check("PING", "+PONG\r\n").await;
    c.stop.send(true).expect("the connection runs");
    assert_eq!(c.read_to_end().await, b"");
    c.ended().await.expect("closed without an error");
}

#[tokio::test]
async fn listener_enforces_the_client_limit_and_drains_at_shutdown() {
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let settings = Arc::new(Settings { max_clients: 2, ..Settings::default() });
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let statistics = Arc::<Statistics>::default();
    let server = tokio::spawn(serve(
        entrance(listener, &settings),
        Single::new(1),
        settings,
        Arc::clone(&statistics),
        async {
            let _ = stopped.await;
        },
    ));

    let mut clients = Vec::new();
    for _ in 0..2 {
        let mut client = tokio::net::TcpStream::connect(address).await.expect("accepted");
        client.write_all(b"PING\r\n").await.expect("open");
        let mut reply = [0; 7];
        client.read_exact(&mut reply).await.expect("answered");
        clients.push(client);
    }

    let mut rejected = tokio::net::TcpStream::connect(address).await.expect("accepted");
    let mut text = String::new();
    rejected.read_to_string(&mut text).await.expect("closed");
    assert_eq!(text, "-ERR max number of clients reached\r\n");
    assert_eq!(statistics.rejected.load(Ordering::SeqCst), 1);

    // Otherwise clients that vanished would count towards the limit forever.
    for client in &clients {
        quorate_rig::until_probed(client.local_addr().expect("connected"), address);
    }

    stop.send(()).expect("the server runs");
    timeout(DEADLINE, server).await.expect("drains in time").expect("does not panic");
    assert_eq!(statistics.connected.load(Ordering::SeqCst), 0);
    let mut rest = Vec::new();
    clients[0].read_to_end(&mut rest).await.expect("closed");
    assert!(rest.is_empty());
}

#[tokio::test]
async fn clients_of_a_second_network_need_a_login_and_share_the_client_limit() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("users");
    std::fs::write(&file, "user admin on >password ~* &* +@all\n").expect("written");
    let users = crate::users::Users::open(&file, crate::commands::exists).expect("valid rules");
    let settings = Settings { max_clients: 2, users: Arc::new(users), ..Settings::default() };

    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let library = quorate_transport_rdma::shm::library(&directory.path().join("shm")).expect("shm");
    let endpoint = Endpoint::start(&library, EndpointOptions::default()).expect("it starts");
    let streams = endpoint.listen(([127, 0, 0, 1], 0).into()).expect("a free port");
    let stream_address = streams.local_addr();
    let entrance = entrance(listener, &settings).with_streams(streams, &[]);
    let never = std::future::pending();
    tokio::spawn(serve(entrance, Single::new(1), settings.into(), Arc::default(), never));

    let mut socket = tokio::net::TcpStream::connect(address).await.expect("accepted");
    let login = b"AUTH admin password\r\n";
    socket.write_all(login).await.expect("open");
    socket.read_u8().await.expect("answered");

    // The first client has not logged in, so the second one evicts it.
    let mut clients = Vec::new();
    for (request, expected) in
        [(&b"GET a\r\n"[..], "-NOAUTH"), (login, "+OK"), (login, "-ERR max number of clients")]
    {
        let stream = endpoint.connect(None, stream_address, &[], DEADLINE).await.expect("accepted");
        let mut client = TokioStream::new(stream).expect("a runtime");
        client.write_all(request).await.expect("open");
        let mut reply = vec![0; expected.len()];
        client.read_exact(&mut reply).await.expect("answered");
        assert_eq!(reply, expected.as_bytes());
        clients.push(client);
    }
    let closed = timeout(DEADLINE, clients[0].read_to_end(&mut Vec::new())).await;
    closed.expect("the unauthenticated connection was evicted").expect("readable");
}
