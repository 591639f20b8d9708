//! The latency of a `Client` in another process: shared memory beside TCP, in turns.
//!
//! `cargo run --release --bin client_latency`
//!
//! A child process runs the replicas, which replicate over shared memory. One command of 64 bytes
//! is in flight. The last column is a `Handle` in that process: no client can be faster.

use quorate::client::ClientNetwork;
use quorate::options::MediumKind;
use quorate::{BytesMut, Client, ClientOptions, Context, Pending, Replica, StateMachine};
use std::error::Error;
use std::io::{BufRead, BufReader, Write, stdin};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TURNS: usize = 5;
const TURN: Duration = Duration::from_millis(200);

/// A name, the number of replicas, and whether followers are passive.
const CLUSTERS: [(&str, u16, bool); 3] =
    [("one replica", 1, false), ("three, passive", 3, true), ("three, active", 3, false)];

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

fn median(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

/// The median latency of one turn.
fn measure(propose: impl Fn(&[u8]) -> Pending) -> Result<Duration, Box<dyn Error>> {
    let mut latencies = Vec::new();
    let end = Instant::now() + TURN;
    while Instant::now() < end {
        let proposed_at = Instant::now();
        propose(&[7; 64]).wait()?;
        latencies.push(proposed_at.elapsed());
    }
    Ok(median(latencies))
}

/// Prints the leader's address for clients. Then measures a turn for each line of the parent.
fn serve(name: &str, file: &str) -> Result<(), Box<dyn Error>> {
    let cluster = CLUSTERS.into_iter().find(|cluster| cluster.0 == name);
    let (_, count, is_passive) = cluster.ok_or("this program takes no arguments")?;
    let members: Vec<_> = (0..count).map(|index| format!("127.0.0.1:{}", 7184 + index)).collect();
    let start = |number| {
        Replica::builder(number)
            .members(&members)
            .medium(MediumKind::Memory)
            .shared_memory(file)
            .adjust(move |options| options.passive = is_passive)
            .leader_eligible(move || number == 1)
            .clients("127.0.0.1:0")
            .start(Echo)
    };
    let replicas = (1..=count).map(start).collect::<Result<Vec<_>, _>>()?;
    // The cluster begins and ends with this process.
    replicas[0].handle().init().wait()?;
    println!("{}", replicas[0].clients_address().ok_or("no port for clients")?);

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
    let mut to_child = child.stdin.take().ok_or("no input")?;
    let mut from_child = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
    let address = from_child.next().ok_or("the replicas have not started")??;
    let over_tcp = connect(&address, ClientNetwork::Tcp)?;
    let over_memory = connect(&address, ClientNetwork::SharedMemory(file.into()))?;

    let mut turns = [const { Vec::new() }; 3];
    for _ in 0..TURNS {
        turns[0].push(measure(|command| over_tcp.propose(command))?);
        turns[1].push(measure(|command| over_memory.propose(command))?);
        writeln!(to_child)?;
        let nanos = from_child.next().ok_or("the replicas have stopped")??;
        turns[2].push(Duration::from_nanos(nanos.parse()?));
    }

    let [tcp, memory, handle] = turns.map(median);
    let carrier = over_memory.carrier().unwrap_or("disconnected");
    println!(
        "{name}: tcp {tcp:.1?}, {carrier} {memory:.1?} ({:.2} x), handle {handle:.1?} ({:.2} x)",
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
