//! All tests that need virtual machines. They are in one binary so that they can share machines
//! instead of booting their own.
//!
//! They take many minutes, so `cargo test` skips them. Run them with `.ci/soft-roce`, which also
//! builds the binaries that they need.
//!
//! The tests run one after another and share a lab, which is discarded after a failure. The output
//! ends with a list of the failed tests and their errors, in case the rest of the log is truncated.

#![forbid(unsafe_code)]

mod cluster;
mod dax;
mod linearizable;
mod measured;
mod members;
mod messages;
mod networks;
mod one_host;
mod operator;
mod passive;
mod power;
mod program;
mod rdma;
mod redis;
mod side_by_side;
mod three_hosts;
mod tutorial;
mod valkey;

use anyhow::{Result, bail, ensure};
use libtest_mimic::{Arguments, Failed, Trial};
use parking_lot::Mutex;
use quorate_soft_roce::{Builder, Lab, Pmem, programs, requirements};
use quorate_support::server::wait as wait_for;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The binary that also runs in the guests.
const AGENT: &str = env!("CARGO_BIN_EXE_quorate-soft-roce");
/// The timeout for a single step. It is generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);
/// Replicas of a cluster, on one host or on three.
const REPLICAS: u16 = 3;

/// What the tests need in addition to the virtual machines.
const TOOLS: [&str; 7] = [
    "sshd",
    "ibv_rc_pingpong",
    "ib_write_lat",
    "ndctl",
    "redis-benchmark",
    "/lib/systemd/systemd",
    "nft",
];

/// Client port of a replica.
const fn client_port(replica: u16) -> u16 {
    7000 + replica
}

/// Name, required lab and function of a test.
type Test = (&'static str, Hosts, fn(&Lab) -> Result<()>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hosts {
    One,
    Three,
    /// Three hosts with two RDMA devices each.
    TwoNetworks,
    /// Three hosts reserved for one test, which installs a service on them.
    Installed,
}

const TESTS: [Test; 48] = [
    (
        "program: output and exit code are passed through",
        Hosts::One,
        one_host::output_and_exit_code,
    ),
    ("program: the timeout kills all its processes", Hosts::One, one_host::time_limit),
    ("forwarded ports: many simultaneous connections", Hosts::One, one_host::forwarded),
    ("verbs: two processes on one device", Hosts::One, one_host::ping_pong),
    ("pmem: MAP_SYNC works, and fails elsewhere", Hosts::One, one_host::map_sync),
    ("dax: the log's tests, bad blocks and a full device", Hosts::One, dax::suite),
    ("transport: conformance on Soft-RoCE", Hosts::One, rdma::conformance),
    ("fence: no write lands after a deregistration", Hosts::One, rdma::fence),
    ("fence: a broken one fails the conformance suite", Hosts::One, rdma::broken_fence),
    ("fence: records that a deposed leader counts are reported", Hosts::One, rdma::deposed_leader),
    ("device: removed and created again", Hosts::One, one_host::device_gone),
    ("cluster: three replicas on one rdma device", Hosts::One, redis::one_host_rdma),
    (IWARP, Hosts::One, rdma::iwarp),
    ("cluster: the address of the RDMA device changes", Hosts::One, measured::address_changes),
    ("passive followers: quorate doctor", Hosts::One, passive::doctor),
    (
        "passive followers: linearizable under kills of the leader",
        Hosts::One,
        passive::linearizable,
    ),
    ("cluster: TCP and RDMA compared on one host", Hosts::One, side_by_side::run),
    ("passive followers: compared with active ones", Hosts::One, side_by_side::passive),
    ("quorate bench: two hosts, against perftest", Hosts::Three, measured::compared_with_perftest),
    ("cluster: mixed MTUs", Hosts::Three, measured::mixed_mtu),
    ("cluster and quorate bench: no IPv4 address", Hosts::Three, measured::without_ipv4),
    ("quorate bench: two devices, one port down", Hosts::Three, measured::second_device),
    ("partition: RDMA only", Hosts::Three, three_hosts::partition_rdma),
    ("partition: all traffic, asymmetric", Hosts::Three, three_hosts::partition_one_way),
    (
        "network: delay in the guest and in the switch, interface down",
        Hosts::Three,
        three_hosts::netem,
    ),
    ("host: paused and resumed", Hosts::Three, three_hosts::pause),
    ("host: killed, disk and pmem survive", Hosts::Three, three_hosts::kill),
    ("cluster: redis-cli and redis-benchmark over tcp", Hosts::Three, redis::redis_tcp),
    ("cluster: power failure of all hosts, backend dax", Hosts::Three, power::cut_on_dax),
    (
        "cluster: power failure of all hosts, backend dax over rdma",
        Hosts::Three,
        power::cut_on_dax_over_rdma,
    ),
    ("cluster: power failure of one host, backend emulated", Hosts::Three, power::cut_on_emulated),
    ("cluster: linearizable under faults over tcp", Hosts::Three, linearizable::over_tcp),
    ("cluster: TCP and RDMA compared on three hosts", Hosts::Three, side_by_side::run),
    ("cluster: records use rdma", Hosts::Three, redis::redis_rdma),
    (VALKEY, Hosts::Three, valkey::clients),
    ("cluster: fallback to tcp and return to rdma", Hosts::Three, redis::rdma_lost),
    ("messages: forwarded commands and catch-up use rdma", Hosts::Three, messages::use_rdma),
    ("messages: the cluster outlasts the loss of tcp", Hosts::Three, messages::tcp_lost),
    ("cluster: queue pair failure", Hosts::Three, redis::pair_fails),
    ("cluster: a member is replaced over rdma", Hosts::Three, members::replaced),
    ("cluster: linearizable under faults over rdma", Hosts::Three, linearizable::over_rdma),
    ("cluster: linearizable with clients over rdma", Hosts::Three, linearizable::clients_over_rdma),
    ("operator: one command checks and measures three hosts", Hosts::Three, operator::report),
    ("operator: an interrupt leaves nothing behind", Hosts::Three, operator::interrupted),
    (LONG, Hosts::Three, linearizable::over_passive),
    ("two networks: the traffic class is on the wire", Hosts::TwoNetworks, networks::traffic_class),
    ("two networks: each is cut, and both return", Hosts::TwoNetworks, networks::failover),
    ("tutorial: RDMA under systemd, with its drill", Hosts::Installed, tutorial::rdma),
];

