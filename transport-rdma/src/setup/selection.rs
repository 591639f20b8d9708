//! Selects the RDMA device, port and address automatically.

use quorate_ffi::verbs::{Device, Library, PortState, VerbsError};
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr};

/// Opens the device that has the address, or else the most usable one.
pub(crate) fn find_device(
    library: &Library,
    address: Option<IpAddr>,
) -> Result<Device, VerbsError> {
    let listener = address.and_then(|address| library.listen((address, 0).into()).ok());
    if let Some(name) = listener.and_then(|listener| listener.device_name()) {
        return library.open(&name);
    }

    most_usable(library, &library.device_names()?)
}

/// Opens the first device that has both an active port and an IP address. Failing that, it prefers
/// a device that has one of the two, so that the resulting error tells the operator what is
/// missing.
fn most_usable(library: &Library, names: &[String]) -> Result<Device, VerbsError> {
    let rank = |device: &Device| (has_address(library, device), active_port(device).is_some());
    let opened = names.iter().map(|name| library.open(name));
    let best = opened.min_by_key(|device| Reverse(device.as_ref().ok().map(rank)));
    best.unwrap_or_else(|| Err(VerbsError::NoDevice { why: "libibverbs lists no devices".into() }))
}

/// Whether the connection manager maps any local IP address to `device`.
pub(crate) fn has_address(library: &Library, device: &Device) -> bool {
    let owner = |address| library.listen((address, 0).into()).ok()?.device_name();
    addresses(device, None).into_iter().filter_map(owner).any(|name| name == device.name())
}

/// Returns the candidate addresses for the device, best first. On RoCE, we can read them from its
/// GIDs. On InfiniBand and iWARP, only the connection manager knows which interface belongs to
/// which device.
pub(crate) fn addresses(device: &Device, preferred: Option<IpAddr>) -> Vec<IpAddr> {
    let gids = device.gids().unwrap_or_default().into_iter();
    let gids = gids.filter_map(|gid| Ipv6Addr::from(gid.bytes).to_ipv4_mapped().map(IpAddr::V4));
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    // Skip link-local addresses, which a peer can't dial without also knowing which of its
    // interfaces to use.
    let interfaces = interfaces.filter(|one| !one.is_link_local()).map(|one| one.ip());

    let mut found: Vec<IpAddr> = gids.chain(interfaces).collect();
    found.sort_by_key(IpAddr::is_ipv6);
    preferred.into_iter().chain(found).collect()
}

/// Returns the first active port.
pub(crate) fn active_port(device: &Device) -> Option<u8> {
    let ports = device.limits().map_or(1, |limits| limits.ports);
    let is_active =
        |port: &u8| device.port(*port).is_ok_and(|port| port.state == PortState::Active);
    (1..=ports).find(is_active)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_nics::fake::Fabric;

    #[test]
    fn the_device_with_the_address_is_selected() {
        for fabric in [Fabric::new(1), Fabric::new(2)] {
            let device = find_device(&Fabric::library(), Some(fabric.address())).unwrap();
            assert_eq!(device.name(), fabric.name());
        }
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
    fn an_active_device_without_an_ip_address_is_skipped() {
        let fabrics = [1, 2, 3, 4].map(Fabric::new);
        fabrics[0].remove_address();
        fabrics[1].set_port(false);
        let names = fabrics.map(|fabric| fabric.name().to_owned());
        assert_eq!(most_usable(&Fabric::library(), &names).unwrap().name(), names[2]);
    }
}
