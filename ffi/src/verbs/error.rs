//! Errors from libibverbs, librdmacm and RDMA devices. Where an operator can fix the cause, the
//! message says how.

use super::device::EIO;
use rustix::process::{Resource, getrlimit};
use rustix::thread::CapabilitySet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// An error reported by libibverbs, librdmacm or an RDMA device.
#[derive(Debug, thiserror::Error)]
pub enum VerbsError {
    /// libibverbs or librdmacm is missing or too old.
    #[error(
        "RDMA is unavailable: cannot load {library} ({why}). Install or upgrade it (Debian: \
         `apt-get install rdma-core libibverbs1 librdmacm1 ibverbs-providers`), or use the TCP \
         transport"
    )]
    NoLibrary {
        /// File name of the library.
        library: &'static str,
        /// The loader's message.
        why: String,
    },
    /// The kernel has no RDMA support, or there is no device.
    #[error(
        "RDMA is unavailable: no device found ({why}). Load the driver for your NIC, or create a \
         software device with `modprobe rdma_rxe && rdma link add rxe0 type rxe netdev eth0`. Run \
         `rdma link` to list the devices"
    )]
    NoDevice {
        /// The system's message.
        why: String,
    },
    /// The kernel has RDMA devices, but `/dev/infiniband` is missing, so this process cannot use
    /// them.
    #[error(
        "RDMA is unavailable: the kernel has the RDMA devices [{}], but /dev/infiniband is \
         missing. In a container, pass that directory through (`docker run --device \
         /dev/infiniband --cap-add IPC_LOCK --ulimit memlock=-1`, or the Kubernetes RDMA device \
         plugin). On a host, load the ib_uverbs kernel module",
        .devices.join(", ")
    )]
    NoDeviceFiles {
        /// The names of the devices.
        devices: Vec<String>,
    },
    /// No device has the requested name.
    #[error("there is no RDMA device named \"{asked}\". Check the configured device name (available \
         devices: {})", list(.present))]
    UnknownDevice {
        /// The requested name.
        asked: String,
        /// The names of the available devices.
        present: Vec<String>,
    },
    /// The device cannot be opened.
    #[error("cannot open RDMA device {device}: {source}{}", open_hint(.source))]
    Open {
        /// Name of the device.
        device: String,
        /// The cause.
        source: io::Error,
    },
    /// The device lacks a feature that this crate requires.
    #[error(
        "RDMA device {device} cannot be used for replication because {why}. Choose another \
         device, or use the TCP transport"
    )]
    Unsupported {
        /// Name of the device.
        device: String,
        /// What is missing.
        why: &'static str,
    },
    /// The port is not active.
    #[error(
        "port {port} of RDMA device {device} is {state}: bring its network interface up, or \
         choose another port. `rdma link` and `ip link` show the state of each"
    )]
    PortDown {
        /// Name of the device.
        device: String,
        /// Port number, from 1.
        port: u8,
        /// State of the port.
        state: &'static str,
    },
    /// None of the device's active ports has an IP address.
    #[error(
        "RDMA device {device} has no usable IP address. Check that its network interface has one \
         (see `rdma link` and `ip address`; InfiniBand needs IPoIB)"
    )]
    NoAddress {
        /// Name of the device.
        device: String,
    },
    /// The device's node GUID is 0, which is how a virtual function of mlx5 starts.
    #[error(
        "RDMA device {device} has no node GUID, so the connection manager ignores it. If it is a \
         virtual function, run `ip link set PARENT vf NUMBER node_guid GUID` on its host (on \
         Ethernet, `mac ADDRESS` also sets it), and bind its driver again"
    )]
    NoGuid {
        /// Name of the device.
        device: String,
    },
    /// The connection manager cannot be used at all.
    #[error("cannot open the RDMA connection manager: {}{}", .0, manager_hint(.0))]
    NoConnectionManager(io::Error),
    /// The locked memory limit (`RLIMIT_MEMLOCK`) is too low.
    #[error(
        "cannot pin {length} bytes of memory for RDMA (locked memory limit: {limit}). Raise the \
         limit with `ulimit -l unlimited`, LimitMEMLOCK=infinity in the systemd unit, or memlock \
         in limits.conf. If it is already unlimited, free up memory"
    )]
    Memlock {
        /// Requested length in bytes.
        length: usize,
        /// This process's limit, as reported by the kernel.
        limit: String,
    },
    /// The device rejected a memory registration.
    #[error(
        "cannot set up {length} bytes of memory for RDMA: {source}{}",
        resource_hint(.source)
    )]
    Register {
        /// Requested length in bytes.
        length: usize,
        /// The cause.
        source: io::Error,
    },
    /// A memory region could not be deregistered, so peers may still be able to write to it.
    #[error(
        "cannot deregister {length} bytes of memory from the RDMA device: {source}. Check `dmesg` \
         for driver errors"
    )]
    Deregister {
        /// Length of the region in bytes.
        length: usize,
        /// The cause.
        source: io::Error,
    },
    /// A verbs object, such as a queue pair, could not be created.
    #[error("cannot create an RDMA {what}: {source}{}", resource_hint(.source))]
    Create {
        /// The kind of object.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// A queue pair could not be moved to a new state.
    #[error(
        "cannot move the RDMA connection's queue pair to the state \"{to}\": {source}{}",
        modify_hint(.to, .source)
    )]
    Modify {
        /// The new state.
        to: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// A connection manager call (listen, resolve, connect or accept) failed.
    #[error("cannot {step} {address} over RDMA: {source}{}", connect_hint(.source))]
    Connect {
        /// The step that failed, such as `connect to`.
        step: &'static str,
        /// The listener's address, or the dialer's address if accepting its request failed.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// Querying the device's attributes failed.
    #[error(
        "cannot query the RDMA device's {what}: {source}. Check that `rdma link` still lists it"
    )]
    Query {
        /// The property that was queried.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The driver cannot signal completions.
    #[error(
        "the RDMA driver refused to enable completion notifications (ibv_req_notify_cq): {0}. \
         Quorate needs them, so use another device or the TCP transport"
    )]
    Arm(#[source] io::Error),
    /// The completion queue overran, or the device is gone.
    #[error(
        "cannot poll the RDMA completion queue (error {0}): either it overflowed or the device is \
         gone. Check `rdma link` and `dmesg`"
    )]
    CompletionQueue(i32),
}

