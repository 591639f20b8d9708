//! A counter that is replicated with one-sided writes, over shared memory or RDMA.
//!
//! `cargo run --bin counter` starts three replicas on this machine. If your hosts have RDMA
//! devices, replace `.shared_memory(…)` with `.rdma()`.
use quorate::options::StorageBackend;
use quorate::{Replica, Typed, TypedClient, TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl TypedStateMachine for Counter {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &TypedContext<Self>, number: u64) -> u64 {
        self.0 += number;
        self.0
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> u64 {
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let file = format!("/dev/shm/quorate-counter-{}", std::process::id());
    let mut replicas = Vec::new();
    for node in 1..=3 {
        let replica = Replica::builder(node)
            .members(["127.0.0.1:7181", "127.0.0.1:7182", "127.0.0.1:7183"])
            .storage_backend(StorageBackend::Memory)
            .shared_memory(&file)
            .start(Typed::new(Counter::default()))?;
        replicas.push(replica);
    }
    // The logs are in memory, so every run creates a new cluster.
    replicas[0].handle().init().await?;
    for replica in &replicas {
        replica.ready().await?;
    }

    let counter = TypedClient::<Counter>::from(replicas[0].handle());
    let begin = Instant::now();
    let mut commands = 0u32;
    let mut sum = 0;
    while begin.elapsed() < Duration::from_secs(1) {
        sum = counter.execute(&1).await?;
        commands += 1;
    }
    let transports = replicas[0].status().peers.into_iter().map(|peer| peer.link.transport);
    println!("transports: {}", transports.collect::<Vec<_>>().join(", "));
    println!("counter at {sum}; one command took {:?}", begin.elapsed() / commands);

    for replica in replicas {
        replica.shutdown().await;
    }
    std::fs::remove_file(file)?;
    Ok(())
}
