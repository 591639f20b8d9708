//! Devices, their ports and their asynchronous events.

use super::{Library, VerbsError};
use crate::sys::verbs as sys;
use core::fmt;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Maximum number of GIDs read from one device.
const GIDS_MAX: usize = 1024;
/// The error number that every call returns while the kernel is removing the device.
pub(super) const EIO: i32 = 5;
/// How long we wait for the kernel to destroy the objects on a device that it is removing.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// An open device. Clones share it.
#[derive(Clone, Debug)]
pub struct Device {
    pub(super) inner: Arc<DeviceInner>,
}

pub(super) struct DeviceInner {
    pub(super) library: Library,
    pub(super) context: *mut sys::ibv_context,
    pub(super) name: String,
    pub(super) is_iwarp: bool,
    /// Distinguishes this device from earlier or later ones with the same name.
    inode: Option<u64>,
    /// Set if the kernel cut off the device but did not finish removing it in time.
    removal_timed_out: AtomicBool,
}

// SAFETY: libibverbs is thread-safe for all objects (ibv_open_device(3) and the README of
// rdma-core). The pointer is only passed to it, and the fields do not change.
unsafe impl Send for DeviceInner {}
// SAFETY: as above: the library allows shared use from several threads.
unsafe impl Sync for DeviceInner {}

impl DeviceInner {
    /// Checks that `what` is being created from this device's own objects. libibverbs does not
    /// check this, and a provider would misinterpret another provider's structure as its own.
    pub(super) fn check_owns(&self, what: &'static str, owner: &Self) -> Result<(), VerbsError> {
        if core::ptr::eq(self, owner) {
            return Ok(());
        }
        let source = io::Error::new(
            io::ErrorKind::InvalidInput,
            "its resources belong to different RDMA devices, which is a bug in the caller",
        );
        Err(VerbsError::Create { what, source })
    }

    /// The data path functions of the device's provider.
    pub(super) fn ops(&self) -> &sys::ibv_context_ops {
        // SAFETY: the context is open as long as `self`, and its table does not change after
        // opening.
        unsafe { &(*self.context).ops }
    }
}

impl DeviceInner {
    /// Converts the return value of a call that revokes the device's access to memory.
    ///
    /// After a reset, a driver reload or the removal of a virtual function, the kernel fails all
    /// calls with `EIO` and destroys this process's objects itself. When it is done, it removes the
    /// device's directory (see `__ib_unregister_device` in `drivers/infiniband/core/device.c`,
    /// where `disable_device` waits for uverbs and runs before `device_del`). Only then do we treat
    /// `EIO` as success, because until then the device may still write.
    pub(super) fn check_release(&self, code: i32) -> io::Result<()> {
        check(code).or_else(|error| if self.is_removal(&error) { Ok(()) } else { Err(error) })
    }

    /// Whether a call failed only because the kernel has removed the device.
    pub(super) fn is_removal(&self, error: &io::Error) -> bool {
        error.raw_os_error() == Some(EIO) && self.is_removed_soon()
    }

    /// Waits for the device to be removed. After one timeout, later calls return without waiting.
    fn is_removed_soon(&self) -> bool {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            let inode = inode(&self.name);
            if inode.is_none() || inode != self.inode {
                return true;
            }
            if self.removal_timed_out.load(Ordering::Relaxed) || Instant::now() >= deadline {
                self.removal_timed_out.store(true, Ordering::Relaxed);
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Returns the inode of the device's directory, which changes when the device is removed and added
/// again.
fn inode(name: &str) -> Option<u64> {
    std::fs::metadata(format!("/sys/class/infiniband/{name}")).map(|found| found.ino()).ok()
}

impl fmt::Debug for DeviceInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Device({})", self.name)
    }
}

impl Drop for DeviceInner {
    fn drop(&mut self) {
        // SAFETY: the context came from `ibv_open_device`, this is its only owner, and every object
        // created on it held this value, so that none is left. On failure it leaks, which is
        // harmless.
        let _ = unsafe { (self.library.verbs.ibv_close_device)(self.context) };
    }
}

/// Limits of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceLimits {
    /// Work requests per queue.
    pub queue_depth: u32,
    /// Pieces (scatter/gather entries) per work request.
    pub pieces: u32,
    /// Completions per completion queue.
    pub completions: u32,
    /// Outstanding reads of a queue pair, in each direction.
    pub reads: u32,
    /// Size of a memory region, in bytes.
    pub region_bytes: u64,
    /// Number of ports. They are numbered from 1.
    pub ports: u8,
    /// Whether its node GUID is set. The connection manager ignores a device without one.
    pub has_guid: bool,
}

