//! Tests linearizability under faults. Clients record a history while hosts and the network fail,
//! and a checker then verifies it.

use crate::cluster::Cluster;
use crate::{REPLICAS, client_port};
use anyhow::{Result, bail, ensure};
use quorate_linearizability::{History, Kv, KvInput, KvOutput, Limits, check};
use quorate_soft_roce::{Fault, Host, Lab, Program, Traffic};
use quorate_support::server::client::{Client, Reply};
use quorate_support::server::history::Clients;
use std::time::{Duration, Instant};

const CLIENTS: usize = 10;
/// Mean time between two operations of a client.
const PACE: Duration = Duration::from_millis(10);
/// Number of fault kinds.
const KINDS: u32 = 7;

pub(crate) fn over_tcp(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "tcp", "file", |cluster| linearizable(cluster, operations(3_000)))
}

pub(crate) fn over_rdma(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        linearizable(cluster, operations(6_000))?;
        cluster.wait_for_transports((6, 0));
        Ok(())
    })
}

/// Every client reaches its replica over RDMA, through a relay on another host.
pub(crate) fn clients_over_rdma(lab: &Lab) -> Result<()> {
    const KILLS: u32 = 5;
    Cluster::with(lab, "rdma", "file", |cluster| {
        let mut relays = Vec::new();
        let mut addresses = Vec::new();
        for replica in 1..=REPLICAS {
            let host = lab.host(replica % REPLICAS + 1);
            let port = client_port(replica);
            let target = format!("{}:{port}", lab.host(replica).address());
            let relay = Program::new(crate::built("examples/relay")?.display().to_string());
            relays.push(host.spawn(&relay.args([format!("0.0.0.0:{port}"), target]))?);
            addresses.push(host.forwarded(port).to_string());
        }

        let clients = Clients::start(&addresses, CLIENTS, PACE, 13);
        for _ in 0..KILLS {
            clients.advance(300);
            let leader = cluster.leader();
            cluster.kill_replica(leader);
            clients.advance(300);
            cluster.start_replica(leader)?;
            cluster.wait_for_transports((6, 0));
        }
        let history = History::merge(clients.stop());
        cluster.converged();
        check_history(&history)
    })
}

/// The long test, on three hosts. [`crate::passive::linearizable`] is the short one, on one host.
pub(crate) fn over_passive(lab: &Lab) -> Result<()> {
    Cluster::in_memory(lab, "passive", |cluster| {
        cluster.wait_for_transports((6, 0));
        crate::passive::wait_for_votes_by_completion(cluster);
        linearizable(cluster, operations(10_000))?;
        cluster.wait_for_transports((6, 0));
        crate::passive::wait_for_votes_by_completion(cluster);
        Ok(())
    })
}

