//! Tests that a shard keeps the promises of a single replica, at a shard's size.

use quorate::options::StorageBackend;
use quorate::{Builder, BytesMut, Client, ClientOptions, Context, Handle, NodeId};
use quorate::{Replica, StateMachine};
use quorate_rig::machines::{Byte, Counter};
use quorate_rig::{init, loopback_addresses, until};
use quorate_shards::Host;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;

fn in_memory(node: u16, peers: &[String]) -> Builder {
    Replica::builder(node).members(peers).storage_backend(StorageBackend::Memory)
}

#[test]
fn client_learns_the_other_hosts() {
    let addresses = loopback_addresses(6);
    let (peers, clients) = addresses.split_at(3);
    let start = |(node, client)| Host::start(in_memory(node, peers).clients(client)).unwrap();
    let mut hosts: Vec<_> = (1..).zip(clients).map(start).collect();
    let open = |host: &Host| host.open(0, Counter::default()).inspect(init).unwrap();
    let handles: Vec<_> = hosts.iter().map(open).collect();
    until("all addresses are known", || handles[0].status().client_addresses().count() == 3);

    let mut options = ClientOptions::new(&clients[..1]);
    (options.shard, options.timeout) = (Some(0), quorate_rig::TIMEOUT);
    let client = Client::with_options(options).unwrap();
    assert_eq!(client.propose(b"+").wait().unwrap(), "1");
    drop(hosts.remove(0));
    assert_eq!(client.propose(b"+").wait().unwrap(), "2");
}

/// Three builders, and the ID of the one that is not eligible.
fn with_eligibility() -> ([Builder; 3], Arc<AtomicU16>) {
    let (peers, ineligible) = (loopback_addresses(3), Arc::new(AtomicU16::new(0)));
    let builders = [1, 2, 3].map(|node| {
        let ineligible = Arc::clone(&ineligible);
        in_memory(node, &peers)
            .leader_eligible(move || ineligible.load(Relaxed) != node)
            .adjust(|options| options.unstable.quiesce_after_heartbeats = 2)
    });
    (builders, ineligible)
}

/// The limit is far below the minute after which a quiescent replica wakes anyway.
fn check_idle_hand_over(replica: &Handle, ineligible: &AtomicU16) {
    init(replica);
    replica.ready().wait().unwrap();
    std::thread::sleep(Duration::from_secs(1));
    let NodeId(leader) = replica.leader().unwrap();
    let start = std::time::Instant::now();
    ineligible.store(leader, Relaxed);
    until("another leader", || replica.leader().is_some_and(|it| it.0 != leader));
    assert!(start.elapsed() < Duration::from_secs(20));
}

#[test]
fn idle_shard_hands_over() {
    let (builders, ineligible) = with_eligibility();
    let hosts = builders.map(|builder| Host::start(builder).unwrap());
    let handles = hosts.each_ref().map(|host| host.open(0, Counter::default()).unwrap());
    check_idle_hand_over(&handles[0], &ineligible);
}

#[test]
fn idle_replica_hands_over() {
    let (builders, ineligible) = with_eligibility();
    let replicas = builders.map(|builder| builder.start(Counter::default()).unwrap());
    check_idle_hand_over(&replicas[0].handle(), &ineligible);
}

#[test]
fn restored_shard_is_small() {
    let (root, peers) = (tempfile::tempdir().unwrap(), loopback_addresses(1));
    let builder = |name| Replica::builder(1).members(&peers).directory(root.path().join(name));
    let (mut backup, mut sizes) = (Vec::new(), Vec::new());
    for name in ["old", "new"] {
        if name == "new" {
            builder("new/shard-3").restore(&backup[..]).unwrap();
        }
        let host = Host::start(builder(name)).unwrap();
        let shard = host.open(3, Byte::default()).inspect(init).unwrap();
        shard.propose(b"").wait().unwrap();
        backup.clear();
        shard.backup(&mut backup).unwrap();
        sizes.push(shard.status().checkpoints.log_disk_bytes);
    }
    assert!(sizes.iter().all(|bytes| (1..8 << 20).contains(bytes)), "{sizes:?}");
}

/// Emits each command.
pub(crate) struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, context: &Context, command: &[u8], _: &mut BytesMut) {
        context.emit("all", command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

/// Emits 8 MB, and returns how much of it is retained.
pub(crate) fn fill_events(shard: &Handle) -> usize {
    for _ in 0..80 {
        shard.propose(&[0; 100_000]).wait().unwrap();
    }
    shard.ready().wait().unwrap();
    shard.status().events.retained_bytes
}

#[test]
fn events_are_bounded() {
    let host = Host::start(in_memory(1, &loopback_addresses(1))).unwrap();
    let retained = fill_events(&host.open(0, Echo).inspect(init).unwrap());
    assert!((3 << 20..=4 << 20).contains(&retained), "{retained}");
}
