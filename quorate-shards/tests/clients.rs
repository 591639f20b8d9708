//! Tests remote clients, each of which talks to one shard.

use quorate::options::StorageBackend;
use quorate::{Builder, Client, ClientOptions, Consistency, Failure, Replica, Secret};
use quorate_rig::machines::Counter;
use quorate_rig::{loopback_addresses, until};
use quorate_shards::Host;
use std::net::SocketAddr;
use std::time::Duration;

const SECRET: &str = "a secret of 32 bytes, not random";

fn builder(node: u16, peers: &[String]) -> Builder {
    let builder = Replica::builder(node).members(peers).storage_backend(StorageBackend::Memory);
    builder.client_secret(SECRET).clients("127.0.0.1:0")
}

fn options(addresses: &[SocketAddr], shard: Option<u16>) -> ClientOptions {
    let mut options = ClientOptions::new(addresses.iter().map(SocketAddr::to_string));
    options.shard = shard;
    options.secret = Some(Secret::new(SECRET));
    options.timeout = Duration::from_secs(60);
    options
}

/// Returns the reason why a command from this client is rejected.
fn rejection(mut options: ClientOptions) -> String {
    options.timeout = Duration::from_millis(500);
    match Client::with_options(options).unwrap().propose(b"+").wait() {
        Err(Failure::Rejected(reason)) => reason.to_string(),
        outcome => panic!("{outcome:?}"),
    }
}

#[test]
fn a_client_stays_with_its_shard_when_hosts_close_it() {
    let peers = loopback_addresses(3);
    let hosts: Vec<Host> =
        (1..=3).map(|node| Host::start(builder(node, &peers)).unwrap()).collect();
    for host in &hosts {
        host.open(0, Counter::default()).inspect(quorate_rig::init).unwrap();
        host.open(7, Counter::default()).inspect(quorate_rig::init).unwrap();
    }
    let addresses: Vec<_> = hosts.iter().map(|host| host.clients_address().unwrap()).collect();
    let first = Client::with_options(options(&addresses, Some(0))).unwrap();
    let second = Client::with_options(options(&addresses, Some(7))).unwrap();
    assert_eq!(first.propose(b"+").wait().unwrap(), "1");
    assert_eq!(second.propose(b"+").wait().unwrap(), "1");
    assert_eq!(second.propose(b"+").wait().unwrap(), "2");

    let leads = |host: &&Host| {
        let handle = host.handle(7).unwrap();
        handle.leader() == Some(handle.status().node)
    };
    let mut leader = None;
    until("the shard has a leader", || {
        leader = hosts.iter().find(leads);
        leader.is_some()
    });
    leader.unwrap().close(7);
    assert_eq!(second.propose(b"+").wait().unwrap(), "3");
    assert_eq!(first.query(b"", Consistency::Linearizable).wait().unwrap(), "1");
}

#[test]
fn a_client_for_the_wrong_shard_gets_the_reason() {
    let peers = loopback_addresses(2);
    let host = Host::start(builder(1, &peers[..1])).unwrap();
    let replica = builder(1, &peers[1..])
        .start(Counter::default())
        .inspect(|it| quorate_rig::init(&it.handle()))
        .unwrap();
    let at_host = [host.clients_address().unwrap()];
    let at_replica = [replica.clients_address().unwrap()];
    let mut unauthorized = options(&at_host, Some(5));
    unauthorized.secret = Some(Secret::new("another secret of enough bytes"));

    let cases = [
        (options(&at_host, Some(5)), "shard 5 is not open on this host"),
        (options(&at_host, None), "set `ClientOptions::shard`"),
        (options(&at_replica, Some(5)), "remove `ClientOptions::shard`"),
        (unauthorized, "different client secret"),
    ];
    for (options, expected) in cases {
        // On a busy machine, the first attempt may outlast the timeout.
        until(expected, || rejection(options.clone()).contains(expected));
    }
}

#[test]
fn shards_share_the_subscription_filter() {
    let builder = builder(1, &loopback_addresses(1)).allow_subscriptions(|_, _| false);
    let host = Host::start(builder).unwrap();
    host.open(7, Counter::default()).inspect(quorate_rig::init).unwrap();
    let client =
        Client::with_options(options(&[host.clients_address().unwrap()], Some(7))).unwrap();
    let refusal = client.subscribe_to("any", quorate::Position::START).wait();
    assert_eq!(refusal, Err(Failure::Rejected(quorate::Reason::Forbidden)));
}

fn open_connections(port: u16) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let is_to_port = |line: &&str| {
        let fields = Vec::from_iter(line.split_whitespace());
        fields[2].ends_with(&format!(":{port:04X}")) && fields[3] == "01"
    };
    table.lines().filter(is_to_port).count()
}

#[test]
fn one_client_reaches_every_shard_through_a_failover() {
    let peers = loopback_addresses(3);
    let mut hosts = Vec::from_iter((1..=3).map(|node| Host::start(builder(node, &peers)).unwrap()));
    let open = |host: &Host| Vec::from_iter((0..20).map(|id| host.open(id, Counter::default())));
    let handles = Vec::from_iter(hosts.iter().map(open));
    let inits = Vec::from_iter(handles[0].iter().map(|handle| handle.as_ref().unwrap().init()));
    inits.into_iter().for_each(|init| assert!(init.wait().unwrap().is_new));
    let addresses = Vec::from_iter(hosts.iter().map(|host| host.clients_address().unwrap()));
    let client = Client::with_options(options(&addresses, None)).unwrap();
    let add_to_all = |expected: &str| {
        let replies = Vec::from_iter((0..20).map(|id| client.shard(id).propose(b"+")));
        replies.into_iter().for_each(|reply| assert_eq!(reply.wait().unwrap(), expected));
    };

    add_to_all("1");
    let session = client.shard(3).open_session("a", Duration::from_secs(60)).wait().unwrap();
    until("one connection per host", || {
        addresses.iter().all(|it| open_connections(it.port()) <= 1)
    });
    hosts.remove(0);
    add_to_all("2");
    assert_eq!(session.propose(b"+").wait().unwrap(), "3");

    let missing = client.shard(99).with_timeout(Duration::from_secs(2)).propose(b"+").wait();
    assert!(matches!(missing, Err(Failure::Rejected(_))), "{missing:?}");
    client.shard(4).close().wait().unwrap();
    assert_eq!(client.shard(4).propose(b"+").wait().unwrap(), "3");
    let last = client.shard(5).propose(b"+");
    client.close().wait().unwrap();
    assert_eq!(last.wait().unwrap(), "3");
    assert!(session.propose(b"+").wait().is_err() && client.shard(6).barrier().wait().is_err());
}

#[test]
fn shards_share_a_connection_with_large_requests() {
    let host = Host::start(builder(1, &loopback_addresses(1))).unwrap();
    let handles = [0, 1].map(|id| host.open(id, Counter::default()).unwrap());
    handles.iter().for_each(quorate_rig::init);
    let client = Client::with_options(options(&[host.clients_address().unwrap()], None)).unwrap();
    let shards = [0, 1].map(|id| client.shard(id));
    drop(client);

    let command = vec![b'+'; 200_000];
    let replies = Vec::from_iter((0..100).map(|index| shards[index % 2].propose(&command)));
    for (index, reply) in replies.into_iter().enumerate() {
        assert_eq!(reply.wait().unwrap(), (index / 2 + 1).to_string());
    }
}
