//! Tests the public API with three replicas over TCP and file logs, and the errors at startup.

use quorate::options::{Durability, StorageBackend};
use quorate::status::RoleName;
use quorate::{BytesMut, Consistency, Context, Replica, StartError, StateMachine};
use quorate_rig::{loopback_addresses, machines::Nothing, until};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Default)]
struct Sum(i64);

impl StateMachine for Sum {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0 += std::str::from_utf8(command).unwrap().parse::<i64>().unwrap();
        reply.extend_from_slice(self.0.to_string().as_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.0.to_string().as_bytes());
    }

    quorate_rig::no_checkpoints!();
}

fn start(node: u16, addresses: &[String], directory: &Path) -> Replica {
    Replica::builder(node)
        .members(addresses)
        .directory(directory.join(node.to_string()))
        .segment_bytes(16 << 20)
        .min_durability(Durability::PowerFailure)
        .start(Sum::default())
        .inspect(crate::init)
        .unwrap()
}

fn disk() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[test]
fn data_survives_a_stop_of_the_leader_and_a_restart_of_all_replicas() {
    let directory = disk();
    let addresses = loopback_addresses(3);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| start(node, &addresses, directory.path())).collect();
    for replica in replicas.iter().cycle().take(9) {
        replica.handle().propose(b"1").wait().unwrap();
    }

    let deadline = Instant::now() + Duration::from_secs(10);
    let leader = loop {
        let leads = |replica: &Replica| replica.status().role == RoleName::Leader;
        if let Some(leader) = replicas.iter().position(leads) {
            break leader;
        }
        assert!(Instant::now() < deadline, "no leader");
        std::thread::yield_now();
    };
    replicas.remove(leader).stop();
    assert_eq!(replicas[0].handle().propose(b"1").wait().unwrap(), "10");
    for replica in replicas {
        replica.stop();
    }

    let replicas: Vec<_> = (1..=3).map(|node| start(node, &addresses, directory.path())).collect();
    for replica in &replicas {
        let read = replica.handle().query(b"", Consistency::Linearizable).wait().unwrap();
        assert_eq!(read, "10", "replica {}", replica.status().node);
    }
    assert_eq!(replicas[0].status().durability, Durability::PowerFailure);
}

#[test]
fn cluster_of_one_replica_works() {
    let directory = disk();
    let addresses = loopback_addresses(1);
    let replica = start(1, &addresses, directory.path());
    assert_eq!(replica.handle().propose(b"5").wait().unwrap(), "5");
    assert_eq!(replica.handle().query(b"", Consistency::default()).wait().unwrap(), "5");
    assert!(replica.metrics().contains("\nquorate_commands_applied_total "));
}

#[test]
fn medium_with_less_than_the_required_durability_is_rejected() {
    let builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    let error = builder.min_durability(Durability::ProcessCrash).start(Sum::default()).unwrap_err();
    assert!(matches!(error, StartError::Durability { .. }), "{error}");
    assert!(error.to_string().contains("is not durable enough"), "{error}");
}

#[test]
fn port_in_use_and_missing_member_are_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let builder = Replica::builder(1).members([&address]).storage_backend(StorageBackend::Memory);
    let error = builder.start(Sum::default()).unwrap_err().to_string();
    assert!(error.contains(&address), "{error}");

    let builder =
        Replica::builder(7).members(loopback_addresses(3)).storage_backend(StorageBackend::Memory);
    let error = builder.start(Sum::default()).unwrap_err().to_string();
    assert!(error.contains("replica 7 is not in the member list"), "{error}");
}

#[test]
fn failed_init_gives_the_link_error() {
    let builder = Replica::builder(2).members(loopback_addresses(2));
    let replica = builder.storage_backend(StorageBackend::Memory).start(Nothing).unwrap();
    until("the error of a connection attempt", || {
        let init = replica.handle().init_with(Duration::ZERO, Duration::from_millis(50));
        init.wait().unwrap_err().to_string().contains("link to replica 1: cannot connect")
    });
}

struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

/// The buffers come from the TCP transport's pool, which reuses them.
#[test]
fn propose_with_starts_from_zeros() {
    let directory = disk();
    let builder = Replica::builder(1).members(loopback_addresses(1)).directory(directory.path());
    let builder = builder.adjust(|options| options.unstable.cache_bytes_max = 0);
    let replica = builder.start(Echo).inspect(crate::init).unwrap();
    let handle = replica.handle();
    for length in [8 << 10, 100 << 10] {
        for _ in 0..40 {
            handle.propose(&vec![7; length]).wait().unwrap();
            let command = handle.propose_with(length, |_| {}).wait().unwrap();
            assert!(command == vec![0; length], "a command of {length} bytes has another's bytes");
        }
    }
}

#[test]
fn tls_with_rdma_needs_a_trusted_fabric() {
    let builder = || {
        let tls = quorate::tls::Tls::new(|| panic!("no connection uses it"));
        Replica::builder(1).members(loopback_addresses(1)).tls(tls)
    };
    let is_refused = |builder: quorate::Builder| matches!(builder.build_transport(), Err(StartError::Options(it)) if it.option == "trusted_fabric");
    assert!(is_refused(builder().rdma()));
    assert!(is_refused(builder().rdma().trusted_network()));
    assert!(!is_refused(builder().rdma().trusted_fabric()));
    assert!(!is_refused(builder().shared_memory(disk().path().join("shm"))));
}
