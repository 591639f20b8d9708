//! Tests `quorate bench`, which runs on the first machine and reaches the others over SSH.

use crate::STEP_TIMEOUT;
use anyhow::{Result, ensure};
use quorate_soft_roce::{Lab, Program, Running, Signal};

const FILES: [&str; 5] =
    ["index.md", "latency.svg", "throughput.svg", "failover.svg", "samples.json"];

/// The same key serves as both the host key and the user's key.
const SERVER: &str = "mkdir -p /run/sshd /tmp/bench && install -m 600 /quorate/share/key /run/key && \
    exec /usr/sbin/sshd -D -f /dev/null -h /run/key -o StrictModes=no -o PasswordAuthentication=no \
    -o AuthorizedKeysFile=/quorate/share/key.pub -o SetEnv=HOME=/tmp";
const CLIENT: &str = "ssh -i /run/key -o BatchMode=yes -o StrictHostKeyChecking=no \
    -o LogLevel=ERROR -o KexAlgorithms=curve25519-sha256 -o ConnectionAttempts=60";

/// Starts `quorate bench`, and the SSH servers, which stop when they are dropped.
fn start(lab: &Lab, arguments: &[&str]) -> Result<(Running, Vec<Running>)> {
    let first = lab.host(1);
    let prepare =
        "cd /quorate/share; rm -rf report; [ -e key ] || ssh-keygen -q -t ed25519 -N '' -f key";
    first.shell(prepare, STEP_TIMEOUT)?;
    let servers = lab.hosts().iter().map(|host| host.spawn(&Program::shell(SERVER)));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    first.shell(&crate::one_host::listening(22), STEP_TIMEOUT)?;

    let program = Program::new(crate::built("quorate")?.display().to_string())
        .args(["bench", "--ssh", CLIENT, "--dir=/tmp/bench", "--report=/quorate/share/report"])
        .args(arguments.iter().copied());
    Ok((first.spawn(&program)?, servers))
}

/// Runs `quorate bench`, and returns its report.
pub(crate) fn bench(lab: &Lab, arguments: &[&str]) -> Result<String> {
    let (bench, _servers) = start(lab, arguments)?;
    bench.wait(5 * STEP_TIMEOUT)?.success()?;
    check_clean(lab)?;
    Ok(std::fs::read_to_string(lab.share().join("report/index.md"))?)
}

fn check_clean(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let list = "ls /tmp/bench; grep -lx quorate-bench /proc/*/comm || true";
        let left = host.shell(list, STEP_TIMEOUT)?;
        ensure!(left.is_empty(), "left on host {}: {left}", host.number());
    }
    Ok(())
}

pub(crate) fn report(lab: &Lab) -> Result<()> {
    let page = bench(lab, &["--rounds=1", "10.77.0.1", "10.77.0.2", "10.77.0.3"])?;
    ensure!(page.starts_with("# RDMA and TCP on 3 hosts (emulated)"), "{page}");
    for mode in ["| TCP ", "| RDMA ", "| RDMA, passive "] {
        ensure!(page.matches(mode).count() == 7, "three sizes twice, and a failover: {page}");
    }
    for check in ["| Soft-RoCE |", "transport conformance suite passed", "memory changed after 0"] {
        ensure!(page.matches(check).count() == 3, "{check}: {page}");
    }
    for file in FILES {
        ensure!(lab.share().join("report").join(file).is_file(), "the report lacks {file}");
    }
    Ok(())
}

pub(crate) fn interrupted(lab: &Lab) -> Result<()> {
    let (bench, _servers) = start(lab, &["--quick", "10.77.0.1", "10.77.0.2"])?;
    lab.host(2).shell(&crate::one_host::listening(17_700), STEP_TIMEOUT)?;
    bench.signal(Signal::INT)?;
    ensure!(bench.wait(STEP_TIMEOUT)?.stderr.contains("interrupted"));
    ensure!(!lab.share().join("report").exists());
    check_clean(lab)
}
