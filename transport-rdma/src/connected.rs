//! Replicas' transports in one process, to test a device.

use crate::{Adapter, AdapterOptions, RdmaOptions, RdmaTransport, StartError};
use quorate_consensus::NodeId;
use quorate_ffi::verbs::Library;
use quorate_transport_tcp::TcpOptions;
use std::net::Ipv4Addr;

/// The transports of replicas 1 to `count`, which know each other's addresses.
///
/// # Errors
/// [`StartError`], also if there is no device: the transports would test TCP.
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
        RdmaTransport::bind(library, RdmaOptions { tcp, adapter: adapter.clone() })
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
