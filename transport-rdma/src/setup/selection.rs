//! Finds the IP addresses that this host can use for RDMA, and their devices.

use crate::AdapterOptions;
use if_addrs::IfAddr;
use quorate_ffi::verbs::{Device, Library, PortState, VerbsError};
use std::net::{IpAddr, Ipv6Addr};

/// An IP address on an active port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalAddress {
    /// The address.
    pub ip: IpAddr,
    /// The number of leading bits that its subnet shares.
    pub prefix: u8,
    /// The name of its device.
    pub device: String,
    /// The port number on that device, starting at 1.
    pub port: u8,
}

/// Returns the addresses that `options` allow, best first. The call can block.
///
/// # Errors
/// If there are none, the error says what is missing.
pub fn local_addresses(
    library: &Library,
    options: &AdapterOptions,
) -> Result<Vec<LocalAddress>, VerbsError> {
    list(library, options, &[])
}

/// Like [`local_addresses`], but doesn't open the devices in `open` again.
pub(crate) fn list(
    library: &Library,
    options: &AdapterOptions,
    open: &[Device],
) -> Result<Vec<LocalAddress>, VerbsError> {
    let mut devices = devices(library, options, open)?;
    let mut found = Vec::new();
    for (ip, prefix) in candidates(&devices, options) {
        // On InfiniBand and iWARP, only the connection manager knows the device of an address.
        let listener = match library.listen((ip, 0).into()) {
            Ok(listener) => listener,
            // Each further call could wait just as long for its device file.
            Err(error @ VerbsError::NoConnectionManager(_)) => return Err(error),
            Err(_) => continue,
        };
        let is_owner = |device: &&Device| listener.device_name().as_deref() == Some(device.name());
        let Some(device) = devices.iter().find(is_owner).cloned() else { continue };
        let port = listener.device_port();
        if options.port.is_none_or(|selected| selected == port) && is_active(&device, port) {
            found.push(LocalAddress { ip, prefix, device: device.name().to_owned(), port });
        }
        if options.address == Some(ip) {
            devices = vec![device];
            if !found.is_empty() {
                break;
            }
        }
    }
    if found.is_empty() { Err(explain(&devices, options)) } else { Ok(found) }
}

/// Fails if one of the devices that `options` name cannot be opened.
pub(crate) fn check_names(library: &Library, options: &AdapterOptions) -> Result<(), VerbsError> {
    options.device.iter().flat_map(|list| split(list)).try_for_each(|it| library.open(it).map(drop))
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.trim_end_matches([',', ' ']).split(',').map(str::trim)
}

