//! Opens the server's ports, and limits their connections to the available file descriptors.

use crate::config::{CONNECTIONS_MAX, Config};
use anyhow::{Result, anyhow};
use quorate::HostPort;
use quorate::sockets::{self, Entrance, Limits, Listener};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::SocketAddr;

/// Descriptors that the replica itself has open, such as its log segments and links. They have low
/// numbers, so they come out of the clients' share.
const OWN_DESCRIPTORS: u64 = 64;

/// Opens the port for `what`, whose address comes from `setting`.
fn listen(what: &str, address: &HostPort, setting: &str, port: sockets::Port) -> Result<Listener> {
    let address = address.to_string();
    Listener::open(&address, port).map_err(|error| listen_error(what, &address, setting, &error))
}

/// Opens the Sentinel port, if there is one. Also returns its offset from the client port.
pub(super) fn listen_as_sentinel(config: &Config) -> Result<Option<(Listener, u16)>> {
    let Some(address) = config.sentinel_port()? else { return Ok(None) };
    let setting = format!("{} plus client.sentinel_port_offset", config.client_port()?.0);
    let listener = listen("Sentinel clients", &address, &setting, sockets::Port::Discovery)?;
    Ok(config.client.sentinel_port_offset.map(|offset| (listener, offset)))
}

/// Opens the client port, and the one for RDMA clients if there is one.
pub(super) fn listen_for_clients(
    config: &Config,
    limits: Limits,
) -> Result<(Entrance, SocketAddr)> {
    let (key, address) = config.client_port()?;
    let listener = listen("clients", address, key, sockets::Port::Clients)?;
    let local = listener.local_addr()?;
    let entrance = Entrance::new(listener, limits);
    #[cfg(feature = "rdma")]
    if let Some(address) = &config.client.listen_rdma {
        use anyhow::Context;
        let acceptor = crate::node::rdma_clients::listen(&address.to_string(), &config.client)
            .with_context(|| {
                format!("cannot listen for RDMA clients on {address} (client.listen_rdma)")
            })?;
        return Ok((entrance.with_streams(acceptor, &[]), local));
    }
    Ok((entrance, local))
}

/// The error for a port that cannot be opened. `setting` says where `address` comes from.
fn listen_error(what: &str, address: &str, setting: &str, error: &io::Error) -> anyhow::Error {
    let port = HostPort::parse_listen(address).ok().map(|address| address.port());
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

/// Raises the soft limit on open files to the hard limit. The usual soft limit of 1024 is below
/// `connections_max`, so clients could use up the file descriptors that the log needs.
pub(super) fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(
            %error,
            "cannot raise the open file limit, so fewer clients may be able to connect; raise it \
             before starting the replica, with `ulimit -n` or LimitNOFILE in the systemd unit"
        );
    }
}

/// How many connections the client port accepts.
pub(super) fn max_clients(config: &Config) -> usize {
    let connections = config.client.connections_max;
    let connections = connections.unwrap_or(config.limits.scale().of(CONNECTIONS_MAX));
    // The Sentinel port may have as many connections as the client port.
    let ports = 1 + u64::from(config.client.sentinel_port_offset.is_some());
    let descriptors = sockets::Port::Clients.descriptor_ceiling();
    let descriptors = descriptors - OWN_DESCRIPTORS.min(descriptors / 2);
    connections_max(connections, descriptors / ports)
}

/// The configured connection limit, capped at the number of file descriptors available for clients.
fn connections_max(configured: usize, descriptors: u64) -> usize {
    let possible = usize::try_from(descriptors).unwrap_or(usize::MAX);
    if configured > possible {
        tracing::warn!(
            "client.connections_max is reduced from {configured} to {possible} because there are \
             not enough file descriptors: raise the hard limit on open files (LimitNOFILE in the \
             systemd unit)"
        );
    }
    configured.min(possible)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_a_port_depends_on_the_error() {
        let text = |address: &str, kind: io::ErrorKind| {
            listen_error("clients", address, "client.listen", &kind.into()).to_string()
        };
        assert!(text("a:80", io::ErrorKind::PermissionDenied).contains("below 1024"));
        assert!(!text("a:6379", io::ErrorKind::PermissionDenied).contains("below 1024"));
        assert!(text("a:80", io::ErrorKind::AddrNotAvailable).contains("belongs to this host"));
    }

    #[test]
    fn connections_are_reduced_to_the_available_descriptors() {
        assert_eq!(connections_max(10_000, 896), 896);
        assert_eq!(connections_max(100, 896), 100);
        assert_eq!(connections_max(100, u64::MAX), 100);
    }
}
