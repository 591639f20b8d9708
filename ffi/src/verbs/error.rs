//! Errors of the verbs, each with a remedy.

use super::device::EIO;
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// An error of libibverbs or of a device.
#[derive(Debug, thiserror::Error)]
pub enum VerbsError {
    /// libibverbs or librdmacm is missing or too old.
    #[error(
        "RDMA is unavailable: cannot load {library} ({why}). Install it (Debian: `apt-get install \
         rdma-core libibverbs1 librdmacm1 ibverbs-providers`), or use the TCP transport"
    )]
    NoLibrary {
        /// File name of the library.
        library: &'static str,
        /// The loader's message.
        why: String,
    },
    /// The kernel has no RDMA support, or there is no device.
    #[error(
        "RDMA is unavailable: no device found ({why}). Load the driver of the card, or create a \
         software device: `modprobe rdma_rxe && rdma link add rxe0 type rxe netdev eth0`; `rdma \
         link` lists the devices"
    )]
    NoDevice {
        /// The system's message.
        why: String,
    },
    /// The kernel has devices, and this process has no access to them.
    #[error(
        "RDMA is unavailable: the kernel has {}, but /dev/infiniband is missing. In a container, \
         pass it (`docker run --device /dev/infiniband --cap-add IPC_LOCK --ulimit memlock=-1`, or \
         the RDMA device plugin of Kubernetes); on a host, load the module ib_uverbs",
        .devices.join(", ")
    )]
    NoDeviceFiles {
        /// The names of the devices.
        devices: Vec<String>,
    },
    /// There is no device of the requested name.
    #[error("no RDMA device named \"{asked}\"; available: {}", list(.present))]
    UnknownDevice {
        /// The requested name.
        asked: String,
        /// The names of the available devices.
        present: Vec<String>,
    },
    /// The device cannot be opened.
    #[error(
        "cannot open the RDMA device {device}: {source}. Check that /dev/infiniband/uverbs* is \
         readable and writable for this user, and that the module ib_uverbs is loaded"
    )]
    Open {
        /// Name of the device.
        device: String,
        /// The cause.
        source: io::Error,
    },
    /// The device lacks something that this crate requires.
    #[error("{device} cannot carry replication: {why}. Choose another device, or use TCP")]
    Unsupported {
        /// Name of the device.
        device: String,
        /// What is missing.
        why: &'static str,
    },
    /// The port is not active.
    #[error(
        "port {port} of {device} is {state}: bring its network interface up (`rdma link` and `ip \
         link` show it) or choose another port"
    )]
    PortDown {
        /// Name of the device.
        device: String,
        /// Port number, from 1.
        port: u8,
        /// State of the port.
        state: &'static str,
    },
    /// No IP address belongs to an active port of the device.
    #[error(
        "{device} has no IP address that the connection manager accepts: {why}. Give its network \
         interface an address (`rdma link`, `ip address`); InfiniBand needs IPoIB"
    )]
    NoAddress {
        /// Name of the device.
        device: String,
        /// The result for the last address that was tried.
        why: String,
    },
    /// The limit of locked memory is too low.
    #[error(
        "cannot pin {length} bytes for the device: the limit of locked memory is {limit}. Raise it \
         (`ulimit -l unlimited`, LimitMEMLOCK=infinity in the unit, memlock in limits.conf), or \
         make the rings smaller"
    )]
    Memlock {
        /// Requested length in bytes.
        length: usize,
        /// The limit of this process, as the kernel reports it.
        limit: String,
    },
    /// The device rejected a memory registration.
    #[error("the device rejected the registration of {length} bytes of memory: {source}")]
    Register {
        /// Requested length in bytes.
        length: usize,
        /// The cause.
        source: io::Error,
    },
    /// A memory region could not be deregistered: peers may still write it.
    #[error("cannot deregister {length} bytes of memory: {source}")]
    Deregister {
        /// Length of the region in bytes.
        length: usize,
        /// The cause.
        source: io::Error,
    },
    /// An object could not be created.
    #[error("cannot create a {what}: {source}")]
    Create {
        /// Kind of the object.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// A state change of a queue pair failed.
    #[error("cannot change the queue pair to \"{to}\": {source}{}", hint(.source))]
    Modify {
        /// The new state.
        to: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// A step of the connection manager failed.
    #[error("cannot {step} {address} over RDMA: {source}{}", connect_hint(.source))]
    Connect {
        /// What was tried.
        step: &'static str,
        /// The address of the listener, or of the dialer whose request was accepted.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// A query failed.
    #[error("cannot query the device's {what}: {source}")]
    Query {
        /// Queried property.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The driver cannot signal completions.
    #[error("the driver refuses completion notifications (ibv_req_notify_cq): {0}")]
    Arm(#[source] io::Error),
    /// The completion queue overran, or the device is gone.
    #[error(
        "cannot poll the completion queue ({0}): it overran, or the device is gone. All its queue \
         pairs are lost and will be rebuilt"
    )]
    CompletionQueue(i32),
}

impl VerbsError {
    /// The reason why no device is found or opened: the files of the devices are missing below
    /// `root`, or else `other`.
    pub(super) fn of_missing_files(root: &Path, other: Self) -> Self {
        let entries = std::fs::read_dir(root.join("sys/class/infiniband"));
        let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        let devices: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        if devices.is_empty() || root.join("dev/infiniband").exists() {
            return other;
        }
        Self::NoDeviceFiles { devices }
    }

    /// Whether the kernel rejects calls because the device was reset or removed.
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

fn hint(source: &io::Error) -> &'static str {
    // ENETUNREACH, ETIMEDOUT, EHOSTUNREACH: address resolution failed.
    match source.raw_os_error() {
        Some(101 | 110 | 113) => {
            ". The peer's GID cannot be resolved. Check that both ends use GIDs of the same \
             network and version (RoCE v2)"
        }
        Some(22) => ". Check that the path MTU and the GID fit the port",
        _ => "",
    }
}

fn connect_hint(source: &io::Error) -> &'static str {
    match (source.kind(), source.raw_os_error()) {
        (io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable, _) => {
            ". Check that the address is reachable, and that UDP port 4791 (RoCE v2) is open"
        }
        // ENOENT, ENODEV.
        (io::ErrorKind::AddrNotAvailable, _) | (_, Some(2 | 19)) => {
            ". Check that the local address belongs to an RDMA device (`rdma link`, `ip address`), \
             and that the module rdma_ucm is loaded"
        }
        _ => "",
    }
}

/// The limit of locked memory of this process, as the kernel reports it.
#[must_use]
pub fn memlock_limit() -> String {
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max locked memory"));
    let soft = line.and_then(|line| line.split_whitespace().next());

    let mut text = soft.unwrap_or("unknown").to_owned();
    if text.parse::<u64>().is_ok() {
        // Writing into a string cannot fail.
        let _ = write!(text, " bytes");
    }
    text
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
