//! Membership changes never commit an address that is malformed or taken.

use quorate::members::{Address, Change, MemberChange};
use quorate::options::StorageBackend;
use quorate::{Failure, Handle, NodeId, Reason, Replica};
use quorate_rig::{loopback_addresses, machines::Counter, until};

fn start(node: u16, addresses: &[String]) -> Replica {
    let builder = Replica::builder(node).storage_backend(StorageBackend::Memory);
    builder.members(addresses).start(Counter::default()).unwrap()
}

fn cluster(addresses: &[String]) -> Vec<Replica> {
    let replicas: Vec<_> = (1..=addresses.len() as u16).map(|it| start(it, addresses)).collect();
    crate::init(&replicas[0]);
    for replica in &replicas {
        replica.handle().ready().wait().unwrap();
    }
    replicas
}

fn at(node: u16, peer: &str) -> Address {
    Address { node: NodeId(node), peer: peer.into(), client: String::new() }
}

/// Tries `peer` in every kind of change, on every replica, and returns the reasons for refusing it.
fn refusals(replicas: &[Replica], peer: &str) -> Vec<Reason> {
    let goals = [
        MemberChange::Learner(at(3, peer)),
        MemberChange::Voter(at(3, peer)),
        MemberChange::Replace { old: NodeId(2), new: at(3, peer) },
        MemberChange::Move(at(1, peer)),
    ];
    let handles: Vec<Handle> = replicas.iter().map(Replica::handle).collect();
    let mut failures = Vec::new();
    for (handle, goal) in handles.iter().flat_map(|it| goals.clone().map(|goal| (it, goal))) {
        failures.push(handle.change_member(goal).wait().unwrap_err());
    }

    let leader = &handles[usize::from(handles[0].leader().unwrap().0) - 1];
    let change = Change {
        voters: vec![NodeId(1), NodeId(2)],
        learners: vec![NodeId(3)],
        addresses: vec![at(3, peer)],
        ..Change::default()
    };
    failures.push(leader.change_members(change).wait().unwrap_err());
    assert!(!leader.status().configuration.unwrap().names(NodeId(3)));

    let reason = |failure| match failure {
        Failure::Rejected(reason) => reason,
        Failure::Unknown(reason) => panic!("{peer}: {reason}"),
    };
    failures.into_iter().map(reason).collect()
}

#[test]
fn malformed_address_is_refused() {
    let replicas = cluster(&loopback_addresses(2));
    for peer in ["localhost", "::1", "tcp://localhost:7101", "*:7101", "127.0.0.1:0", " [::1]:1"] {
        for reason in refusals(&replicas, peer) {
            assert!(matches!(&reason, Reason::InvalidAddress(it) if it.contains(peer)), "{reason}");
        }
    }
    let without_address = replicas[0].handle().add_member(3, "").wait();
    assert!(matches!(without_address, Err(Failure::Rejected(Reason::InvalidAddress(_)))));
}

#[test]
fn taken_address_is_refused() {
    let addresses = loopback_addresses(2);
    let replicas = cluster(&addresses);
    for address in [addresses[1].clone(), addresses[1].replace(':', ":0")] {
        for reason in refusals(&replicas, &address) {
            assert_eq!(reason, Reason::AddressTaken { node: NodeId(2), address: address.clone() });
        }
    }
}

#[test]
fn replacement_may_inherit_the_address() {
    let addresses = loopback_addresses(3);
    let mut replicas = cluster(&addresses);
    replicas.pop().unwrap().stop();
    let builder = Replica::builder(4).storage_backend(StorageBackend::Memory);
    let builder = builder.members(&addresses[..2]).member(4, &addresses[2]);
    let _replacement = builder.start(Counter::default()).unwrap();

    let handle = replicas[0].handle();
    until("the replacement", || handle.replace_member(3, 4, &addresses[2]).wait().is_ok());
}

#[test]
fn wildcard_is_refused() {
    let replicas = cluster(&loopback_addresses(2));
    for reason in refusals(&replicas, "0.0.0.0:7101") {
        assert!(reason.to_string().contains("all interfaces"), "{reason}");
    }
}

#[test]
fn taken_client_address_is_refused() {
    let addresses = loopback_addresses(5);
    let [peer, _, client, free, other] = &addresses[..] else { unreachable!() };
    let replicas = cluster(&addresses[..2]);
    let change = |goal| replicas[0].handle().change_member(goal).wait();
    let with_client =
        |node, peer, client: &str| Address { client: client.into(), ..at(node, peer) };
    change(MemberChange::Move(with_client(1, "", client))).unwrap();

    for (goal, address) in [
        (MemberChange::Move(with_client(2, "", client)), client),
        (MemberChange::Move(with_client(2, "", peer)), peer),
        (MemberChange::Learner(with_client(3, free, client)), client),
        (MemberChange::Learner(with_client(3, client, other)), client),
    ] {
        let taken = Reason::AddressTaken { node: NodeId(1), address: address.clone() };
        assert_eq!(change(goal).unwrap_err(), Failure::Rejected(taken));
    }
    for node in [1, 2] {
        change(MemberChange::Move(with_client(node, "", "balancer.invalid:6379"))).unwrap();
    }
}

/// Three members may share a client address, so moving one away leaves a conflict to repair.
#[test]
fn stored_conflict_can_be_repaired() {
    let addresses = loopback_addresses(7);
    let start = |node: u16| {
        let builder = Replica::builder(node).storage_backend(StorageBackend::Memory);
        let builder = (1..=3).fold(builder, |it, node: u16| it.member_data(node, &addresses[6]));
        builder.members(&addresses[..3]).start(Counter::default()).unwrap()
    };
    let replicas = [1, 2, 3].map(start);
    crate::init(&replicas[0]);
    replicas[0].ready().wait().unwrap();
    for (node, client) in (1..).zip(&addresses[3..6]) {
        let goal = MemberChange::Move(Address { client: client.clone(), ..at(node, "") });
        replicas[0].handle().change_member(goal).wait().unwrap();
    }
}

#[test]
fn builder_refuses_unusable_members() {
    let own = &loopback_addresses(1)[0];
    for (other, cause) in [(own.as_str(), "also an address of"), ("[::]:1", "all interfaces")] {
        let builder = Replica::builder(1).storage_backend(StorageBackend::Memory);
        let error = builder.members([own, other]).start(Counter::default()).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}
