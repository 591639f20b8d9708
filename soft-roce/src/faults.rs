//! The faults that a lab's script can inject with `quorate-soft-roce fault`.

use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Lab, Switch, Traffic};
use serde::{Deserialize, Serialize};

/// A fault, or its repair. Hosts are numbered from 1.
#[derive(Clone, Debug, clap::Subcommand, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// Kill the programs that `start` has started on a host, with SIGKILL. Their files remain.
    Kill { host: u16 },
    /// Cut a host's power. It only keeps the files on its --disk and in its --pmem-file.
    PowerOff { host: u16 },
    /// Boot a host again after `power-off`, and wait until it is up.
    PowerOn { host: u16 },
    /// Freeze a host.
    Pause { host: u16 },
    /// Continue after `pause`.
    Resume { host: u16 },
    /// Unplug a host's network cable.
    InterfaceDown { host: u16 },
    /// Plug the cable back in.
    InterfaceUp { host: u16 },
    /// Remove a host's RDMA device. This blocks until no program uses it.
    DeviceDown { host: u16 },
    /// Create the RDMA device again.
    DeviceUp { host: u16 },
    /// Shape a host's outgoing traffic with tc-netem(8), as in `netem 1 delay 5ms`. Without a rule,
    /// remove the previous one.
    Netem { host: u16, rule: Vec<String> },
    /// Drop all packets from one host to another.
    Cut { from: u16, to: u16 },
    /// Drop the RDMA packets from one host to another.
    CutRdma { from: u16, to: u16 },
    /// Drop the RDMA packets between all hosts. TCP keeps working.
    BlockRdma {
        /// Only on this network, in a lab with --second-network.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=2))]
        network: Option<u8>,
    },
    /// Drop a share of the packets from one host to another, between 0 and 1.
    Loss { from: u16, to: u16, share: f64 },
    /// Fail one of the RDMA connections (queue pairs) that host TO has with host FROM.
    FailPair { from: u16, to: u16 },
    /// Undo `cut`, `cut-rdma`, `block-rdma` and `loss`.
    Heal,
}

impl Fault {
    /// Checks the arguments for a lab with this many hosts.
    pub(crate) fn check(&self, hosts: u16) -> Result<()> {
        if let Self::Loss { share, .. } = self {
            ensure!((0.0..=1.0).contains(share), "the share {share} must be between 0 and 1");
        }
        match *self {
            Self::Kill { host }
            | Self::PowerOff { host }
            | Self::PowerOn { host }
            | Self::Pause { host }
            | Self::Resume { host }
            | Self::InterfaceDown { host }
            | Self::InterfaceUp { host }
            | Self::DeviceDown { host }
            | Self::DeviceUp { host }
            | Self::Netem { host, .. } => check_host(host, hosts),
            Self::Cut { from, to }
            | Self::CutRdma { from, to }
            | Self::Loss { from, to, .. }
            | Self::FailPair { from, to } => {
                ensure!(from != to, "a network fault needs two different hosts");
                check_host(from, hosts)?;
                check_host(to, hosts)
            }
            Self::BlockRdma { .. } | Self::Heal => Ok(()),
        }
    }

    /// Applies the fault to the machines or their network.
    pub(crate) fn inject(&self, lab: &Lab) -> Result<()> {
        let set = |from, to, traffic, fault| {
            lab.networks().iter().for_each(|it| it.set(from, to, traffic, fault))
        };
        let cut = quorate_soft_roce::Fault { cut: true, ..Default::default() };
        match *self {
            // The caller owns the programs, and has killed them.
            Self::Kill { .. } => {}
            Self::PowerOff { host } => lab.host(host).kill(),
            Self::PowerOn { host } => {
                ensure!(lab.host(host).ready().is_err(), "host {host} is already powered on");
                lab.restart(host)?;
            }
            Self::Pause { host } => lab.host(host).pause()?,
            Self::Resume { host } => lab.host(host).resume()?,
            Self::InterfaceDown { host } => lab.host(host).interface(false)?,
            Self::InterfaceUp { host } => lab.host(host).interface(true)?,
            Self::DeviceDown { host } => lab.host(host).device(false)?,
            Self::DeviceUp { host } => lab.host(host).device(true)?,
            Self::Netem { host, ref rule } if rule.is_empty() => lab.host(host).netem(None)?,
            Self::Netem { host, ref rule } => lab.host(host).netem(Some(&rule.join(" ")))?,
            Self::Cut { from, to } => set(from, to, Traffic::All, cut),
            Self::CutRdma { from, to } => set(from, to, Traffic::Rdma, cut),
            Self::BlockRdma { network } => {
                let all = lab.networks();
                let blocked =
                    network.map_or(Some(all), |it| all.get(usize::from(it) - 1..it.into()));
                for network in blocked.context("the lab was started without --second-network")? {
                    lab.hosts()
                        .iter()
                        .for_each(|host| network.isolate(host.number(), Traffic::Rdma));
                }
            }
            Self::Loss { from, to, share } => {
                let loss = quorate_soft_roce::Fault { loss: share, ..Default::default() };
                set(from, to, Traffic::All, loss);
            }
            Self::FailPair { from, to } => {
                lab.networks().iter().for_each(|it| it.fail_pair(from, to))
            }
            Self::Heal => lab.networks().iter().for_each(Switch::heal),
        }
        Ok(())
    }
}

pub(crate) fn check_host(host: u16, hosts: u16) -> Result<()> {
    ensure!((1..=hosts).contains(&host), "there is no host {host}: valid hosts are 1 to {hosts}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_faults_are_rejected() {
        let error = |fault: Fault| fault.check(3).unwrap_err().to_string();
        assert!(Fault::Kill { host: 3 }.check(3).is_ok());
        assert!(error(Fault::Kill { host: 4 }).contains("valid hosts are 1 to 3"));
        assert!(error(Fault::Cut { from: 1, to: 0 }).contains("no host 0"));
        assert!(error(Fault::Cut { from: 1, to: 1 }).contains("different hosts"));
        assert!(error(Fault::Loss { from: 1, to: 2, share: 3.0 }).contains("between 0 and 1"));
    }
}
