//! Compares the latency of a remote `Client` over shared memory and over TCP.
//!
//! `cargo run --release --bin client_latency`
//!
//! A child process runs the replicas, which replicate over shared memory. The client keeps one
//! 64-byte command in flight, and alternates between the transports in short rounds. The last
//! column measures a `Handle` inside the child process, which is a lower bound for any client.

use quorate::client::ClientNetwork;
use quorate::options::StorageBackend;
use quorate::{
    BytesMut, CheckpointView, Client, ClientOptions, Context, Pending, Replica, StateMachine,
};
use std::error::Error;
use std::io::{self, Read};
use std::io::{BufRead, BufReader, Write, stdin};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_millis(200);

/// The clusters to measure, as (name, number of replicas, whether followers are passive).
const CLUSTERS: [(&str, u16, bool); 3] =
    [("one replica", 1, false), ("three, passive", 3, true), ("three, active", 3, false)];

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

fn median(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

/// Runs one round and returns its median latency.
fn measure(propose: impl Fn(&[u8]) -> Pending) -> Result<Duration, Box<dyn Error>> {
    let mut latencies = Vec::new();
    let end = Instant::now() + ROUND;
    while Instant::now() < end {
        let proposed_at = Instant::now();
        propose(&[7; 64]).wait()?;
        latencies.push(proposed_at.elapsed());
    }
    Ok(median(latencies))
}

/// Runs the replicas in the child process. It prints the leader's client address, then measures
/// one round each time the parent sends a line.
fn serve(name: &str, file: &str) -> Result<(), Box<dyn Error>> {
    let cluster = CLUSTERS.into_iter().find(|cluster| cluster.0 == name);
    let (_, count, is_passive) = cluster.ok_or("this example takes no arguments")?;
    let members: Vec<_> = (0..count).map(|index| format!("127.0.0.1:{}", 7184 + index)).collect();
    let start = |number| {
        Replica::builder(number)
            .members(&members)
            .storage_backend(StorageBackend::Memory)
            .shared_memory(file)
            .adjust(move |options| options.unstable.passive = is_passive)
            .leader_eligible(move || number == 1)
            .clients("127.0.0.1:0")
            .start(Echo)
    };
    let replicas = (1..=count).map(start).collect::<Result<Vec<_>, _>>()?;
    // The logs are in memory, so every run creates a new cluster.
    replicas[0].handle().init().wait()?;
    println!("{}", replicas[0].clients_address().ok_or("the replica has no client port")?);

    let leader = replicas[0].handle();
    for _ in stdin().lines() {
        println!("{}", measure(|command| leader.propose(command))?.as_nanos());
    }
    Ok(())
}

fn connect(address: &str, network: ClientNetwork) -> Result<Client, Box<dyn Error>> {
    let mut options = ClientOptions::new([address]);
    options.network = network;
    let client = Client::with_options(options)?;
    client.propose(b"waits for the election").wait()?;
    Ok(client)
}

fn compare(name: &str, file: &str) -> Result<(), Box<dyn Error>> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child =
        command.args([name, file]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut to_child = child.stdin.take().ok_or("no child stdin")?;
    let mut from_child = BufReader::new(child.stdout.take().ok_or("no child stdout")?).lines();
    let address = from_child.next().ok_or("the replicas failed to start")??;
    let over_tcp = connect(&address, ClientNetwork::Tcp)?;
    let over_memory = connect(&address, ClientNetwork::SharedMemory(file.into()))?;

    let mut rounds = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        rounds[0].push(measure(|command| over_tcp.propose(command))?);
        rounds[1].push(measure(|command| over_memory.propose(command))?);
        writeln!(to_child)?;
        let nanos = from_child.next().ok_or("the replicas exited unexpectedly")??;
        rounds[2].push(Duration::from_nanos(nanos.parse()?));
    }

    let [tcp, memory, handle] = rounds.map(median);
    let transport = over_memory.transport().unwrap_or("disconnected");
    println!(
        "{name}: tcp {tcp:.1?}, {transport} {memory:.1?} ({:.2} x), handle {handle:.1?} ({:.2} x)",
        memory.div_duration_f64(tcp),
        handle.div_duration_f64(tcp)
    );
    drop(to_child);
    child.wait()?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if let [name, file] = &arguments[..] {
        return serve(name, file);
    }

    let file = format!("/dev/shm/quorate-client-latency-{}", std::process::id());
    let compared = CLUSTERS.into_iter().try_for_each(|(name, ..)| compare(name, &file));
    let removed = std::fs::remove_file(file);
    compared?;
    Ok(removed?)
}
