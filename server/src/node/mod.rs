//! `quorate serve`: runs one replica that uses the store as its state machine and serves Redis
//! clients.

pub mod backend;
mod disk;
mod drift;
pub mod health;
mod metrics;
mod problem;
#[cfg(feature = "rdma")]
mod rdma_clients;
pub mod serve;
mod users;

use anyhow::anyhow;
use std::io;

/// The error for a port that cannot be opened. `setting` says where `address` comes from.
fn listen_error(what: &str, address: &str, setting: &str, error: &io::Error) -> anyhow::Error {
    let port = quorate::HostPort::parse_listen(address).ok().map(|address| address.port());
    let advice = match (error.kind(), port) {
        (io::ErrorKind::AddrInUse, _) => {
            "; is this replica already running? If not, choose another port, or stop the process \
             that is using it"
        }
        (io::ErrorKind::AddrNotAvailable, _) => "; use an IP address that belongs to this host",
        (io::ErrorKind::PermissionDenied, Some(1..1024)) => {
            "; ports below 1024 need root or CAP_NET_BIND_SERVICE, so choose a higher port"
        }
        _ => "",
    };
    anyhow!("cannot listen for {what} on {address} ({setting}): {error}{advice}")
}
