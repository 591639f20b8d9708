//! A replica in an async service: readiness, and the end.

use quorate::options::MediumKind;
use quorate::{Consistency, Reason, Replica};
use quorate_rig::{loopback_addresses, machines::Counter};
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

fn start(node: u16, addresses: &[String], request_timeout: Duration) -> Replica {
    Replica::builder(node)
        .members(addresses)
        .medium(MediumKind::Memory)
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

    // The option from the closure is in force, and readiness outlives it.
    let asked_at = Instant::now();
    let failure = first.handle().query(b"", Consistency::Linearizable).await.unwrap_err();
    assert_eq!(failure, quorate::Failure::Rejected(Reason::NoCluster));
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
        assert_eq!(
            handle.barrier().await.unwrap_err(),
            quorate::Failure::Rejected(Reason::Stopped)
        );
    }
}

#[test]
fn the_last_choice_of_a_transport_counts() {
    let network = quorate_support::network::MemoryNetwork::new(1);
    let custom = || Box::new(network.endpoint(quorate::NodeId(1), &[]));
    let builder = || Replica::builder(1).members(["127.0.0.1:0"]);
    assert!(builder().transport(custom()).rdma().rdma_options().unwrap().is_some());
    assert!(builder().rdma().transport(custom()).rdma_options().unwrap().is_none());
}
