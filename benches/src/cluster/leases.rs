//! Compares linearizable reads at the leader with and without leases (without, reads use the read
//! index). It measures them both through the library, in the leader's process, and over RESP.
//!
//! The two clusters run at the same time and are measured in alternating intervals, so that other
//! load on the machine affects both equally.

use crate::scratch::{Scratch, manifest, settings};
use crate::{ClusterArgs, LeaseArgs};
use anyhow::{Context, Result, bail};
use quorate::options::{NodeOptions, StorageBackend};
use quorate::status::RoleName;
use quorate::{BytesMut, Consistency, Handle, Replica};
use quorate_machine::KvMachine;
use quorate_rig::loopback_addresses;
use quorate_store::{Command, Items, Limits, OwnedArgs};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

const CLIENTS: usize = 64;
/// Length of a measurement interval.
const INTERVAL: Duration = Duration::from_millis(500);

/// Reads per second without and with leases.
type Rates = [f64; 2];

pub(crate) fn run(args: &LeaseArgs) -> Result<()> {
    let library = measure_library(args)?;
    let resp = measure_resp(args)?;
    println!(
        "linearizable reads at the leader, {CLIENTS} clients, one request in flight each, on {} \
         cores, in alternating intervals of {} ms, {} s each",
        std::thread::available_parallelism().map_or(1, usize::from),
        INTERVAL.as_millis(),
        args.seconds,
    );
    print_rates("library, 3 replicas and the clients in one process", library);
    print_rates("GET over RESP, 3 processes and the clients in another", resp);
    Ok(())
}

fn print_rates(title: &str, [read_index, lease]: Rates) {
    println!(
        "{title}\n  read index {read_index:>10.0} reads/s\n  lease      {lease:>10.0} reads/s\n  \
         lease : read index = {:.2} : 1",
        lease / read_index
    );
}

/// Alternates between the two clusters. `read` reads from one of them for an interval and returns
/// the number of reads.
fn alternate(
    args: &LeaseArgs,
    runtime: &tokio::runtime::Runtime,
    read: impl AsyncFn(usize) -> Result<u64>,
) -> Result<Rates> {
    let mut reads = [0, 0];
    let rounds = (args.seconds * 1_000).div_ceil(INTERVAL.as_millis() as u64).max(1);
    runtime.block_on(async {
        for round in 0..=rounds {
            for (cluster, sum) in reads.iter_mut().enumerate() {
                let count = read(cluster).await?;
                // The first round is the warm-up.
                *sum += if round == 0 { 0 } else { count };
            }
        }
        anyhow::Ok(())
    })?;
    let seconds = INTERVAL.as_secs_f64() * rounds as f64;
    Ok(reads.map(|count| count as f64 / seconds))
}

async fn sum(tasks: Vec<JoinHandle<Result<u64>>>) -> Result<u64> {
    let mut count = 0;
    for task in tasks {
        count += task.await.context("a client panicked")??;
    }
    Ok(count)
}

fn measure_library(args: &LeaseArgs) -> Result<Rates> {
    let clusters = [in_process(&args.cluster, false)?, in_process(&args.cluster, true)?];
    let leaders: Vec<Handle> =
        clusters.iter().map(|cluster| wait_for_leader(cluster)).collect::<Result<_>>()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build()?;
    alternate(args, &runtime, async |cluster: usize| {
        let until = Instant::now() + INTERVAL;
        let client = || tokio::spawn(query_until(until, leaders[cluster].clone()));
        sum((0..CLIENTS).map(|_| client()).collect()).await
    })
}

async fn query_until(until: Instant, handle: Handle) -> Result<u64> {
    let mut query = BytesMut::new();
    Command::call("get", Items::Args(OwnedArgs::from_iter(["k"]).args())).encode(&mut query);
    let mut count = 0;
    while Instant::now() < until {
        handle.query(&query, Consistency::Linearizable).await?;
        count += 1;
    }
    Ok(count)
}

/// Three replicas in this process, over loopback and with logs in memory.
fn in_process(args: &ClusterArgs, lease: bool) -> Result<Vec<Replica>> {
    let addresses = loopback_addresses(3);

    let timers = args.timers.config();
    let start = |node: u16| {
        let mut options = NodeOptions::default();
        timers.apply(&mut options);
        if lease {
            options.lease = options.election_timeout_min;
        }
        Replica::builder(node)
            .members(addresses.iter().map(ToString::to_string))
            .storage_backend(StorageBackend::Memory)
            .options(options)
            .start(KvMachine::new(Limits::default()))
    };
    let replicas: Vec<Replica> =
        (1..=3).map(start).collect::<Result<_, _>>().context("cannot start a replica")?;
    replicas[0].handle().init().wait()?;
    Ok(replicas)
}

fn wait_for_leader(replicas: &[Replica]) -> Result<Handle> {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let is_leader = |replica: &&Replica| replica.status().role == RoleName::Leader;
        if let Some(leader) = replicas.iter().find(is_leader) {
            return Ok(leader.handle());
        }
        if Instant::now() > deadline {
            bail!("the cluster has no leader after 20 s");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn measure_resp(args: &LeaseArgs) -> Result<Rates> {
    let mut clusters = Vec::new();
    for (number, lease) in [false, true].into_iter().enumerate() {
        let mut manifest = manifest(&args.cluster, "memory");
        manifest.base_port += 400 * number as u16;
        let settings = settings(&manifest.timers);
        manifest.timers.lease = lease.then_some(settings.election_timeout_min);
        clusters.push(Scratch::start(&args.cluster, manifest)?);
    }

    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    alternate(args, &runtime, async |cluster: usize| {
        let mut streams = Vec::new();
        for _ in 0..CLIENTS {
            let stream =
                TcpStream::connect(&clusters[cluster].leader).await.context("cannot connect")?;
            stream.set_nodelay(true)?;
            streams.push(stream);
        }
        let until = Instant::now() + INTERVAL;
        sum(streams.into_iter().map(|stream| tokio::spawn(get_until(until, stream))).collect())
            .await
    })
}

async fn get_until(until: Instant, mut stream: TcpStream) -> Result<u64> {
    let mut count = 0;
    let mut reply = [0; 256];
    while Instant::now() < until {
        stream.write_all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n").await?;
        let length = stream.read(&mut reply).await?;
        if length == 0 || reply[0] != b'$' {
            bail!("unexpected reply: {}", reply[..length].escape_ascii());
        }
        count += 1;
    }
    Ok(count)
}
