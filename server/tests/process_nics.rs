//! Tests replicas on simulated RDMA NICs. The unmodified binary loads a fake `libibverbs.so.1` that
//! reproduces the limits, behaviors and faults of real NICs.

use crate::process::client::{Client, Reply};
use crate::process::history::Clients;
use crate::process::{Cluster, PATIENCE, QUORATE, relay, wait};
use crate::process_linearizability::judge;
use quorate_linearizability::History;
use quorate_nics::{Nic, Nics};
use quorate_server::config::{Config, TransportKind};
use quorate_support::server::Process;
use std::process::Command;
use std::time::{Duration, Instant};

/// The longest service interruption that we accept, no matter what a NIC does.
const GAP_MAX: Duration = Duration::from_secs(2);
/// Duration of each fault.
const FAULT_TIME: Duration = Duration::from_millis(400);
/// We kill the leader after every this many faults.
const KILL_EVERY: usize = 5;
const CLIENTS: usize = 6;
/// Average pause between two operations of a client.
const PACE: Duration = Duration::from_millis(5);

/// Three stopped replicas whose NICs have the profile `name`.
fn prepare(name: &str) -> (Cluster, Nics) {
    prepare_with(name, "file", |_| {})
}

/// Like [`prepare`], but with a different storage backend and additional settings.
pub(crate) fn prepare_with(
    name: &str,
    storage_backend: &str,
    adjust: impl Fn(&mut Config),
) -> (Cluster, Nics) {
    let mut cluster = Cluster::prepare(&format!("nics-{name}"), storage_backend, |config| {
        config.replica.transport = TransportKind::Rdma;
        adjust(config);
    });
    let nics = Nics::new(cluster.root.path()).expect("the simulated library");
    for replica in &mut cluster.replicas {
        let host = usize::from(replica.config.replica.node);
        replica.environment = nics.environment(host, name, [127, 0, 0, 1].into());
    }
    (cluster, nics)
}

fn start(name: &str) -> (Cluster, Nics) {
    let (mut cluster, nics) = prepare(name);
    cluster.start_all();
    cluster.leader();
    (cluster, nics)
}

/// Also starts a relay with the same kind of NIC. Its addresses reach the replicas over RDMA.
fn start_with_rdma_clients(name: &str) -> (Cluster, Nics, Process, Vec<String>) {
    let (mut cluster, nics) = prepare(name);
    let targets = cluster.addresses();
    for (replica, address) in cluster.replicas.iter_mut().zip(&targets) {
        replica.config.replica.trusted_network = true;
        replica.config.client.listen_rdma = Some(address.parse().unwrap());
    }
    cluster.start_all();
    cluster.leader();

    let environment = nics.environment(0, name, [127, 0, 0, 1].into());
    let (relay, addresses) = relay::start(cluster.root.path(), environment, &targets);
    (cluster, nics, relay, addresses)
}

#[test]
#[ignore = "slow"]
fn clients_over_rdma_are_served_again_after_a_reset_of_the_nic() {
    let (_cluster, nics, _relay, addresses) = start_with_rdma_clients("mlx5-roce");
    let mut client = Client::new(&addresses[0]).timeout(PATIENCE);
    let long = "v".repeat(300_000);
    assert!(client.insist(&format!("SET long {long}")).is_ok());

    nics.nic(1).remove();
    nics.nic(1).bring_back();
    assert_eq!(Client::new(&addresses[0]).insist("GET long"), Reply::text(&long));
}

#[test]
#[ignore = "slow"]
fn a_late_packet_does_not_corrupt_a_value_that_contains_checksums() {
    // A polling follower reads the ring while the packet is missing.
    let (mut cluster, nics) = prepare_with("mlx5-infiniband", "file", |config| {
        config.unstable.spin = Some(Duration::from_millis(5))
    });
    cluster.start_all();
    cluster.wait_for_transport("rdma");
    let leader = cluster.leader();
    nics.nic(leader.into()).reorder_packets(Duration::from_millis(2));

    let value = |version| quorate_linearizability::values::table(version, 32 << 10, 0);
    let mut client = Client::new(&cluster.address(leader)).timeout(PATIENCE);
    for version in 1..=40 {
        assert!(
            client.call(&[b"SET", format!("key-{version}").as_bytes(), &value(version)]).is_ok()
        );
    }
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        for version in 1..=40 {
            let found = client.insist(&format!("GET key-{version}"));
            assert!(found == Reply::Bulk(Some(value(version))), "key {version} at replica {node}");
        }
    }
}

/// What `quorate doctor` reports on a machine with this NIC.
fn doctor(cluster: &Cluster) -> String {
    let environment = cluster.replicas[0].environment.iter().cloned();
    let output = Command::new(QUORATE).args(["doctor", "--quick"]).envs(environment).output();
    String::from_utf8(output.expect("it runs").stdout).expect("UTF-8")
}

