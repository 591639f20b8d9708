//! Collects information about an agent's host and tests its network links.

use super::protocol::Setup;
use crate::doctor::topology::Topology;
use anyhow::{Result, anyhow, ensure};
use quorate_transport::measure::{self, ANSWERING};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

/// The description of a host in the report.
#[derive(Debug, Serialize, Deserialize)]
pub struct Machine {
    pub(super) address: IpAddr,
    pub(super) cpu: String,
    pub(super) cores: usize,
    pub(super) load_average: f64,
    pub(super) kernel: String,
    /// The RDMA device that replicas would use, or why there is none.
    pub(super) nic: Result<Nic, String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Nic {
    pub(super) device: String,
    pub(super) model: String,
    pub(super) firmware: String,
    pub(super) rate: String,
    pub(super) mtu: u32,
    pub(super) is_emulated: bool,
    pub(super) topology: Topology,
    /// Set if the agent's cores are on another NUMA node.
    pub(super) warning: Option<String>,
}

fn read(path: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Describes this host. Fails if a replica could not listen on `socket`.
pub fn describe(socket: SocketAddr) -> Result<Machine> {
    let address = socket.ip();
    std::net::UdpSocket::bind((address, 0)).map_err(|error| {
        anyhow!(
            "cannot listen on {address}: {error}. Give an address that `ip address` lists on that \
             host; if SSH needs another name, write NAME=ADDRESS"
        )
    })?;
    TcpListener::bind(socket)
        .map_err(|error| anyhow!("cannot listen on {socket}: {error}; try another --port"))?;
    let cpus = read("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name\t: "));
    let load = read("/proc/loadavg").and_then(|text| text.split(' ').next()?.parse().ok());
    Ok(Machine {
        address,
        cpu: model.unwrap_or(std::env::consts::ARCH).into(),
        cores: std::thread::available_parallelism()?.get(),
        load_average: load.unwrap_or_default(),
        kernel: crate::doctor::system(),
        nic: nic(address).map_err(|error| error.to_string()),
    })
}

#[cfg(not(feature = "rdma"))]
fn nic(_: IpAddr) -> Result<Nic> {
    anyhow::bail!("this build does not include RDMA: build with the feature `rdma`")
}

/// The attributes are described in Linux's `Documentation/ABI/stable/sysfs-class-infiniband`.
#[cfg(feature = "rdma")]
fn nic(address: IpAddr) -> Result<Nic> {
    use quorate_transport_rdma::{Adapter, AdapterOptions, verbs::Library};

    let options = AdapterOptions { address: Some(address), ..AdapterOptions::default() };
    let adapter = Adapter::open(&Library::load()?, &options)?;
    adapter.queue_pair()?;
    let port = adapter.listen()?.device_port();
    let device = adapter.device().name();
    let directory = format!("/sys/class/infiniband/{device}");
    let attribute = |name: &str| read(&format!("{directory}/{name}"));

    let software = match attribute("node_desc").unwrap_or_default() {
        _ if adapter.device().instance().is_none() => Some("simulated"),
        text if text.contains("Software iWARP") => Some("Soft-iWARP"),
        // Only rxe devices have this attribute. We can't rely on the description, because a daemon
        // may have replaced it.
        _ => attribute("parent").map(|_| "Soft-RoCE"),
    };
    // Few drivers name the model, but the PCI ID always identifies it.
    let identity = attribute("device/uevent").unwrap_or_default();
    let identity =
        identity.lines().filter(|it| it.starts_with("DRIVER=") || it.starts_with("PCI_ID="));
    let names = ["hca_type", "board_id"].into_iter().filter_map(attribute);
    let model = Vec::from_iter(names.chain(identity.map(String::from))).join(" ");
    let topology = Topology::read("/".as_ref(), device);
    Ok(Nic {
        device: device.into(),
        model: software.map_or(model, String::from),
        firmware: attribute("fw_ver").unwrap_or("none reported".into()),
        rate: attribute(&format!("ports/{port}/rate")).unwrap_or("none reported".into()),
        mtu: adapter.device().port(port)?.mtu,
        is_emulated: software.is_some(),
        warning: topology.warning(&crate::doctor::topology::allowed_cores()),
        topology,
    })
}

/// Runs one end of a link test. Member 2 measures, and prints the results.
pub fn check_link(setup: &Setup) -> Result<()> {
    let mut end = setup.builder().build_transport()?;
    if setup.node == ANSWERING.0 {
        return Ok(measure::answer(end.as_mut(), Duration::from_secs(60))?);
    }
    let measured = measure::measure(end.as_mut())?;
    for measure::Latency { bytes, median, p99 } in measured.latencies {
        println!("one-way latency of {bytes}-byte writes: median {median:.1?}, p99 {p99:.1?}");
    }
    println!("bandwidth: {:.0} MB/s", measured.bytes_per_second / 1e6);
    let (fences, late) = (measured.fences, measured.late);
    println!(
        "fence: access revoked {fences} times during writes; memory changed after {late} of them"
    );
    ensure!(
        late == 0,
        "RDMA writes still changed memory after access was revoked, so fencing is not reliable on \
         this link: do not use passive followers"
    );
    ensure!(
        fences > 0,
        "the link fell back to TCP before RDMA fencing could be tested: run `quorate doctor` on \
         both hosts, and check the network"
    );
    Ok(())
}
