//! Shows how to get the lowest commit latency, with three replicas that run on dedicated cores and
//! replicate over shared memory.
//!
//! `cargo run --release --bin low_latency`
//!
//! It needs four cores for the best result: one per replica, and one for the caller. With fewer,
//! the followers and the caller share a core, and thread switches dominate the latency.

use quorate::front_end::{FrontEnd, LocalClient};
use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Context, Replica, StateMachine};
use rustix::thread::{CpuSet, sched_getaffinity};
use std::io::{self, Read};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Duration of each of the two measurements.
const MEASUREMENT: Duration = Duration::from_millis(250);

/// Echoes each command back as its reply.
struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _version: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn Read, _version: u32) -> io::Result<()> {
        Ok(())
    }
}

/// A service that runs on the replica's thread. It proposes one command at a time and times each.
struct Service {
    /// A message on this channel starts the measurement and says when to stop.
    start: Receiver<Instant>,
    end: Option<Instant>,
    proposed_at: Instant,
    latencies: Vec<Duration>,
    result: Sender<Vec<Duration>>,
}

impl FrontEnd for Service {
    /// A real service would check its request queue or its NIC here.
    fn poll(&mut self, _is_readable: bool) -> bool {
        self.end.is_none() && self.start.try_recv().map(|end| self.end = Some(end)).is_ok()
    }

    /// Called when `poll` has found work or a command has completed.
    fn run(&mut self, client: &mut LocalClient) {
        let now = Instant::now();
        while let Some((_id, outcome)) = client.next_outcome() {
            match outcome {
                Ok(_reply) => self.latencies.push(now - self.proposed_at),
                Err(failure) => eprintln!("{failure}"),
            }
        }

        if self.end.is_some_and(|end| now < end) {
            self.proposed_at = now;
            client.propose(0, b"ping");
        } else {
            let _ = self.result.send(std::mem::take(&mut self.latencies));
        }
    }
}

fn print_median(caller: &str, mut latencies: Vec<Duration>) {
    latencies.sort_unstable();
    match latencies.get(latencies.len() / 2) {
        Some(median) => println!("{caller}: median {median:.1?} of {} commands", latencies.len()),
        None => println!("{caller}: no command was committed"),
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let addresses = ["127.0.0.1:7194", "127.0.0.1:7195", "127.0.0.1:7196"];
    let file = format!("/dev/shm/quorate-low-latency-{}", std::process::id());

    // A dedicated core is always 100% busy, so we leave one core free for all other threads.
    let allowed = sched_getaffinity(None)?;
    let core_count = std::thread::available_parallelism()?.get();
    let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let mut spare_cores = cores.take(core_count).skip(1);
    println!("replicas with a dedicated core: {} of 3", (core_count - 1).min(3));

    let (start_service, start) = channel();
    let (result, service_result) = channel();
    let proposed_at = Instant::now();
    let mut service = Some(Service { start, end: None, proposed_at, latencies: vec![], result });

    // Replica 1 runs the service, so we make it the leader. A follower would have to forward each
    // command, which costs an extra round trip.
    let mut replicas = Vec::new();
    for number in 1..=3 {
        let mut builder = Replica::builder(number)
            .members(addresses)
            .storage_backend(StorageBackend::Memory)
            .shared_memory(&file)
            .leader_eligible(move || number == 1);
        if let Some(core) = spare_cores.next() {
            builder = builder.dedicated_core(core);
        }
        if let Some(service) = service.take() {
            builder = builder.front_end(service);
        }
        replicas.push(builder.start(Echo)?);
    }
    let leader = replicas[0].handle();
    // The logs are in memory, so every run creates a new cluster.
    leader.init().wait()?;
    leader.propose(b"waits for the election").wait()?;

    // A service with no file descriptor and no dedicated core is only polled while the replica is
    // awake, so we send a read barrier to wake the replica up.
    start_service.send(Instant::now() + MEASUREMENT)?;
    leader.barrier().wait()?;
    print_median("on the replica's thread", service_result.recv()?);

    // A caller on another thread can spin to avoid the cost of being woken up. We only spin if
    // there is a spare core, because otherwise we would take CPU time away from a replica.
    let spin = if core_count > 3 { Duration::from_micros(100) } else { Duration::ZERO };
    let end = Instant::now() + MEASUREMENT;
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let proposed_at = Instant::now();
        leader.propose(b"ping").spin_wait(spin)?;
        latencies.push(proposed_at.elapsed());
    }
    print_median("on another thread", latencies);

    replicas.into_iter().for_each(Replica::stop);
    Ok(std::fs::remove_file(file)?)
}
