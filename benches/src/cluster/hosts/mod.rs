//! `hosts`: checks three hosts, measures RDMA beside TCP on them, and writes a report.
//!
//! This program copies itself to each host and runs there as an [`agent`]. Each round starts a new
//! cluster in each [`Mode`], measures it and kills its leader, so that the modes take turns. Every
//! time is taken on one host: no clocks need to agree.

pub(crate) mod agent;
mod load;
mod plot;
mod remote;
mod report;

use agent::{Machine, Mode, Origin, Request, Setup, State};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use load::{Load, Sample};
use quorate::options::MediumKind;
use remote::{Agent, Host};
use report::{Check, Report};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Time for a cluster to connect. It covers several attempts to use RDMA.
const START_TIMEOUT: Duration = Duration::from_secs(40);
/// A mode is abandoned if it fails in this many rounds in a row.
const FAILURES_MAX: u32 = 2;

#[derive(Clone, Debug, Args)]
pub(crate) struct HostsArgs {
    /// The IP addresses of the hosts' RDMA interfaces. Use DESTINATION=ADDRESS where SSH needs
    /// another name, as in `root@node1=10.0.0.1`.
    #[arg(required = true, num_args = 3, action = clap::ArgAction::Set, value_name = "ADDRESS")]
    hosts: Vec<String>,
    /// Directory for the report. It must be new or empty.
    #[arg(long, default_value = "rdma-report", value_name = "DIR")]
    report: PathBuf,
    /// Command that logs in without a prompt. It gets a destination and a shell command.
    #[arg(
        long,
        default_value = "ssh -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=10",
        value_name = "COMMAND"
    )]
    ssh: String,
    /// Directory on each host for this program and its data. Nothing remains in it.
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    dir: String,
    /// TCP port for replicas. Clients use the next one.
    #[arg(long, default_value_t = 17_700, value_parser = value_parser!(u16).range(1..65_535))]
    port: u16,
    /// Number of rounds. Each measures every mode once, and one failover.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement, up to 60.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Fixed rates in commands per second, comma separated.
    #[arg(long, default_value = "1000,10000,100000", value_delimiter = ',',
          value_parser = value_parser!(u32).range(1..=10_000_000))]
    rates: Vec<u32>,
    /// Durability: memory, emulated, file or dax. Passive followers need `memory`.
    #[arg(long, default_value = "memory", value_name = "MEDIUM")]
    durability: MediumKind,
    /// Minimum election timeout in milliseconds, up to 5000. Raise it for hosts that pause.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u64).range(1..=5_000))]
    election_ms: u64,
    /// Traffic class of the RDMA packets [default: that of each host].
    #[arg(long, value_name = "CLASS")]
    traffic_class: Option<u8>,
}

impl HostsArgs {
    /// A closed loop, and then the fixed rates. They rise, so that a backlog delays no lower one.
    fn loads(&self) -> impl Iterator<Item = Load> {
        let rates = [None]
            .into_iter()
            .chain(BTreeSet::from_iter(&self.rates).into_iter().copied().map(Some));
        rates.map(|rate| Load { rate, time: Duration::from_secs(self.seconds) })
    }
}

pub(crate) fn run(args: &HostsArgs) -> Result<()> {
    let targets = remote::parse_targets(&args.hosts)?;
    let directory = args.report.display();
    std::fs::create_dir_all(&args.report).with_context(|| format!("cannot create {directory}"))?;
    ensure!(
        args.report.read_dir()?.next().is_none(),
        "{directory} is not empty: move it, or choose another directory with --report"
    );

    let install = |target| Host::install(target, &args.ssh, &args.dir);
    let hosts = targets.into_iter().map(install).collect::<Result<Vec<_>>>()?;
    let mut run = Run { args, hosts: &hosts, report: Report::default() };
    let modes = run.check_hosts()?;
    run.check_links();
    run.measure(&modes)?;
    run.report.is_complete = true;

    println!("report: {}", run.report.write(args)?.display());
    let problems = run.report.problems.len();
    ensure!(problems == 0, "checks or measurements that failed: {problems}; see the report");
    Ok(())
}

struct Run<'a> {
    args: &'a HostsArgs,
    hosts: &'a [Host],
    report: Report,
}

