//! Follows the RDMA tutorial on three hosts, with the replicas running under systemd from the unit
//! file that we ship.
//!
//! The configuration and commands are extracted from the documentation. Only the network is
//! different.

use crate::{STEP_TIMEOUT, wait_for};
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Host, Lab, Program};

const SERVER_PAGE: &str = include_str!("../../../docs/start/server.md");
const RDMA_PAGE: &str = include_str!("../../../docs/start/rdma.md");
const UNIT: &str = include_str!("../../../deploy/quorate.service");

const STATUS: &str = "quorate status --config /etc/quorate/replica.toml";
const FALLBACK: &str = "fell back from rdma to tcp";

/// Does what installing the package and booting would do. The guests have no init system, so we run
/// systemd in its own namespaces, with only the unit under test. The drop-in removes the unit's
/// dependencies on a full boot, but keeps all of its restrictions. We hide the generators, since
/// they would add units for the host's file systems. The state directory is on the guest's disk,
/// because a replica refuses a directory in memory.
const INSTALL: &str = r#"set -e
id quorate 2>/dev/null || useradd --system quorate
mkdir -p /etc/quorate /etc/units/quorate.service.d /var/lib/quorate /quorate/disk/state
mount --bind /quorate/disk/state /var/lib/quorate
echo a-secret-of-all-replicas-of-this-cluster >/etc/quorate/secret
cp /quorate/share/quorate.service /etc/units
printf '[Unit]\nDefaultDependencies=no\n' | tee /etc/units/idle.target >/etc/units/drop-in
printf '[Service]\nStandardOutput=append:/var/log/quorate.log\n' >>/etc/units/drop-in
mv /etc/units/drop-in /etc/units/quorate.service.d/lab.conf
printf '#!/bin/sh\nexec nsenter -t $(pidof -s systemd) -p -m /bin/systemctl "$@"\n' \
    >/usr/local/bin/systemctl
chmod +x /usr/local/bin/systemctl
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs none /lib/systemd/system-generators
modprobe nf_tables
"#;
const SYSTEMD: &str = "exec env container=other SYSTEMD_UNIT_PATH=/etc/units \
    unshare --pid --fork --kill-child --mount-proc sh -c 'mount -t tmpfs none /run; \
    exec /lib/systemd/systemd --system --unit=idle.target --log-target=kmsg'";

/// The code block of `page` that contains `text`, with the addresses of the lab.
fn block(page: &str, text: &str) -> Result<String> {
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    let block = block.and_then(|block| block.split_once('\n'));
    let (_kind, lines) = block.with_context(|| format!("no block of the page has `{text}`"))?;
    Ok(lines.replace("10.0.0.", "10.77.0."))
}

/// Runs commands as a reader would, and stops at the first that fails.
fn run(host: &Host, commands: &str) -> Result<String> {
    host.shell(&format!("set -e; PATH=/usr/local/bin:$PATH\n{commands}"), STEP_TIMEOUT)
}

/// Waits until `commands` succeed.
fn until(host: &Host, commands: &str) {
    wait_for(commands, STEP_TIMEOUT, || run(host, commands).ok());
}

/// Waits until each replica has acknowledged a write.
fn until_all_write(lab: &Lab) {
    for host in lab.hosts() {
        until(host, &format!("redis-cli -h {} set hello world | grep -x OK", host.address()));
    }
}

/// Waits until the cluster is healthy, and both channels of all six links use RDMA.
fn until_all_use_rdma(host: &Host) {
    let transports = r#"grep -cE '"(control_)?transport": "rdma"'"#;
    until(host, &format!("{STATUS}\n[ $({STATUS} --json | {transports}) = 12 ]"));
}

pub(crate) fn rdma(lab: &Lab) -> Result<()> {
    std::fs::write(lab.share().join("quorate.service"), UNIT)?;
    let program = crate::built("quorate")?;
    let config = block(SERVER_PAGE, "# /etc/quorate/replica.toml")?;
    // Each systemd is killed when its handle is dropped.
    let mut systemds = Vec::new();
    for host in lab.hosts() {
        let config = config.replacen("node = 1", &format!("node = {}", host.number()), 1);
        run(host, INSTALL)?;
        run(host, &format!("install -m 755 '{}' /usr/bin/quorate", program.display()))?;
        run(host, &format!("cat >/etc/quorate/replica.toml <<'END'\n{config}END"))?;
        systemds.push(host.spawn(&Program::shell(SYSTEMD))?);
    }

    let followed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| follow(lab)));
    if !matches!(followed, Ok(Ok(()))) {
        for host in lab.hosts() {
            let state = format!("tail -n 40 /var/log/quorate.log; {STATUS}; dmesg | tail");
            eprintln!("{}", host.shell(&state, STEP_TIMEOUT).unwrap_or_default());
        }
    }
    followed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn follow(lab: &Lab) -> Result<()> {
    let first = lab.host(1);
    for host in lab.hosts() {
        until(host, "systemctl list-units");
        run(host, "systemctl start quorate")?;
    }
    run(first, "quorate init --config /etc/quorate/replica.toml")?;
    until_all_write(lab);

    // The block ends with `status`, which reports links over TCP until the last host has changed.
    let change = block(RDMA_PAGE, "systemctl restart")?;
    let change = change.trim_end().strip_suffix(STATUS).context("it ends with the status")?;
    for host in lab.hosts() {
        run(host, change)?;
        until_all_write(lab);
    }
    until_all_use_rdma(first);

    ensure!(RDMA_PAGE.contains(FALLBACK));
    run(first, &block(RDMA_PAGE, "nft add")?)?;
    until(first, &format!("{STATUS} 2>&1 | grep '{FALLBACK}'"));
    until_all_write(lab);

    run(first, &block(RDMA_PAGE, "nft delete")?)?;
    until_all_use_rdma(first);
    until_all_write(lab);
    Ok(())
}
