//! `quorate bench`: checks a set of hosts, benchmarks RDMA against TCP on them, and writes a
//! report.
//!
//! The binary copies itself to each host and runs there as an agent. In every round, we start a new
//! cluster for each mode, measure it, and kill its leader to time the failover. The modes are
//! interleaved so that background load affects them equally. Each duration is measured on a single
//! host, so the hosts' clocks don't have to be synchronized.

pub(crate) mod agent;
pub mod hardware;
mod plot;
pub mod protocol;
mod remote;
mod report;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use hardware::Machine;
use protocol::{Load, Mode, Request, Setup, State};
use quorate::options::StorageBackend;
use remote::{Agent, Host};
use report::{Check, Failover, Measurement, Report};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

const START_TIMEOUT: Duration = Duration::from_secs(40);
/// A mode is abandoned after failing in this many consecutive rounds.
const FAILURES_MAX: u32 = 2;
/// The command sizes to measure: the label, the size in bytes, and the number of commands in flight
/// during the throughput test.
const SIZES: [(&str, usize, usize); 3] =
    [("64 B", 64, 1024), ("4 KiB", 4096, 256), ("1 MiB", 1 << 20, 8)];

/// Arguments of `quorate bench`.
#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// Two or three hosts, given as the addresses of their RDMA interfaces. If SSH needs a
    /// different name, write `root@node1=10.0.0.1`. Measuring failover needs three hosts.
    #[arg(num_args = 2..=3, action = clap::ArgAction::Set, value_name = "HOST")]
    hosts: Vec<String>,
    /// New or empty directory for the report [default: quorate-report-TIME].
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Command that logs in to a host without prompting. It is called with the host and a shell
    /// command as arguments.
    #[arg(
        long,
        default_value = "ssh -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=10",
        value_name = "COMMAND"
    )]
    ssh: String,
    /// Directory on each host in which to create a temporary directory for the binary and the logs.
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    dir: PathBuf,
    /// TCP port for the replicas. If you give no hosts, free ports are chosen automatically.
    #[arg(long, default_value_t = 17_700, value_parser = value_parser!(u16).range(1..))]
    port: u16,
    /// Number of times to repeat each measurement. Use 0 to run only the checks.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Duration of each measurement.
    #[arg(long, default_value = "1s", value_parser = duration)]
    time: Duration,
    /// Skip each device's fence test and conformance suite.
    #[arg(long)]
    quick: bool,
    /// Storage backend: memory, emulated, file or dax.
    #[arg(long, default_value = "memory", value_name = "BACKEND")]
    storage_backend: StorageBackend,
    /// Election timeout. Raise it if the hosts pause for long periods [default: 200ms, or 4s with
    /// emulated devices].
    #[arg(long, value_parser = duration, value_name = "TIME")]
    election_timeout: Option<Duration>,
    /// Traffic class for RDMA packets [default: each host's own setting].
    #[arg(long, value_name = "CLASS", requires = "hosts")]
    traffic_class: Option<u8>,
}

fn duration(text: &str) -> Result<Duration> {
    let time = crate::duration::parse_timeout(text)?;
    ensure!((1..=20_000).contains(&time.as_millis()), "the time must be between 1ms and 20s");
    Ok(time)
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())?;
    Ok(bytes)
}

/// Runs the command.
///
/// # Errors
/// If a host is unreachable, the report cannot be written, or the run is interrupted.
pub fn run(args: &BenchArgs) -> Result<ExitCode> {
    let date = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let default = format!("quorate-report-{}", date.replace([':', '-'], ""));
    let directory = args.report.as_deref().unwrap_or(Path::new(&default));
    check_writable(directory).with_context(|| {
        format!("cannot write the report to {} (--report)", directory.display())
    })?;

    ensure!(
        args.rounds > 0 || !args.hosts.is_empty(),
        "--rounds 0 only runs the host checks, but no hosts were given: list the hosts, or use at \
         least one round"
    );
    remote::catch_interrupts()?;
    let hosts = Host::install_all(args)?;
    let report = Report { date, is_local: args.hosts.is_empty(), ..Report::default() };
    let mut run = Run { args, hosts: &hosts, report };
    let modes = run.check_hosts()?;
    if modes.contains(&Mode::Rdma) {
        run.check_links()?;
    }
    run.measure(&modes)?;

    println!("\n{}", run.report.summary(args));
    println!("Report written to {}", run.report.write(directory, args)?.display());
    Ok(ExitCode::from(u8::from(!run.report.problems.is_empty())))
}

