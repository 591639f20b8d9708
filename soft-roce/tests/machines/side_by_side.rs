//! Compares TCP with RDMA, and active with passive followers, in the same virtual machines. Only
//! the ratios are meaningful.

use crate::STEP_TIMEOUT;
use crate::cluster::Cluster;
use anyhow::{Context, Result};
use quorate_soft_roce::{Host, Lab, Program};

/// The number of clients and of writes per round. Each client waits for its write to be
/// acknowledged.
const LOADS: [(u32, u32); 2] = [(20, 2_000), (1, 200)];

/// Maximum number of invalid rounds.
const INVALID_TURNS_MAX: u32 = 3;

/// Result of a load: writes per second, and latencies in milliseconds.
#[derive(Clone, Copy)]
struct Figures {
    rate: f64,
    median: f64,
    p99: f64,
    longest: f64,
    /// Frames between the hosts per batch. Not counted on one host.
    frames: f64,
}

/// Rounds per side. The variable `QUORATE_ROUNDS` overrides it.
fn turns() -> usize {
    std::env::var("QUORATE_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

pub(crate) fn run(lab: &Lab) -> Result<()> {
    compare(lab, ["tcp", "rdma"], |lab, transport, test| {
        let mut directories = Vec::new();
        Cluster::with(lab, transport, "file", |cluster| {
            directories.extend((1..=crate::REPLICAS).map(|number| cluster.directory(number)));
            cluster.wait_for_transports(if transport == "tcp" { (0, 6) } else { (6, 0) });
            test(cluster)
        })?;

        // The logs of a few rounds would fill the guests' disks.
        let remove = Program::new("rm").args(["-rf"]).args(&directories);
        for host in lab.hosts() {
            host.run(&remove, STEP_TIMEOUT)?.success()?;
        }
        Ok(())
    })
}

/// Over RDMA, with logs in memory.
pub(crate) fn passive(lab: &Lab) -> Result<()> {
    compare(lab, ["active", "passive"], |lab, followers, test| {
        Cluster::in_memory(lab, followers, |cluster| {
            cluster.wait_for_transports((6, 0));
            if followers == "passive" {
                crate::passive::wait_for_votes_by_completion(cluster);
            }
            test(cluster)
        })
    })
}

/// A measurement on a cluster.
type Test<'t> = &'t mut dyn FnMut(&Cluster<'_>) -> Result<()>;

/// Measures both sides alternately.
fn compare(
    lab: &Lab,
    names: [&'static str; 2],
    with: impl Fn(&Lab, &'static str, Test<'_>) -> Result<()>,
) -> Result<()> {
    let mut sides = [Vec::new(), Vec::new()];
    let mut invalid_turns = 0;
    while sides[0].len() < turns().max(1) {
        let mut turn = Vec::new();
        for name in names {
            with(lab, name, &mut |cluster| {
                let before = cluster.changes()?;
                let figures: Result<Vec<_>> = LOADS
                    .iter()
                    .map(|(clients, writes)| load(cluster, *clients, *writes))
                    .collect();

                // A channel that fell back to TCP would invalidate the comparison, and an election
                // makes `redis-benchmark` fail.
                if cluster.changes()? == before {
                    turn.push(figures?);
                }
                Ok(())
            })?;
        }
        if turn.len() == sides.len() {
            sides.iter_mut().zip(turn).for_each(|(side, figures)| side.push(figures));
            continue;
        }

        invalid_turns += 1;
        println!("invalid turn: a channel or a leader changed meanwhile");
        if invalid_turns == INVALID_TURNS_MAX {
            // This is a measurement, not a test.
            println!("not measured: this machine is too busy");
            return Ok(());
        }
    }
    print(lab.hosts().len(), names, &sides);
    Ok(())
}

/// Runs `redis-benchmark` with writes of 100 bytes on the leader's host.
fn load(cluster: &Cluster<'_>, clients: u32, writes: u32) -> Result<Figures> {
    let leader = cluster.leader();
    let port = crate::client_port(leader).to_string();
    let clients = clients.to_string();
    let writes = writes.to_string();
    let program = Program::new("redis-benchmark").args(["-h", "127.0.0.1", "-p", &port]);
    let program = program.args(["-t", "set", "-n", &writes, "-c", &clients, "-d", "100", "--csv"]);

    let before = (frames(cluster.lab), batches(cluster));
    let said = cluster.host(leader).run(&program, STEP_TIMEOUT)?.success()?;
    let after = (frames(cluster.lab), batches(cluster));
    let frames = (after.0 - before.0) as f64 / (after.1 - before.1).max(1) as f64;

    let line = said.lines().find(|line| line.starts_with("\"SET\"")).context("no figures")?;
    let number = |at: usize| -> Result<f64> {
        let word = line.split(',').nth(at).with_context(|| format!("too few figures: {line}"))?;
        word.trim_matches('"').parse().with_context(|| line.to_owned())
    };
    // Columns: rate; mean, minimum, median, p95, p99 and maximum latency.
    let rate = number(1)?;
    let median = number(4)?;
    let p99 = number(6)?;
    let longest = number(7)?;
    Ok(Figures { rate, median, p99, longest, frames })
}

/// Number of RDMA and TCP frames that the switch has forwarded.
fn frames(lab: &Lab) -> u64 {
    let hosts = || lab.hosts().iter().map(Host::number);
    let directions = hosts().flat_map(|from| hosts().map(move |to| (from, to)));
    let between_hosts = directions.filter(|(from, to)| from != to);
    let counts = between_hosts.map(|(from, to)| lab.network().count(from, to));
    counts.map(|count| count.rdma_frames + count.tcp_frames).sum()
}

fn batches(cluster: &Cluster<'_>) -> u64 {
    let reports = (1..=crate::REPLICAS).filter_map(|number| cluster.report(number));
    reports.map(|report| report.counters.batches_proposed).sum()
}

type Pick = fn(&Figures) -> f64;

const COLUMNS: [(&str, Pick); 5] = [
    ("writes/s", |figures| figures.rate),
    ("median, ms", |figures| figures.median),
    ("p99, ms", |figures| figures.p99),
    ("longest, ms", |figures| figures.longest),
    ("frames/batch", |figures| figures.frames),
];

/// Prints a line per metric: the medians of both sides, and the median of the ratios.
fn print(hosts: usize, names: [&str; 2], [first, second]: &[Vec<Vec<Figures>>; 2]) {
    println!(
        "\nmachines  clients       figure {:>9} {:>9}     ratio  ({} rounds)",
        names[0],
        names[1],
        first.len()
    );
    for (index, (clients, _)) in LOADS.iter().enumerate() {
        // Frames are counted only between hosts.
        for (name, pick) in COLUMNS.into_iter().take(if hosts == 1 { 4 } else { 5 }) {
            let of = |side: &[Vec<Figures>]| -> Vec<f64> {
                side.iter().map(|loads| pick(&loads[index])).collect()
            };
            let ratios = of(second).iter().zip(of(first)).map(|(b, a)| b / a).collect();
            let a = median(of(first));
            let b = median(of(second));
            let ratio = median(ratios);
            println!("{hosts:>8} {clients:>8} {name:>12} {a:>9.1} {b:>9.1} {ratio:>9.2}");
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
