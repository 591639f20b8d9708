//! Tests what a remote client promises about slots, its choice of replica, and closing.

use crate::venue::{Venue, first, leader};
use quorate::client::Prefer;
use quorate::{Client, Consistency, Failure, NodeId, Reason, Slot};
use quorate_rig::until;
use std::time::Duration;

fn serving(client: &Client) -> usize {
    usize::from(client.query(b"", Consistency::Stale).wait().unwrap()[0]) - 1
}

#[test]
fn outcomes_carry_their_slots() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let client = venue.client();
    for pending in [client.propose(b""), replicas[0].handle().propose(b"")] {
        let (reply, slot) = pending.with_slot().wait().unwrap();
        assert!(reply.starts_with(format!("{} ", slot.0).as_bytes()));
    }
    client.barrier().wait().unwrap();
    assert_eq!(client.applied_slot(), replicas[0].handle().applied_slot());
}

#[test]
fn at_least_waits_for_its_slot() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let (client, handle) = (venue.client(), replicas[0].handle());
    let wanted = Slot(handle.applied_slot().0 + 10);
    let read = client.query(b"", Consistency::AtLeast(wanted)).with_slot();
    serving(&client);
    let hasty = client.with_timeout(Duration::from_millis(50));
    let outcome = hasty.query(b"", Consistency::AtLeast(wanted)).wait();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::NotApplied(wanted))));

    until("the slot", || handle.propose(b"").with_slot().wait().unwrap().1 >= wanted);
    assert!(read.wait().unwrap().1 >= wanted);
}

#[test]
fn busy_client_follows_the_leader() {
    let venue = Venue::new(3);
    let replicas = venue.start_all();
    let client = venue.client();
    until("it is on the leader", || serving(&client) == leader(&replicas));
    let _waiting = client.query(b"", Consistency::AtLeast(Slot(u64::MAX)));

    let old = leader(&replicas);
    replicas[old].handle().transfer(Some(NodeId((old as u16 + 1) % 3 + 1))).wait().unwrap();
    until("it has moved", || serving(&client) == leader(&replicas));
}

#[test]
fn client_returns_to_its_given_replica() {
    let venue = Venue::new(3);
    let mut replicas = venue.start_all();
    until("the addresses are known", || replicas[2].status().client_addresses().count() == 3);
    let mut options = venue.options();
    (options.addresses, options.prefer) = (vec![venue.clients[2].clone()], Prefer::Given);
    let client = Client::with_options(options).unwrap();
    assert_eq!(serving(&client), 2);

    replicas.pop();
    client.propose(b"").wait().unwrap();
    let _replica = venue.start(3);
    until("it has returned", || serving(&client) == 2);
    assert!((0..20).all(|_| serving(&client) == 2));
}

#[test]
fn dropping_finishes_commands() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let client = venue.client();
    let pendings = [(); 100].map(|()| client.propose(b""));
    drop(client);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(pendings.into_iter().all(|it| std::pin::pin!(it).poll(&mut context).is_ready()));
    first(&replicas[0], "commands", 100);
}

#[test]
fn close_reports_a_lost_command() {
    let client = Venue::new(1).client().with_timeout(Duration::from_millis(200));
    drop(client.propose(b""));
    client.close().wait().unwrap_err();
    assert_eq!(client.propose(b"").wait(), Err(Failure::Rejected(Reason::Stopped)));
}

// Rule S7.
#[test]
#[ignore = "slow"]
fn large_replies_drop_no_others() {
    let venue = Venue::new(1);
    let _replicas = venue.start_all();
    let clients = [(); 80].map(|()| venue.client());
    clients.iter().for_each(|client| drop(client.propose(b"").wait().unwrap()));
    for pending in clients.each_ref().map(|client| client.propose(b"pad 4194304")) {
        assert_eq!(pending.wait().map(|reply| reply.len()), Ok(4 << 20));
    }
}
