//! Counts the RDMA and TCP traffic of a run, for `--require-rdma`.
//!
//! The counts catch a program that never selected RDMA. They cannot catch a fallback, because
//! failed attempts to set up RDMA send packets too, and a service's own TCP traffic looks like that
//! of its replicas. So the tool also sets [`REQUIRE_RDMA`], which forbids the fallback.

use crate::Requirement;
use anyhow::{Context, Result};
use quorate_soft_roce::{Host, Lab, agent};
use std::fmt;
use std::time::Duration;

/// The environment variable that overrides `AdapterOptions::required`.
pub(crate) const REQUIRE_RDMA: &str = "QUORATE_REQUIRE_RDMA";

/// Numbers of packets since the machines booted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Packets {
    rdma: u64,
    rdma_dropped: u64,
    tcp: u64,
}

impl Packets {
    /// Asks the kernel of a single host. With several, the switch counts the packets between them,
    /// because their kernels' counters don't survive a power failure.
    pub(crate) fn count(lab: &Lab) -> Result<Self> {
        if let [host] = lab.hosts() {
            let counters = format!("/sys/class/infiniband/{}/ports/1/hw_counters", agent::DEVICE);
            let line = format!("cat {counters}/rcvd_pkts /proc/net/snmp");
            let text = host.shell(&line, Duration::from_secs(60))?;
            return Self::parse(&text).context("cannot parse the guest's packet counters");
        }

        let mut packets = Self::default();
        for from in lab.hosts() {
            let counts = |to: &Host| {
                Vec::from_iter(lab.networks().iter().map(|it| it.count(from.number(), to.number())))
            };
            for count in lab.hosts().iter().flat_map(counts) {
                packets.rdma += count.rdma_frames;
                packets.rdma_dropped += count.lost_rdma_frames;
                packets.tcp += count.tcp_frames;
            }
        }
        Ok(packets)
    }

    /// Parses the RDMA counter, followed by `/proc/net/snmp`, where each protocol has a line of
    /// names and a line of values.
    fn parse(text: &str) -> Option<Self> {
        let rdma = text.lines().next()?.parse().ok()?;
        let mut lines = text.lines().filter(|line| line.starts_with("Tcp:"));
        let mut counters = lines.next()?.split(' ').zip(lines.next()?.split(' '));
        let (_, tcp) = counters.find(|(name, _)| *name == "InSegs")?;
        Some(Self { rdma, rdma_dropped: 0, tcp: tcp.parse().ok()? })
    }

    /// Explains why the run doesn't meet the requirement, or returns `None` if it does.
    pub(crate) fn complaint(self, requirement: Requirement) -> Option<&'static str> {
        if self.rdma > 0 {
            None
        } else if self.rdma_dropped > 0 {
            Some("a fault blocked all RDMA packets")
        } else if self.tcp > 0 {
            Some(
                "the programs only used TCP. Check that the replicas select it, with \
                 `.rdma()` in Rust or `transport = rdma` in C and the server",
            )
        } else if requirement == Requirement::Always {
            Some(
                "there was no RDMA or TCP traffic. To allow tests that don't use the network, \
                 pass --require-rdma=if-networked",
            )
        } else {
            None
        }
    }
}

impl fmt::Display for Packets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} RDMA packets and {} TCP packets were delivered", self.rdma, self.tcp)?;
        if self.rdma_dropped > 0 {
            write!(f, ", and faults dropped {} RDMA packets", self.rdma_dropped)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_counters_are_parsed() {
        let text = "17\nIp: InSegs\nIp: 1\nTcp: MaxConn InSegs OutSegs\nTcp: -1 5 6\n";
        assert_eq!(Packets::parse(text), Some(Packets { rdma: 17, rdma_dropped: 0, tcp: 5 }));
    }

    #[test]
    fn only_rdma_meets_the_requirement() {
        for requirement in [Requirement::Always, Requirement::IfNetworked] {
            let complaint =
                |rdma, rdma_dropped| Packets { rdma, rdma_dropped, tcp: 9 }.complaint(requirement);
            assert_eq!(complaint(1, 5), None);
            assert!(complaint(0, 5).unwrap().contains("blocked"));
            assert!(complaint(0, 0).unwrap().contains(".rdma()"));
        }
    }

    #[test]
    fn unit_tests_can_be_exempt() {
        assert!(Packets::default().complaint(Requirement::Always).is_some());
        assert_eq!(Packets::default().complaint(Requirement::IfNetworked), None);
    }
}
