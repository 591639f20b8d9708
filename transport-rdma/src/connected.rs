//! Creates several replicas' transports in one process, for testing a device.

use crate::{Adapter, AdapterOptions, RdmaOptions, RdmaTransport, StartError};
use quorate_consensus::NodeId;
use quorate_ffi::verbs::Library;
use quorate_transport_tcp::TcpOptions;
use std::net::Ipv4Addr;

/// Creates transports for replicas 1 to `count` and gives them each other's addresses.
///
/// # Errors
/// Returns a [`StartError`] if a transport cannot start. A missing device is an error here, because
/// the caller would otherwise be testing TCP.
pub fn connected(
    library: &Library,
    adapter: &AdapterOptions,
    count: u16,
) -> Result<Vec<RdmaTransport>, StartError> {
    Adapter::open(library, adapter)?;

    let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
    let bind = |local: &NodeId| {
        let peers = ids.iter().filter(|peer| *peer != local);
        let peers = peers.map(|peer| (*peer, String::new())).collect();
        let tcp = TcpOptions::new(*local, (Ipv4Addr::LOCALHOST, 0).into(), peers, 7);
        // No replica runs on these transports, and pinning an unused pool would slow each check.
        let buffer_pool_bytes = Some(adapter.buffer_pool_bytes.unwrap_or(0));
        let adapter = AdapterOptions { buffer_pool_bytes, ..adapter.clone() };
        RdmaTransport::bind(library, RdmaOptions { tcp, adapter })
    };
    let mut ends = ids.iter().map(bind).collect::<Result<Vec<_>, _>>()?;

    let addresses: Vec<String> = ends.iter().map(|end| end.local_addr().to_string()).collect();
    for (end, local) in ends.iter_mut().zip(&ids) {
        for (peer, address) in ids.iter().zip(&addresses).filter(|(peer, _)| *peer != local) {
            end.set_peer_address(*peer, address)?;
        }
    }
    Ok(ends)
}
