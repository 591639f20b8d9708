//! Parses the hosts given to `quorate setup`, and assigns their ports.

use crate::config::MemberConfig;
use anyhow::{Error, Result, ensure};
use quorate::HostPort;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// The client port of the server on a host that is given without a port.
const SERVER_PORT: u16 = 6379;
/// The same for a library service.
const SERVICE_PORT: u16 = 7001;
/// The peer, metrics and admin ports that go with these.
const DEFAULT_PORTS: [u16; 3] = [7101, 9101, 7301];
/// Their offsets from any other client port, as in `quorate cluster`.
const PORT_OFFSETS: [u16; 3] = [100, 200, 300];

/// Where one replica runs: `HOST` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Host {
    /// A DNS name in lower case, or an IP address in its canonical form.
    pub(super) name: String,
    client_port: Option<u16>,
}

impl Host {
    /// The same host as the server's roster lists it, which is always with a port.
    pub(super) fn for_server(&self) -> Self {
        Self { client_port: self.client_port.or(Some(SERVER_PORT)), ..self.clone() }
    }

    fn other_port(&self) -> Option<u16> {
        self.client_port.filter(|port| *port != SERVER_PORT)
    }

    /// The client, peer, metrics and admin ports. Only a library service uses the last one.
    pub(super) fn ports(&self) -> [u16; 4] {
        let [peer, metrics, admin] =
            self.other_port().map_or(DEFAULT_PORTS, |port| PORT_OFFSETS.map(|it| port + it));
        [self.client_port.unwrap_or(SERVICE_PORT), peer, metrics, admin]
    }

    fn address(&self, port: u16) -> HostPort {
        HostPort::parse_with_default_port(&self.name, port).expect("the name has been checked")
    }

    pub(super) fn peer_address(&self) -> HostPort {
        self.address(self.ports()[1])
    }

    pub(super) fn member(&self, node: u16, has_admin_port: bool) -> MemberConfig {
        let [client, peer, _, admin] = self.ports().map(|port| self.address(port));
        let mut member = MemberConfig::new(node, peer);
        member.client = Some(client);
        member.admin = has_admin_port.then_some(admin);
        member
    }

    pub(super) fn metrics_address(&self) -> HostPort {
        self.address(self.ports()[2])
    }

    /// The name of the host's directory. Without a port this is just the host name, which is
    /// convenient in shell loops.
    pub(super) fn directory_name(&self) -> String {
        self.other_port().map_or_else(|| self.name.clone(), |port| format!("{}_{port}", self.name))
    }

    /// Whether both would listen on the same IP address, as far as their names show.
    pub(super) fn shares_address_with(&self, other: &Self) -> bool {
        let names = [self.name.as_str(), other.name.as_str()];
        let is_local = |name: &&str| ["localhost", "127.0.0.1", "::1"].contains(name);
        names[0] == names[1] || (names.contains(&"localhost") && names.iter().all(is_local))
    }
}

impl FromStr for Host {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let has_port = text.parse::<Ipv6Addr>().is_err() && !text.ends_with(']');
        let port_max = u16::MAX - PORT_OFFSETS[2];
        let (name, client_port) = match text.rsplit_once(':').filter(|_| has_port) {
            Some((name, port)) => {
                let port = port.parse().ok().filter(|port| (1..=port_max).contains(port));
                ensure!(port.is_some(), "the port must be a number from 1 to {port_max}");
                (name, port)
            }
            None => (text, None),
        };

        let bracketed = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        if let Ok(ip) = bracketed.unwrap_or(name).parse::<IpAddr>() {
            ensure!(
                !ip.is_unspecified() && !ip.is_multicast(),
                "a wildcard or multicast address does not identify a host: use the address at \
                 which clients and other replicas can reach it"
            );
            return Ok(Self { name: ip.to_canonical().to_string(), client_port });
        }
        ensure!(is_dns_name(name), "expected a host name or an IP address, with an optional :PORT");
        Ok(Self { name: name.to_ascii_lowercase(), client_port })
    }
}

pub(super) fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && label.trim_matches('-') == label
    };
    // A numeric last label is a mistyped IPv4 address.
    let is_numeric = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    name.len() <= 240
        && name.split('.').all(is_label)
        && !name.rsplit('.').next().is_some_and(is_numeric)
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.client_port {
            Some(port) => self.address(port).fmt(formatter),
            None => formatter.write_str(&self.name),
        }
    }
}

impl TryFrom<String> for Host {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_both_kinds_of_ip_addresses_take_an_optional_port() {
        for (text, directory, peer) in [
            ("DB-1.example.com", "db-1.example.com", "db-1.example.com:7101"),
            ("10.0.0.1:6379", "10.0.0.1", "10.0.0.1:7101"),
            ("localhost:7000", "localhost_7000", "localhost:7100"),
            ("fd00:0::1", "fd00::1", "[fd00::1]:7101"),
            ("[fd00::1]", "fd00::1", "[fd00::1]:7101"),
            ("[::1]:7000", "::1_7000", "[::1]:7100"),
        ] {
            let host: Host = text.parse().unwrap();
            assert_eq!(
                (&*host.directory_name(), &*host.peer_address().to_string()),
                (directory, peer)
            );
            assert_eq!(host.to_string().parse::<Host>().unwrap(), host);
        }
        for wrong in
            ["", "..", "a/b", "root@a", "*.a", "10.0.0", "0.0.0.0", "::", "a:", "a:0", "a:65535"]
        {
            assert!(wrong.parse::<Host>().is_err(), "{wrong}");
        }
    }
}
