//! A connection manager identifier (`rdma_cm_id`) with its own event channel.
//!
//! librdmacm has two pitfalls: it frees an identifier even if an event still points to it, and
//! `rdma_destroy_id` blocks until all events have been acknowledged. We avoid both by giving the
//! identifier and its channel a single owner, and by copying and acknowledging each event
//! immediately.

use super::Library;
use super::device::{check, set_nonblocking};
use crate::sys::{cm, verbs as sys};
use core::ffi::{CStr, c_int, c_uint};
use core::fmt;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::ptr::null_mut;
use std::time::{Duration, Instant};

/// How many connection requests the kernel queues for a listener.
const BACKLOG: c_int = 511;

/// A copy of an event.
pub(super) struct Event {
    pub(super) kind: c_uint,
    status: c_int,
    pub(super) private_data: Vec<u8>,
    /// How many outstanding reads the peer allows in each direction.
    pub(super) reads: Reads,
    /// The identifier of a connection request.
    pub(super) request: Option<CmId>,
}

/// Limits of outstanding reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reads {
    pub(super) outgoing: u8,
    pub(super) incoming: u8,
}

impl Event {
    /// Converts the event into an error, for a step that expected a different event.
    pub(super) fn error(&self) -> io::Error {
        match self.kind {
            // Here the status is an InfiniBand reason code, not an errno.
            cm::RDMA_CM_EVENT_REJECTED => io::ErrorKind::ConnectionRefused.into(),
            cm::RDMA_CM_EVENT_DEVICE_REMOVAL => rustix::io::Errno::NODEV.into(),
            _ if self.status < 0 => io::Error::from_raw_os_error(self.status.saturating_neg()),
            _ => io::ErrorKind::ConnectionAborted.into(),
        }
    }
}

struct EventChannel {
    library: Library,
    channel: *mut cm::rdma_event_channel,
}

impl EventChannel {
    fn new(library: &Library) -> io::Result<Self> {
        // SAFETY: `rdma_create_event_channel` has no requirements.
        let channel = unsafe { (library.cm.rdma_create_event_channel)() };
        if channel.is_null() {
            return Err(io::Error::last_os_error());
        }
        let created = Self { library: library.clone(), channel };
        set_nonblocking(created.fd())?;
        Ok(created)
    }

    fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the channel exists as long as `self`.
        let fd = unsafe { (*self.channel).fd };
        // SAFETY: `borrow_raw` requires a descriptor that stays open: it is closed with `self`.
        unsafe { BorrowedFd::borrow_raw(fd) }
    }
}

impl Drop for EventChannel {
    fn drop(&mut self) {
        // SAFETY: `rdma_destroy_event_channel` requires a channel without identifiers. Its only
        // one is destroyed before the fields of `CmId` are dropped.
        unsafe { (self.library.cm.rdma_destroy_event_channel)(self.channel) };
    }
}

pub(super) struct CmId {
    id: *mut cm::rdma_cm_id,
    channel: EventChannel,
}

// SAFETY: librdmacm binds no object to a thread. The type is not `Sync`, so that the calls for one
// identifier and its channel never overlap.
unsafe impl Send for CmId {}

impl fmt::Debug for CmId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.local_addr(), self.peer_addr())
    }
}

impl Drop for CmId {
    fn drop(&mut self) {
        // SAFETY: `rdma_destroy_id` requires an identifier without a queue pair, whose events are
        // acknowledged. This is its only owner. On failure it leaks, which is harmless.
        let _ = unsafe { (self.cm().rdma_destroy_id)(self.id) };
    }
}

impl CmId {
    /// An identifier for reliable connections.
    pub(super) fn new(library: &Library) -> io::Result<Self> {
        let channel = EventChannel::new(library)?;
        let mut id = null_mut();
        let create = library.cm.rdma_create_id;
        // SAFETY: `rdma_create_id` requires a live channel and a valid pointer for the result.
        check(unsafe { create(channel.channel, &raw mut id, null_mut(), cm::RDMA_PS_TCP) })?;
        Ok(Self { id, channel })
    }

    fn cm(&self) -> &cm::Cm {
        &self.channel.library.cm
    }

    fn fields(&self) -> &cm::rdma_cm_id {
        // SAFETY: the identifier exists as long as `self`, and only calls that borrow `self`
        // exclusively change its fields.
        unsafe { &*self.id }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.channel.fd()
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.fields().route.addr.src_storage.address()
    }

    pub(super) fn peer_addr(&self) -> SocketAddr {
        self.fields().route.addr.dst_storage.address()
    }

    pub(super) fn port(&self) -> u8 {
        self.fields().port_num
    }

    /// The device that the identifier is bound to.
    pub(super) fn device_name(&self) -> Option<String> {
        let context = self.fields().verbs;
        if context.is_null() {
            return None;
        }
        // SAFETY: librdmacm keeps its context open while an identifier is bound to it.
        let device = unsafe { (*context).device };
        // SAFETY: `ibv_get_device_name` requires a device in use, as a context's device is.
        let name = unsafe { (self.channel.library.verbs.ibv_get_device_name)(device) };
        // SAFETY: it returns a C string that is valid as long as the device.
        Some(unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned())
    }

