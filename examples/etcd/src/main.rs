//! Runs one member of the etcd-compatible service.
#![forbid(unsafe_code)]

use clap::Parser;
use quorate::NodeId;
use quorate::config::Config;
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
    /// The member's Quorate configuration file.
    config: PathBuf,
    /// The addresses for etcd clients, one for each member, in the order of their IDs.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:2379,127.0.0.1:2479,127.0.0.1:2579")]
    clients: Vec<SocketAddr>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run(Arguments::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    std::iter::successors(error.source(), |&it| it.source()).for_each(|it| eprintln!("  {it}"));
    ExitCode::FAILURE
}

async fn run(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let config = Config::read(arguments.config)?;
    let node = config.replica.node;
    let address_of = |node: u16| {
        let address = arguments.clients.get(usize::from(node) - 1).copied();
        address.ok_or_else(|| format!("--clients has no address for member {node}"))
    };
    let mut builder = config.builder()?;
    for member in &config.members {
        let url = format!("http://{}", address_of(member.node)?);
        builder = builder.member_data(NodeId(member.node), url);
    }

    let replica = builder.start(Store::default())?;
    println!("member {node} is waiting for its cluster (to create one, run `quorate init`)");
    // Wait until the replica has replayed its log. Before that, a stale read could return older
    // data than it did before the restart.
    replica.ready().await?;

    let address = address_of(node)?;
    println!("member {node} is serving clients at http://{address}");
    Ok(Server::builder().add_routes(Service::routes(&replica.handle())).serve(address).await?)
}