/// Checks the report directory before the run. It creates nothing, so an interrupt leaves nothing
/// behind.
fn check_writable(directory: &Path) -> Result<()> {
    let directory = std::path::absolute(directory)?;
    let existing =
        directory.ancestors().find(|it| it.symlink_metadata().is_ok()).unwrap_or(&directory);
    ensure!(existing.is_dir(), "{} is not a directory: choose another path", existing.display());
    ensure!(
        existing != directory || existing.read_dir()?.next().is_none(),
        "the report directory already contains files: choose a new or empty directory"
    );
    Ok(rustix::fs::access(existing, rustix::fs::Access::WRITE_OK)?)
}

struct Run<'a> {
    args: &'a BenchArgs,
    hosts: &'a [Host],
    report: Report,
}

impl Run<'_> {
    /// Records a problem, unless it was caused by an interrupt.
    fn problem(&mut self, text: String) -> Result<()> {
        remote::check_interrupt()?;
        if !self.report.problems.contains(&text) {
            println!("problem: {text}");
            self.report.problems.push(text);
        }
        Ok(())
    }

    /// Returns the modes that all hosts support.
    fn check_hosts(&mut self) -> Result<Vec<Mode>> {
        if self.report.is_local {
            let host = &self.hosts[0];
            self.report.machines.push(host.start_agent()?.call(&Request::Describe(host.address))?);
            let shared_memory = cfg!(feature = "shm").then_some(Mode::SharedMemory);
            return Ok([Mode::Tcp].into_iter().chain(shared_memory).collect());
        }

        let mut modes = vec![Mode::Tcp, Mode::Rdma, Mode::PassiveRdma];
        for (number, host) in (1..).zip(self.hosts) {
            println!("checking host {number}, {}", host.address.ip());
            let mut agent = host.start_agent()?;
            let machine: Machine = agent.call(&Request::Describe(host.address))?;
            match &machine.nic {
                Ok(nic) => {
                    let request =
                        Request::Doctor { device: nic.device.clone(), quick: self.args.quick };
                    let checked = agent.call::<crate::doctor::Summary>(&request);
                    let text = agent.output();
                    if !checked.as_ref().is_ok_and(|it| it.is_sound) {
                        let finding =
                            text.lines().rev().find_map(|it| it.strip_prefix("missing  rdma: "));
                        let reason = checked.as_ref().err().map(ToString::to_string);
                        let reason = reason.as_deref().or(finding).unwrap_or("see the report");
                        self.problem(format!("host {number} failed its checks: {reason}"))?;
                    }
                    if !checked.is_ok_and(|it| it.supports_passive)
                        || self.args.storage_backend != StorageBackend::Memory
                    {
                        modes.retain(|mode| *mode != Mode::PassiveRdma);
                    }
                    self.report.checks.push(Check { title: format!("Host {number}"), text });
                }
                Err(reason) => {
                    self.problem(format!(
                        "only TCP is measured, because of a problem on host {number}: {reason}"
                    ))?;
                    modes.retain(|mode| *mode == Mode::Tcp);
                }
            }
            self.report.machines.push(machine);
        }
        Ok(modes)
    }

    /// Measures raw writes from each host to the next, and tests the fence across the network.
    fn check_links(&mut self) -> Result<()> {
        for from in 0..self.hosts.len() {
            let to = (from + 1) % self.hosts.len();
            let name = format!("from host {} to host {}", from + 1, to + 1);
            println!("checking the link {name}");
            match self.check_link(&self.hosts[from], &self.hosts[to]) {
                Ok(text) => self.report.checks.push(Check { title: format!("RDMA {name}"), text }),
                Err(error) => {
                    self.problem(format!("the check of the link {name} failed: {error:#}"))?
                }
            }
        }
        Ok(())
    }

    fn check_link(&self, from: &Host, to: &Host) -> Result<String> {
        let mut agents = self.start(&[to, from], Mode::Rdma, Request::CheckLink)?;
        // If one end cannot start, the other only sees a timeout.
        agents[1].receive::<()>().map_err(|error| agents[0].failure().unwrap_or(error))?;
        Ok(agents[1].output())
    }

    fn measure(&mut self, modes: &[Mode]) -> Result<()> {
        let mut failures = vec![0; modes.len()];
        for round in 1..=self.args.rounds {
            for (mode, failures) in modes.iter().zip(&mut failures) {
                if *failures == FAILURES_MAX {
                    continue;
                }
                println!("round {round} of {}: {mode}", self.args.rounds);
                match self.measure_cluster(*mode) {
                    Ok(()) => *failures = 0,
                    Err(error) => {
                        *failures += 1;
                        self.problem(format!("{mode}, round {round}: {error:#}"))?;
                    }
                }
            }
        }
        remote::check_interrupt()
    }

    fn measure_cluster(&mut self, mode: Mode) -> Result<()> {
        let mut agents = self.start(&Vec::from_iter(self.hosts), mode, Request::Start)?;
        agents.iter_mut().try_for_each(Agent::receive::<()>)?;
        let states = wait_until_connected(&mut agents)?;
        let leader = states.iter().position(|state| state.leads).context(
            "the benchmark cluster has no leader: check the network, or raise --election-timeout",
        )?;
        if mode != Mode::Tcp && states.iter().any(|state| state.sends_messages_over_tcp) {
            self.problem(
                "on this iWARP device, only log replication uses RDMA; elections use TCP. Most \
                 iWARP devices have this limitation: use RoCE or InfiniBand to measure failover \
                 over RDMA"
                    .into(),
            )?;
        }

        for (_, bytes, window) in SIZES {
            for in_flight in [1, window] {
                let load = Load { bytes, in_flight, time: self.args.time };
                let sample = agents[leader].call(&Request::Load(load))?;
                ensure!(
                    wait_until_connected(&mut agents)? == states,
                    "a measurement was discarded because a link reconnected or the leader changed. \
                     Check the network, or raise --election-timeout"
                );
                self.report.measurements.push(Measurement { mode, load, sample });
            }
        }

        if agents.len() > 2 {
            let mut leader = agents.remove(leader);
            agents[0].call::<()>(&Request::AwaitFailover)?;
            leader.send(&Request::Kill)?;
            let pause: Duration = agents[0].receive()?;
            // This fails if the surviving replicas have fallen back to TCP in the meantime.
            poll_states(&mut agents)?;
            self.report.failovers.push(Failover { mode, pause_us: pause.as_secs_f64() * 1e6 });
        }
        Ok(())
    }

    /// Starts an agent on each host, and tells it which replica of the new cluster to run.
    fn start(
        &self,
        hosts: &[&Host],
        mode: Mode,
        request: fn(Setup) -> Request,
    ) -> Result<Vec<Agent>> {
        let secret = random()?;
        let mut agents = hosts.iter().map(|host| host.start_agent()).collect::<Result<Vec<_>>>()?;
        for (node, agent) in (1..).zip(&mut agents) {
            agent.send(&request(Setup {
                node,
                members: hosts.iter().map(|host| host.address).collect(),
                secret,
                mode,
                shared_memory: hosts[0].directory.join("shared-memory"),
                storage_backend: self.args.storage_backend.to_string(),
                election_timeout: self.report.election_timeout(self.args),
                traffic_class: self.args.traffic_class,
                polls: self.report.polls(),
            }))?;
        }
        Ok(agents)
    }
}

fn poll_states(agents: &mut [Agent]) -> Result<Vec<State>> {
    agents.iter_mut().try_for_each(|agent| agent.send(&Request::State))?;
    agents.iter_mut().map(Agent::receive).collect()
}

/// Waits until the cluster uses the requested mode and two consecutive polls agree.
fn wait_until_connected(agents: &mut [Agent]) -> Result<Vec<State>> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut previous = Vec::new();
    loop {
        let states = poll_states(agents)?;
        let obstacle = states.iter().find_map(|state| state.obstacle.as_deref());
        if obstacle.is_none() && states == previous {
            return Ok(states);
        }
        if Instant::now() >= deadline {
            bail!(
                "the benchmark cluster is still not ready after {START_TIMEOUT:?}: {}",
                obstacle.unwrap_or(
                    "its links keep reconnecting or its leader keeps changing. Check the network, \
                     or raise --election-timeout"
                )
            );
        }
        previous = states;
    }
}
