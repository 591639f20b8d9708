//! The gRPC test client that `tests/system/etcd/run` points at both etcd and the example. It prints
//! its results as JSON.

mod compare;
mod requests;

use clap::Parser;
use quorate::Bytes;
use quorate_etcd::proto::PutRequest;
use quorate_etcd::proto::kv_client::KvClient;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLIENTS: usize = 64;
const KEYS: u32 = 10_000;
static VALUE: [u8; 256] = [b'x'; 256];

#[derive(Parser)]
#[allow(clippy::large_enum_variant, reason = "only one value is ever created")]
enum Work {
    /// Compare the responses and events of two empty services.
    Compare { ours: Endpoint, etcd: Endpoint, count: u64, seed: u64 },
    /// Measure put throughput with 64 clients spread across the members.
    Load { seconds: u64, members: Vec<Endpoint> },
    /// Send 500 puts per second and report the longest gap between replies.
    Pace { seconds: u64, member: Endpoint },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Status> {
    let after = |seconds| Instant::now() + Duration::from_secs(seconds);
    match Work::parse() {
        Work::Compare { ours, etcd, count, seed } => {
            compare::run(ours.connect_lazy(), etcd.connect_lazy(), count, seed).await?
        }
        Work::Load { seconds, members } => load(&members, after(seconds)).await?,
        Work::Pace { seconds, member } => pace(member.connect_lazy(), after(seconds)).await,
    }
    Ok(())
}

async fn put(channel: Channel) -> Result<(), Status> {
    let key = format!("key/{:08}", fastrand::u32(..KEYS)).into();
    let request = PutRequest { key, value: Bytes::from_static(&VALUE), ..Default::default() };
    KvClient::new(channel).put(request).await.map(drop)
}

async fn load(members: &[Endpoint], end: Instant) -> Result<(), Status> {
    let channels: Vec<Channel> = members.iter().map(Endpoint::connect_lazy).collect();
    let client = |channel: Channel| async move {
        let mut count = 0;
        while Instant::now() < end {
            put(channel.clone()).await?;
            count += 1;
        }
        Ok::<u64, Status>(count)
    };
    let clients: JoinSet<_> = channels.into_iter().cycle().take(CLIENTS).map(client).collect();
    let puts = clients.join_all().await.into_iter().sum::<Result<u64, Status>>()?;
    println!(r#"{{"puts": {puts}}}"#);
    Ok(())
}

async fn pace(channel: Channel, end: Instant) {
    let mut times = vec![Instant::now(), end];
    let mut ticks = interval(Duration::from_millis(2));
    let mut puts = JoinSet::new();
    while ticks.tick().await < end {
        let reply = timeout(Duration::from_secs(3), put(channel.clone()));
        puts.spawn(async { matches!(reply.await, Ok(Ok(()))).then(Instant::now) });
    }

    let replies = puts.join_all().await;
    let failed = replies.iter().filter(|reply| reply.is_none()).count();
    times.extend(replies.into_iter().flatten());
    times.sort();
    let pause = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    println!(r#"{{"failed": {failed}, "pause_ms": {}}}"#, pause.as_millis());
}
