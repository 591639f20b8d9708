//! Tests a replica that has to replay a long log after a restart.

use crate::process::Ports;
use quorate::options::StorageBackend;
use quorate::{BytesMut, Context, Replica, StateMachine};
use quorate_resp::{Backend, Freshness, SubmitError};
use quorate_server::config::OnFollower;
use quorate_server::node::backend::ReplicaBackend;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Applies the log slowly until the flag is cleared.
struct Slow(Arc<AtomicBool>);

impl StateMachine for Slow {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        if self.0.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

fn start(node: u16, ports: &Ports, root: &Path, machine: Slow) -> Replica {
    let builder = Replica::builder(node).members((1..=3).map(|node| ports.peer(node)));
    let builder =
        builder.directory(root.join(node.to_string())).storage_backend(StorageBackend::Emulated);
    builder
        .segment_bytes(16 << 20)
        .start(machine)
        .inspect(|replica| quorate_rig::init(&replica.handle()))
        .unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_are_rejected_until_the_log_is_applied() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let ports = Ports::reserve();
    let is_slow = Arc::new(AtomicBool::new(false));
    let start = |node| start(node, &ports, root.path(), Slow(Arc::clone(&is_slow)));
    let replicas = [1, 2, 3].map(start);
    for _ in 0..6_000 {
        replicas[0].handle().propose(b"x").await.unwrap();
    }
    replicas.into_iter().for_each(Replica::stop);

    // Without a reply, the client would wait for a minute.
    is_slow.store(true, Ordering::Relaxed);
    let replicas = [1, 2].map(start);
    for replica in &replicas {
        let handle = replica.handle();
        let backend = ReplicaBackend::new(
            quorate_server::node::health::Health::new(handle, Arc::default(), Default::default()),
            OnFollower::Forward,
            Vec::new(),
            Arc::default(),
        );
        let mut reply = Err(SubmitError::NoLeader);
        while matches!(reply, Err(SubmitError::NoLeader | SubmitError::NoCluster)) {
            reply = backend.read(0, &[], Freshness::Linearizable).await;
        }
        assert_eq!(reply, Err(SubmitError::Loading));
        assert!(replica.handle().status().applied_slot.0 < 3_000, "the reply waited for the log");
    }
    is_slow.store(false, Ordering::Relaxed);
    replicas.into_iter().for_each(Replica::stop);
}