impl VerbsError {
    /// Explains why no device could be found or opened. Returns [`Self::NoDeviceFiles`] if the
    /// kernel lists devices under `root` but their device files are missing, and `other` otherwise.
    pub(super) fn of_missing_files(root: &Path, other: Self) -> Self {
        let entries = std::fs::read_dir(root.join("sys/class/infiniband"));
        let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        let devices: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        if devices.is_empty() || root.join("dev/infiniband").exists() {
            return other;
        }
        Self::NoDeviceFiles { devices }
    }

    /// Whether the call failed because the device was reset or removed.
    #[must_use]
    pub fn is_device_lost(&self) -> bool {
        let (Self::Register { source, .. } | Self::Create { source, .. }) = self else {
            return false;
        };
        source.raw_os_error() == Some(EIO)
    }
}

fn list(present: &[String]) -> String {
    if present.is_empty() { "none".into() } else { present.join(", ") }
}

fn resource_hint(source: &io::Error) -> &'static str {
    match source.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => ". Raise the open file limit (`ulimit -n`)",
        Some(libc::ENOMEM) => ". Check the free memory and the locked memory limit (`ulimit -l`)",
        Some(_) => ". Check `dmesg` for driver errors",
        None => "",
    }
}

fn manager_hint(source: &io::Error) -> &'static str {
    match source.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM) => resource_hint(source),
        _ => {
            ". Check that this host has an RDMA device, that the rdma_ucm kernel module is \
             loaded, and that this process may open /dev/infiniband/rdma_cm. A systemd unit with \
             `DeviceAllow=` must start after the module is loaded"
        }
    }
}