    /// Returns the identifier if it is bound to a device. Use this for functions that dereference
    /// the device without checking it.
    fn bound(&self) -> io::Result<*mut cm::rdma_cm_id> {
        if self.fields().verbs.is_null() {
            return Err(rustix::io::Errno::NODEV.into());
        }
        Ok(self.id)
    }

    pub(super) fn set_traffic_class(&mut self, class: u8) -> io::Result<()> {
        self.set_option(cm::RDMA_OPTION_ID_TOS, &mut [class])
    }

    /// Allows binding to a port that an earlier listener's connections are still using.
    pub(super) fn reuse_address(&mut self) -> io::Result<()> {
        self.set_option(cm::RDMA_OPTION_ID_REUSEADDR, &mut c_int::to_ne_bytes(1))
    }

    fn set_option(&mut self, name: c_int, value: &mut [u8]) -> io::Result<()> {
        let set = self.cm().rdma_set_option;
        let start = value.as_mut_ptr().cast();
        // SAFETY: `rdma_set_option` requires a live identifier and a value of the given length.
        check(unsafe { set(self.id, cm::RDMA_OPTION_ID, name, start, value.len()) })
    }

    pub(super) fn listen(&mut self, address: SocketAddr) -> io::Result<()> {
        let mut address = cm::sockaddr_storage::from(address);
        // SAFETY: `rdma_bind_addr` requires a live identifier and a whole address.
        check(unsafe { (self.cm().rdma_bind_addr)(self.id, &raw mut address) })?;
        // SAFETY: `rdma_listen` requires a live identifier.
        check(unsafe { (self.cm().rdma_listen)(self.id, BACKLOG) })
    }

    pub(super) fn resolve_address(
        &mut self,
        from: Option<SocketAddr>,
        to: SocketAddr,
        deadline: Instant,
    ) -> io::Result<()> {
        let mut from = from.map(cm::sockaddr_storage::from);
        let from = from.as_mut().map_or(null_mut(), core::ptr::from_mut);
        let mut to = cm::sockaddr_storage::from(to);
        let resolve = self.cm().rdma_resolve_addr;
        // SAFETY: `rdma_resolve_addr` requires a live identifier and whole addresses, of which the
        // first may be null.
        check(unsafe { resolve(self.id, from, &raw mut to, milliseconds_until(deadline)) })
    }

    pub(super) fn resolve_route(&mut self, deadline: Instant) -> io::Result<()> {
        let id = self.bound()?;
        // SAFETY: `rdma_resolve_route` requires a live identifier with a device.
        check(unsafe { (self.cm().rdma_resolve_route)(id, milliseconds_until(deadline)) })
    }

    /// The attributes with which a queue pair of this connection enters `state`.
    pub(super) fn attributes(
        &self,
        state: sys::ibv_qp_state,
    ) -> io::Result<(sys::ibv_qp_attr, sys::ibv_qp_attr_mask)> {
        let id = self.bound()?;
        let mut attributes = sys::ibv_qp_attr { qp_state: state, ..sys::ibv_qp_attr::default() };
        let mut mask = 0;
        // SAFETY: `rdma_init_qp_attr` requires a live identifier and valid pointers for its
        // results. It changes no field of the identifier.
        check(unsafe { (self.cm().rdma_init_qp_attr)(id, &raw mut attributes, &raw mut mask) })?;
        Ok((attributes, sys::ibv_qp_attr_mask(mask as u32)))
    }

    pub(super) fn connect(&mut self, proposal: &Proposal<'_>) -> io::Result<()> {
        let id = self.bound()?;
        let mut private_data = Vec::new();
        let mut parameters = proposal.parameters(&mut private_data)?;
        // SAFETY: `rdma_connect` requires a live identifier with a device, and parameters whose
        // private data is readable during the call.
        check(unsafe { (self.cm().rdma_connect)(id, &raw mut parameters) })
    }

    pub(super) fn accept(&mut self, proposal: &Proposal<'_>) -> io::Result<()> {
        let id = self.bound()?;
        let mut private_data = Vec::new();
        let mut parameters = proposal.parameters(&mut private_data)?;
        // SAFETY: `rdma_accept` has the requirements of `rdma_connect`.
        check(unsafe { (self.cm().rdma_accept)(id, &raw mut parameters) })
    }

    pub(super) fn establish(&mut self) -> io::Result<()> {
        // SAFETY: `rdma_establish` requires a live identifier.
        check(unsafe { (self.cm().rdma_establish)(self.id) })
    }

    pub(super) fn disconnect(&mut self) -> io::Result<()> {
        let id = self.bound()?;
        // SAFETY: `rdma_disconnect` requires a live identifier with a device.
        check(unsafe { (self.cm().rdma_disconnect)(id) })
    }

    /// Takes the next event, without waiting.
    pub(super) fn next_event(&mut self) -> io::Result<Option<Event>> {
        let mut taken = null_mut();
        let get = self.cm().rdma_get_cm_event;
        // SAFETY: `rdma_get_cm_event` requires a live channel and a valid pointer for the result.
        match check(unsafe { get(self.channel.channel, &raw mut taken) }) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            result => result?,
        }