/// A benchmark, which runs only if the variable `QUORATE_ROUNDS` sets its length.
const BENCHMARK: &str = "compared";

/// This test only runs if the variable [`valkey::DIRECTORY`] points to Valkey's binaries.
const VALKEY: &str = "cluster: valkey-cli and valkey-benchmark over rdma";

/// This test takes minutes. It runs only if the variable `QUORATE_OPERATIONS` sets its length.
const LONG: &str = "passive followers: linearizable under faults on three hosts";

/// This test only runs if the variable `QUORATE_SIW` points to the kernel module, which `.ci/siw`
/// builds.
const IWARP: &str = "transport and cluster: over Soft-iWARP";

/// The commands whose output we print for each host after a failure, to help tell kernel problems
/// from Quorate bugs.
const STATE_OF_HOST: &str = "rdma link; rdma resource show qp; rdma statistic; ip neighbour";

/// The current lab, if any, and the results of the tests.
#[derive(Default)]
struct Labs {
    up: Mutex<Option<(Hosts, Lab)>>,
    results: Mutex<Vec<Outcome>>,
}

/// Result of a test.
struct Outcome {
    name: &'static str,
    duration: Duration,
    error: Option<String>,
}

impl Labs {
    /// Runs a test and records its result. A panic counts as a failure.
    fn record(&self, name: &'static str, test: impl FnOnce() -> Result<()>) -> Result<(), Failed> {
        let begin = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(test));
        let error = match result {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(format!("{error:#}")),
            Err(panic) => Some(panic_message(panic.as_ref())),
        };

