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
