//! Creates and finds Soft-RoCE devices in the running kernel, either in a guest or on the host.

use crate::programs::{locate, run};
use anyhow::{Context, Result, bail};
use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

/// The kernel modules needed for user space verbs and for connecting by IP address.
const MODULES: [&str; 3] = ["rdma_rxe", "ib_uverbs", "rdma_ucm"];
/// How long to wait for a new device to get its GIDs. Without emulation, that takes less than a
/// second.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(120);
const DEVICES: &str = "/sys/class/infiniband";

/// An RDMA device with the GID to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Device name, as in `ibv_devices`.
    pub name: String,
    /// Index of the RoCE v2 GID that maps the IPv4 address.
    pub gid_index: u32,
}

/// Runs a system program and returns its output.
pub(crate) fn tool(name: &str, arguments: &[&str]) -> Result<String> {
    let path = locate(name).with_context(|| {
        format!(
            "{name} is not installed. Run `quorate-soft-roce check` to see which packages you need"
        )
    })?;
    run(Command::new(path).args(arguments))
}

/// Creates the device `name` on the interface `netdev`, which is up and has `address`. Waits until
/// the device is usable.
///
/// # Errors
/// The kernel does not support Soft-RoCE, or rejects the interface.
pub fn create(name: &str, netdev: &str, address: Ipv4Addr) -> Result<Device> {
    for module in MODULES {
        // A module that is loaded or built in has this directory.
        if !fs::exists(format!("/sys/module/{module}"))? {
            tool("modprobe", &[module]).with_context(|| {
                format!(
                    "cannot load the kernel module {module} (install it, or use a kernel that has \
                     it)"
                )
            })?;
        }
    }

    tool("rdma", &["link", "add", name, "type", "rxe", "netdev", netdev])
        .with_context(|| format!("cannot create a Soft-RoCE device on the interface {netdev}"))?;

    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let gid_index = gid_index(name, address);
        let active = fs::read_to_string(format!("{DEVICES}/{name}/ports/1/state"));
        let active = active.is_ok_and(|state| state.contains("ACTIVE"));
        if active && let Some(gid_index) = gid_index {
            return Ok(Device { name: name.into(), gid_index });
        }

        if Instant::now() > deadline {
            bail!(
                "timed out after {DEVICE_TIMEOUT:?} waiting for the Soft-RoCE device {name} to \
                 come up with the address {address}. Retry when the host is less busy, or try \
                 another kernel"
            );
        }
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

/// Index of the RoCE v2 GID that maps an IPv4 address, `::ffff:a.b.c.d`.
fn gid_index(device: &str, address: Ipv4Addr) -> Option<u32> {
    let wanted = format_gid(address);
    (0..16).find(|index| {
        let port = format!("{DEVICES}/{device}/ports/1");
        let read = |path: String| fs::read_to_string(path).unwrap_or_default();
        read(format!("{port}/gids/{index}")).trim() == wanted
            && read(format!("{port}/gid_attrs/types/{index}")).trim() == "RoCE v2"
    })
}

fn format_gid(address: Ipv4Addr) -> String {
    let words = address.to_ipv6_mapped().segments().map(|word| format!("{word:04x}"));
    words.join(":")
}

/// The name of an active Soft-RoCE device in the running kernel.
#[must_use]
pub fn existing() -> Option<String> {
    let mut names: Vec<_> = fs::read_dir(DEVICES)
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned()))
        .collect();
    // Only rxe devices have a `parent` attribute. We avoid real NICs, which may be serving
    // production traffic.
    let read = |name: &str, file| fs::read_to_string(format!("{DEVICES}/{name}/{file}"));
    names.retain(|name| {
        read(name, "parent").is_ok()
            && read(name, "ports/1/state").is_ok_and(|it| it.contains("ACTIVE"))
    });
    names.sort();
    names.into_iter().next()
}

/// A device with its own network interface, created for one command. Dropping this removes both.
#[derive(Debug)]
pub struct Temporary {
    /// The device.
    pub device: Device,
}

const TEMPORARY_NETDEV: &str = "quorate0";
const TEMPORARY_DEVICE: &str = "quorate_rxe0";

impl Temporary {
    /// Creates the device on this kernel. Requires root.
    ///
    /// # Errors
    /// The kernel does not support Soft-RoCE, or this process does not run as root.
    pub fn create() -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            bail!("creating an RDMA device requires root. Run as root, or use `--in vm`");
        }

        tool("modprobe", &["rdma_rxe"]).context(
            "cannot load the Soft-RoCE kernel module (use `--in vm` to run in a virtual machine)",
        )?;
        let address = Ipv4Addr::new(10, 77, 255, 1);
        up(TEMPORARY_NETDEV, address)?;

        match create(TEMPORARY_DEVICE, TEMPORARY_NETDEV, address) {
            Ok(device) => Ok(Self { device }),
            Err(error) => {
                remove();
                Err(error)
            }
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        remove();
    }
}

fn remove() {
    // Fails if they do not exist.
    let _ = tool("rdma", &["link", "delete", TEMPORARY_DEVICE]);
    let _ = tool("ip", &["link", "delete", TEMPORARY_NETDEV]);
}

/// Creates a dummy interface with an address.
pub(crate) fn up(netdev: &str, address: Ipv4Addr) -> Result<()> {
    // The MTU is large enough for 4096-byte RDMA packets plus their headers.
    tool("ip", &["link", "add", netdev, "mtu", "4500", "type", "dummy"])?;
    tool("ip", &["address", "add", &format!("{address}/24"), "dev", netdev])?;
    tool("ip", &["link", "set", netdev, "up"]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gids_have_the_format_of_the_kernel() {
        let gid = format_gid(Ipv4Addr::new(10, 77, 0, 1));
        assert_eq!(gid, "0000:0000:0000:0000:0000:ffff:0a4d:0001");
    }
}
