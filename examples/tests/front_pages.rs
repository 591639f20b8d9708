//! Runs the examples from the README and the crate documentation unmodified, as a reader would.
//!
//! We use namespaces to give them the addresses and the directory that they expect. Substituting
//! loopback addresses could hide a mistake, because a replica only needs a secret when it is not on
//! loopback.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Arguments for `unshare`. Killing it also kills every process that it started.
const NAMESPACES: [&str; 5] = ["--map-root-user", "--net", "--pid", "--fork", "--kill-child"];

/// Starts the binary `$0` on three simulated machines, each with its own `/var/lib`. The script
/// exits as soon as one of them does.
const MACHINES: &str = r#"
set -e
export SECRET=$(openssl rand -hex 32)
ip link set lo up
for number in 1 2 3; do ip address add 10.0.0.$number/32 dev lo; done
for number in 1 2 3; do
    mkdir $number
    [ $number != 3 ] || init=init
    unshare --mount sh -c 'mount --bind $1 /var/lib && exec "$0" "$@"' "$0" $number $init \
        >$number.out 2>&1 &
done
wait -n
"#;

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until all three processes of `program` have printed `success`.
fn run(program: &str, success: &str) {
    let namespaces =
        Command::new("unshare").args(NAMESPACES).args(["ip", "link", "set", "lo", "up"]).status();
    if !namespaces.is_ok_and(|status| status.success()) {
        quorate_support::skip("this needs user namespaces, and `ip` of iproute2");
        return;
    }

    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["bash", "-c", MACHINES, program]).current_dir(&directory);
    let mut machines = KillOnDrop(command.spawn().unwrap());

    let output = |number| fs::read_to_string(directory.path().join(format!("{number}.out")));
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let has_ended = machines.0.try_wait().unwrap().is_some();
        let outputs = [1, 2, 3].map(|number| output(number).unwrap_or_default());
        if outputs.iter().all(|output| output.contains(success)) {
            return;
        }
        assert!(!has_ended && Instant::now() < deadline, "{outputs:#?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn example_of_the_readme_runs_as_printed() {
    run(env!("CARGO_BIN_EXE_readme"), "the sum is");
}

#[test]
fn example_of_the_crate_runs_as_printed() {
    run(env!("CARGO_BIN_EXE_crate_page"), "the sum was");
}
