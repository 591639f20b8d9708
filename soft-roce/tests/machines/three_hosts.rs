//! Tests host and network faults with three virtual machines.

use crate::STEP_TIMEOUT;
use crate::one_host::listening;
use anyhow::{Context, Result, bail, ensure};
use quorate_soft_roce::{Event, Fault, Lab, Program, Running, Traffic};
use std::time::{Duration, Instant};

/// Waits until host `from` reaches host `to`. A single lost packet is no failure on a busy machine.
fn until_reached(lab: &Lab, from: u16, to: u16) {
    let reached = || reaches(lab, from, to).ok().filter(|up| *up);
    crate::wait_for(&format!("answer of host {to} at host {from}"), STEP_TIMEOUT, reached);
}

/// Whether host `to` responds to host `from` within five seconds.
fn reaches(lab: &Lab, from: u16, to: u16) -> Result<bool> {
    let address = lab.host(to).address();
    let program = Program::shell(format!("busybox ping -c 1 -W 5 {address} >/dev/null"));
    Ok(lab.host(from).run(&program, STEP_TIMEOUT)?.status.success())
}

/// Starts a verbs program on host 1 and its client on host 2, and waits until they have exchanged
/// their addresses over TCP.
fn connect_verbs(lab: &Lab) -> Result<(Running, Running)> {
    let options = ["-e", "-d", "rxe0", "-g", "1", "-n", "20"];
    let server = lab.host(1).spawn(&Program::new("ibv_rc_pingpong").args(options))?;
    lab.host(1).shell(&listening(18_515), STEP_TIMEOUT)?;
    let client = Program::new("stdbuf").args(["-oL", "ibv_rc_pingpong"]).args(options);
    let client = lab.host(2).spawn(&client.arg(lab.host(1).address().to_string()))?;

    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut said = String::new();
    while !said.contains("remote address:") {
        let left = deadline.saturating_duration_since(Instant::now());
        match client.next(left)?.with_context(|| format!("no TCP connection: {said}"))? {
            Event::Stdout(text) | Event::Stderr(text) => said += &String::from_utf8_lossy(&text),
            Event::Exit(status) => bail!("{status}: {said}"),
        }
    }
    Ok((server, client))
}

fn check_verbs(lab: &Lab) -> Result<()> {
    let (server, client) = connect_verbs(lab)?;
    client.wait(STEP_TIMEOUT)?.success()?;
    server.wait(STEP_TIMEOUT)?.success().map(drop)
}

pub(crate) fn partition_rdma(lab: &Lab) -> Result<()> {
    check_verbs(lab).context("before the partition")?;
    lab.network().cut(1, 2, Traffic::Rdma);
    let lost = || lab.network().count(2, 1).lost_frames;
    let before = lost();
    let (server, client) =
        connect_verbs(lab).context("TCP must work during the partition of RDMA")?;
    // The client retransmits forever: it requests seven retries, which Soft-RoCE treats as
    // infinite.
    crate::wait_for("lost frames", STEP_TIMEOUT, || (lost() >= before + 3).then_some(()));
    while let Some(event) = client.next(Duration::ZERO)? {
        ensure!(!matches!(event, Event::Exit(_)), "the client ended during the partition");
    }

    drop((server, client));
    for host in 1..=2 {
        let gone = "while grep -qs pingpong /proc/[0-9]*/comm; do sleep 0.1; done";
        lab.host(host).shell(gone, STEP_TIMEOUT)?;
    }

    lab.network().heal();
    check_verbs(lab).context("after the partition")
}

pub(crate) fn partition_one_way(lab: &Lab) -> Result<()> {
    for (from, to) in [(1, 2), (2, 3)] {
        until_reached(lab, from, to);
    }
    lab.network().set(2, 3, Traffic::All, Fault { cut: true, ..Fault::default() });
    // A response requires both directions.
    ensure!(!reaches(lab, 3, 2)?, "host 3 reaches host 2 in spite of the partition");
    for (from, to) in [(1, 2), (1, 3)] {
        until_reached(lab, from, to);
    }

    lab.network().heal();

    lab.network().isolate(1, Traffic::All);
    ensure!(!reaches(lab, 1, 2)? && !reaches(lab, 3, 1)?, "host 1 is not isolated");
    until_reached(lab, 2, 3);

    lab.network().heal();
    for (from, to) in [(1, 2), (2, 3)] {
        until_reached(lab, from, to);
    }
    Ok(())
}

/// Minimum round-trip time in milliseconds.
fn round_trip(lab: &Lab, from: u16, to: u16) -> Result<f64> {
    let line = format!("busybox ping -c 3 -W 10 {}", lab.host(to).address());
    let said = lab.host(from).shell(&line, STEP_TIMEOUT)?;
    let least = said.rsplit("= ").next().and_then(|figures| figures.split('/').next());
    least
        .context("no round-trip time from ping")?
        .trim()
        .parse()
        .context("invalid round-trip time from ping")
}

pub(crate) fn netem(lab: &Lab) -> Result<()> {
    lab.host(1).netem(Some("delay 150ms"))?;
    let delayed = round_trip(lab, 1, 2)?;
    lab.host(1).netem(None)?;
    ensure!(delayed >= 150.0, "{delayed} ms with a delay of 150 ms");

    let delay = Duration::from_millis(120);
    lab.network().set(2, 1, Traffic::All, Fault { delay, ..Fault::default() });
    let delayed = round_trip(lab, 1, 2)?;
    lab.network().heal();
    ensure!(delayed >= 120.0, "{delayed} ms with a delay of 120 ms in the switch");

    lab.host(2).interface(false)?;
    ensure!(!reaches(lab, 1, 2)?, "host 2 responds although its interface is down");
    lab.host(2).interface(true)?;
    until_reached(lab, 1, 2);
    Ok(())
}

pub(crate) fn pause(lab: &Lab) -> Result<()> {
    lab.host(3).pause()?;
    let reached = reaches(lab, 1, 3);
    lab.host(3).resume()?;
    ensure!(!reached?, "a paused host responded");
    until_reached(lab, 1, 3);
    Ok(())
}

pub(crate) fn kill(lab: &Lab) -> Result<()> {
    let host = lab.host(2);
    for mount in ["disk", "pmem"] {
        let line = format!("echo kept >/quorate/{mount}/file; sync /quorate/{mount}/file");
        host.shell(&line, STEP_TIMEOUT)?;
    }
    host.shell("echo lost >/tmp/file", STEP_TIMEOUT)?;

    let sleeping = host.spawn(&Program::shell("sleep 1000"))?;
    host.kill();
    let begin = Instant::now();
    ensure!(sleeping.wait(STEP_TIMEOUT).is_err(), "the program did not end with its host");
    ensure!(begin.elapsed() < STEP_TIMEOUT, "the end was not reported in time");
    ensure!(host.shell("true", STEP_TIMEOUT).is_err(), "a program started without power");
    ensure!(!reaches(lab, 1, 2)?, "a killed host responded");

    lab.restart(2)?;
    assert_eq!(
        host.shell("cat /quorate/disk/file /quorate/pmem/file", STEP_TIMEOUT)?,
        "kept\nkept\n"
    );
    ensure!(
        host.shell("cat /tmp/file", STEP_TIMEOUT).is_err(),
        "files in memory survived the power failure"
    );
    until_reached(lab, 1, 2);
    Ok(())
}