impl Run<'_> {
    fn problem(&mut self, text: String) {
        println!("problem: {text}");
        self.report.problems.push(text);
    }

    /// Runs `quorate doctor`, with the fence test. Returns the modes that all hosts support.
    fn check_hosts(&mut self) -> Result<Vec<Mode>> {
        let mut modes = Mode::ALL.to_vec();
        for (number, host) in (1..).zip(self.hosts) {
            println!("checking host {number}, {}", host.address);
            let mut agent = host.start_agent()?;
            let machine: Machine = agent.call(&Request::Describe(host.address))?;
            let checked: quorate_cli::doctor::Summary = agent.call(&self.doctor(None, None))?;
            self.report
                .checks
                .push(Check { title: format!("Host {number}"), text: agent.output() });

            if let Err(reason) = &machine.device {
                self.problem(format!("host {number} cannot use RDMA: {reason}"));
                modes.retain(|mode| *mode == Mode::Tcp);
            } else if !checked.supports_passive {
                modes.retain(|mode| *mode != Mode::Passive);
                if !machine.is_iwarp {
                    self.problem(format!("host {number} has not passed the fence test"));
                }
            }
            self.report.machines.push(machine);
        }
        if self.args.durability != MediumKind::Memory {
            modes.retain(|mode| *mode != Mode::Passive);
        }
        Ok(modes)
    }

    fn doctor(&self, listen: Option<SocketAddr>, peer: Option<SocketAddr>) -> Request {
        Request::Doctor { listen, peer, traffic_class: self.args.traffic_class }
    }

    /// Measures each pair of hosts, and tests the fence across the network.
    fn check_links(&mut self) {
        for from in 0..self.hosts.len() {
            let to = (from + 1) % self.hosts.len();
            let title = format!("From host {} to host {}", from + 1, to + 1);
            println!("checking the link {}", title.to_lowercase());
            if let Err(error) = self.check_link(from, to, &title) {
                self.problem(format!("{}: {error:#}", title.to_lowercase()));
            }
        }
    }

    fn check_link(&mut self, from: usize, to: usize, title: &str) -> Result<()> {
        let address = Some((self.hosts[to].address, self.args.port).into());
        let mut answering = self.hosts[to].start_agent()?;
        let mut measuring = self.hosts[from].start_agent()?;
        answering.send(&self.doctor(address, None))?;
        let measured = measuring.call::<quorate_cli::doctor::Summary>(&self.doctor(None, address));
        let measured = measured.map_err(|error| answering.failure().unwrap_or(error))?;

        let text = measured.connection.join("\n");
        self.report.checks.push(Check { title: title.into(), text });
        ensure!(measured.is_sound, "writes landed after the fence: do not use passive followers");
        Ok(())
    }

    fn measure(&mut self, modes: &[Mode]) -> Result<()> {
        let mut failures = vec![0; modes.len()];
        for round in 1..=self.args.rounds {
            for (mode, failures) in modes.iter().zip(&mut failures) {
                if *failures == FAILURES_MAX {
                    continue;
                }
                // An interrupted run leaves the results so far.
                self.report.write(self.args)?;
                self.report.rounds = round;
                println!("round {round} of {}: {mode}", self.args.rounds);
                match self.measure_cluster(*mode) {
                    Ok(()) => *failures = 0,
                    Err(error) => {
                        *failures += 1;
                        self.problem(format!("{mode}, round {round}: {error:#}"));
                    }
                }
            }
        }
        Ok(())
    }

    fn measure_cluster(&mut self, mode: Mode) -> Result<()> {
        let mut agents = self.start_cluster(mode)?;
        let states = wait_until_connected(&mut agents)?;
        let leader = states.iter().position(|state| state.leads).context("there is no leader")?;
        let follower = (leader + 1) % agents.len();

        for (origin, at) in [(Origin::Leader, leader), (Origin::Client, follower)] {
            let has_streams = !self.report.machines.iter().any(|machine| machine.is_iwarp);
            if origin == Origin::Client {
                let uses_rdma = mode != Mode::Tcp && has_streams;
                let address = (self.hosts[leader].address, self.args.port + 1).into();
                agents[at].call::<()>(&Request::Connect { address, uses_rdma })?;
            }
            for load in self.args.loads() {
                let sample: Sample = agents[at].call(&Request::Load(origin, load))?;
                for (number, (now, before)) in
                    (1..).zip(poll_states(&mut agents)?.iter().zip(&states))
                {
                    ensure!(
                        now == before,
                        "a measurement was discarded: at host {number}, {}. Check the network, or \
                     raise --election-ms",
                        now.change_since(before)
                    );
                }
                self.report.add_latency(mode, origin, load, sample);
            }
        }

        agents[follower].call::<()>(&Request::AwaitFailover)?;
        agents[leader].send(&Request::Kill)?;
        self.report.add_failover(mode, agents[follower].receive()?);
        Ok(())
    }

    fn start_cluster(&self, mode: Mode) -> Result<Vec<Agent>> {
        let mut secret = [0; 32];
        rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty())?;
        let mut agents = Vec::new();
        for (node, host) in (1..).zip(self.hosts) {
            let mut agent = host.start_agent()?;
            agent.send(&Request::Start(Setup {
                node,
                members: self
                    .hosts
                    .iter()
                    .map(|host| (host.address, self.args.port).into())
                    .collect(),
                secret,
                mode,
                durability: self.args.durability.to_string(),
                election_ms: self.args.election_ms,
                traffic_class: self.args.traffic_class,
                polls: self.report.polls(),
            }))?;
            agents.push(agent);
        }
        agents.iter_mut().try_for_each(Agent::receive::<()>)?;
        Ok(agents)
    }
}

fn poll_states(agents: &mut [Agent]) -> Result<Vec<State>> {
    agents.iter_mut().map(|agent| agent.call(&Request::State)).collect()
}

/// Waits until the cluster runs in its mode, and two polls agree.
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
            bail!("after {START_TIMEOUT:?}: {}", obstacle.unwrap_or("the links are not stable"));
        }
        previous = states;
    }
}
