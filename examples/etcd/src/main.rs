//! One member of the service.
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
    /// Run the member at this place in the lists, from 1 on.
    node: NodeId,
    /// Create the cluster. Pass this once, to one member.
    #[arg(long)]
    init: bool,
    /// Replicate between these addresses, one for each member.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")]
    peers: Vec<String>,
    /// Serve clients at these addresses, one for each member.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:2379,127.0.0.1:2479,127.0.0.1:2579")]
    clients: Vec<SocketAddr>,
    /// Keep the log in a subdirectory of this one.
    #[arg(long, default_value = "target/members")]
    directory: PathBuf,
    /// Read the secret of the members from this file. Needed beyond loopback.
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
    println!("member {node} waits for its cluster; a new one needs --init at one member");
    if init {
        replica.handle().init().await?;
    }
    // Until then the replica applies its log again, and a stale read would go back in time.
    replica.ready().await?;

    let address = clients[usize::from(node.0) - 1];
    println!("member {node} serves http://{address}");
    Ok(Server::builder().add_routes(Service::routes(&replica.handle())).serve(address).await?)
}
