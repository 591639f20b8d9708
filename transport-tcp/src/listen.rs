//! Resolution of listen addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

/// Resolves the listen address `HOST:PORT`. The result is never empty.
///
/// Debian's `/etc/hosts` maps the name of the machine itself to 127.0.1.1, where no other machine
/// can connect. If a host name has only loopback addresses, the result is therefore the address of
/// all interfaces. `localhost` and IP addresses are used as they are.
///
/// # Errors
/// If the address is malformed, or the name cannot be resolved.
pub fn listen_addresses(address: &str) -> io::Result<Vec<SocketAddr>> {
    let resolved: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    let addresses = if means_loopback(address) { resolved } else { reachable(resolved) };
    if addresses.is_empty() {
        return Err(io::Error::other("the name has no IP address"));
    }
    Ok(addresses)
}

/// Whether `address` names the loopback interface, and not a machine.
fn means_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    address.parse::<SocketAddr>().is_ok()
        || ["localhost", "loopback"].iter().any(|name| host.contains(name))
}

/// The addresses that other machines can reach.
fn reachable(resolved: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let Some(first) = resolved.first().copied() else { return resolved };
    let mut others = resolved;
    others.retain(|address| !address.ip().is_loopback());
    if others.is_empty() {
        let all: IpAddr = match first {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        others.push(SocketAddr::new(all, first.port()));
    }
    others
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;

    #[test]
    fn a_machine_whose_name_is_a_loopback_address_listens_on_all_interfaces() {
        let reached = |resolved: &[&str]| {
            let resolved = resolved.iter().map(|address| address.parse().unwrap()).collect();
            let reached = reachable(resolved);
            reached.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(reached(&["127.0.1.1:7100"]), "0.0.0.0:7100");
        assert_eq!(reached(&["[::1]:7100", "127.0.1.1:7100"]), "[::]:7100");
        assert_eq!(reached(&["127.0.1.1:7100", "10.0.0.1:7100"]), "10.0.0.1:7100");
        assert_eq!(reached(&["10.0.0.1:7100", "[fd00::1]:7100"]), "10.0.0.1:7100 [fd00::1]:7100");

        for address in ["127.0.0.1:7100", "[::1]:7100", "localhost:7100"] {
            let listen = listen_addresses(address).unwrap();
            assert!(listen.iter().all(|listen| listen.ip().is_loopback()), "{address}: {listen:?}");
        }
        assert!(!means_loopback("debian:7100") && !means_loopback("db-1.example:7100"));
    }
}
