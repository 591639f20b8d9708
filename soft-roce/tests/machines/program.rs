//! Tests the `quorate-soft-roce` binary.

use crate::{AGENT, STEP_TIMEOUT};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::{Command, Stdio};

type Test = (&'static str, fn() -> Result<()>);

pub(crate) const TESTS: [Test; 9] = [
    ("demo: fails if RDMA is blocked", demo_without_rdma),
    ("requirements: a missing emulator is named", missing_emulator),
    ("lab: a script controls the hosts", script),
    ("lab: a timeout is reported after a host has lost power", timeout_after_power_loss),
    ("run: the command behaves as on the host", like_the_host),
    ("run: TCP alone does not meet --require-rdma", tcp_alone),
    ("run: two hosts, output by lines, the worst exit code", two_hosts),
    ("run: killed, no emulator is left", killed),
    ("run: an emulator that crashes during the boot is started again", crashed_emulator),
];

fn two_hosts() -> Result<()> {
    let script = "echo host $QUORATE_HOST of $QUORATE_HOSTS; echo bad >&2; \
                  echo $QUORATE_HOST >/quorate/results/$QUORATE_HOST; exit $QUORATE_HOST";
    let results = tempfile::tempdir()?;
    let run = || {
        Command::new(AGENT)
            .args(["run", "--in", "vm", "--hosts", "2", "--quiet", "--results"])
            .arg(results.path())
            .args(["--", "sh", "-c", script])
            .output()
    };

    let mut output = run()?;
    if output.status.code() == Some(125) {
        println!("the machines did not boot, retrying: {output:?}");
        output = run()?;
    }

    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let mut lines: Vec<_> = std::str::from_utf8(&output.stdout)?.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["1| host 1 of 2", "2| host 2 of 2"]);

    let mut lines: Vec<_> = std::str::from_utf8(&output.stderr)?.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["1| bad", "2| bad"]);

    for host in ["1\n", "2\n"] {
        assert_eq!(std::fs::read_to_string(results.path().join(host.trim()))?, host);
    }
    Ok(())
}

/// The time limit must not try to kill the command on a host that has lost power.
fn timeout_after_power_loss() -> Result<()> {
    let script = "quorate-soft-roce start 2 sleep 1000; quorate-soft-roce fault power-off 2; \
                  quorate-soft-roce exec 1 sleep 1000";
    let output = Command::new(AGENT)
        .args(["lab", "--hosts", "2", "--time-limit", "5", "sh", "-c", script])
        .output()?;
    assert_eq!(output.status.code(), Some(124), "{output:?}");
    Ok(())
}

const SCRIPT: &str = r#"
set -eux
lab() { "$0" "$@"; }
fails_with() { code=$1; shift; "$@" && exit 1 || test $? = "$code"; }

WORD=first lab start 2 sh -c 'echo $WORD | tee file; sleep 1000'
test "$(lab wait first)" = '2| first'
fails_with 124 lab wait --host 1 --timeout 1 first
fails_with 1 lab exec 1 cat file
fails_with 125 lab exec 3 true

# A kill keeps the files, and makes `wait` forget the output.
lab fault kill 2
fails_with 124 lab wait --timeout 1 first
test "$(lab exec 2 cat file)" = first

lab fault cut 2 1
fails_with 1 lab exec 1 busybox ping -c 1 -W 2 10.77.0.2
lab fault heal
lab fault power-off 2
lab fault power-on 2
lab exec 1 busybox ping -c 1 -W 20 10.77.0.2

# A program that fails ends the test at once.
lab start 1 sh -c 'exit 7'
lab wait never
"#;

