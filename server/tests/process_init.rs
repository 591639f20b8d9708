//! Tests `quorate init`, and `quorate cluster`, which initializes itself.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, Directory, PATIENCE, Process, QUORATE, quorate, wait};
use crate::process_operations::free_base_port;
use quorate::status::{Problem, Status};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn init(address: &str, timeout: &str) -> (Option<i32>, String) {
    let output = quorate(&["init", "--addr", address, "--timeout", timeout]);
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

/// Whether the replica is connected to all of its members, and has no cluster.
fn waits(status: &Status) -> bool {
    status.problem == Some(Problem::NoCluster { missing: Vec::new() })
}

// Rules N1, N2.
#[test]
fn replicas_wait_for_init_which_can_be_repeated() {
    let mut cluster = Cluster::prepare("init", "memory", |config| {
        config.client.request_timeout = Some(Duration::from_millis(100));
    });
    cluster.spawn_all();
    cluster.wait("all members", || cluster.report(1).filter(waits));
    let error = format!("{:?}", Client::new(&cluster.address(1)).words("SET key value"));
    assert!(error.contains("CLUSTERDOWN") && error.contains("`quorate init`"), "{error}");
    assert!(cluster.replica(1).logged().contains("`quorate init`"));

    let (code, printed) = init(&cluster.address(3), "60");
    assert_eq!((code, printed.contains("created cluster")), (Some(0), true), "{printed}");
    assert!(cluster.report(3).is_some_and(|status| status.leader.is_some()), "it awaits a leader");
    assert!(Client::new(&cluster.address(1)).insist("SET key value").is_ok());
    let (code, printed) = init(&cluster.address(1), "60");
    assert_eq!((code, printed.contains("exists")), (Some(0), true), "{printed}");

    cluster.kill_all();
    cluster.spawn_all();
    cluster.wait("all members, and no new cluster", || cluster.report(1).filter(waits));
}

#[test]
fn init_names_the_members_that_it_lacks() {
    let mut cluster = Cluster::prepare("init-missing", "memory", |_| {});
    cluster.restart(1);
    cluster.wait("its status", || cluster.report(1));
    let (code, printed) = init(&cluster.address(1), "0");
    assert_eq!((code, printed.contains("replicas 2, 3")), (Some(2), true), "{printed}");

    // A replica with the wrong secret is running, so both commands must show the link's error.
    cluster.write_secret(&["the secret of some other cluster"]);
    cluster.restart(3);
    let addresses = cluster.addresses().join(",");
    cluster.wait("the link's error in the status", || {
        let printed = quorate(&["status", &addresses]).stdout;
        String::from_utf8_lossy(&printed).contains("secret").then_some(())
    });
    let (_, printed) = init(&addresses, "0");
    assert!(printed.contains("secret"), "{printed}");
}

#[test]
fn init_refuses_a_replica_that_lists_too_few_members() {
    let mut cluster = Cluster::prepare("init-few", "memory", |config| config.members.truncate(1));
    cluster.restart(1);
    cluster.wait("its status", || cluster.report(1));
    let (code, printed) = init(&cluster.addresses().join(","), "1");
    assert_eq!((code, printed.contains("lists 1 member")), (Some(2), true), "{printed}");
}

/// Runs `quorate cluster` in `root` until `check` has seen replica 1. Returns its output.
fn run_local(root: &Path, storage_backend: &str, port: u16, check: impl FnOnce(&str)) -> String {
    let output = root.join("output");
    let mut command = Command::new(QUORATE);
    command.args([
        "cluster",
        "--storage-backend",
        storage_backend,
        "--base-port",
        &port.to_string(),
    ]);
    command.arg("--dir").arg(root.join("cluster")).stdout(File::create(&output).unwrap());
    let mut process = Process::start(command).unwrap();
    check(&format!("127.0.0.1:{port}"));
    kill_process(Pid::from_raw(process.id() as i32).unwrap(), Signal::INT).unwrap();
    assert!(process.wait().success());
    fs::read_to_string(output).unwrap()
}

#[test]
#[ignore = "very slow"]
fn long_local_cluster_is_created_only_with_its_directory() {
    let root = Directory::new("init-local");
    let port = free_base_port();
    let run = |check: &dyn Fn(&str)| run_local(root.path(), "file", port, check);
    let wipe = |node| fs::remove_dir_all(root.path().join(format!("cluster/replica-{node}")));
    let has_key = |at: &str| assert_eq!(Client::new(at).insist("GET key"), Reply::text("value"));

    run(&|at| assert!(Client::new(at).insist("SET key value").is_ok()));
    run(&has_key);
    wipe(1).unwrap();
    run(&has_key);

    (1..=3).try_for_each(wipe).unwrap();
    run(&|at| {
        wait("the advice", PATIENCE, || {
            let printed = fs::read_to_string(root.path().join("output")).ok()?;
            printed.contains("`quorate init`").then_some(())
        });
        assert!(waits(&quorate_server::admin::status(at).unwrap()));
    });
}

#[test]
fn local_cluster_in_memory_is_new_at_each_start() {
    let root = Directory::new("init-memory");
    let port = free_base_port();
    for _ in 0..2 {
        let printed = run_local(root.path(), "memory", port, |at| {
            assert_eq!(Client::new(at).insist("GET key"), Reply::Bulk(None));
            assert!(Client::new(at).insist("SET key value").is_ok());
        });
        assert!(printed.contains("a new, empty cluster"), "{printed}");
    }
}

#[test]
fn local_cluster_keeps_its_ports_and_size_when_restarted_without_options() {
    let root = Directory::new("init-remembered");
    let (port, output) = (free_base_port(), root.path().join("output"));
    let base_port = format!("--base-port={port}");
    for options in [&["--storage-backend=memory", "--replicas=1", &base_port][..], &[]] {
        let mut command = Command::new(QUORATE);
        command.arg("cluster").args(options).arg("--dir").arg(root.path().join("cluster"));
        command.stdout(File::create(&output).unwrap());
        let mut process = Process::start(command).unwrap();
        let printed = wait("a ready cluster", PATIENCE, || {
            fs::read_to_string(&output).ok().filter(|printed| printed.contains("ready: 1/1 up"))
        });
        assert!(printed.contains(&format!("redis-cli -p {port} ")), "{printed}");
        kill_process(Pid::from_raw(process.id() as i32).unwrap(), Signal::INT).unwrap();
        assert!(process.wait().success());
    }
}

#[test]
fn nohup_keeps_a_local_cluster_running() {
    let root = Directory::new("init-nohup");
    let port = free_base_port();
    let mut command = Command::new("nohup");
    command.args([
        QUORATE,
        "cluster",
        "--storage-backend=memory",
        "--base-port",
        &port.to_string(),
    ]);
    command.arg("--dir").arg(root.path().join("cluster"));
    command.stdout(File::create(root.path().join("output")).unwrap());
    let mut process = Process::start(command).unwrap();
    Client::new(&format!("127.0.0.1:{port}")).insist("SET key value");

    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let ignored = u64::from_str_radix(ignored.trim(), 16).unwrap();
    assert_eq!(ignored >> (Signal::HUP.as_raw() - 1) & 1, 1);
    kill_process(Pid::from_raw(process.id() as i32).unwrap(), Signal::INT).unwrap();
    assert!(process.wait().success());
}