fn serves_over(name: &str, transport: &str) {
    let (cluster, _nics) = start(name);
    cluster.wait_for_transport(transport);
    let mut client = Client::new(&cluster.address(1));
    for number in 0..50 {
        assert!(client.insist(&format!("SET key-{number} value")).is_ok());
    }
    let long = vec![b'v'; 300_000];
    assert!(client.call(&[b"SET", b"long", &long]).is_ok());
    cluster.converged();
    cluster.wait_for_transport(transport);
    let found = doctor(&cluster);
    println!("{found}");
    assert_eq!(found.contains("rdma on"), transport == "rdma", "{found}");
}

#[test]
#[ignore = "slow"]
fn mlx5_on_infiniband_replicates_by_rdma() {
    serves_over("mlx5-infiniband", "rdma");
}

#[test]
fn mlx5_on_ethernet_replicates_by_rdma() {
    serves_over("mlx5-roce", "rdma");
}

#[test]
#[ignore = "slow"]
fn rxe_replicates_by_rdma() {
    serves_over("rxe", "rdma");
}

#[test]
#[ignore = "slow"]
fn irdma_replicates_by_rdma() {
    serves_over("irdma", "rdma");
}

#[test]
#[ignore = "slow"]
fn bnxt_re_replicates_by_rdma() {
    serves_over("bnxt_re", "rdma");
}

#[test]
#[ignore = "slow"]
fn qedr_replicates_by_rdma() {
    serves_over("qedr", "rdma");
}

#[test]
#[ignore = "slow"]
fn mana_replicates_by_rdma_without_inline_data() {
    serves_over("mana", "rdma");
}

#[test]
#[ignore = "slow"]
fn efa_without_reliable_connections_uses_tcp() {
    serves_over("efa", "tcp");
}

#[test]
#[ignore = "slow"]
fn siw_replicates_by_rdma() {
    serves_over("siw", "rdma");
}

#[test]
fn erdma_also_runs_the_control_channel_over_rdma() {
    let (cluster, _nics) = start("erdma");
    cluster.wait("messages over RDMA", || {
        let peers = cluster.report(1)?.peers;
        peers.iter().all(|peer| peer.link.control_transport == "rdma").then_some(())
    });
    for node in 1..=3 {
        assert!(Client::new(&cluster.address(node)).insist("SET key value").is_ok());
    }
}

#[test]
#[ignore = "slow"]
fn doctor_fails_if_rdma_is_requested_and_would_fall_back() {
    for (name, code) in [("mana", 0), ("efa", 1)] {
        let (cluster, _nics) = prepare(name);
        for (request, code) in [("--transport=rdma", code), ("--device=mistyped", 1)] {
            let mut doctor = Command::new(QUORATE);
            doctor.args(["doctor", "--quick", request]);
            let output = doctor.envs(cluster.replicas[0].environment.clone()).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{output:?}");
        }
    }
}

/// A fault that only hardware has.
struct Fault {
    name: String,
    begin: Box<dyn Fn(&Nic)>,
    end: fn(&Nic),
    /// Whether the NIC has had a chance to trigger the fault.
    has_occurred: fn(&Nic) -> bool,
}

impl Fault {
    fn new(name: &str, begin: impl Fn(&Nic) + 'static, end: fn(&Nic)) -> Self {
        Self { name: name.to_owned(), begin: Box::new(begin), end, has_occurred: |_| true }
    }
}

/// Every error status that a request can complete with: `ibv_wc_status`.
const STATUSES: std::ops::RangeInclusive<u32> = 1..=23;

/// Writes a value that is too long for a single NIC request, and deletes it.
///
/// A write that wakes its peer is never late, and the last write of a chain wakes the peer whenever
/// it is asleep. On a busy machine followers are always asleep, so with only short values the NIC
/// might never get a chance to delay a write. This value needs a chain of several requests.
fn write_long_value(address: &str) {
    let mut client = Client::new(address).timeout(PATIENCE);
    assert!(client.insist(&format!("SET long {}", "v".repeat(5 << 20))).is_ok());
    client.insist("DEL long");
}