fn script() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let output = Command::new(AGENT)
        .args(["lab", "--hosts", "2", "bash", "-c", SCRIPT, AGENT])
        .current_dir(&directory)
        .output()?;
    assert_eq!(output.status.code(), Some(7), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// What Cargo and CTest expect from a runner.
fn like_the_host() -> Result<()> {
    let directory = tempfile::tempdir()?;
    // More than any buffer on the path, and not text.
    let bytes = Vec::from_iter((0..=u8::MAX).cycle().take(300_000));
    let input = directory.path().join("input");
    std::fs::write(&input, &bytes)?;

    let script =
        r#"tee output && rm input && echo "$LD_LIBRARY_PATH $QUORATE_REQUIRE_RDMA $1" >&2"#;
    let output = Command::new(AGENT)
        .args(["run", "--quiet", "--require-rdma=if-networked"])
        .args(["sh", "-c", script, "sh", "--two words"])
        .env("LD_LIBRARY_PATH", "/opt/lib")
        .current_dir(&directory)
        .stdin(std::fs::File::open(&input)?)
        .output()?;

    assert_eq!(String::from_utf8_lossy(&output.stderr), "/opt/lib 1 --two words\n");
    ensure!(output.status.success() && output.stdout == bytes, "{}", output.status);
    ensure!(std::fs::read(directory.path().join("output"))? == bytes && !input.exists());
    Ok(())
}

fn tcp_alone() -> Result<()> {
    let output = Command::new(AGENT)
        .args(["run", "--require-rdma=if-networked", "sh", "-c", "! busybox nc 127.0.0.1 9"])
        .output()?;
    let says_why = String::from_utf8_lossy(&output.stderr).contains("only used TCP");
    ensure!(output.status.code() == Some(123) && says_why, "{output:?}");
    Ok(())
}

fn killed() -> Result<()> {
    let mut program = Command::new(AGENT)
        .args(["run", "--in", "vm", "--quiet", "--", "sleep", "1000"])
        .stdout(Stdio::null())
        .spawn()?;

    let find = || emulator_of(program.id());
    let emulator = crate::wait_for("the emulator", STEP_TIMEOUT, find);
    program.kill().context("cannot kill the program")?;
    program.wait()?;

    let process = format!("/proc/{emulator}");
    // The emulator is killed with its parent. Another process reaps it.
    crate::wait_for("end of the emulator", STEP_TIMEOUT, || {
        let state = std::fs::read_to_string(Path::new(&process).join("stat")).unwrap_or_default();
        let state = state.rsplit(')').next().unwrap_or_default().trim_start().chars().next();
        matches!(state, None | Some('Z' | 'X')).then_some(())
    });
    ensure!(emulator_of(program.id()).is_none(), "an emulator is still running");
    Ok(())
}

fn crashed_emulator() -> Result<()> {
    let program = Command::new(AGENT)
        .args(["run", "--in", "vm", "--quiet", "--", "echo", "booted"])
        .stdout(Stdio::piped())
        .spawn()?;

    let mut crashed = None;
    for _ in 0..2 {
        let find = || emulator_of(program.id()).filter(|emulator| Some(*emulator) != crashed);
        let emulator = crate::wait_for("an emulator", STEP_TIMEOUT, find);
        let process = Pid::from_raw(emulator.try_into()?).context("invalid process ID")?;
        kill_process(process, Signal::KILL)?;
        crashed = Some(emulator);
    }

    let output = program.wait_with_output()?;
    ensure!(output.status.success() && output.stdout == b"booted\n", "{output:?}");
    Ok(())
}

/// Process ID of the emulator that `parent` has started.
fn emulator_of(parent: u32) -> Option<u32> {
    let children = std::fs::read_dir(format!("/proc/{parent}/task")).ok()?;
    let lists = children
        .filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("children")).ok());
    let numbers: Vec<u32> = lists
        .flat_map(|list| list.split_whitespace().flat_map(str::parse).collect::<Vec<_>>())
        .collect();
    numbers.into_iter().find(|child| {
        std::fs::read_to_string(format!("/proc/{child}/comm"))
            .is_ok_and(|name| name.starts_with("qemu-system"))
    })
}

/// Runs this test binary again, without an emulator.
fn missing_emulator() -> Result<()> {
    let output = Command::new(std::env::current_exe()?).env("PATH", "/nonexistent").output()?;
    ensure!(!output.status.success(), "{output:?}");
    let complaint = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(complaint.contains("missing: qemu-system-x86_64"), "{complaint}");
    ensure!(complaint.contains("sudo dnf install busybox"), "there is no apt: {complaint}");
    Ok(())
}

fn demo_without_rdma() -> Result<()> {
    let script = r#"rm /dev/infiniband/rdma_cm && exec "$0" demo --server "$1""#;
    let mut command = Command::new(AGENT);
    command.args(["run", "--in=vm", "--", "sh", "-c", script, AGENT]).arg(crate::built("quorate")?);
    let output = command.output()?;
    let names_rdma = String::from_utf8_lossy(&output.stderr).contains("does not use RDMA");
    ensure!(output.status.code() == Some(1) && names_rdma, "{output:?}");
    Ok(())
}
