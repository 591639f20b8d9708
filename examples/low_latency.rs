//! The lowest latency on one machine: three replicas over shared memory, on dedicated cores.
//!
//! `cargo run --release --bin low_latency`
//!
//! It needs four cores for the best result: one per replica, and one for the caller. With fewer,
//! the followers and the caller share a core, and thread switches dominate the latency.

use quorate::front_end::{FrontEnd, LocalClient};
use quorate::options::MediumKind;
use quorate::{BytesMut, Context, Replica, StateMachine};
use rustix::thread::{CpuSet, sched_getaffinity};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Duration of each of the two measurements.
const MEASUREMENT: Duration = Duration::from_millis(250);

/// Replies with the command.
struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn inner(&self) -> &dyn StateMachine {
        self
    }
}

/// A service on the replica's thread. It proposes one command after the other, and times them.
struct Service {
    /// Starts the measurement, and carries the time of its end.
    start: Receiver<Instant>,
    end: Option<Instant>,
    proposed_at: Instant,
    latencies: Vec<Duration>,
    result: Sender<Vec<Duration>>,
}

impl FrontEnd for Service {
    /// A real service would check its request queue or its network card here.
    fn poll(&mut self, _is_readable: bool) -> bool {
        self.end.is_none() && self.start.try_recv().map(|end| self.end = Some(end)).is_ok()
    }

    /// Called after `poll` has found work, and when an outcome has arrived.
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

    // A dedicated core is busy all the time, so one core is left for all other threads.
    let allowed = sched_getaffinity(None)?;
    let core_count = std::thread::available_parallelism()?.get();
    let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let mut spare_cores = cores.take(core_count).skip(1);
    println!("replicas with a dedicated core: {} of 3", (core_count - 1).min(3));

    let (start_service, start) = channel();
    let (result, service_result) = channel();
    let proposed_at = Instant::now();
    let mut service = Some(Service { start, end: None, proposed_at, latencies: vec![], result });

    // Replica 1 leads and runs the service: at a follower, a command takes one more round trip.
    let mut replicas = Vec::new();
    for number in 1..=3 {
        let mut builder = Replica::builder(number)
            .members(addresses)
            .medium(MediumKind::Memory)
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
    // The cluster begins and ends with this process.
    leader.init().wait()?;
    leader.propose(b"waits for the election").wait()?;

    // Without a descriptor or a dedicated core, the service is polled only while the replica is
    // awake. The read barrier wakes it.
    start_service.send(Instant::now() + MEASUREMENT)?;
    leader.barrier().wait()?;
    print_median("on the replica's thread", service_result.recv()?);

    // A caller on another thread saves its wake-up by spinning, unless a replica needs its core.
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
