//! Tests the admin port. `server/tests/process_library.rs` tests the commands that use it.

use crate::venue::block_on;
use quorate::admin::{self, Error, Reply, Request};
use quorate::members::MemberChange;
use quorate::options::StorageBackend;
use quorate::{Builder, Client, ClientOptions, NodeId, Replica, Secret, StartError};
use quorate_rig::machines::Counter;
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use std::io::{self, ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const OF_REPLICAS: &str = "the secret of the replicas";
const OF_CLIENTS: &str = "the secret of the clients";
const OF_OPERATORS: &str = "the secret of the operators";

fn builder(node: u16, members: &[String]) -> Builder {
    let builder = Replica::builder(node).members(members).storage_backend(StorageBackend::Memory);
    builder.secret(OF_REPLICAS).clients("127.0.0.1:0").client_secret(OF_CLIENTS)
}

fn start(count: u16) -> Vec<Replica> {
    let addresses = loopback_addresses(2 * count);
    let (members, ports) = addresses.split_at(count.into());
    let start = |(node, port)| {
        let listed = (1u16..).zip(ports);
        let builder = listed.fold(builder(node, members), |it, (id, at)| it.member_admin(id, at));
        builder.admin(port, OF_OPERATORS).start(Counter::default()).unwrap()
    };
    (1..).zip(ports).map(start).collect()
}

fn call(address: SocketAddr, secret: &str, request: &Request) -> io::Result<Result<Reply, Error>> {
    block_on(async {
        let stream = tokio::net::TcpStream::connect(address).await?;
        admin::call(stream, &Secret::new(secret), request, TIMEOUT).await
    })
}

fn ask(replica: &Replica, request: &Request) -> Result<Reply, Error> {
    call(replica.admin_address().unwrap(), OF_OPERATORS, request).unwrap()
}

/// Creates the cluster, and waits until everyone agrees on the leader. Returns its index.
fn init(replicas: &[Replica]) -> usize {
    let reply = ask(&replicas[0], &Request::Init { skip_grace: true });
    assert!(matches!(reply, Ok(Reply::Initialized { is_new: true, .. })), "{reply:?}");
    replicas.iter().for_each(|replica| replica.ready().wait().unwrap());
    leader(replicas)
}

fn leader(replicas: &[Replica]) -> usize {
    let mut leader = None;
    until("one leader", || {
        leader = replicas[0].handle().leader();
        leader.is_some() && replicas.iter().all(|replica| replica.handle().leader() == leader)
    });
    usize::from(leader.unwrap().0) - 1
}

#[test]
fn port_is_closed_by_default() {
    let replica = builder(1, &loopback_addresses(1)).start(Counter::default()).unwrap();
    assert_eq!(replica.admin_address(), None);
}

#[test]
fn shared_or_short_secret_is_refused() {
    let rotating = Secret::new(OF_OPERATORS).or(OF_CLIENTS);
    for (secret, cause) in [
        (OF_REPLICAS.into(), "the replicas' secret"),
        (OF_CLIENTS.into(), "the clients' secret"),
        (rotating, "the clients' secret"),
        ("short".into(), "fewer than 16 bytes"),
    ] {
        let builder = builder(1, &loopback_addresses(1)).admin("127.0.0.1:0", secret);
        let error = builder.start(Counter::default()).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn taken_port_fails_the_start() {
    let first = start(1);
    let taken = first[0].admin_address().unwrap().to_string();
    let second = builder(1, &loopback_addresses(1)).admin(taken, OF_OPERATORS);
    assert!(matches!(second.start(Counter::default()), Err(StartError::AdminPort { .. })));
}

#[test]
fn only_the_admin_secret_opens_the_port() {
    let replicas = start(1);
    let (port, clients) = (replicas[0].admin_address().unwrap(), replicas[0].clients_address());
    for request in [Request::Status, Request::Init { skip_grace: true }, Request::Backup] {
        for secret in [OF_REPLICAS, OF_CLIENTS, "just some other secret"] {
            let error = call(port, secret, &request).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        }
        // The client port does not take admin requests either.
        call(clients.unwrap(), OF_CLIENTS, &request).unwrap_err();
    }
    let Ok(Reply::Status(status)) = ask(&replicas[0], &Request::Status) else { panic!() };
    assert_eq!(status.cluster, None);

    init(&replicas);
    for secret in [None, Some(OF_CLIENTS), Some(OF_OPERATORS)] {
        let mut options = ClientOptions::new([port.to_string()]);
        (options.secret, options.timeout) = (secret.map(Secret::new), Duration::from_millis(300));
        Client::with_options(options).unwrap().propose(b"+").wait().unwrap_err();
    }
    assert_eq!(replicas[0].handle().propose(b"+").wait().unwrap(), "1");
}

#[test]
fn nothing_travels_in_clear_text() {
    let replicas = start(1);
    let (secret, handle) = (Secret::new(OF_OPERATORS), replicas[0].handle());
    let ((operator, near), (far, port)) = (tokio::io::duplex(4096), tokio::io::duplex(4096));
    let copy = async |mut from: tokio::io::ReadHalf<_>, mut to: tokio::io::WriteHalf<_>| {
        let mut seen = Vec::new();
        while let Ok(count @ 1..) = from.read_buf(&mut seen).await {
            let _ = to.write_all(&seen[seen.len() - count..]).await;
        }
        String::from_utf8_lossy(&seen).into_owned()
    };
    let ((from_operator, to_operator), (from_port, to_port)) =
        (tokio::io::split(near), tokio::io::split(far));
    let (reply, _, sent, received) = block_on(async {
        tokio::join!(
            admin::call(operator, &secret, &Request::Status, TIMEOUT),
            admin::serve(port, &secret, &handle),
            copy(from_operator, to_port),
            copy(from_port, to_operator),
        )
    });
    assert!(matches!(reply, Ok(Ok(Reply::Status(_)))), "{reply:?}");
    for word in [OF_OPERATORS, "timeout_ms", "commit_slot"] {
        assert!(!sent.contains(word) && !received.contains(word), "{word}");
    }
}

#[test]
fn idle_connections_do_not_lock_out_the_operator() {
    let replicas = start(1);
    let connect = |_| TcpStream::connect(replicas[0].admin_address().unwrap()).unwrap();
    let mut idle: Vec<_> = (0..100).map(connect).collect();
    assert!(matches!(ask(&replicas[0], &Request::Status), Ok(Reply::Status(_))));

    idle[0].set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0, "the oldest one was evicted");
}

#[test]
fn full_port_still_reports() {
    // Its peers never start, so each `Init` keeps its place.
    let builder = builder(1, &loopback_addresses(3)).admin("127.0.0.1:0", OF_OPERATORS);
    let replica = builder.start(Counter::default()).unwrap();
    let address = replica.admin_address().unwrap();
    let is_full = || {
        let error = ask(&replica, &Request::ResetTime).unwrap_err();
        error.to_string().contains("limit of 32 requests")
    };
    for _ in 0..32 {
        std::thread::spawn(move || {
            call(address, OF_OPERATORS, &Request::Init { skip_grace: true })
        });
        is_full();
    }
    until("the limit", is_full);
    for request in [Request::Status, Request::Health] {
        assert!(matches!(ask(&replica, &request), Ok(Reply::Status(_))), "{request:?}");
    }
}

#[test]
fn promotion_of_an_outsider_names_the_cause() {
    let replicas = start(1);
    init(&replicas);
    let (node, peer, client) = (NodeId(7), String::new(), String::new());
    let goal = MemberChange::Voter(quorate::members::Address { node, peer, client });
    let error = ask(&replicas[0], &Request::ChangeMember(goal)).unwrap_err();
    assert!(error.to_string().contains("replica 7 is not a member"), "{error}");
}

#[test]
fn status_lists_the_admin_addresses() {
    let replicas = start(3);
    init(&replicas);
    let expected =
        Vec::from_iter(replicas.iter().map(|it| it.admin_address().unwrap().to_string()));
    until("all addresses", || {
        let Ok(Reply::Status(status)) = ask(&replicas[0], &Request::Status) else { panic!() };
        status.admin_addresses.iter().map(|(_, address)| address).eq(&expected)
    });
}

#[test]
fn follower_passes_a_transfer_to_the_leader() {
    let replicas = start(3);
    init(&replicas);
    // The successor is the follower that is asked, then the other follower.
    for step in [1, 2] {
        let old = leader(&replicas);
        let (follower, to) = (&replicas[(old + 1) % 3], NodeId(((old + step) % 3 + 1) as u16));
        until("the transfer", || match ask(follower, &Request::Transfer { to: Some(to) }) {
            Ok(Reply::Leader(new)) => new == to,
            Err(Error::TryAgain(_) | Error::NotLeader(_)) => false,
            other => panic!("{other:?}"),
        });
        until("the new leader", || replicas[leader(&replicas)].status().node == to);
    }
}

#[test]
fn follower_tries_each_secret_on_the_leader() {
    let addresses = loopback_addresses(4);
    let (members, ports) = addresses.split_at(2);
    let replicas = [1u16, 2].map(|node| {
        let secret = Secret::new(format!("only replica {node} has this")).or(OF_OPERATORS);
        let builder = builder(node, members).member_admin(1, &ports[0]).member_admin(2, &ports[1]);
        builder.admin(&ports[usize::from(node) - 1], secret).start(Counter::default()).unwrap()
    });
    init(&replicas);
    until("the leader's reply", || {
        ask(&replicas[1 - leader(&replicas)], &Request::ResetTime).is_ok()
    });
}

#[test]
fn follower_reports_the_refusal_of_the_leader() {
    let mut replicas = start(3);
    let leader = init(&replicas);
    let stopped = replicas.remove((leader + 1) % 3);
    let to = stopped.status().node;
    stopped.stop();

    let follower = replicas.iter().find(|it| usize::from(it.status().node.0) != leader + 1);
    until("the leader's reason", || {
        let error = ask(follower.unwrap(), &Request::Transfer { to: Some(to) }).unwrap_err();
        matches!(error, Error::Rejected(it) if it.contains(&format!("{to} is not connected")))
    });
}

#[test]
fn follower_names_a_leader_whose_port_is_unknown() {
    let members = loopback_addresses(3);
    let start = |node| builder(node, &members).admin("127.0.0.1:0", OF_OPERATORS);
    let replicas = [1, 2, 3].map(|node| start(node).start(Counter::default()).unwrap());
    init(&replicas);
    until("the leader's ID", || {
        let leader = leader(&replicas);
        let outcome = ask(&replicas[(leader + 1) % 3], &Request::ResetTime);
        outcome.err() == Some(Error::NotLeader(replicas[leader].status().node))
    });
}

#[test]
fn impossible_requests_are_rejected_with_their_cause() {
    let replicas = start(1);
    init(&replicas);
    for (request, cause) in [
        (Request::Checkpoint, "does not support checkpoints"),
        (Request::Rebuild, "nothing to rebuild"),
        (Request::Activate { version: 9 }, "upgrade that replica first"),
        (Request::Transfer { to: Some(NodeId(9)) }, "not a member"),
        (Request::ChangeMember(MemberChange::Remove(NodeId(1))), "at least one vot"),
    ] {
        let outcome = ask(&replicas[0], &request);
        let is_rejected = matches!(&outcome, Err(Error::Rejected(text)) if text.contains(cause));
        assert!(is_rejected, "{request:?}: {outcome:?}");
    }
}