/// A port of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Port {
    /// Port number, from 1.
    pub number: u8,
    /// Link state.
    pub state: PortState,
    /// Active path MTU in bytes, 256 to 4096.
    pub mtu: u32,
    /// Longest message in bytes.
    pub message_bytes: u32,
    /// Local identifier in an InfiniBand fabric; 0 on Ethernet.
    pub lid: u16,
    /// Whether the link layer is Ethernet (RoCE) rather than InfiniBand.
    pub ethernet: bool,
}

/// Link state of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortState {
    /// The port carries traffic.
    Active,
    /// Any other state, with its name.
    Other(&'static str),
}

/// A GID: an address of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gid {
    /// Port number.
    pub port: u8,
    /// Index in the port's GID table.
    pub index: u8,
    /// The address. With RoCE v2 an IPv6 address or an IPv4-mapped one.
    pub bytes: [u8; 16],
    /// Protocol of the address.
    pub kind: GidKind,
}

/// Protocol of a GID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GidKind {
    /// InfiniBand.
    InfiniBand,
    /// RoCE version 1: Ethernet frames, not routed.
    RoceV1,
    /// RoCE version 2: UDP.
    RoceV2,
    /// Any other protocol.
    Other(u32),
}

/// An asynchronous event of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AsyncEvent {
    /// The queue pair with this number failed. The string gives the reason.
    QueuePair(u32, &'static str),
    /// The queue pair with this number failed because its peer sent a request that is not allowed.
    RequestRejected(u32),
    /// A completion queue overran.
    CompletionQueueOverrun,
    /// A port came up.
    PortUp(u8),
    /// A port went down.
    PortDown(u8),
    /// The device failed.
    Fatal,
    /// Any other event, by its code.
    Other(u32),
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = std::net::Ipv6Addr::from(self.bytes);
        let kind = match self.kind {
            GidKind::InfiniBand => "InfiniBand",
            GidKind::RoceV1 => "RoCE v1",
            GidKind::RoceV2 => "RoCE v2",
            GidKind::Other(_) => "unknown kind",
        };
        match address.to_ipv4_mapped() {
            Some(v4) => write!(f, "{}: {v4} ({kind})", self.index),
            None => write!(f, "{}: {address} ({kind})", self.index),
        }
    }
}

impl Device {
    pub(super) fn new(
        library: Library,
        context: *mut sys::ibv_context,
        name: String,
        is_iwarp: bool,
    ) -> Result<Self, VerbsError> {
        let inode = inode(&name);
        let removal_timed_out = AtomicBool::new(false);
        let inner = DeviceInner { library, context, name, is_iwarp, inode, removal_timed_out };
        let device = Self { inner: Arc::new(inner) };
        // `next_event` polls this descriptor and must not block.
        set_nonblocking(device.async_fd())
            .map_err(|source| VerbsError::Open { device: device.name().to_owned(), source })?;
        Ok(device)
    }

    /// Name of the device, as the system reports it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns a number that distinguishes this device from earlier or later ones with the same
    /// name. It changes after a reset, a driver reload or a removal. Returns `None` if the kernel
    /// does not list the device.
    #[must_use]
    pub fn instance(&self) -> Option<u64> {
        self.inner.inode
    }

    /// Whether the device uses iWARP. If so, a write completes before its bytes reach the peer's
    /// memory, and write with immediate may be unsupported.
    #[must_use]
    pub fn is_iwarp(&self) -> bool {
        self.inner.is_iwarp
    }

    pub(super) fn verbs(&self) -> &sys::Verbs {
        &self.inner.library.verbs
    }

