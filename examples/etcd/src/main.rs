//! Runs one member of the etcd-compatible service.
#![forbid(unsafe_code)]

use clap::Parser;
use quorate::{NodeId, Replica};
use quorate_etcd::{Service, Store};
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use tonic::transport::Server;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run one member of an etcd-compatible service. Clients are not authenticated.
#[derive(Parser)]
struct Arguments {
    /// Which member to run, as a position in --peers and --clients (starting at 1).
    node: NodeId,
    /// Create the cluster. Pass this once, to one member.
    #[arg(long)]
    init: bool,
    /// The replication addresses, one for each member.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")]
    peers: Vec<String>,
    /// The client addresses, one for each member.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:2379,127.0.0.1:2479,127.0.0.1:2579")]
    clients: Vec<SocketAddr>,
    /// The data directory. Each member keeps its log in its own subdirectory.
    #[arg(long, default_value = "target/members")]
    directory: PathBuf,
    /// A file containing the members' shared secret. Required unless the peers are on loopback.
    #[arg(long)]
    secret_file: Option<PathBuf>,
    /// Replicate over RDMA instead of TCP.
    #[arg(long)]
    rdma: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run(Arguments::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    std::iter::successors(error.source(), |&it| it.source()).for_each(|it| eprintln!("  {it}"));
    ExitCode::FAILURE
}

async fn run(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let Arguments { node, init, peers, clients, directory, secret_file, rdma } = arguments;
    if peers.len() != clients.len() {
        return Err("--peers and --clients must have one address for each member".into());
    }

    let mut builder =
        Replica::builder(node).members(peers).directory(directory.join(node.to_string()));
    for (member, address) in (1..).map(NodeId).zip(&clients) {
        builder = builder.member_data(member, format!("http://{address}"));
    }
    if let Some(file) = secret_file {
        builder = builder.secret(std::fs::read_to_string(file)?.trim());
    }
    if rdma {
        builder = builder.rdma();
    }

    let replica = builder.start(Store::default())?;
    println!("member {node} is waiting for its cluster (to create one, pass --init to one member)");
    if init {
        replica.handle().init().await?;
    }
    // Wait until the replica has replayed its log. Before that, a stale read could return older
    // data than it did before the restart.
    replica.ready().await?;

    let address = clients[usize::from(node.0) - 1];
    println!("member {node} is serving clients at http://{address}");
    Ok(Server::builder().add_routes(Service::routes(&replica.handle())).serve(address).await?)
}
