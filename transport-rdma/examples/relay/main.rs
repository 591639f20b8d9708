//! Lets TCP-only clients reach a server over RDMA: `relay LISTEN_ADDRESS RDMA_ADDRESS`.

mod forwarder;

use quorate_transport_rdma::stream::{Endpoint, EndpointOptions};
use quorate_transport_rdma::verbs::Library;
use tokio::net::TcpListener;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [listen, target] = &arguments[..] else {
        return Err("usage: relay LISTEN_ADDRESS RDMA_ADDRESS".into());
    };
    let endpoint = Endpoint::start(&Library::load()?, EndpointOptions::default())?;
    forwarder::forward(TcpListener::bind(listen).await?, endpoint, target.parse()?).await;
    Ok(())
}