    /// Limits of the device.
    ///
    /// # Errors
    /// [`VerbsError::Query`].
    pub fn limits(&self) -> Result<DeviceLimits, VerbsError> {
        let mut attributes = sys::ibv_device_attr::default();
        let context = self.inner.context;
        // SAFETY: `ibv_query_device` requires an open device and a valid pointer to attributes.
        let code = unsafe { (self.verbs().ibv_query_device)(context, &raw mut attributes) };
        check(code).map_err(|source| VerbsError::Query { what: "limits", source })?;

        let number = |value: i32| u32::try_from(value).unwrap_or(0);
        Ok(DeviceLimits {
            queue_depth: number(attributes.max_qp_wr),
            pieces: number(attributes.max_sge),
            completions: number(attributes.max_cqe),
            reads: number(attributes.max_qp_rd_atom.min(attributes.max_qp_init_rd_atom)),
            region_bytes: attributes.max_mr_size,
            ports: attributes.phys_port_cnt,
            has_guid: attributes.node_guid != 0,
        })
    }

    /// Returns the attributes of port `number`.
    ///
    /// # Errors
    /// Returns [`VerbsError::Query`] if the query fails or there is no such port.
    pub fn port(&self, number: u8) -> Result<Port, VerbsError> {
        let mut attributes = sys::ibv_port_attr::default();

        let short = (&raw mut attributes).cast::<sys::_compat_ibv_port_attr>();
        // SAFETY: the symbol `ibv_query_port` fills the structure of its first version, which is a
        // prefix of `ibv_port_attr`. The header's own fallback passes a zeroed one the same way.
        let code = unsafe { (self.verbs().ibv_query_port)(self.inner.context, number, short) };
        check(code).map_err(|source| VerbsError::Query { what: "port", source })?;

        Ok(Port {
            number,
            state: port_state(attributes.state),
            // The enum value is 1 for 256 bytes, and goes up by one with each doubling (IBTA
            // 9.8.3.1.1).
            mtu: 128 << attributes.active_mtu.0.min(5),
            // mana reports 0 in Linux 6.12. Its real limit is 16 MiB.
            message_bytes: if attributes.max_msg_sz == 0 { 1 << 20 } else { attributes.max_msg_sz },
            lid: attributes.lid,
            ethernet: attributes.link_layer == ETHERNET,
        })
    }

    /// The GIDs of all ports.
    ///
    /// # Errors
    /// [`VerbsError::Query`].
    pub fn gids(&self) -> Result<Vec<Gid>, VerbsError> {
        let mut entries = vec![sys::ibv_gid_entry::default(); GIDS_MAX];
        let bytes = size_of::<sys::ibv_gid_entry>();
        let query = self.verbs()._ibv_query_gid_table;
        let device = self.inner.context;
        let into = entries.as_mut_ptr();
        let capacity = entries.len();
        // SAFETY: `_ibv_query_gid_table` requires an open device, which `self` keeps open, and
        // memory for `capacity` entries of the given size. `entries` has it and outlives the call.
        let found = unsafe { query(device, into, capacity, 0, bytes) };
        let Ok(found) = usize::try_from(found) else {
            let source = io::Error::from_raw_os_error(-found as i32);
            return Err(VerbsError::Query { what: "GIDs", source });
        };
        entries.truncate(found);

        let gid = |entry: sys::ibv_gid_entry| Gid {
            port: entry.port_num as u8,
            index: entry.gid_index as u8,
            // SAFETY: both views of the union are the same sixteen bytes.
            bytes: unsafe { entry.gid.raw },
            kind: match sys::ibv_gid_type(entry.gid_type) {
                sys::ibv_gid_type::IBV_GID_TYPE_IB => GidKind::InfiniBand,
                sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V1 => GidKind::RoceV1,
                sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V2 => GidKind::RoceV2,
                other => GidKind::Other(other.0),
            },
        };
        Ok(entries.into_iter().map(gid).collect())
    }

