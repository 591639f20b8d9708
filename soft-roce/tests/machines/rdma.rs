//! Tests the transport on a kernel RDMA device, with several processes on one machine sharing
//! Soft-RoCE.

use crate::STEP_TIMEOUT;
use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Lab, Program, agent};
use quorate_support::server::client::Client;

pub(crate) fn conformance(lab: &Lab) -> Result<()> {
    let program = crate::built("examples/conformance")?;
    let program = Program::new(program.display().to_string()).arg(agent::DEVICE);
    let output = lab.host(1).run(&program, STEP_TIMEOUT)?;
    let last = output.stdout.lines().last().unwrap_or_default().to_owned();
    println!("conformance on {}: {last}", agent::DEVICE);

    let said = output.success()?;
    let passed: usize = last.split(' ').next().unwrap_or_default().parse().context("a count")?;
    ensure!(
        passed >= 30 && last.ends_with(" 0 skipped"),
        "the suite did not run completely: {last}"
    );
    let by_epoch = |line: &&str| line.starts_with("ok ") && line.contains("epoch");
    ensure!(said.lines().filter(by_epoch).count() >= 7, "grants for one epoch: {said}");
    Ok(())
}

/// The conformance suite and a cluster, with `siw` in place of the Soft-RoCE device.
pub(crate) fn iwarp(lab: &Lab) -> Result<()> {
    let module = std::env::var_os("QUORATE_SIW").context("run this test with .ci/siw")?;
    std::fs::copy(module, lab.share().join("siw.ko"))?;
    let host = lab.host(1);
    let name = agent::DEVICE;
    host.device(false)?;
    let create = format!(
        "modprobe -a libcrc32c iw_cm && insmod /quorate/share/siw.ko && \
         rdma link add {name} type siw netdev d0"
    );
    host.shell(&create, STEP_TIMEOUT)?;

    let program = crate::built("examples/conformance")?;
    let program = Program::new(program.display().to_string()).arg(name);
    let said = host.run(&program, STEP_TIMEOUT)?.success()?;
    // Grants for one epoch are only used for passive followers, which iWARP doesn't support.
    let skipped: Vec<_> = said.lines().filter(|line| line.starts_with("skipped")).collect();
    ensure!(skipped.len() >= 7 && skipped.iter().all(|line| line.contains("for epoch")), "{said}");

    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));
        let leader = cluster.leader();
        ensure!(Client::new(&cluster.address(leader)).insist("SET a 1").is_ok(), "write failed");
        cluster.wait_for_transports((6, 0));
        cluster.kill_replica(leader);
        let mut client = Client::new(&cluster.address(cluster.leader()));
        ensure!(client.insist("SET b 2").is_ok(), "write failed after the failover");
        Ok(())
    })?;

    std::fs::remove_file(lab.share().join("siw.ko"))?;
    host.device(false)?;
    host.device(true)
}

/// The suite must detect a transport that does not deregister revoked memory.
pub(crate) fn broken_fence(lab: &Lab) -> Result<()> {
    let program = crate::built("examples/conformance")?;
    let program = Program::new(program.display().to_string());
    let program = program.args([agent::DEVICE, "fence: no byte", "broken-fence"]);
    let output = lab.host(1).run(&program, STEP_TIMEOUT)?;
    let detected = output.stdout.contains("bytes changed after the fence");
    ensure!(detected, "{}\n{}{}", output.status, output.stdout, output.stderr);
    ensure!(output.stdout.contains("0 passed, 1 failed"), "{}", output.stdout);
    Ok(())
}

/// Rounds of the deposed leader test.
const DEPOSED_ROUNDS: &str = "50";

/// All completed records are reported. Without a fence, or with a late one, they are not.
pub(crate) fn deposed_leader(lab: &Lab) -> Result<()> {
    let program = crate::built("examples/deposed_leader")?;
    let program = Program::new(program.display().to_string());
    let program = program.args([agent::DEVICE, DEPOSED_ROUNDS, CONTROL_SECONDS]);
    let output = lab.host(1).run(&program, STEP_TIMEOUT + STEP_TIMEOUT)?;
    print!("{}", output.stdout);
    let said = output.success()?;
    let held = said.contains("all completed records were reported; the controls lost records");
    ensure!(held, "{said}");
    Ok(())
}

/// The timeout for the control runs. They depend on hitting a race, which usually happens within
/// seconds.
const CONTROL_SECONDS: &str = "180";

pub(crate) fn fence(lab: &Lab) -> Result<()> {
    let program = crate::built("examples/fence_test")?;
    let program = Program::new(program.display().to_string()).args([agent::DEVICE, "50"]);
    let output = lab.host(1).run(&program, STEP_TIMEOUT)?;
    print!("{}", output.stdout);
    output.success()?;
    Ok(())
}