        // SAFETY: the event is valid until it is acknowledged.
        let cm::rdma_cm_event { id, event: kind, status, param, .. } = unsafe { *taken };
        let mut private_data = Vec::new();
        if !param.private_data.is_null() {
            let start = param.private_data.cast::<u8>();
            let length = usize::from(param.private_data_len);
            // SAFETY: the private data has this length, and is part of the event.
            private_data = unsafe { core::slice::from_raw_parts(start, length) }.to_vec();
        }
        // SAFETY: the event came from `rdma_get_cm_event`, and is acknowledged once.
        let _ = unsafe { (self.cm().rdma_ack_cm_event)(taken) };

        let mut request = None;
        if kind == cm::RDMA_CM_EVENT_CONNECT_REQUEST {
            // SAFETY: a connection request has a new identifier, which its receiver owns.
            request = unsafe { self.adopt(id) };
        }
        let reads = Reads { outgoing: param.initiator_depth, incoming: param.responder_resources };
        Ok(Some(Event { kind, status, private_data, reads, request }))
    }

    /// Moves a connection request's identifier to its own channel. If that fails, for example
    /// because we are out of file descriptors, the request is rejected.
    ///
    /// # Safety
    /// `id` is live, belongs to the channel of `self`, and has no other owner.
    unsafe fn adopt(&mut self, id: *mut cm::rdma_cm_id) -> Option<Self> {
        if let Ok(channel) = EventChannel::new(&self.channel.library)
            // SAFETY: `rdma_migrate_id` requires a live identifier and channel, and that no events
            // are taken from the old channel meanwhile: `self` is borrowed exclusively.
            && unsafe { (self.cm().rdma_migrate_id)(id, channel.channel) } == 0
        {
            return Some(Self { id, channel });
        }
        // SAFETY: the caller passes the only owner, and the request was its only event.
        let _ = unsafe { (self.cm().rdma_destroy_id)(id) };
        None
    }

    /// Waits until there may be an event. Returns `false` if there is none after `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        // If a signal interrupts this, the caller finds no event and waits again.
        poll(&mut [PollFd::from_borrowed_fd(self.fd(), PollFlags::IN)], timeout.as_ref())
            .is_ok_and(|ready| ready > 0)
    }

    /// Waits for the next event, which must be one of `kinds`.
    pub(super) fn expect(&mut self, kinds: &[c_uint], deadline: Instant) -> io::Result<Event> {
        loop {
            match self.next_event()? {
                Some(event) if kinds.contains(&event.kind) => return Ok(event),
                Some(event) => return Err(event.error()),
                None if Instant::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
                None => _ = self.wait(deadline.saturating_duration_since(Instant::now())),
            }
        }
    }
}

/// The maximum length of an application's private data, in bytes. rdma_connect(3) allows 56 bytes
/// in the TCP port space, but we use the last four to announce the sender's MTU.
pub const PRIVATE_DATA_BYTES_MAX: usize = 52;

/// Follows the application's private data. The next byte is an `ibv_mtu`.
const MTU_TAG: &[u8] = b"MTU";

/// Returns the peer's MTU, or `None` if the peer doesn't announce one, as is the case with Valkey.
pub(super) fn announced_mtu(private_data: &[u8]) -> Option<sys::ibv_mtu> {
    let code = *private_data.get(PRIVATE_DATA_BYTES_MAX..)?.strip_prefix(MTU_TAG)?.first()?;
    (1..=5).contains(&code).then_some(sys::ibv_mtu(code.into()))
}

/// What one end sends to the other in its request or its reply.
pub(super) struct Proposal<'d> {
    pub(super) pair: u32,
    pub(super) reads: Reads,
    pub(super) retries: u8,
    pub(super) receiver_retries: u8,
    pub(super) private_data: &'d [u8],
    pub(super) mtu: sys::ibv_mtu,
}

impl Proposal<'_> {
    /// The result points into `buffer`.
    fn parameters(&self, buffer: &mut Vec<u8>) -> io::Result<cm::rdma_conn_param> {
        if self.private_data.len() > PRIVATE_DATA_BYTES_MAX {
            let why = format!(
                "the private data is too long: the limit is {PRIVATE_DATA_BYTES_MAX} bytes"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        buffer.extend(self.private_data);
        buffer.resize(PRIVATE_DATA_BYTES_MAX, 0);
        buffer.extend(MTU_TAG);
        buffer.push(self.mtu.0 as u8);
        Ok(cm::rdma_conn_param {
            private_data: buffer.as_ptr().cast(),
            private_data_len: buffer.len() as u8,
            responder_resources: self.reads.incoming,
            initiator_depth: self.reads.outgoing,
            flow_control: 0,
            retry_count: self.retries,
            rnr_retry_count: self.receiver_retries,
            srq: 0,
            qp_num: self.pair,
        })
    }
}

fn milliseconds_until(deadline: Instant) -> c_int {
    let left = deadline.saturating_duration_since(Instant::now()).as_millis();
    c_int::try_from(left).unwrap_or(c_int::MAX).max(1)
}
