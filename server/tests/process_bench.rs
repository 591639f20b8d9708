//! Tests `quorate bench`, both locally and on hosts with simulated NICs.

use crate::process::{PATIENCE, QUORATE, wait};
use quorate_nics::Nics;
use quorate_nics::profiles::Profile;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

fn bench(root: &Path) -> Command {
    let mut command = Command::new(QUORATE);
    command.current_dir(root).args(["bench", "--report=report", "--election-timeout=2s"]);
    command.args(["--rounds=1", "--time=50ms", "--dir"]).arg(root);
    command
}

/// Runs the command and returns the report, checking that nothing else was left behind.
fn report(command: &mut Command, root: &Path, exit_code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    assert_eq!((fs::read_dir(root).unwrap().count(), processes_in(root)), (1, 0));
    fs::read_to_string(root.join("report/index.md")).unwrap()
}

fn processes_in(root: &Path) -> usize {
    let all = fs::read_dir("/proc").unwrap().flatten();
    all.filter(|it| fs::read_link(it.path().join("cwd")).is_ok_and(|it| it.starts_with(root)))
        .count()
}

#[test]
#[ignore = "slow"]
fn without_hosts_tcp_and_shared_memory_are_measured() {
    let root = tempfile::tempdir().unwrap();
    let page = report(&mut bench(root.path()), root.path(), 0);
    for mode in ["| TCP ", "| shared memory "] {
        assert_eq!(page.matches(mode).count(), 7, "three sizes twice, and a failover: {page}");
    }
    assert!(root.path().join("report/latency.svg").exists());
}

#[test]
#[ignore = "slow"]
fn an_interrupt_leaves_no_processes_or_files() {
    for signal in [Signal::INT, Signal::KILL] {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let mut child =
            bench(root).arg("--storage-backend=file").stdout(Stdio::null()).spawn().unwrap();
        let entries = || fs::read_dir(root).unwrap().flatten();
        wait("a log", PATIENCE, || entries().find(|it| it.path().join("scratch-log").exists()));
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert!(!child.wait().unwrap().success());
        let is_clean = || entries().count() + processes_in(root) == 0;
        assert!(is_clean() || signal == Signal::KILL);
        wait("the cleanup", PATIENCE, || is_clean().then_some(()));
    }
}

#[test]
#[ignore = "slow"]
fn a_fallback_is_reported_as_a_failure_and_not_as_rdma() {
    let [root, library] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let lacks_reads =
        |it: Profile| it.reads_max == 0 && it.reliable_connections && it.notifications;
    let seed = (0..1000).find(|seed| lacks_reads(Profile::random(*seed))).unwrap();
    let nics = Nics::new(library.path()).unwrap();
    let address = quorate_rig::loopback_addresses(1).remove(0);

    let mut command = bench(root.path());
    command.envs(nics.environment(1, &format!("random-{seed}"), [127, 0, 0, 1].into()));
    command.args(["--ssh", r#"sh -c 'eval "$1"'"#, "--port", address.rsplit(':').next().unwrap()]);
    let page = report(command.args(["127.0.0.1", "127.0.0.2"]), root.path(), 1);
    assert!(page.contains("fell back to TCP") && page.contains("IBV_WR_RDMA_READ"), "{page}");
    assert!(page.contains("| TCP ") && !page.contains("| RDMA"), "{page}");
}
