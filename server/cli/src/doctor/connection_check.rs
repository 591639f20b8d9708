//! `quorate doctor --listen` and `--peer`: the connection between two hosts, measured with the
//! requests that replication uses.

use crate::config::replicate_over;
use crate::config::{RdmaConfig, TransportKind, check_transport};
use crate::doctor::{Findings, Summary};
use anyhow::{Context, Result, anyhow};
use quorate::Replica;
use quorate::transport::Transport;
use quorate_transport::measure::{self, ANSWERING, MEASURING, Measured};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

/// How long the answering host waits for the other one.
const WAIT: Duration = Duration::from_secs(600);

/// Usual latency of a write of 8 bytes by RDMA: issue 131 of linux-rdma/perftest has 0.93 µs for a
/// ConnectX card.
const USUAL: &str = "usual for a network card: 1 to 3 µs";

/// How the two hosts are connected.
pub(crate) struct Connection {
    pub(crate) transport: TransportKind,
    pub(crate) rdma: RdmaConfig,
}

impl Connection {
    /// Answers a host that measures, and sends it what was found on this one.
    ///
    /// # Errors
    /// The address cannot be used, no host connected within ten minutes, or the connection failed.
    pub(crate) fn answer(&self, address: &str, found: &mut Findings) -> Result<()> {
        let mut end = self.build(ANSWERING.0, address, "")?;
        found.line(format!("waiting for `quorate doctor --peer {address}` on another host"));
        measure::answer(end.as_mut(), WAIT, &found.text()).map_err(|error| anyhow!(error))?;
        found.good("connection: measured; the other host has the results");
        Ok(())
    }

    /// Measures the connection to a host that answers.
    ///
    /// # Errors
    /// There is no connection, or it failed during the measurement.
    pub(crate) fn measure(
        &self,
        peer: &str,
        found: &mut Findings,
        summary: &mut Summary,
    ) -> Result<()> {
        let hint = format!("run `quorate doctor --listen {peer}` there, and check its firewall");
        let local = local_address(peer).with_context(|| format!("cannot reach {peer}: {hint}"))?;
        let mut end = self.build(MEASURING.0, &SocketAddr::new(local, 0).to_string(), peer)?;
        let measured = measure::measure(end.as_mut(), self.transport.name());
        let measured = measured.map_err(|error| anyhow!("{peer}: {error}: {hint}"))?;

        found.line(format!("\n{peer} reports:"));
        measured.peer_report.lines().for_each(|line| found.line(format!("  {line}")));
        found.line(format!("\nfrom {local} to {peer}:"));
        summary.is_sound = measured.late == 0;
        summary.connection = describe(&measured, self.transport);
        for line in &summary.connection {
            if summary.is_sound { found.good(line) } else { found.bad(line) }
        }
        Ok(())
    }

    /// A transport without a replica. The host that measures connects to the other one.
    fn build(&self, node: u16, listen: &str, peer: &str) -> Result<Box<dyn Transport>> {
        check_transport(self.transport).map_err(anyhow::Error::msg)?;
        let answering = if node == ANSWERING.0 { listen } else { peer };
        let measuring = if node == ANSWERING.0 { "" } else { listen };
        let builder = Replica::builder(node)
            .member(ANSWERING.0, answering)
            .member(MEASURING.0, measuring)
            .listen(listen);
        Ok(replicate_over(builder, self.transport, &self.rdma).build_transport()?)
    }
}

/// The address of this host from which packets to `peer` are sent.
fn local_address(peer: &str) -> io::Result<IpAddr> {
    let peer = peer.to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

fn describe(measured: &Measured, transport: TransportKind) -> Vec<String> {
    let micros = |time: Duration| time.as_nanos() as f64 / 1000.0;
    let mut lines = Vec::new();
    let carrier = measured.carrier;
    let wanted = transport.name();
    lines.push(match carrier == wanted {
        true => format!("connection: writes travel by {carrier}"),
        false => format!(
            "connection: writes travel by {carrier} instead of {wanted}: {}",
            measured.last_error
        ),
    });
    for latency in &measured.latencies {
        let compare = carrier == "rdma" && latency.bytes == 8;
        let usual = if compare { format!(" ({USUAL})") } else { String::new() };
        lines.push(format!(
            "latency of a write of {} bytes, one way: median {:.1} µs, p99 {:.1} µs{usual}",
            latency.bytes,
            micros(latency.median),
            micros(latency.p99)
        ));
    }
    lines.push(format!("bandwidth: {:.0} MB/s", measured.bytes_per_second / 1e6));
    lines.push(format!(
        "fence: {} revocations of access during writes; memory changed after {} of them",
        measured.fences, measured.late
    ));
    lines
}
