//! Tests hosts with two RDMA devices, going by the switches' counters.

use crate::cluster::{Cluster, TRAFFIC_CLASS};
use crate::messages::{LOAD_BYTES, traffic, write_at};
use crate::{REPLICAS, STEP_TIMEOUT};
use anyhow::{Result, ensure};
use parking_lot::Mutex;
use quorate_soft_roce::{Lab, Switch, Traffic};
use quorate_support::server::client::{Client, Reply};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

/// The writer's values are large enough to stand out among the bytes of connection setup.
const VALUE_BYTES: usize = 10_000;

/// The times at which writes were acknowledged. Write number N has the key `ledger-N`.
type Ledger = Mutex<Vec<Instant>>;

fn keep_writing(addresses: &[String], ledger: &Ledger, is_done: &AtomicBool) {
    let value = "x".repeat(VALUE_BYTES);
    for address in addresses.iter().cycle().take_while(|_| !is_done.load(Relaxed)) {
        let mut client = Client::new(address);
        let mut write = || client.words(&format!("SET ledger-{} {value}", { ledger.lock().len() }));
        while !is_done.load(Relaxed) && write().is_ok() {
            ledger.lock().push(Instant::now());
        }
    }
}

fn cut(network: &Switch) {
    (1..=REPLICAS).for_each(|host| network.isolate(host, Traffic::Rdma));
}

/// Waits until both channels of all links use `transport`, and one of `devices` if that is RDMA.
fn wait_for(cluster: &Cluster<'_>, transport: &str, devices: &[&str]) {
    cluster.wait(&format!("links over {transport} {devices:?}"), || {
        let reports = (1..=REPLICAS).filter_map(|number| cluster.report(number));
        let links = reports.flat_map(|report| report.peers).map(|peer| peer.link);
        let ready = links.filter(|link| {
            [link.transport, link.control_transport] == [transport; 2]
                && link.data_up
                && link.control_up
                && (transport == "tcp" || devices.contains(&link.device.as_str()))
        });
        (ready.count() == 6).then_some(())
    });
}

/// Runs `change`, waits for further writes, and prints the longest pause between two of them.
fn timed(cluster: &Cluster<'_>, ledger: &Ledger, what: &str, change: impl FnOnce()) {
    let after =
        |count: usize| cluster.wait("writes", || (ledger.lock().len() > count).then_some(()));
    after(0);
    let (first, start) = (ledger.lock().len() - 1, Instant::now());
    change();
    let (took, count) = (start.elapsed(), ledger.lock().len());
    after(count + 20);
    let pause = ledger.lock()[first..].windows(2).map(|pair| pair[1] - pair[0]).max();
    println!(
        "{what}: links settled in {took:.1?}, longest pause {:.1?}",
        pause.unwrap_or_default()
    );
}

pub(crate) fn failover(lab: &Lab) -> Result<()> {
    let [first, second] = lab.networks() else { unreachable!("the lab has two networks") };
    Cluster::with(lab, "rdma", "file", |cluster| {
        let (cluster, ledger, is_done) = (&*cluster, Ledger::default(), AtomicBool::new(false));
        let fallbacks = || -> u64 {
            let reports = (1..=REPLICAS).filter_map(|number| cluster.report(number));
            reports.flat_map(|report| report.peers).map(|peer| peer.link.fallbacks).sum()
        };
        let faults = || {
            wait_for(cluster, "rdma", &["rxe0"]);
            let before = fallbacks();
            let (_, tcp) = traffic(lab, || {
                timed(cluster, &ledger, "first network cut", || {
                    cut(first);
                    wait_for(cluster, "rdma", &["rxe1"]);
                });
                Ok(())
            })?;
            println!("{tcp} bytes of TCP frames meanwhile, {} fallbacks", fallbacks() - before);
            ensure!(fallbacks() == before, "a link has used TCP");

            timed(cluster, &ledger, "both cut", || {
                cut(second);
                wait_for(cluster, "tcp", &[]);
            });
            timed(cluster, &ledger, "both restored", || {
                lab.networks().iter().for_each(Switch::heal);
                wait_for(cluster, "rdma", &["rxe0", "rxe1"]);
            });
            anyhow::Ok(())
        };
        let addresses = cluster.addresses();
        std::thread::scope(|scope| {
            scope.spawn(|| keep_writing(&addresses, &ledger, &is_done));
            let _stops = Stop(&is_done);
            faults()
        })?;

        let count = ledger.lock().len();
        let mut client = Client::new(&cluster.address(cluster.leader()));
        let keys = (0..count).map(|number| format!(" ledger-{number}")).collect::<String>();
        assert_eq!(client.insist(&format!("EXISTS{keys}")), Reply::Integer(count as i64));
        cluster.converged();

        let metrics =
            lab.host(1).shell("busybox wget -qO- 127.0.0.1:9101/metrics", STEP_TIMEOUT)?;
        let retries = r#"total{device="rxe1",port="1",counter="completer_retry_err"} "#;
        ensure!(metrics.contains(retries), "{metrics}");
        Ok(())
    })
}

/// Stops the writer even if the test panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Records, forwarded commands and their acknowledgments all carry the configured class.
pub(crate) fn traffic_class(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        wait_for(cluster, "rdma", &["rxe0", "rxe1"]);
        let follower = cluster.follower();
        lab.networks().iter().for_each(|network| drop(network.take_traffic_classes()));
        let (rdma, _) = traffic(lab, || write_at(cluster, follower))?;
        ensure!(rdma >= 3 * LOAD_BYTES, "only {rdma} bytes over RDMA");
        for network in lab.networks() {
            let classes = network.take_traffic_classes();
            ensure!(classes.iter().all(|class| *class == TRAFFIC_CLASS), "{classes:?}");
        }
        Ok(())
    })
}