/// `address` can be any replica's address.
fn faults(address: String) -> Vec<Fault> {
    let forever = |status| {
        let name = format!("all requests fail with status {status}");
        Fault::new(
            &name,
            move |nic| nic.fail_requests(status, u32::MAX),
            |nic| {
                nic.fail_requests(0, 0);
            },
        )
    };
    let once = |status| {
        let name = format!("a request fails with status {status}");
        Fault::new(&name, move |nic| nic.fail_requests(status, 1), |_| {})
    };
    let mut all = vec![
        Fault::new("device reset", Nic::remove, Nic::bring_back),
        Fault::new("port down", |nic| nic.set_port(1, false), |nic| nic.set_port(1, true)),
        Fault::new(
            "the peers' addresses are not resolved",
            |nic| {
                nic.lose_addresses(Duration::from_secs(1));
                nic.fail_requests(12, 1);
            },
            |nic| nic.lose_addresses(Duration::ZERO),
        ),
        Fault::new(
            "packets out of order",
            |nic| nic.reorder_packets(Duration::from_micros(300)),
            |nic| nic.reorder_packets(Duration::ZERO),
        ),
        Fault {
            // This NIC's replica may have lost the leadership, and followers post no long writes.
            has_occurred: |nic| nic.late_writes() > 0,
            ..Fault::new(
                "writes visible late",
                move |nic| {
                    nic.delay_writes(Duration::from_millis(2));
                    write_long_value(&address);
                },
                |nic| nic.delay_writes(Duration::ZERO),
            )
        },
    ];
    all.extend(STATUSES.map(once));
    // One status for each source of failure: the local device, the peer's device and the network.
    all.extend([4, 10, 12].map(forever));
    all
}

/// The longest time without an answer while a fault lasts.
fn longest_gap(clients: &Clients, nic: &Nic, fault: &Fault) -> Duration {
    // After a fault RDMA comes back with a delay.
    let posted = nic.requests();
    wait(&format!("RDMA before: {}", fault.name), PATIENCE, || {
        (nic.requests() > posted + 20).then_some(())
    });
    (fault.begin)(nic);
    let begin = Instant::now();
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    let mut count = clients.answered();
    while begin.elapsed() < FAULT_TIME || clients.answered() == count {
        let now = clients.answered();
        if now != count {
            longest = longest.max(last.elapsed());
            (last, count) = (Instant::now(), now);
        }
        assert!(last.elapsed() < PATIENCE, "{}: no answer since then", fault.name);
        std::thread::sleep(Duration::from_millis(1));
    }
    (fault.end)(nic);
    longest.max(last.elapsed())
}

/// Injects each fault into the leader's NIC, and kills leaders in between.
fn survives_all_faults(name: &str) {
    let (mut cluster, nics, _relay, over_rdma) = start_with_rdma_clients(name);
    cluster.wait_for_transport("rdma");
    let clients =
        Clients::start(&[cluster.addresses(), over_rdma.clone()].concat(), CLIENTS, PACE, 7);
    let mut longest = Duration::ZERO;
    for (index, fault) in faults(cluster.address(1)).iter().enumerate() {
        let gap = wait(&fault.name, PATIENCE, || {
            // The leader may change at any time, after an earlier fault.
            let nic = nics.nic(usize::from(cluster.leader()));
            let mut gap = longest_gap(&clients, nic, fault);
            if gap > GAP_MAX {
                // On a busy machine every process can stop for some time.
                gap = longest_gap(&clients, nic, fault);
            }
            (gap > GAP_MAX || (fault.has_occurred)(nic)).then_some(gap)
        });
        println!("{}: {gap:?}", fault.name);
        assert!(gap <= GAP_MAX, "{}: no answer for {gap:?}", fault.name);
        assert!((1..=3).all(|node| cluster.ended(node).is_none()), "{}: it ended", fault.name);
        longest = longest.max(gap);
        if index % KILL_EVERY == 0 {
            let leader = cluster.leader();
            cluster.kill(leader);
            clients.advance(20);
            cluster.restart(leader);
        }
    }
    cluster.wait_for_transport("rdma");
    judge(&History::merge(clients.stop()), cluster.root.path());
    for address in &over_rdma {
        assert!(Client::new(address).insist("SET over rdma").is_ok());
    }
    cluster.converged();
    println!("{name}: longest gap {longest:?}");
}

#[test]
#[ignore = "very slow"]
fn long_service_continues_during_every_fault_of_mlx5() {
    survives_all_faults("mlx5-roce");
}

#[test]
#[ignore = "five minutes: `.ci/run nics`"]
fn service_continues_during_every_fault_of_all_nics() {
    for name in ["mlx5-infiniband", "irdma", "bnxt_re", "qedr", "mana", "rxe"] {
        survives_all_faults(name);
    }
}

#[test]
fn active_port_is_used_where_no_port_has_the_address() {
    // With InfiniBand, IP addresses are not among the GIDs.
    let (mut cluster, nics) = prepare("mlx5-infiniband");
    for host in 1..=3 {
        nics.nic(host).add_port();
        nics.nic(host).set_port(1, false);
    }
    cluster.start_all();
    cluster.wait_for_transport("rdma");
}
