//! A remote client follows its own cluster, and no other.

use quorate::options::MediumKind;
use quorate::{Client, Failure, Reason, Replica};
use quorate_rig::{loopback_addresses, machines::Counter, until};
use std::time::Duration;

fn start(node: u16, peers: &[String], clients: &str) -> Replica {
    let builder = Replica::builder(node).members(peers).medium(MediumKind::Memory);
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
