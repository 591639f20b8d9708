//! Compares throughput over TCP with and without secrets.

use anyhow::{Result, ensure};
use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Client, ClientOptions, Context, Replica, StateMachine};
use quorate_rig::{loopback_addresses, until};
use rustix::time::{ClockId, clock_gettime};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const SECRET: &str = "the secret of the replicas";
const CLIENT_SECRET: &str = "the secret of the clients";
const WARM_UP: Duration = Duration::from_millis(200);

/// Unlike [`crate::Nothing`], it has checkpoints, which keep the log in memory short.
struct Sink;

impl StateMachine for Sink {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Workload {
    command_bytes: usize,
    in_flight: usize,
    /// Whether a `Client` sends the commands, instead of the leader's own process.
    is_remote: bool,
}

struct Measurement {
    /// Commands per second.
    rate: f64,
    /// CPU time per command, of the replicas and the caller together.
    cpu_micros: f64,
}

/// Prints a table of medians over `rounds` pairs of runs, each of which lasts for `time`.
///
/// # Errors
/// If a replica cannot start, or a command fails.
pub fn compare_encryption(time: Duration, rounds: std::num::NonZeroUsize) -> Result<()> {
    println!(
        "| caller | bytes | in flight | clear | encrypted | ratio | range | CPU per command |"
    );
    println!("|{}", " --- |".repeat(8));
    for is_remote in [false, true] {
        for (command_bytes, in_flight) in [(64, 1), (64, 256), (128 << 10, 1), (128 << 10, 16)] {
            let workload = Workload { command_bytes, in_flight, is_remote };
            let mut columns = [const { Vec::new() }; 5];
            for _ in 0..rounds.get() {
                let (off, on) = (run(workload, false, time)?, run(workload, true, time)?);
                let row = [off.rate, on.rate, on.rate / off.rate, off.cpu_micros, on.cpu_micros];
                columns.iter_mut().zip(row).for_each(|(column, value)| column.push(value));
            }
            columns.iter_mut().for_each(|column| column.sort_by(f64::total_cmp));
            let [clear, encrypted, ratio, clear_cpu, encrypted_cpu] =
                columns.each_ref().map(|it| it[it.len() / 2]);
            let (lowest, highest) = (columns[2][0], columns[2][rounds.get() - 1]);
            let caller = if is_remote { "Client" } else { "Handle" };
            println!(
                "| `{caller}` | {command_bytes} | {in_flight} | {clear:.0}/s | {encrypted:.0}/s | \
                 {ratio:.2} | {lowest:.2} to {highest:.2} | {clear_cpu:.2} µs vs \
                 {encrypted_cpu:.2} µs |"
            );
        }
    }
    Ok(())
}

/// Starts three replicas in this process, and measures them.
fn run(workload: Workload, is_encrypted: bool, time: Duration) -> Result<Measurement> {
    let members = loopback_addresses(3);
    let start = |node: u16| {
        let builder = Replica::builder(node)
            .members(&members)
            .clients("127.0.0.1:0")
            .storage_backend(StorageBackend::Memory)
            .leader_eligible(move || node == 1);
        match is_encrypted {
            true => builder.secret(SECRET).client_secret(CLIENT_SECRET).start(Sink),
            false => builder.start(Sink),
        }
    };
    let replicas = [start(1)?, start(2)?, start(3)?];
    let leader = replicas[0].handle();
    quorate_rig::init(&leader);
    until("replica 1 leads", || leader.leader() == Some(1.into()));

    let mut options = ClientOptions::new(replicas[0].clients_address().map(|it| it.to_string()));
    options.secret = is_encrypted.then(|| CLIENT_SECRET.into());
    let client = Client::with_options(options)?;
    let command = vec![7; workload.command_bytes];
    let propose =
        || if workload.is_remote { client.propose(&command) } else { leader.propose(&command) };

    let mut pending: VecDeque<_> = (0..workload.in_flight).map(|_| propose()).collect();
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let mut measure = |time| {
        let (start, cpu_before, mut count) = (Instant::now(), cpu_time()?, 0);
        while start.elapsed() < time
            && let Some(oldest) = pending.pop_front()
        {
            oldest.wait()?;
            pending.push_back(propose());
            count += 1;
        }
        anyhow::Ok(Measurement {
            rate: f64::from(count) / start.elapsed().as_secs_f64(),
            cpu_micros: cpu_time()?.saturating_sub(cpu_before).as_secs_f64() * 1e6
                / f64::from(count),
        })
    };
    measure(WARM_UP)?;
    let measured = measure(time)?;
    let peers = leader.status().peers;
    ensure!(peers.iter().all(|it| it.link.encrypted == is_encrypted), "wrong links: {peers:?}");
    Ok(measured)
}