fn open_hint(source: &io::Error) -> &'static str {
    match source.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | EIO) => resource_hint(source),
        _ => {
            ". Check that this user can read and write /dev/infiniband/uverbs*, and that the \
             ib_uverbs kernel module is loaded"
        }
    }
}

fn modify_hint(to: &str, source: &io::Error) -> &'static str {
    // ENETUNREACH, ETIMEDOUT, EHOSTUNREACH: address resolution failed.
    match source.raw_os_error() {
        Some(101 | 110 | 113) => {
            ". The peer's RDMA address (GID) could not be resolved. Check that both hosts use \
             GIDs on the same network and with the same RoCE version (RoCE v2)"
        }
        Some(22) if to == "Ready To Receive" => {
            ". Check that the port supports the path MTU and the GID"
        }
        _ => resource_hint(source),
    }
}

fn connect_hint(source: &io::Error) -> &'static str {
    match (source.kind(), source.raw_os_error()) {
        (io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable, _) => {
            ". Check that the address is reachable, that UDP port 4791 (RoCE v2) is open, and that \
             neither host is overloaded"
        }
        (io::ErrorKind::NetworkUnreachable, _) => {
            ". Check that the RDMA device's network interface has a route to it (`ip route`)"
        }
        // ENOENT, ENODEV.
        (io::ErrorKind::AddrNotAvailable, _) | (_, Some(2 | 19)) => {
            ". Check that the local address belongs to an RDMA device (see `rdma link` and `ip \
             address`)"
        }
        _ => "",
    }
}

/// Returns how many more bytes this process may pin, or `None` if there is no limit.
#[must_use]
pub fn lockable_bytes() -> Option<u64> {
    let limit = getrlimit(Resource::Memlock).current.filter(|_| !is_exempt())?;
    Some(limit.saturating_sub(pinned_bytes()))
}

/// What all users of RDMA in this process have pinned.
fn pinned_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmPin:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0) << 10
}

fn is_exempt() -> bool {
    // The kernel asks for the capability in the initial user namespace, which maps every ID.
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let is_initial = map.split_whitespace().eq(["0", "0", "4294967295"]);
    let held = rustix::thread::capabilities(None).map(|sets| sets.effective);
    is_initial && held.is_ok_and(|held| held.contains(CapabilitySet::IPC_LOCK))
}

/// Returns this process's soft limit on locked memory as text, such as `65536 bytes` or
/// `unlimited`.
#[must_use]
pub fn memlock_limit() -> String {
    match (getrlimit(Resource::Memlock).current, pinned_bytes()) {
        (None, _) => "unlimited".into(),
        (Some(bytes), _) if is_exempt() => format!("{bytes} bytes, but lifted by CAP_IPC_LOCK"),
        (Some(bytes), 0) => format!("{bytes} bytes"),
        (Some(bytes), pinned) => {
            format!("{bytes} bytes, of which this process has pinned {pinned}")
        }
    }
}

pub(super) fn registration(length: usize, source: io::Error) -> VerbsError {
    // ENOMEM (on some systems EAGAIN) means that RLIMIT_MEMLOCK is exceeded (ibv_reg_mr(3),
    // mlock(2)).
    match source.raw_os_error() {
        Some(11 | 12) => VerbsError::Memlock { length, limit: memlock_limit() },
        _ => VerbsError::Register { length, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_device_files_is_named() {
        let root = std::env::temp_dir().join(format!("quorate-ffi-{}", std::process::id()));
        let explain = || {
            let other = VerbsError::NoDevice { why: "empty".into() };
            VerbsError::of_missing_files(&root, other).to_string()
        };
        assert!(explain().contains("Load the driver"));

        std::fs::create_dir_all(root.join("sys/class/infiniband/mlx5_0")).unwrap();
        let text = explain();
        assert!(text.contains("mlx5_0") && text.contains("--device /dev/infiniband"), "{text}");

        std::fs::create_dir_all(root.join("dev/infiniband")).unwrap();
        assert!(explain().contains("Load the driver"));
        std::fs::remove_dir_all(root).unwrap();
    }
}
