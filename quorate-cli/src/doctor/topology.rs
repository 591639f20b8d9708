//! Finds out where an RDMA device sits in its host: on which NUMA node, and in which bond.
//!
//! The files are described in Linux's `Documentation/ABI`, under `sysfs-bus-pci`,
//! `sysfs-class-infiniband` and `sysfs-devices-node`, and in
//! `Documentation/networking/bonding.rst`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Topology {
    /// `None` for a software device, and on a host without NUMA.
    numa_node: Option<u32>,
    /// The cores of that node, such as `0-15,32-47`.
    local_cores: String,
    /// The bond's name, mode and members.
    bond: Option<String>,
}

impl Topology {
    /// Reads the topology of `device`. `root` is the directory that contains `sys`.
    pub(crate) fn read(root: &Path, device: &str) -> Self {
        let net = root.join("sys/class/net");
        let device = root.join("sys/class/infiniband").join(device);
        // Without NUMA, the file is missing or contains -1.
        let numa_node: Option<u32> = read(&device.join("device/numa_node")).parse().ok();
        let local_cores = match numa_node {
            Some(node) => read(&root.join(format!("sys/devices/system/node/node{node}/cpulist"))),
            None => String::new(),
        };

        // RoCE names its interfaces in the GID table. For InfiniBand, we need the PCI device's.
        let ports = entries(&device.join("ports"));
        let gids = ports.iter().flat_map(|port| entries(&port.join("gid_attrs/ndevs")));
        let of_gids = gids.map(|gid| net.join(read(&gid)));
        let mut interfaces = of_gids.chain(entries(&device.join("device/net")));
        let bond = interfaces.find_map(|it| bond(&it).or_else(|| bond(&it.join("master"))));
        Self { numa_node, local_cores, bond }
    }

    /// Warns if none of `cores`, a list like `0-3,8`, is on the device's node. A replica that may
    /// run anywhere gets no warning, and neither does a device on a node without cores.
    pub(crate) fn warning(&self, cores: &str) -> Option<String> {
        let node = self.numa_node?;
        let (local, used) = (ranges(&self.local_cores)?, ranges(cores)?);
        let is_local = |cores: &RangeInclusive<u32>| {
            local.iter().any(|it| it.start() <= cores.end() && cores.start() <= it.end())
        };
        if used.iter().any(is_local) {
            return None;
        }
        Some(format!(
            "the device is on NUMA node {node}, but the replica's cores ({cores}) are on another \
             node, which adds latency. Run it on cores among {}",
            self.local_cores
        ))
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.numa_node {
            Some(node) if self.local_cores.is_empty() => write!(f, "NUMA node {node}")?,
            Some(node) => write!(f, "NUMA node {node} (cores {})", self.local_cores)?,
            None => write!(f, "no NUMA node")?,
        }
        match &self.bond {
            Some(bond) => write!(f, ", bond {bond}"),
            None => write!(f, ", no bond"),
        }
    }
}

/// The cores that this process may use, as a list like `0-3,8`.
pub(crate) fn allowed_cores() -> String {
    let status = read(Path::new("/proc/self/status"));
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    list.unwrap_or_default().trim().to_owned()
}

/// Describes the network interface in the directory `interface`, if it is a bond.
fn bond(interface: &Path) -> Option<String> {
    // The mode's name is followed by its number.
    let mode = read(&interface.join("bonding/mode"));
    let (mode, _) = mode.split_once(' ')?;
    let members = read(&interface.join("bonding/slaves"));
    let directory = interface.canonicalize().ok()?;
    Some(format!("{} ({mode}: {members})", directory.file_name()?.display()))
}

/// Returns `None` for an empty list.
fn ranges(list: &str) -> Option<Vec<RangeInclusive<u32>>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    list.split(',').map(range).collect()
}

/// Returns an empty string if the file cannot be read, as is the case for unused GIDs.
fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default().trim().to_owned()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    const PCI: &str = "devices/pci0000:80/0000:81:00.0";

    /// The sysfs tree of a host with two sockets and one NIC.
    struct Host(tempfile::TempDir);

    impl Host {
        fn with_nic_on(numa_node: &str) -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            host.write("devices/system/node/node0/cpulist", "0-7,16-23");
            host.write("devices/system/node/node1/cpulist", "8-15,24-31");
            host.write("devices/system/node/node2/cpulist", "");
            host.write(&format!("{PCI}/numa_node"), numa_node);
            host.write(&format!("{PCI}/net/eth0/mtu"), "9000");
            host.link(&format!("{PCI}/infiniband/mlx5_0/device"), PCI);
            host.link("class/infiniband/mlx5_0", &format!("{PCI}/infiniband/mlx5_0"));
            host.link("class/net/eth0", &format!("{PCI}/net/eth0"));
            host
        }

        fn add_bond(&self) {
            self.write("devices/virtual/net/bond0/bonding/mode", "802.3ad 4");
            self.write("devices/virtual/net/bond0/bonding/slaves", "eth0 eth1");
            self.link("class/net/bond0", "devices/virtual/net/bond0");
        }

        fn path(&self, name: &str) -> PathBuf {
            let path = self.0.path().join("sys").join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.path(name), format!("{text}\n")).unwrap();
        }

        fn link(&self, name: &str, target: &str) {
            std::os::unix::fs::symlink(self.path(target), self.path(name)).unwrap();
        }

        fn topology(&self, device: &str) -> Topology {
            Topology::read(self.0.path(), device)
        }
    }

    #[test]
    fn remote_cores_get_a_warning() {
        let topology = Host::with_nic_on("1").topology("mlx5_0");
        assert_eq!(topology.to_string(), "NUMA node 1 (cores 8-15,24-31), no bond");
        for cores in ["7", "0-7,16-23"] {
            assert!(topology.warning(cores).unwrap().ends_with("among 8-15,24-31"));
        }
    }

    #[test]
    fn ordinary_hosts_get_no_warning() {
        let topology = Host::with_nic_on("1").topology("mlx5_0");
        for cores in ["0-31", "8", "0,31", ""] {
            assert_eq!(topology.warning(cores), None, "{cores}");
        }
        for node in ["-1", "2"] {
            assert_eq!(Host::with_nic_on(node).topology("mlx5_0").warning("0"), None);
        }
    }

    #[test]
    fn bond_is_found_through_member() {
        let host = Host::with_nic_on("-1");
        host.add_bond();
        host.link(&format!("{PCI}/net/eth0/master"), "devices/virtual/net/bond0");
        let expected = "no NUMA node, bond bond0 (802.3ad: eth0 eth1)";
        assert_eq!(host.topology("mlx5_0").to_string(), expected);
    }

    #[test]
    fn bond_is_found_through_gids() {
        let host = Host::with_nic_on("0");
        host.add_bond();
        host.write("class/infiniband/rxe0/ports/1/gid_attrs/ndevs/0", "bond0");
        let expected = "no NUMA node, bond bond0 (802.3ad: eth0 eth1)";
        assert_eq!(host.topology("rxe0").to_string(), expected);
    }

    #[test]
    fn bridge_is_no_bond() {
        let host = Host::with_nic_on("0");
        host.write("devices/virtual/net/br0/bridge/stp_state", "0");
        host.link(&format!("{PCI}/net/eth0/master"), "devices/virtual/net/br0");
        assert_eq!(host.topology("mlx5_0").bond, None);
    }

    #[test]
    fn allowed_cores_are_a_list() {
        assert!(ranges(&allowed_cores()).is_some());
    }
}
