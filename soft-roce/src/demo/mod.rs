//! `quorate-soft-roce demo`. If the host has no usable Soft-RoCE device, the command boots a
//! virtual machine that has one and runs itself there.

mod cluster;

use crate::Location;
use crate::run::{INTERRUPTED, catch_interrupts, start};
use anyhow::{Context, Result, bail, ensure};
use cluster::Cluster;
use quorate_soft_roce::{
    Builder, Event, Pmem, Program, Status, agent, programs, requirements, rxe,
};
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The keys that are written before and after the leader is killed.
const BEFORE: Range<u64> = 0..100;
const AFTER: Range<u64> = 100..120;
const VALUE_BYTES: usize = 40_000;
/// An upper bound on the memory that each replica pins.
const PINNED_BYTES: u64 = 64 << 20;
const GUEST_PORTS: [u16; 3] = [7001, 7002, 7003];

#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Keep the cluster running until Ctrl-C, so that you can try it with redis-cli.
    #[arg(long)]
    stay: bool,
    /// Path to the `quorate` binary [default: the release build, which is built first if you use
    /// `cargo run`].
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// Where to run the replicas.
    #[arg(long = "in", value_enum, default_value = "auto")]
    place: Location,
    /// Inside a guest: the host ports that are forwarded to the replicas.
    #[arg(long, hide = true)]
    forwarded: Vec<u16>,
}

pub(crate) fn run(args: &DemoArgs) -> Result<ExitCode> {
    let interrupted = catch_interrupts()?;
    let memlock = getrlimit(Resource::Memlock).maximum;
    let can_pin = geteuid().is_root() || memlock.is_none_or(|limit| limit >= PINNED_BYTES);
    let device = match (args.place, rxe::existing()) {
        (Location::Here, device) => Some(device.context(
            "this kernel has no active Soft-RoCE device. Create one with `sudo rdma link add rxe0 \
             type rxe netdev INTERFACE`, or use `--in vm` to run the demo in a virtual machine",
        )?),
        (Location::Auto, Some(device)) if !can_pin => {
            println!(
                "Not using {device}, because the locked memory limit (`ulimit -l`) is below 64 \
                 MiB."
            );
            None
        }
        (Location::Auto, device) => device,
        (Location::Vm, _) => None,
    };
    if device.is_none() {
        // Report missing packages before the build, which takes minutes.
        requirements::provide_kernel()?;
        let found = requirements::check()?;
        ensure!(found.complete(), found.summary());
    }
    let server = args.server.clone().map_or_else(find_server, Ok)?;
    let server = server.canonicalize().with_context(|| server.display().to_string())?;

    let Some(device) = device else { return in_machine(args, &server, &interrupted) };
    setrlimit(Resource::Memlock, Rlimit { current: memlock, maximum: memlock })?;
    Ok(match show(args, &server, &device, &interrupted) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) if interrupted.load(Ordering::Relaxed) => ExitCode::from(INTERRUPTED),
        Err(error) => {
            eprintln!(
                "The demo FAILED: {error:#}\nUnless this points to a problem with your setup, \
                 such as an overloaded host, please report it as a bug and include the output \
                 above."
            );
            ExitCode::FAILURE
        }
    })
}

