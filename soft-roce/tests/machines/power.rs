//! Cuts the power to a whole cluster, both with persistent logs and with logs that never reach the
//! disk.

use crate::STEP_TIMEOUT;
use crate::cluster::Cluster;
use anyhow::{Result, ensure};
use quorate::options::{Durability, StorageBackend};
use quorate::status::Problem;
use quorate_soft_roce::Lab;
use quorate_support::server::client::{Client, Reply};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Acknowledged writes before the power failure.
const WRITES_BEFORE_FAILURE: u32 = 200;

/// All hosts lose power while a client writes. All acknowledged writes are in persistent memory,
/// and every replica can still vote.
pub(crate) fn cut_on_dax(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "tcp", "dax", cut_all)
}

/// The same with records shipped by RDMA.
pub(crate) fn cut_on_dax_over_rdma(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.shell("rm -rf /quorate/pmem/*-dax-*", STEP_TIMEOUT)?;
    }
    Cluster::with(lab, "rdma", "dax", |cluster| {
        cluster.wait_for_transports((6, 0));
        cut_all(cluster)
    })
}

fn cut_all(cluster: &mut Cluster<'_>) -> Result<()> {
    let lab = cluster.lab;
    let acknowledged = AtomicU32::new(0);
    let cut = AtomicBool::new(false);

    let address = cluster.address(cluster.leader());
    std::thread::scope(|scope| {
        scope.spawn(|| write_until_failure(&address, &acknowledged, &cut));
        let begin = Instant::now();
        while acknowledged.load(Ordering::Acquire) < WRITES_BEFORE_FAILURE
            && begin.elapsed() < STEP_TIMEOUT
        {
            std::thread::park_timeout(Duration::from_millis(5));
        }
        for host in lab.hosts() {
            cluster.kill(host.number());
        }
        cut.store(true, Ordering::Release);
    });

    let count = acknowledged.load(Ordering::Acquire);
    ensure!(count >= WRITES_BEFORE_FAILURE, "invalid run: only {count} writes were acknowledged");

    lab.restart_all()?;
    for host in lab.hosts() {
        cluster.start_replica(host.number())?;
    }

    let mut client = Client::new(&cluster.address(cluster.leader()));
    for number in 0..count {
        let value = client.insist(&format!("GET key-{number}"));
        assert_eq!(value, Reply::text(&number.to_string()), "an acknowledged write is lost");
    }

    cluster.converged();
    for host in lab.hosts() {
        let report = cluster.wait("a healthy voter", || {
            let report = cluster.report(host.number())?;
            (report.votes && report.problem.is_none()).then_some(report)
        });
        assert_eq!(report.durability, Durability::PowerFailure);
        assert_eq!(report.storage_backend, StorageBackend::Dax);
    }
    println!("power failure of all hosts: {count} acknowledged writes kept, all replicas vote");
    Ok(())
}

/// A host reboots under a replica whose log did not reach the disk. The replica must not vote.
pub(crate) fn cut_on_emulated(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "tcp", "emulated", cut_one)
}

fn cut_one(cluster: &mut Cluster<'_>) -> Result<()> {
    let mut client = Client::new(&cluster.address(cluster.leader()));
    for number in 0..50 {
        client.insist(&format!("SET key-{number} {number}"));
    }

    let follower = cluster.follower();
    // The log directory must reach the disk. The file system would write it back within 30 s
    // anyway.
    cluster.lab.host(follower).shell("sync", STEP_TIMEOUT)?;
    cluster.kill(follower);
    cluster.revive(follower)?;

    let report = cluster.wait("a replica that has detected the lost log", || {
        cluster
            .report(follower)
            .filter(|report| matches!(report.problem, Some(Problem::LogLostByReboot)))
    });
    ensure!(!report.votes, "{report:?}");
    println!("replica {follower} reports: {}", report.unhealthy_reason());
    client.insist("SET after yes");
    cluster.converged();
    Ok(())
}

/// Writes sequentially until the power failure. Each write is retried until it is acknowledged.
fn write_until_failure(address: &str, acknowledged: &AtomicU32, cut: &AtomicBool) {
    let mut client = Client::new(address);
    while !cut.load(Ordering::Acquire) {
        let number = acknowledged.load(Ordering::Acquire);
        if client.words(&format!("SET key-{number} {number}")).is_ok() {
            acknowledged.store(number + 1, Ordering::Release);
        }
    }
}
