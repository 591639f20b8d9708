//! Automatic selection of the RDMA device and its port.
//!
//! With RoCE, the addresses of a network interface are in the GID table of its device. With
//! InfiniBand they are not: there the kernel links the interface (IPoIB) to its device.

use quorate_ffi::verbs::{Device, Gid, Library, PortState, VerbsError};
use std::net::IpAddr;
use std::path::Path;

/// Directory of the network interfaces.
const INTERFACES: &str = "/sys/class/net";

/// Reasons to prefer a device, the strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Merits {
    is_supported: bool,
    has_address: bool,
    belongs_to_interface: bool,
    is_active: bool,
}

/// Opens the device with the listen address: in its GID table, or at the network interface. Without
/// one, opens the first device with an active port.
pub(crate) fn find_device(
    library: &Library,
    address: Option<IpAddr>,
) -> Result<Device, VerbsError> {
    let interface = address.and_then(interface_with);
    let attached = interface.map(|name| devices_of(Path::new(INTERFACES), &name));
    let attached = attached.unwrap_or_default();

    let mut best: Option<(Merits, Device)> = None;
    let mut last_error = None;
    for name in library.device_names()? {
        match library.open(&name) {
            Ok(device) => {
                let merits = Merits {
                    is_supported: !device.is_iwarp(),
                    has_address: port_with(&device.gids().unwrap_or_default(), address).is_some(),
                    belongs_to_interface: attached.contains(&name),
                    is_active: active_port(&device).is_some(),
                };
                if best.as_ref().is_none_or(|(best, _)| *best < merits) {
                    best = Some((merits, device));
                }
            }
            Err(error) => last_error = Some(error),
        }
    }

    let none = || VerbsError::NoDevice { why: "the list of devices is empty".into() };
    best.map(|(_, device)| device).ok_or_else(|| last_error.unwrap_or_else(none))
}

/// The port whose GID table has the address.
pub(crate) fn port_with(gids: &[Gid], address: Option<IpAddr>) -> Option<u8> {
    let bytes = address.map(gid_bytes);
    gids.iter().find(|gid| Some(gid.bytes) == bytes).map(|gid| gid.port)
}

/// The first port that carries traffic.
pub(crate) fn active_port(device: &Device) -> Option<u8> {
    let ports = device.limits().map_or(1, |limits| limits.ports);
    let is_active =
        |port: &u8| device.port(*port).is_ok_and(|port| port.state == PortState::Active);
    (1..=ports).find(is_active)
}

pub(crate) fn gid_bytes(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// Name of the network interface that has the address.
fn interface_with(address: IpAddr) -> Option<String> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let found = interfaces.into_iter().find(|interface| interface.ip() == address);
    found.map(|interface| interface.name)
}

/// The RDMA devices of a network interface, or of those below a bond or VLAN.
fn devices_of(interfaces: &Path, interface: &str) -> Vec<String> {
    let names = |path: &Path| -> Vec<String> {
        let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };

    let mut devices = names(&interfaces.join(interface).join("device/infiniband"));
    for entry in names(&interfaces.join(interface)) {
        if let Some(lower) = entry.strip_prefix("lower_") {
            devices.extend(devices_of(interfaces, lower));
        }
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_cards::fake::Fabric;
    use std::net::Ipv4Addr;

    #[test]
    fn devices_of_interfaces_bonds_and_loopback() {
        let root = tempfile::tempdir().unwrap();
        for path in ["ib0/device/infiniband/mlx5_1", "ib1/device/infiniband/mlx5_2", "lo"] {
            std::fs::create_dir_all(root.path().join(path)).unwrap();
        }
        for path in ["bond0/lower_ib0", "bond0/lower_ib1"] {
            std::fs::create_dir_all(root.path().join(path)).unwrap();
        }

        let devices = |interface| {
            let mut devices = devices_of(root.path(), interface);
            devices.sort();
            devices
        };
        assert_eq!(devices("ib0"), ["mlx5_1"]);
        assert_eq!(devices("bond0"), ["mlx5_1", "mlx5_2"]);
        assert!(devices("lo").is_empty() && devices("eth7").is_empty());
    }

    #[test]
    fn the_loopback_interface_has_its_address() {
        assert_eq!(interface_with(Ipv4Addr::LOCALHOST.into()).as_deref(), Some("lo"));
        assert_eq!(interface_with(Ipv4Addr::new(192, 0, 2, 1).into()), None);
    }

    #[test]
    fn a_port_that_is_down_is_avoided() {
        let fabric = Fabric::new(1);
        let device = Fabric::library().open(fabric.name()).unwrap();
        assert_eq!(active_port(&device), Some(1));
        fabric.set_port(false);
        assert_eq!(active_port(&device), None);
    }

    #[test]
    fn an_address_matters_more_than_an_active_port() {
        let merits = |has_address, belongs_to_interface, is_active| Merits {
            is_supported: true,
            has_address,
            belongs_to_interface,
            is_active,
        };
        assert!(merits(false, false, true) > merits(false, false, false));
        assert!(merits(false, true, false) > merits(false, false, true));
        assert!(merits(true, false, false) > merits(false, true, true));
        assert!(Merits::default() < merits(false, false, false));
    }
}
