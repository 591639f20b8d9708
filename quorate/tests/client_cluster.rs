//! Tests that a remote client tracks changes to its own cluster and never switches to another one.

use quorate::options::StorageBackend;
use quorate::{Client, Failure, Reason, Replica};
use quorate_rig::{loopback_addresses, machines::Counter, until};
use std::time::Duration;

fn start(node: u16, peers: &[String], clients: &str) -> Replica {
    let builder = Replica::builder(node).members(peers).storage_backend(StorageBackend::Memory);
    builder.clients(clients).start(Counter::default()).unwrap()
}

#[test]
fn a_client_does_not_write_to_another_cluster_at_the_same_address() {
    let addresses = loopback_addresses(2);
    let create = || Some(start(1, &addresses[..1], &addresses[1])).inspect(crate::init).unwrap();
    let own = create();
    let client = Client::connect([&addresses[1]]).unwrap();
    client.propose(b"a").wait().unwrap();
    own.stop();

    let _other = create();
    until("the client names the cause", || {
        let outcome = client.with_timeout(Duration::from_millis(300)).propose(b"a").wait();
        matches!(outcome.unwrap_err(), Failure::Rejected(Reason::WrongCluster { .. }))
    });
}

#[test]
fn an_idle_client_outlives_every_member_that_it_was_given() {
    let addresses = loopback_addresses(4);
    let (peers, clients) = addresses.split_at(2);
    let old = start(1, &peers[..1], &clients[0]);
    crate::init(&old);
    let client = Client::connect([&clients[0]]).unwrap();
    client.propose(b"a").wait().unwrap();

    let new = start(2, peers, &clients[1]);
    old.handle().add_member(2, &peers[1]).wait().unwrap();
    until("the address is published", || old.status().client_addresses().any(|it| it.0.0 == 2));
    new.handle().remove_member(1).wait().unwrap();
    client.propose(b"a").wait().unwrap();
    old.stop();
    client.propose(b"a").wait().unwrap();
}

#[test]
fn a_client_with_one_address_fails_over_in_a_cluster_whose_members_never_changed() {
    let addresses = loopback_addresses(6);
    let (peers, clients) = addresses.split_at(3);
    let [first, second, third] =
        [1, 2, 3].map(|node| start(node, peers, &clients[node as usize - 1]));
    crate::init(&first);
    until("the addresses are known", || {
        first.status().client_addresses().map(|(_, address)| address).eq(clients)
    });
    let client = Client::connect([&clients[0]]).unwrap().with_timeout(Duration::from_secs(30));
    client.propose(b"a").wait().unwrap();
    second.ready().wait().unwrap();
    third.ready().wait().unwrap();

    first.stop();
    client.propose(b"a").wait().unwrap();
}

#[test]
fn a_connected_client_learns_about_a_member_that_starts_later() {
    let addresses = loopback_addresses(6);
    let (peers, clients) = addresses.split_at(3);
    let directory = tempfile::tempdir().unwrap();
    let builder = |node: u16| {
        let builder = Replica::builder(node).members(peers).segment_bytes(1 << 20);
        builder.directory(directory.path().join(node.to_string()))
    };
    // Replica 3 has no client port at first, and replica 2 never has one.
    let first = builder(1).clients(&clients[0]).start(Counter::default()).unwrap();
    let [_second, third] = [2, 3].map(|node| builder(node).start(Counter::default()).unwrap());
    crate::init(&first);
    third.ready().wait().unwrap();
    let client = Client::connect([&clients[0]]).unwrap().with_timeout(Duration::from_secs(30));
    client.propose(b"a").wait().unwrap();

    third.stop();
    let _third = builder(3).clients(&clients[2]).start(Counter::default()).unwrap();
    until("the address is known", || first.status().client_addresses().count() == 2);
    client.propose(b"a").wait().unwrap();
    first.stop();
    client.propose(b"a").wait().unwrap();
}
