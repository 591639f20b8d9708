//! A replicated counter, with three replicas in one process. A feature chooses the transport:
//!
//! ```sh
//! cargo run --example counter                   # TCP
//! cargo run --example counter --features shm    # shared memory
//! cargo run --example counter --features rdma   # RDMA, or TCP if there is no RDMA device
//! ```

use quorate::{Consistency, Replica, Typed, TypedClient, TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::net::TcpListener;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

/// A later release can add variants without downtime.
#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Add(u64),
}

impl TypedStateMachine for Counter {
    type Command = Command;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &TypedContext<Self>, command: Command) -> u64 {
        match command {
            Command::Add(number) => self.0 += number,
        }
        self.0
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> u64 {
        self.0
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let members = free_addresses(3)?;
    let mut replicas = Vec::new();
    for node in 1..=3 {
        let builder = Replica::builder(node)
            .members(&members)
            .directory(directory.path().join(format!("replica-{node}")));
        #[cfg(feature = "shm")]
        let builder = builder.shared_memory(directory.path().join("shm"));
        #[cfg(feature = "rdma")]
        let builder = builder.rdma();
        replicas.push(builder.start(Typed::new(Counter::default()))?);
    }
    // The directories are empty, so every run creates a new cluster.
    replicas[0].handle().init().wait()?;

    // Any replica accepts commands, and a linearizable read on any other one sees them.
    for (node, replica) in (1..).zip(&replicas) {
        replica.ready().wait()?;
        let sum =
            TypedClient::<Counter>::from(replica.handle()).execute(&Command::Add(10)).wait()?;
        println!("added 10 through replica {node}, which makes {sum}");
    }
    let counter = TypedClient::<Counter>::from(replicas[0].handle());
    println!("replica 1 reads {}", counter.query(&(), Consistency::Linearizable).wait()?);

    for peer in replicas[0].status().peers {
        print!("its link to replica {} uses {}", peer.node, peer.link.transport);
        if peer.link.is_fallback() {
            print!(" instead of {}: {}", peer.link.configured_transport, peer.link.last_error);
        }
        println!();
    }
    Ok(())
}

/// Asks the kernel for unused ports. A real service has fixed addresses.
fn free_addresses(count: usize) -> std::io::Result<Vec<String>> {
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.to_string())).collect()
}