    /// A non-blocking file descriptor that is readable when [`Device::next_event`] has an event.
    #[must_use]
    pub fn async_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the context is open as long as `self`, and so is its file descriptor.
        let fd: RawFd = unsafe { (*self.inner.context).async_fd };
        // SAFETY: `borrow_raw` requires a descriptor that stays open while it is borrowed: it is
        // closed with the device, which `self` keeps.
        unsafe { BorrowedFd::borrow_raw(fd) }
    }

    /// Takes the next asynchronous event.
    #[must_use]
    pub fn next_event(&self) -> Option<AsyncEvent> {
        let mut event = core::mem::MaybeUninit::<sys::ibv_async_event>::zeroed();
        let get = self.verbs().ibv_get_async_event;
        // SAFETY: `ibv_get_async_event` requires an open device and a valid pointer to an event.
        let code = unsafe { get(self.inner.context, event.as_mut_ptr()) };

        if code != 0 {
            // The file descriptor is non-blocking, so this means that there is no event.
            return None;
        }

        // SAFETY: the call returned 0 and has initialized the event; all zeros would be valid as
        // well.
        let mut event = unsafe { event.assume_init() };
        let description = describe(&event);
        // SAFETY: the event came from `ibv_get_async_event` and was not acknowledged before.
        unsafe { (self.verbs().ibv_ack_async_event)(&raw mut event) };
        Some(description)
    }
}

impl AsRawFd for Device {
    fn as_raw_fd(&self) -> RawFd {
        self.async_fd().as_raw_fd()
    }
}

const ETHERNET: u8 = 2;

fn port_state(state: sys::ibv_port_state) -> PortState {
    match state {
        sys::ibv_port_state::IBV_PORT_ACTIVE => PortState::Active,
        sys::ibv_port_state::IBV_PORT_DOWN => PortState::Other("down"),
        sys::ibv_port_state::IBV_PORT_INIT => PortState::Other("initializing"),
        sys::ibv_port_state::IBV_PORT_ARMED => PortState::Other("armed"),
        sys::ibv_port_state::IBV_PORT_ACTIVE_DEFER => PortState::Other("active, deferred"),
        _ => PortState::Other("in an unknown state"),
    }
}

fn describe(event: &sys::ibv_async_event) -> AsyncEvent {
    use sys::ibv_event_type as t;
    let failure: Option<fn(u32) -> AsyncEvent> = match event.event_type {
        t::IBV_EVENT_QP_FATAL => Some(|pair| {
            AsyncEvent::QueuePair(
                pair,
                "the RDMA device reported a fatal error on the queue pair. Check `dmesg` for \
                 driver errors",
            )
        }),
        t::IBV_EVENT_PATH_MIG_ERR => Some(|pair| {
            AsyncEvent::QueuePair(
                pair,
                "the RDMA device could not switch to an alternate network path. Check the network",
            )
        }),
        t::IBV_EVENT_QP_REQ_ERR | t::IBV_EVENT_QP_ACCESS_ERR => Some(AsyncEvent::RequestRejected),
        _ => None,
    };
    if let Some(failure) = failure {
        // SAFETY: with these event types the union holds a queue pair (ibv_get_async_event(3)).
        let pair = unsafe { event.element.qp };
        // SAFETY: the queue pair cannot be destroyed before the event is acknowledged.
        return failure(unsafe { (*pair).qp_num });
    }

    match event.event_type {
        t::IBV_EVENT_CQ_ERR => AsyncEvent::CompletionQueueOverrun,
        // SAFETY: with this event type the union holds a port number.
        t::IBV_EVENT_PORT_ACTIVE => AsyncEvent::PortUp(unsafe { event.element.port_num } as u8),
        // SAFETY: with this event type the union holds a port number.
        t::IBV_EVENT_PORT_ERR => AsyncEvent::PortDown(unsafe { event.element.port_num } as u8),
        t::IBV_EVENT_DEVICE_FATAL => AsyncEvent::Fatal,
        other => AsyncEvent::Other(other.0),
    }
}

/// Converts a libibverbs return value, which can be 0, a positive or negative error number, or -1
/// with `errno` set.
pub(super) fn check(code: i32) -> io::Result<()> {
    match code {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        other => Err(io::Error::from_raw_os_error(other.abs())),
    }
}

pub(super) fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    Ok(rustix::fs::fcntl_setfl(fd, flags | rustix::fs::OFlags::NONBLOCK)?)
}
