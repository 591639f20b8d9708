//! Checks a configuration against this host. The replica may be running, so nothing is opened.

use super::{Config, ConfigError};
use crate::HostPort;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

impl Config {
    /// Checks that the addresses to listen on resolve, belong to one host and don't clash, and that
    /// the CPU and the paths can exist. `own` has the application's addresses, each with its key.
    pub(super) fn check_host(&self, own: &[(&str, HostPort)]) -> Result<(), ConfigError> {
        let metrics = self.metrics.listen.as_ref().map(|address| ("metrics.listen", address));
        let ours: [Option<(&str, &HostPort)>; _] =
            [self.peer_address(), self.remote_address(), self.admin_address(), metrics];
        let own = own.iter().map(|(key, address)| (*key, address));

        let mut ports: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, address) in ours.into_iter().flatten().chain(own) {
            let resolved = match crate::sockets::listen_addresses(&address.to_string()) {
                Ok(addresses) => addresses[0],
                Err(error) => bail!("cannot listen on {address} ({key}): {error}"),
            };
            if let Some((other, _)) = ports.iter().find(|(_, other)| overlap(*other, resolved)) {
                bail!("{other} and {key} both use port {}: give each its own", resolved.port());
            }
            ports.push((key, resolved));
        }

        // People also check the files of other hosts, where a foreign address is no mistake.
        let peer = match ports.first() {
            Some(("member.peer", address)) => Some(*address),
            _ => self.member(self.replica.node).and_then(|it| Some((it.peer.ip()?, 0).into())),
        };
        if peer.is_none_or(is_foreign) {
            return Ok(());
        }
        if let Some((key, address)) = ports.iter().find(|(_, address)| is_foreign(*address)) {
            bail!(
                "cannot listen on {address} ({key}): use an address that belongs to this host, or \
                 0.0.0.0 for all of them"
            );
        }
        self.check_core_and_paths()
    }

    fn check_core_and_paths(&self) -> Result<(), ConfigError> {
        // The replica may be allowed other CPUs than this process, so only a missing one counts.
        let exists = |cpu| Path::new(&format!("/sys/devices/system/cpu/cpu{cpu}")).exists();
        if let Some(cpu) = self.dedicated_cpu().filter(|cpu| exists(0) && !exists(*cpu)) {
            bail!(
                "replica.dedicated_core is {cpu}, but this host has no such CPU: they count from \
                 0, and -1 is the last one"
            );
        }
        if let Some(file) = self.replica.directory.ancestors().find(|path| path.is_file()) {
            bail!("replica.directory cannot be created, because {} is a file", file.display());
        }
        let is_unusable = |file: &&Path| file.is_dir() || !file.parent().is_some_and(Path::is_dir);
        if let Some(file) = self.replica.shared_memory_file.as_deref().filter(is_unusable) {
            bail!(
                "replica.shared_memory_file is {}, but must be a file in a directory that exists, \
                 such as /dev/shm",
                file.display()
            );
        }
        Ok(())
    }
}

/// Whether this host lacks the IP address.
fn is_foreign(mut address: SocketAddr) -> bool {
    address.set_port(0);
    !address.ip().is_unspecified()
        && UdpSocket::bind(address).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
}

/// Whether listening on one of the addresses prevents listening on the other.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    // `[::]` includes IPv4.
    let covers = |all: SocketAddr, it: SocketAddr| {
        all.ip().is_unspecified() && (all.is_ipv6() || it.is_ipv4())
    };
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || covers(one, other) || covers(other, one))
}
