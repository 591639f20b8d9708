//! The listener for Redis clients that connect over RDMA.

use crate::config::ClientConfig;
use anyhow::{Context as _, Result, ensure};
use quorate::sockets::Port;
use quorate_transport_rdma::stream::{Acceptor, Endpoint, EndpointOptions};
use quorate_transport_rdma::verbs::Library;

/// Listens on the first IP address of `address`.
pub(crate) fn listen(address: &str, config: &ClientConfig) -> Result<Acceptor> {
    let options = EndpointOptions {
        registered_bytes_max: config.rdma_memory_max,
        descriptors_max: Port::Clients.descriptor_ceiling(),
        ..EndpointOptions::default()
    };
    let stream_bytes = options.stream.registered_bytes();
    ensure!(
        config.rdma_memory_max >= stream_bytes,
        "client.rdma_memory_max must be at least {stream_bytes} bytes, which is what a single \
         connection needs"
    );

    let addresses = quorate::sockets::listen_addresses(address)?;
    let address = *addresses.first().context(
        "the host name in client.listen_rdma does not resolve to any address; check its spelling \
         and DNS",
    )?;
    Ok(Endpoint::start(&Library::load()?, options)?.listen(address)?)
}
