//! The [`Provider`] trait, which a device written in Rust implements.

use super::work::{Entry, Receive, Requests};
use crate::sys::verbs as sys;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::c_void;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

/// An open device. Dropping it closes the device.
///
/// Each method corresponds to the libibverbs function named in its documentation, and returns the
/// same error numbers. Objects are identified by numbers that the device assigns. Any method can be
/// called from any thread.
///
/// # Safety
/// The safe wrappers trust a provider just as they trust libibverbs. It must access memory only
/// through registered regions, or through inline data during the call that posts it. Once a region
/// has been deregistered, the provider must not access any byte of it.
pub unsafe trait Provider: Sized + Send + Sync + 'static {
    /// See [`crate::verbs::Library::transport_name`].
    const TRANSPORT_NAME: &'static str;

    /// `ibv_get_device_list`.
    fn devices() -> Vec<Listed>;

    /// The device that has an IP address, for `rdma_bind_addr` and `rdma_resolve_addr`.
    fn locate(address: IpAddr) -> Option<Location>;

    /// `ibv_open_device`. The device raises `events` whenever [`Provider::next_event`] has an event
    /// to return.
    fn open(name: &str, events: Signal) -> io::Result<Self>;

    /// `ibv_query_device`.
    fn attributes(&self) -> io::Result<sys::ibv_device_attr>;

    /// `ibv_query_port`.
    fn port(&self) -> sys::ibv_port_attr;

    /// `ibv_query_gid_table`.
    fn gid(&self) -> sys::ibv_gid_entry;

    /// `ibv_get_async_event`.
    fn next_event(&self) -> Option<Event> {
        None
    }

    /// `ibv_alloc_pd`.
    fn add_domain(&self) -> u32;

    /// `ibv_dealloc_pd`.
    fn remove_domain(&self, _domain: u32) {}

    /// `ibv_reg_mr`.
    ///
    /// # Safety
    /// The memory must start at a page boundary, and the caller must own all of its pages in full.
    /// The device may write to them at any time, and they must stay mapped until
    /// [`Provider::deregister`] has succeeded.
    unsafe fn register(
        &self,
        domain: u32,
        address: *mut c_void,
        length: usize,
        access: u32,
    ) -> io::Result<Keys>;

    /// `ibv_dereg_mr`.
    fn deregister(&self, local_key: u32) -> io::Result<()>;

    /// `ibv_create_comp_channel`.
    fn add_channel(&self, _channel: &Signal) {}

    /// `ibv_destroy_comp_channel`.
    fn remove_channel(&self, _channel: &Signal) {}

    /// `ibv_create_cq`. The first completion after each [`Provider::arm`] raises `channel`.
    fn add_queue(&self, depth: usize, channel: Option<Signal>) -> io::Result<u32>;

    /// `ibv_destroy_cq`.
    fn remove_queue(&self, queue: u32);

    /// `ibv_req_notify_cq`.
    fn arm(&self, queue: u32, which: crate::verbs::Notify) -> io::Result<()>;

    /// `ibv_poll_cq`: passes up to `count_max` completions to `each`.
    fn poll(&self, queue: u32, count_max: usize, each: impl FnMut(Entry)) -> Result<(), Overrun>;

    /// `ibv_create_qp`, with one completion queue for both sends and receives. Updates `sizes` to
    /// the sizes actually granted.
    fn add_pair(&self, domain: u32, queue: u32, sizes: &mut sys::ibv_qp_cap) -> io::Result<u32>;

    /// `ibv_modify_qp`. `has` tests whether the caller has set an attribute.
    fn modify_pair(
        &self,
        pair: u32,
        attributes: &sys::ibv_qp_attr,
        has: impl Fn(sys::ibv_qp_attr_mask) -> bool,
    ) -> io::Result<()>;

    /// `ibv_destroy_qp`.
    fn remove_pair(&self, pair: u32) -> io::Result<()>;

    /// `ibv_post_recv`, for one request.
    fn post_receive(&self, pair: u32, receive: Receive) -> io::Result<()>;

    /// `ibv_post_send`. Returning an error rejects the request most recently taken from `requests`,
    /// and all later ones.
    ///
    /// # Safety
    /// The pieces of inline requests must be readable for the duration of the call.
    unsafe fn post_send(&self, pair: u32, requests: &mut Requests<'_>) -> io::Result<()>;
}

/// An entry of the device list.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Up to 63 bytes.
    pub name: String,
    /// InfiniBand (which includes RoCE), iWARP, or another.
    pub transport: sys::ibv_transport_type,
}

/// The device that has an IP address.
#[derive(Clone, Debug)]
pub struct Location {
    /// Its name.
    pub device: String,
    /// The GID shared by all queue pairs that the device can reach.
    pub gid: [u8; 16],
    /// Distinguishes the device's network from others on this host. Each network has its own port
    /// numbers.
    pub network: u64,
}

/// The keys of a memory region.
#[derive(Clone, Copy, Debug)]
pub struct Keys {
    /// The local key, used in a request's pieces.
    pub local: u32,
    /// The remote key, which is given to peers.
    pub remote: u32,
}

/// A completion queue overflowed or does not exist.
#[derive(Clone, Copy, Debug)]
pub struct Overrun;

/// An asynchronous event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// The queue pair with this number failed because of a device error.
    PairFailed(u32),
    /// The queue pair with this number rejected a request from its peer.
    AccessDenied(u32),
    /// A completion queue overran.
    Overrun,
    /// A port became active.
    PortUp(u8),
    /// A port went down.
    PortDown(u8),
    /// The device was reset or removed.
    Fatal,
}

/// A file descriptor that becomes readable on [`Signal::raise`], and stays so until its owner has
/// consumed the events.
#[derive(Clone, Debug)]
pub struct Signal(Arc<OwnedFd>);

impl Signal {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?)))
    }

    /// Makes the descriptor readable.
    pub fn raise(&self) {
        // It can only fail when the counter is at its maximum, and then it is readable.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    /// Returns whether it was raised.
    pub(super) fn clear(&self) -> bool {
        rustix::io::read(&self.0, &mut [0; 8]).is_ok()
    }
}

impl AsFd for Signal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Signal {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