/// Opens the devices that `options` allow. Fails only if none can be opened.
fn devices(
    library: &Library,
    options: &AdapterOptions,
    open: &[Device],
) -> Result<Vec<Device>, VerbsError> {
    let names = match &options.device {
        Some(list) => split(list).map(str::to_owned).collect(),
        None => library.device_names()?,
    };
    let (mut devices, mut failure) = (Vec::new(), None);
    for name in names {
        let known = open.iter().find(|device| device.name() == name).cloned();
        match known.map_or_else(|| library.open(&name), Ok) {
            Ok(device) => devices.push(device),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.filter(|_| devices.is_empty()).map_or(Ok(devices), Err)
}

/// Returns the addresses that may belong to `devices`, best first, with their prefix lengths.
fn candidates(devices: &[Device], options: &AdapterOptions) -> Vec<(IpAddr, u8)> {
    let gids = devices.iter().flat_map(|device| device.gids().unwrap_or_default());
    let gids = gids.filter_map(|gid| Ipv6Addr::from(gid.bytes).to_ipv4_mapped().map(IpAddr::V4));
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    // A peer can't dial a link-local address without also knowing which of its interfaces to use.
    interfaces.retain(|interface| !interface.is_link_local());
    let mut others: Vec<IpAddr> = gids.chain(interfaces.iter().map(|it| it.ip())).collect();
    others.sort_by_key(IpAddr::is_ipv6);

    let mut candidates: Vec<(IpAddr, u8)> = Vec::new();
    for ip in options.address.into_iter().chain(options.preferred_address).chain(others) {
        let prefix = match interfaces.iter().find(|it| it.ip() == ip).map(|it| &it.addr) {
            Some(IfAddr::V4(address)) => address.prefixlen,
            Some(IfAddr::V6(address)) => address.prefixlen,
            None if ip.is_ipv4() => 32,
            None => 128,
        };
        if candidates.iter().all(|(known, _)| *known != ip) {
            candidates.push((ip, prefix));
        }
    }
    candidates
}

fn is_active(device: &Device, port: u8) -> bool {
    device.port(port).is_ok_and(|port| port.state == PortState::Active)
}

/// Returns what the most usable of `devices` lacks.
fn explain(devices: &[Device], options: &AdapterOptions) -> VerbsError {
    let active_port = |device: &Device| {
        let mut ports = 1..=device.limits().map_or(1, |limits| limits.ports);
        ports.find(|port| options.port.is_none_or(|it| it == *port) && is_active(device, *port))
    };
    let best = devices.iter().find(|device| active_port(device).is_some()).unwrap_or(&devices[0]);
    let device = best.name().to_owned();
    match best.port(active_port(best).or(options.port).unwrap_or(1)) {
        Err(error) => error,
        Ok(port) if let PortState::Other(state) = port.state => {
            VerbsError::PortDown { device, port: port.number, state }
        }
        Ok(_) if best.limits().is_ok_and(|limits| !limits.has_guid) => {
            VerbsError::NoGuid { device }
        }
        Ok(_) => VerbsError::NoAddress { device },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_nics::fake::Fabric;

    fn options(fabrics: &[&Fabric]) -> AdapterOptions {
        let names = Vec::from_iter(fabrics.iter().map(|fabric| fabric.name()));
        AdapterOptions { device: Some(names.join(", ")), ..AdapterOptions::default() }
    }

    fn selected(options: &AdapterOptions) -> Result<Vec<IpAddr>, String> {
        let found = local_addresses(&Fabric::library(), options).map_err(|it| it.to_string())?;
        Ok(found.into_iter().map(|address| address.ip).collect())
    }

    #[test]
    fn preferred_address_comes_first() {
        let [first, second] = [1, 2].map(Fabric::new);
        let preferred_address = Some(second.address());
        let options = AdapterOptions { preferred_address, ..options(&[first, second]) };
        assert_eq!(selected(&options), Ok(vec![second.address(), first.address()]));
    }

    #[test]
    fn configured_address_pins_its_device() {
        let [first, second] = [1, 2].map(Fabric::new);
        let address = Some(second.address());
        let options = AdapterOptions { address, ..options(&[first, second]) };
        assert_eq!(selected(&options), Ok(vec![second.address()]));

        second.set_port(false);
        let error = selected(&options).unwrap_err();
        assert!(error.contains(&format!("{} is down", second.name())), "{error}");
    }

    #[test]
    fn unusable_devices_are_skipped() {
        let fabrics = [1, 2, 3, 4].map(Fabric::new);
        fabrics[0].remove_address();
        fabrics[1].set_port(false);
        fabrics[2].remove_device();
        assert_eq!(selected(&options(&fabrics)), Ok(vec![fabrics[3].address()]));
    }

    #[test]
    fn mistyped_standby_device_is_named() {
        let name = Fabric::new(1).name();
        let check = |list| {
            let options = AdapterOptions { device: Some(list), ..AdapterOptions::default() };
            check_names(&Fabric::library(), &options).map_err(|error| error.to_string())
        };
        assert_eq!(check(format!("{name}, ")), Ok(()));
        assert!(check(format!("{name},nope")).unwrap_err().contains("nope"));
    }

    #[test]
    fn missing_guid_is_named() {
        let fabric = Fabric::new(1);
        fabric.remove_guid();
        let error = selected(&options(&[fabric])).unwrap_err();
        assert!(error.contains("has no node GUID"), "{error}");
    }
}
