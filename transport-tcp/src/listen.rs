//! Resolves listen addresses.

use quorate_transport::HostPort;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

/// Resolves a `HOST:PORT` listen address. The result is never empty.
///
/// If a host name resolves only to loopback addresses, this returns the wildcard address instead.
/// That is because Debian's `/etc/hosts` maps the machine's own name to 127.0.1.1, which other
/// hosts cannot connect to.
///
/// `localhost` and IP addresses are used as given, except that `[::]` becomes `0.0.0.0` if the
/// kernel has no IPv6 support. You can therefore use `[::]` to listen on all interfaces on any
/// host.
///
/// # Errors
/// Fails if the address is malformed or the name cannot be resolved.
pub fn listen_addresses(address: &str) -> io::Result<Vec<SocketAddr>> {
    let usable = |address| without_missing_ipv6(address, has_ipv6);
    let address = HostPort::parse_listen(address)?;
    let resolved: Vec<SocketAddr> = address.to_string().to_socket_addrs()?.map(usable).collect();
    let addresses = if means_loopback(&address) { resolved } else { reachable(resolved) };
    if addresses.is_empty() {
        return Err(io::Error::other(
            "the host name does not resolve to any IP address; check its spelling and DNS",
        ));
    }
    Ok(addresses)
}

/// Whether the kernel supports IPv6 sockets. Containers and `ipv6.disable=1` may rule them out.
fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

fn without_missing_ipv6(address: SocketAddr, has_ipv6: fn() -> bool) -> SocketAddr {
    if address.ip() == Ipv6Addr::UNSPECIFIED && !has_ipv6() {
        return (Ipv4Addr::UNSPECIFIED, address.port()).into();
    }
    address
}

/// Whether `address` explicitly asks for loopback, as opposed to naming a host.
fn means_loopback(address: &HostPort) -> bool {
    address.ip().is_some()
        || ["localhost", "loopback"].iter().any(|name| address.host().contains(name))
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
    fn only_the_ipv6_wildcard_falls_back_to_ipv4() {
        let usable = |address: &str, has_ipv6| {
            without_missing_ipv6(address.parse().unwrap(), has_ipv6).to_string()
        };
        assert_eq!(usable("[::]:7100", || true), "[::]:7100");
        assert_eq!(usable("[::]:7100", || false), "0.0.0.0:7100");
        assert_eq!(usable("[::1]:7100", || false), "[::1]:7100");
    }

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
        for name in ["debian:7100", "db-1.example:7100"] {
            assert!(!means_loopback(&name.parse().unwrap()));
        }
    }
}
