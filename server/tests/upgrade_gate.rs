//! Tests that newer commands are gated on a running cluster's active protocol version.

use crate::process::Ports;
use quorate::Replica;
use quorate::options::NodeOptions;
use quorate_cli::config::OnFollower;
use quorate_machine::KvMachine;
use quorate_resp::{Backend, ClusterProtocol};
use quorate_server::node::backend::ReplicaBackend;
use quorate_store::Limits;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);

fn start(node: u16, peers: &[String], root: &Path, program: fn(&mut NodeOptions)) -> Replica {
    Replica::builder(node)
        .members(peers)
        .directory(root.join(node.to_string()))
        .segment_bytes(16 << 20)
        .adjust(program)
        .start(KvMachine::new(Limits::default()))
        .inspect(|replica| quorate_rig::init(&replica.handle()))
        .unwrap()
}

fn older(options: &mut NodeOptions) {
    options.protocol = 1;
}

fn newer(options: &mut NodeOptions) {
    options.protocol = 2;
}

/// Waits until the front end of `replica` sees these versions.
#[track_caller]
fn wait_for(replica: &Replica, expected: &ClusterProtocol) {
    let backend = ReplicaBackend::new(
        quorate_server::node::health::Health::new(
            replica.handle(),
            Arc::default(),
            Default::default(),
        ),
        OnFollower::Forward,
        Vec::new(),
        Arc::default(),
    );
    let deadline = Instant::now() + PATIENCE;
    while backend.cluster_protocol() != *expected {
        let seen = backend.cluster_protocol();
        assert!(Instant::now() < deadline, "{seen:?} instead of {expected:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn command_is_rejected_until_the_last_replica_is_upgraded() {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let root = root.join(format!("upgrade-gate-{}", std::process::id()));
    let ports = Ports::reserve();
    let peers: Vec<String> = (1..=3).map(|node| ports.peer(node)).collect();

    let first = start(1, &peers, &root, newer);
    let second = start(2, &peers, &root, newer);
    let third = start(3, &peers, &root, older);
    let mixed = ClusterProtocol { active: 1, supported: vec![(1, 2), (2, 2), (3, 1)] };
    wait_for(&first, &mixed);
    wait_for(&second, &mixed);
    let rejected = mixed.check("setbit", 2).unwrap_err();
    assert!(rejected.ends_with("still on version 1. Upgrade replica 3"), "{rejected}");

    third.stop();
    let third = start(3, &peers, &root, newer);
    let upgraded = ClusterProtocol { active: 2, supported: vec![(1, 2), (2, 2), (3, 2)] };
    for replica in [&first, &second, &third] {
        wait_for(replica, &upgraded);
    }
    assert_eq!(upgraded.check("setbit", 2), Ok(()));

    for replica in [first, second, third] {
        replica.stop();
    }
    std::fs::remove_dir_all(root).unwrap();
}
