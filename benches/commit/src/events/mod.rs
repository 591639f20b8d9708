//! Measures how soon subscribers get an event, and what they cost the leader.
//!
//! This process runs only the leader and the writer. The two followers share a second process, and
//! the subscribers a third. Everything goes over TCP, and each command emits one event.

mod helpers;

pub use helpers::{run_followers, run_subscribers};

use crate::COMMAND;
use anyhow::{Context as _, Result};
use helpers::{Helper, TOPIC, clock, receive, start_replica};
use quorate::{Consistency, Handle, Position};
use quorate_rig::{loopback_addresses, until};
use rustix::time::ClockId;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

const IN_FLIGHT: usize = 64;
const SUBSCRIBERS: [usize; 4] = [0, 1, 100, 1000];
/// The pause between two commands whose latency is measured.
const PAUSE: Duration = Duration::from_millis(1);
/// The stalled subscriber's effect is small, so it gets this many times the rounds and the events.
const STALL_FACTOR: usize = 5;

/// The writer's commands per second, and the CPU time per event in µs of the replica's thread and
/// of the leader's process without the writer.
type Cost = [f64; 3];

struct Leader {
    replica: Handle,
    address: SocketAddr,
    /// When each empty command was applied.
    commits: Receiver<Duration>,
}

/// Prints tables of medians over `rounds` interleaved runs of `events` events each.
///
/// # Errors
/// If a process cannot start, a command fails, or a subscriber misses an event.
pub fn measure_events(events: NonZeroUsize, rounds: NonZeroUsize) -> Result<()> {
    let (events, rounds) = (events.get(), rounds.get());
    helpers::raise_file_limit()?;
    let members = loopback_addresses(3);
    let _followers = Helper::start("followers", &members)?;
    let (applied, commits) = mpsc::channel();
    let replica = start_replica(1, &members, Some(applied))?;
    let address = replica.clients_address().context("the leader has no client port")?;
    let leader = Leader { replica: replica.handle(), address, commits };
    quorate_rig::init(&leader.replica);
    until("replica 1 leads", || leader.replica.leader() == Some(1.into()));
    leader.write(events, || Ok(()))?;

    print_latencies(&leader, events.div_ceil(10))?;
    print_costs(&leader, events, rounds)?;
    print_stall(&leader, events * STALL_FACTOR, rounds * STALL_FACTOR)
}

fn print_latencies(leader: &Leader, events: usize) -> Result<()> {
    println!("| subscriber | p50 | p90 | p99 |\n|{}", " --- |".repeat(4));
    let print = |name: &str, received: Vec<Duration>| {
        let pairs = received.iter().zip(leader.commits.try_iter());
        let micros = sorted(pairs.map(|(to, from)| (*to - from).as_secs_f64() * 1e6));
        let [p50, p90, p99] = [50, 90, 99].map(|it| micros[micros.len() * it / 100]);
        println!("| {name} | {p50:.0} µs | {p90:.0} µs | {p99:.0} µs |");
    };

    let mut feed = leader.replica.subscribe_to(TOPIC, leader.position()?);
    let local = std::thread::spawn(move || receive(&mut feed, events));
    leader.write_slowly(events)?;
    print("local", local.join().ok().context("the subscriber has panicked")??);

    let mut remote = leader.subscribe(1, events)?;
    leader.write_slowly(events)?;
    print("remote", remote.receipts()?);
    Ok(())
}

fn print_costs(leader: &Leader, events: usize, rounds: usize) -> Result<()> {
    let mut costs = SUBSCRIBERS.map(|_| Vec::new());
    for _ in 0..rounds {
        for (count, costs) in SUBSCRIBERS.into_iter().zip(&mut costs) {
            let mut subscribers = leader.subscribe(count, events)?;
            costs.push(leader.write(events, || subscribers.receipts().map(drop))?);
        }
    }

    println!("\n| subscribers | writer | replica's thread | process |\n|{}", " --- |".repeat(4));
    for (count, costs) in SUBSCRIBERS.into_iter().zip(costs) {
        let [rate, thread, process] =
            [0, 1, 2].map(|column| sorted(costs.iter().map(|it| it[column]))[rounds / 2]);
        println!("| {count} | {:.0} k/s | {thread:.2} µs | {process:.2} µs |", rate / 1e3);
    }
    Ok(())
}

fn print_stall(leader: &Leader, events: usize, pairs: usize) -> Result<()> {
    let run = |is_stalled: bool| {
        let subscribers = leader.subscribe(is_stalled.into(), events)?;
        subscribers.freeze()?;
        leader.write(events, || Ok(()))
    };
    let mut ratios = Vec::new();
    for pair in 0..pairs {
        // Alternate the order, so that a trend favors neither side.
        let is_first = pair % 2 == 0;
        let (first, second) = (run(is_first)?, run(!is_first)?);
        let (with, without) = if is_first { (first, second) } else { (second, first) };
        ratios.push([0, 1, 2].map(|column| with[column] / without[column]));
    }

    println!("\n| with a stalled subscriber | ratio | quartiles |\n|{}", " --- |".repeat(3));
    for (column, name) in ["writer", "replica's thread", "process"].into_iter().enumerate() {
        let ratios = sorted(ratios.iter().map(|it| it[column]));
        let [low, median, high] = [1, 2, 3].map(|quarter| ratios[pairs * quarter / 4]);
        println!("| {name} | {median:.3} | {low:.3} to {high:.3} |");
    }
    Ok(())
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

impl Leader {
    fn position(&self) -> Result<Position> {
        self.replica.barrier().wait()?;
        Ok(Position::after(self.replica.applied_slot()))
    }

    /// Starts `count` subscribers of the next `events` events, and waits until they are connected.
    fn subscribe(&self, count: usize, events: usize) -> Result<Helper> {
        let after = self.position()?;
        let arguments =
            [self.address.to_string(), after.to_string(), count.to_string(), events.to_string()];
        Helper::start("subscribers", &arguments)
    }

    fn write_slowly(&self, events: usize) -> Result<()> {
        for _ in 0..events {
            self.replica.propose(&[]).wait()?;
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Commits `events` commands. The CPU times also cover `deliver`, which waits for subscribers.
    fn write(&self, events: usize, deliver: impl FnOnce() -> Result<()>) -> Result<Cost> {
        let (before, start) = (self.cpu_times()?, Instant::now());
        let mut pending = VecDeque::new();
        for _ in 0..events {
            pending.push_back(self.replica.propose(&COMMAND));
            if pending.len() == IN_FLIGHT {
                pending.pop_front().map(|oldest| oldest.wait()).transpose()?;
            }
        }
        pending.into_iter().try_for_each(|it| it.wait().map(drop))?;
        let rate = events as f64 / start.elapsed().as_secs_f64();

        deliver()?;
        let after = self.cpu_times()?;
        let micros = |it: usize| (after[it] - before[it]).as_secs_f64() * 1e6 / events as f64;
        Ok([rate, micros(0), micros(1)])
    }

    /// The CPU time of the replica's thread, and of all threads but the calling one.
    fn cpu_times(&self) -> Result<[Duration; 2]> {
        let reply = self.replica.query(&[], Consistency::Stale).wait()?;
        let thread = Duration::from_nanos_u128(u128::from_le_bytes(reply[..].try_into()?));
        let writer = clock(ClockId::ThreadCPUTime);
        Ok([thread, clock(ClockId::ProcessCPUTime) - writer])
    }
}