/// Length of a history in operations. The variable `QUORATE_OPERATIONS` overrides it.
pub(crate) fn operations(default: u64) -> u64 {
    std::env::var("QUORATE_OPERATIONS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Runs clients under faults, and checks their history.
fn linearizable(cluster: &mut Cluster<'_>, operations: u64) -> Result<()> {
    let mut before = Client::new(&cluster.address(cluster.leader()));
    for number in 0..50 {
        ensure!(before.insist(&format!("SET before-{number} {number}")).is_ok(), "write failed");
    }

    let clients = Clients::start(&cluster.addresses(), CLIENTS, PACE, 11);
    let faults = inject_faults(cluster, &clients, operations);
    let history = History::merge(clients.stop());
    let faults = faults?;

    let all = faults.leaders_killed > 0 && faults.lossy > 0 && faults.interfaces_down > 0;
    ensure!(all, "invalid run: {faults:?}");

    cluster.converged();

    let mut after = Client::new(&cluster.address(cluster.leader()));
    for number in 0..50 {
        let value = after.insist(&format!("GET before-{number}"));
        assert_eq!(value, Reply::text(&number.to_string()), "an acknowledged write is lost");
    }
    check_history(&history)
}

/// Checks a history. One that is not linearizable is saved to a file.
pub(crate) fn check_history(history: &History<KvInput, KvOutput>) -> Result<()> {
    let verdict = check(&Kv, history, &Limits::default());
    if !verdict.is_linearizable() {
        let file = std::env::temp_dir().join(format!("quorate-history-{}", std::process::id()));
        std::fs::write(&file, history.to_text())?;
        bail!("{verdict}\nhistory saved to {}", file.display());
    }
    println!("{verdict}");
    Ok(())
}

/// Numbers of injected faults.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    leaders_killed: u32,
    leaders_cut: u32,
    leaders_without_input: u32,
    hosts_paused: u32,
    lossy: u32,
    interfaces_down: u32,
    /// Failed queue pairs. Only over RDMA.
    pairs_failed: u32,
}

/// Injects one fault after the other, until the clients have `operations` answers and every kind
/// was injected.
fn inject_faults(cluster: &mut Cluster<'_>, clients: &Clients, operations: u64) -> Result<Faults> {
    let lab = cluster.lab;
    let mut faults = Faults::default();
    let begin = Instant::now();
    for round in 0.. {
        let leader = cluster.leader();
        match round % KINDS {
            0 => {
                cluster.kill(leader);
                // The other two replicas continue meanwhile.
                clients.advance(200);
                cluster.revive(leader)?;
                if cluster.storage_backend == "memory" {
                    cluster.readmit(leader)?;
                }
                faults.leaders_killed += 1;
            }
            1 => {
                lab.network().isolate(leader, Traffic::All);
                clients.advance(200);
                faults.leaders_cut += 1;
            }
            2 => {
                // Asymmetric partition: the leader can send but not receive.
                for other in lab.hosts().iter().map(Host::number).filter(|other| *other != leader) {
                    let cut = Fault { cut: true, ..Fault::default() };
                    lab.network().set(other, leader, Traffic::All, cut);
                }
                clients.advance(200);
                faults.leaders_without_input += 1;
            }
            3 => {
                lab.host(leader).pause()?;
                clients.advance(100);
                lab.host(leader).resume()?;
                faults.hosts_paused += 1;
            }
            4 => {
                // Like a pulled cable. Clients use another interface.
                lab.host(leader).interface(false)?;
                clients.advance(200);
                lab.host(leader).interface(true)?;
                if cluster.transport == "rdma" {
                    clients.advance(200);
                    renew_device(cluster, leader)?;
                } else {
                    // Recreate the device, because the next test uses the same machines. On Linux
                    // 6.12, the connection manager's queue pair can be stuck in the error state
                    // after this fault, even though it was unused.
                    lab.host(leader).device(false)?;
                    lab.host(leader).device(true)?;
                }
                faults.interfaces_down += 1;
            }
            5 if cluster.transport == "rdma" => {
                faults.pairs_failed += fail_pairs(cluster, clients, leader);
            }
            _ => {
                let fault = Fault {
                    loss: 0.02,
                    duplicate: 0.02,
                    delay: Duration::from_millis(1),
                    jitter: Duration::from_millis(5),
                    ..Fault::default()
                };
                for (one, other) in [(1, 2), (1, 3), (2, 3)] {
                    lab.network().set_both(one, other, Traffic::All, fault);
                }
                clients.advance(500);
                faults.lossy += 1;
            }
        }

        lab.network().heal();
        clients.advance(500);
        if round + 1 >= KINDS && clients.answered() >= operations {
            break;
        }
    }
    println!(
        "{} operations answered in {:.0} s; {faults:?}",
        clients.answered(),
        begin.elapsed().as_secs_f64()
    );
    Ok(faults)
}

/// Applies the workaround from `docs/operating/troubleshooting.md`. On Linux 6.1, if a connection
/// is closed while the interface is down, Soft-RoCE stops receiving connection manager packets.
/// `ib_write_bw -R` has the same problem.
fn renew_device(cluster: &mut Cluster<'_>, number: u16) -> Result<()> {
    cluster.kill_replica(number);
    cluster.host(number).device(false)?;
    cluster.host(number).device(true)?;
    cluster.start_replica(number)?;
    cluster.wait("the restarted replica", || cluster.report(number));
    if cluster.storage_backend == "memory" {
        cluster.readmit(number)?;
    }
    cluster.wait_for_transports((6, 0));
    Ok(())
}

/// Makes the leader's queue pairs fail on their next acknowledgement. Returns how many failed,
/// which can be fewer than expected because a channel on TCP has no queue pair.
fn fail_pairs(cluster: &Cluster<'_>, clients: &Clients, leader: u16) -> u32 {
    let network = cluster.lab.network();
    let others = || (1..=REPLICAS).filter(move |other| *other != leader);
    let failed = || others().map(|other| network.count(other, leader).naks).sum::<u64>();
    let before = failed();

    for other in others() {
        network.fail_pair(other, leader);
    }
    clients.advance(200);
    (failed() - before) as u32
}
