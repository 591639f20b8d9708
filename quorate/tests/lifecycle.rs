//! Tests readiness and shutdown of a replica inside an async service.

use quorate::options::StorageBackend;
use quorate::{
    BytesMut, CheckpointView, Consistency, Failure, NodeId, Reason, Replica, StateMachine,
};
use quorate_rig::{loopback_addresses, machines::Counter, until};
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

fn start(node: u16, addresses: &[String], request_timeout: Duration) -> Replica {
    Replica::builder(node)
        .members(addresses)
        .storage_backend(StorageBackend::Memory)
        .adjust(move |options| options.request_timeout = request_timeout)
        .start(Counter::default())
        .inspect(crate::init)
        .unwrap()
}

#[tokio::test]
async fn replica_is_ready_when_its_cluster_has_a_leader() {
    let addresses = loopback_addresses(3);
    let timeout = Duration::from_millis(50);
    let first = start(1, &addresses, timeout);
    let mut ready = pin!(first.ready());
    let early = ready.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(early.is_pending());

    // The timeout that the closure set applies to requests, but not to `ready`.
    let asked_at = Instant::now();
    let failure = first.handle().query(b"", Consistency::Linearizable).await.unwrap_err();
    assert_eq!(failure, Failure::Rejected(Reason::NoCluster));
    assert!(asked_at.elapsed() < Duration::from_secs(5), "{:?}", asked_at.elapsed());

    let others = [2, 3].map(|node| start(node, &addresses, timeout));
    ready.await.unwrap();
    assert!(first.handle().leader().is_some());
    drop(others);
}

#[tokio::test]
async fn shutdown_releases_the_port_without_blocking_the_runtime() {
    let addresses = loopback_addresses(1);
    for _ in 0..3 {
        let replica = start(1, &addresses, Duration::from_secs(5));
        replica.ready().await.unwrap();
        let handle = replica.handle();
        replica.shutdown().await;
        assert!(handle.is_stopped());
        assert_eq!(handle.barrier().await.unwrap_err(), Failure::Rejected(Reason::Stopped));
    }
}

#[test]
fn the_last_choice_of_a_transport_counts() {
    let network = quorate_support::network::MemoryNetwork::new(1);
    let custom = || Box::new(network.endpoint(NodeId(1), &[]));
    let builder = || Replica::builder(1).members(["127.0.0.1:0"]);
    assert!(builder().transport(custom()).rdma().rdma_options().unwrap().is_some());
    assert!(builder().rdma().transport(custom()).rdma_options().unwrap().is_none());
}

const PATIENT: Duration = Duration::from_secs(60);
const BRIEF: Duration = Duration::from_millis(200);

#[test]
fn a_rolling_restart_keeps_a_cluster_whose_logs_are_in_memory() {
    let addresses = loopback_addresses(3);
    let mut replicas = Vec::from([1, 2, 3].map(|node| start(node, &addresses, PATIENT)));
    replicas[0].handle().propose(b"a").wait().unwrap();
    let read = |at: &Replica| at.handle().query(b"", Consistency::Linearizable).wait().unwrap();
    let before = read(&replicas[0]);
    for node in 1..=3 {
        replicas[0].handle().safe_to_stop().wait().unwrap();
        replicas.remove(0).stop();
        let refusal = replicas[0].handle().with_timeout(BRIEF).safe_to_stop().wait();
        assert!(matches!(refusal, Err(Failure::Rejected(Reason::QuorumAtRisk { needed: 2, .. }))));

        let builder =
            Replica::builder(node).members(&addresses).storage_backend(StorageBackend::Memory);
        replicas.push(builder.start(Counter::default()).unwrap());
        replicas[2].handle().with_timeout(PATIENT).ready().wait().unwrap();
    }
    assert_eq!(read(&replicas[0]), before);
}

#[tokio::test]
async fn a_removed_replica_is_not_mistaken_for_an_idle_one() {
    let addresses = loopback_addresses(2);
    let replicas = [1, 2].map(|node| start(node, &addresses, PATIENT));
    let removed = replicas[1].handle();
    removed.ready().await.unwrap();
    removed.remove_member(2).await.unwrap();

    let future = quorate::Slot(1 << 40);
    let unavailable = Some(Failure::Rejected(Reason::Unavailable));
    assert_eq!(removed.applied_after(future).await.err(), unavailable);
    assert_eq!(removed.with_timeout(BRIEF).read_log(future).await.err(), unavailable);
    assert_eq!(removed.ready().await, Err(Failure::Rejected(Reason::NotMember(NodeId(2)))));
    assert_eq!(removed.safe_to_stop().await, Ok(()));
}

/// Its checkpoints and restores wait for the lock.
#[derive(Clone, Default)]
struct Large(Arc<Mutex<()>>);

impl Large {
    fn wait(&self) -> std::io::Result<()> {
        drop(self.0.lock());
        Ok(())
    }
}

impl StateMachine for Large {
    fn apply(&mut self, _: &quorate::Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &quorate::Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let this = self.clone();
        Some(CheckpointView::new(move |_| this.wait()))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        self.wait()
    }
}

#[test]
fn long_operations_outlast_the_default_timeout_but_not_an_explicit_one() {
    let (directory, machine) = (tempfile::tempdir().unwrap(), Large::default());
    let start = || {
        let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
        let builder = builder.segment_bytes(1 << 20).adjust(|it| it.request_timeout = BRIEF / 2);
        builder.start(machine.clone()).inspect(crate::init).unwrap()
    };
    let replica = start();
    replica.ready().wait().unwrap();
    let blocked = machine.0.lock();
    let checkpoint = replica.handle().checkpoint();
    let impatient = replica.handle().with_timeout(BRIEF);
    assert_eq!(impatient.checkpoint().wait(), Err(Failure::Unknown(Reason::TimedOut)));
    assert!(impatient.backup(std::io::sink()).is_err());
    drop(blocked);
    checkpoint.wait().unwrap();
    replica.stop();

    let (replica, blocked);
    blocked = machine.0.lock();
    replica = start();
    let ready = replica.ready();
    until("the outage", || {
        replica.handle().barrier().wait() == Err(Failure::Rejected(Reason::Unavailable))
    });
    let early = replica.handle().with_timeout(BRIEF).ready().wait();
    assert_eq!(early, Err(Failure::Rejected(Reason::Restoring)));
    drop(blocked);
    ready.wait().unwrap();
}

#[tokio::test]
async fn watches_honour_an_explicit_timeout_and_the_status_is_current_when_ready() {
    let addresses = loopback_addresses(2);
    let replicas = [1, 2].map(|node| start(node, &addresses, Duration::from_secs(30)));
    for replica in &replicas {
        replica.ready().await.unwrap();
        assert!(replica.status().leader.is_some());
    }
    let follower = replicas.iter().find(|it| it.status().leader != Some(it.status().node));
    let handle = follower.unwrap().handle().with_timeout(BRIEF);
    let timeout = Failure::Rejected(Reason::TimedOut);
    assert_eq!(handle.leadership().await.unwrap_err(), timeout);
    assert_eq!(handle.applied_after(quorate::Slot(1 << 40)).await, Err(timeout));
}

#[test]
fn a_backup_is_not_restored_for_a_replica_that_would_ignore_it() {
    let directory = tempfile::tempdir().unwrap();
    let builder =
        Replica::builder(1).storage_backend(StorageBackend::Memory).directory(directory.path());
    let error = builder.restore(std::io::empty()).unwrap_err().to_string();
    assert!(error.contains("always starts empty"), "{error}");
}