fn find_server() -> Result<PathBuf> {
    if let Some(cargo) = std::env::var_os("CARGO") {
        println!("Building the server.");
        let mut build = Command::new(cargo);
        build.args(["build", "--release"]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        // Some build scripts rerun when they see the variables that `cargo run` has set.
        for (name, _) in std::env::vars_os() {
            if ["CARGO_PKG_", "CARGO_MANIFEST_"]
                .iter()
                .any(|it| name.to_string_lossy().starts_with(it))
            {
                build.env_remove(name);
            }
        }
        ensure!(build.status()?.success(), "`cargo build --release` failed. See its output above");
    }
    let own = std::env::current_exe()?;
    let nearby = ["../release/quorate", "quorate"].map(|path| own.with_file_name(path));
    let found =
        nearby.into_iter().find(|path| path.is_file()).or_else(|| programs::locate("quorate"));
    found.context(
        "cannot find the `quorate` binary. Run `cargo build --release`, or pass its path with \
         --server",
    )
}

fn in_machine(args: &DemoArgs, server: &Path, interrupted: &AtomicBool) -> Result<ExitCode> {
    println!("Booting a virtual machine with Soft-RoCE and an emulated NVDIMM.");
    let own = std::env::current_exe()?;
    let builder = Builder::new(&own).memory_mebibytes(1280).pmem(Pmem::Volatile { mebibytes: 512 });
    let forwards = if args.stay { &GUEST_PORTS[..] } else { &[] };
    let builder = forwards.iter().copied().fold(builder, Builder::forward);
    let Some(lab) = start(builder, interrupted)? else { return Ok(ExitCode::from(INTERRUPTED)) };
    let host = lab.host(1);
    println!("Linux {} is up.", host.ready()?.kernel);

    let program = Program::new(own.display().to_string())
        .args(["demo", "--in=here", &format!("--server={}", server.display())])
        .args(args.stay.then_some("--stay"))
        .args(forwards.iter().map(|it| format!("--forwarded={}", host.forwarded(*it).port())));
    let running = host.spawn(&program)?;
    while !interrupted.load(Ordering::Relaxed) {
        match running.next(Duration::from_millis(100))? {
            Some(Event::Stdout(text)) => std::io::stdout().write_all(&text)?,
            Some(Event::Stderr(text)) => std::io::stderr().write_all(&text)?,
            Some(Event::Exit(Status::NotStarted(reason))) => {
                bail!("cannot start the demo in the virtual machine: {reason}")
            }
            Some(Event::Exit(status)) => return Ok(ExitCode::from(status.code())),
            None => {}
        }
    }
    Ok(ExitCode::from(INTERRUPTED))
}

fn show(args: &DemoArgs, server: &Path, device: &str, interrupted: &AtomicBool) -> Result<()> {
    println!("\n[1/5] Starting three replicas on {device}.");
    let nvdimm = Some(Path::new(agent::PMEM)).filter(|path| path.exists());
    match nvdimm {
        Some(_) => println!("      Their logs are on the emulated NVDIMM, mapped with DAX."),
        None => println!(
            "      Their logs are in memory-mapped files. Use `--in vm` for an emulated NVDIMM."
        ),
    }
    let public_ports = (!args.forwarded.is_empty()).then_some(GUEST_PORTS);
    let mut cluster = Cluster::create(server, device, nvdimm, public_ports, interrupted)?;
    let old = cluster.wait_for_leader()?;

    println!(
        "[2/5] Replica {old} is the leader. Writing {} values of {} kB each.",
        BEFORE.count(),
        VALUE_BYTES / 1000
    );
    write(&mut cluster, device, old, BEFORE)?;

    println!("[3/5] Killing the leader with SIGKILL.");
    cluster.kill(old);
    let new = cluster.wait_for_leader()?;
    println!("      Replica {new} is the new leader. Writing {} more values.", AFTER.count());
    write(&mut cluster, device, new, AFTER)?;

    println!("[4/5] Restarting replica {old} from its log.");
    cluster.start(old)?;
    cluster.wait_for_leader()?;

    println!("[5/5] Reading everything back from replicas {new} and {old}.");
    for node in [new, old] {
        for key in BEFORE.chain(AFTER) {
            let found = cluster.insist(node, &["GET", &format!("demo:{key}")])?;
            ensure!(found == value(key), "replica {node} returned a wrong value for demo:{key}");
        }
    }
    println!("      All {} values are intact.\n\n{}", AFTER.end, cluster.admin("status")?);
    println!(
        "RDMA works. It is emulated here, so the timings are meaningless. To measure performance, \
         run `quorate bench` on real NICs."
    );

    if args.stay {
        println!(
            "\nThe cluster keeps running until you press Ctrl-C. Connect to any replica with:"
        );
        let ports =
            if public_ports.is_some() { &args.forwarded[..] } else { &cluster.client_ports };
        ports.iter().for_each(|port| println!("  redis-cli -p {port}"));
        while !interrupted.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(())
}

fn value(key: u64) -> String {
    format!("{key:09} ").repeat(VALUE_BYTES / 10)
}

/// Writes `keys`, then uses the kernel's counters to check that they were replicated over RDMA.
fn write(cluster: &mut Cluster<'_>, device: &str, leader: usize, keys: Range<u64>) -> Result<()> {
    let counters = |cluster: &Cluster<'_>| {
        anyhow::Ok([rdma_packets(device)?, tcp_bytes(cluster.peer_ports)?, cluster.fallbacks()?])
    };
    let before = counters(cluster)?;
    for key in keys.clone() {
        cluster.insist(leader, &["SET", &format!("demo:{key}"), &value(key)])?;
    }
    let after = counters(cluster)?;
    let [packets, bytes, fallbacks] = [0, 1, 2].map(|index| after[index].abs_diff(before[index]));
    println!(
        "      RDMA packets:               {packets:>6}  (the kernel's sent_pkts of {device})"
    );
    println!("      TCP bytes between replicas: {bytes:>6}  (the kernel's bytes_sent in `ss -ti`)");

    // TCP may carry a few bytes of connection setup, but never a value.
    ensure!(
        fallbacks == 0 && bytes < VALUE_BYTES as u64,
        "replication fell back to TCP, but should have used only RDMA"
    );
    // A packet carries at most 4096 bytes.
    ensure!(
        packets >= (keys.count() * VALUE_BYTES / 4096) as u64,
        "the kernel counted too few RDMA packets for the values to have been replicated over RDMA"
    );
    Ok(())
}

fn rdma_packets(device: &str) -> Result<u64> {
    // The kernel caches the counters for 10 ms.
    std::thread::sleep(Duration::from_millis(50));
    let path = format!("/sys/class/infiniband/{device}/ports/1/hw_counters/sent_pkts");
    Ok(std::fs::read_to_string(&path).context(path)?.trim().parse()?)
}

/// Returns the total payload bytes sent, in both directions, on TCP connections to these ports.
fn tcp_bytes(ports: [u16; 3]) -> Result<u64> {
    let filter = ports.map(|port| format!("sport = :{port} or dport = :{port}")).join(" or ");
    let ss = programs::locate("ss").context("cannot find `ss`. Install the iproute2 package")?;
    let sockets = programs::run(Command::new(ss).args(["-tinH", "state", "established", &filter]))?;
    let fields = sockets.split_whitespace().filter_map(|word| word.strip_prefix("bytes_sent:"));
    let bytes = fields.map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    // Connection setup always uses TCP, so 0 would mean that nothing is being counted.
    ensure!(
        bytes > 0,
        "cannot measure TCP traffic, because `ss` reports no byte counters for the replicas' \
         connections. Check that iproute2 and the kernel are recent enough for `ss -ti` to show \
         `bytes_sent`"
    );
    Ok(bytes)
}