        let duration = begin.elapsed();
        let mut results = self.results.lock();
        results.push(Outcome { name, duration, error: error.clone() });
        error.map_or(Ok(()), |reason| Err(Failed::from(reason)))
    }

    fn run(&self, hosts: Hosts, test: fn(&Lab) -> Result<()>) -> Result<()> {
        let mut slot = self.up.lock();
        if slot.as_ref().is_some_and(|(up, _)| *up != hosts) {
            *slot = None;
        }
        let lab = match slot.take() {
            Some((_, lab)) => lab,
            None => start_with_retry(hosts)?,
        };

        let result = catch_unwind(AssertUnwindSafe(|| test(&lab)));
        if let Ok(Ok(())) = result {
            *slot = Some((hosts, lab));
            return Ok(());
        }

        for host in lab.hosts() {
            eprintln!("console of host {}:\n{}", host.number(), host.console_end());
            let state = host.shell(STATE_OF_HOST, Duration::from_secs(20));
            eprintln!("its state:\n{}", state.unwrap_or_else(|error| format!("{error:#}")));
        }
        result.unwrap_or_else(|panic| bail!("{}", panic_message(panic.as_ref())))
    }

    /// Prints the duration of each test, and the failures.
    fn summary(&self) {
        let results = self.results.lock();
        println!("duration of each test in seconds:");
        for Outcome { name, duration, .. } in results.iter() {
            println!("{:7.1}  {name}", duration.as_secs_f64());
        }
        for Outcome { name, error, .. } in results.iter() {
            let Some(error) = error else { continue };
            println!("FAILED: {name}: {}", shortened(error));
        }
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

/// The start and end of a message, in one line.
fn shortened(message: &str) -> String {
    const SHOWN: usize = 300;
    let line: Vec<char> =
        message.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();

    if line.len() <= 2 * SHOWN {
        return line.into_iter().collect();
    }
    let head = &line[..SHOWN];
    let tail = &line[line.len() - SHOWN..];
    format!("{} … {}", head.iter().collect::<String>(), tail.iter().collect::<String>())
}

/// Boots a lab. Retries once, because a failed boot is not Quorate's fault.
fn start_with_retry(hosts: Hosts) -> Result<Lab> {
    start(hosts).or_else(|error| {
        println!("the machines did not boot, retrying: {error:#}");
        start(hosts)
    })
}

fn start(hosts: Hosts) -> Result<Lab> {
    let builder = (1..=REPLICAS)
        .fold(Builder::new(AGENT), |builder, replica| builder.forward(client_port(replica)));
    match hosts {
        // Use two CPUs to expose races.
        Hosts::One => builder
            .cpus(2)
            .memory_mebibytes(1024)
            .disk_mebibytes(1024)
            .pmem(Pmem::Volatile { mebibytes: 64 })
            .start(),
        Hosts::Installed => builder.hosts(3).memory_mebibytes(1024).disk_mebibytes(2048).start(),
        Hosts::TwoNetworks => builder.hosts(3).second_network(true).disk_mebibytes(512).start(),
        Hosts::Three => {
            // The build's directory for temporary files.
            let root = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
            let file = root.join(format!("pmem-{}", std::process::id()));
            for host in 1..=3 {
                // Left by an earlier lab of this process.
                let _ = std::fs::remove_file(format!("{}.{host}", file.display()));
            }
            builder.hosts(3).disk_mebibytes(512).pmem(Pmem::Kept { file, mebibytes: 96 }).start()
        }
    }
}

/// Returns the path to one of Quorate's binaries, which is either in the `QUORATE_BUILT` directory
/// or next to the agent.
fn built(name: &str) -> Result<PathBuf> {
    let here = || PathBuf::from(AGENT).with_file_name("");
    let root = std::env::var_os("QUORATE_BUILT").map_or_else(here, PathBuf::from);
    let path = std::path::absolute(root.join(name))?;
    ensure!(
        path.exists(),
        "{} is missing: run the tests with .ci/soft-roce, which builds it",
        path.display()
    );
    Ok(path)
}

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);

    let found = requirements::check().expect("the requirements can be checked");
    let missing = Vec::from_iter(TOOLS.into_iter().filter(|tool| programs::locate(tool).is_none()));
    let can_run = found.complete() && missing.is_empty();
    if !can_run && !arguments.list {
        eprintln!("cannot run the virtual machine tests: {}", found.summary());
        eprintln!("`.ci/install all` installs these missing tools: {}", missing.join(" "));
        return ExitCode::FAILURE;
    }

    let labs = Arc::new(Labs::default());
    let mut trials: Vec<Trial> = Vec::new();
    for (name, hosts, test) in TESTS {
        let labs = Arc::clone(&labs);
        let run = move || labs.record(name, || labs.run(hosts, test));
        let is_skipped = name == LONG && std::env::var_os("QUORATE_OPERATIONS").is_none()
            || name == VALKEY && std::env::var_os(valkey::DIRECTORY).is_none()
            || name == IWARP && std::env::var_os("QUORATE_SIW").is_none()
            || name.contains(BENCHMARK) && std::env::var_os("QUORATE_ROUNDS").is_none();
        trials.push(Trial::test(name, run).with_ignored_flag(is_skipped));
    }
    for (name, test) in program::TESTS {
        let labs = Arc::clone(&labs);
        let run = move || labs.record(name, test);
        trials.push(Trial::test(name, run));
    }

    let conclusion = libtest_mimic::run(&arguments, trials);
    // Drop the lab now, so that its files are removed.
    *labs.up.lock() = None;
    for host in 1..=3 {
        let root = env!("CARGO_TARGET_TMPDIR");
        let _ = std::fs::remove_file(format!("{root}/pmem-{}.{host}", std::process::id()));
    }
    if !arguments.list {
        labs.summary();
    }
    conclusion.exit_code()
}
