//! Completion queues, and the channels that signal them.

use super::VerbsError;
use super::device::{Device, DeviceInner, check, set_nonblocking};
use crate::sys::verbs as sys;
use core::fmt;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr::null_mut;
use std::sync::Arc;

/// Maximum number of completions per poll.
const POLL_MAX: usize = 32;

/// A file descriptor that becomes readable when an armed queue gets a completion. Clones share the
/// same channel.
#[derive(Clone, Debug)]
pub struct CompletionChannel {
    inner: Arc<ChannelInner>,
}

struct ChannelInner {
    channel: *mut sys::ibv_comp_channel,
    device: Arc<DeviceInner>,
}

// SAFETY: the library is thread-safe for all objects; the pointer is only passed to it.
unsafe impl Send for ChannelInner {}
// SAFETY: as above.
unsafe impl Sync for ChannelInner {}

impl fmt::Debug for ChannelInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CompletionChannel on {:?}", self.device)
    }
}

impl Drop for ChannelInner {
    fn drop(&mut self) {
        // SAFETY: it came from `ibv_create_comp_channel`, this is its only owner, and the queues
        // that report to it held this value.
        let _ = unsafe { (self.device.library.verbs.ibv_destroy_comp_channel)(self.channel) };
    }
}

/// A queue that receives the completions of queue pairs. It has a single owner, who polls it.
pub struct CompletionQueue {
    pub(super) inner: Arc<QueueInner>,
    /// Reused by every poll.
    buffer: Box<[sys::ibv_wc]>,
}

pub(super) struct QueueInner {
    pub(super) queue: *mut sys::ibv_cq,
    pub(super) device: Arc<DeviceInner>,
    /// The channel must outlive the queue that reports to it.
    _channel: Option<CompletionChannel>,
}

// SAFETY: the library is thread-safe for all objects; the pointer is only passed to it.
unsafe impl Send for QueueInner {}
// SAFETY: as above.
unsafe impl Sync for QueueInner {}

impl Drop for QueueInner {
    fn drop(&mut self) {
        // SAFETY: it came from `ibv_create_cq`, this is its only owner, the queue pairs that use it
        // held this value, and every event was acknowledged when it was taken.
        let _ = unsafe { (self.device.library.verbs.ibv_destroy_cq)(self.queue) };
    }
}

impl fmt::Debug for CompletionQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CompletionQueue on {:?}", self.inner.device)
    }
}

/// Which completions signal an armed queue's channel (ibv_req_notify_cq(3)). If you arm a queue
/// twice before its event fires, the broader setting wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Notify {
    /// Failures, and receives that the peer has marked as solicited. This crate marks all of them.
    Solicited,
    /// All completions, including those of our own successful requests.
    All,
}

/// The result of a work request. If the request failed, only `id`, `status` and `pair` are valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Completion {
    /// The ID that the request was posted with.
    pub id: u64,
    /// Success or cause of the failure.
    pub status: Status,
    /// Number of the queue pair.
    pub pair: u32,
    /// Whether the request was a receive.
    pub received: bool,
    /// Immediate data of a receive.
    pub immediate: Option<u32>,
    /// The length of a received message in bytes. This is meaningless if there is immediate data.
    pub length: u32,
    /// Error code defined by the device's vendor.
    pub vendor_error: u32,
}

/// Status of a completed work request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status(u32);

impl Status {
    /// Success.
    pub const SUCCESS: Self = Self(0);
    /// One of the request's pieces is not in locally registered memory.
    pub const LOCAL_PROTECTION: Self = Self(4);
    /// The queue pair failed before the request was processed.
    pub const FLUSHED: Self = Self(5);
    /// The peer's device rejected the request as invalid.
    pub const REMOTE_INVALID_REQUEST: Self = Self(9);
    /// The peer's device denied access to the memory.
    pub const REMOTE_ACCESS: Self = Self(10);
    /// The peer did not acknowledge the request.
    pub const RETRY_EXCEEDED: Self = Self(12);
    /// The peer had no receive posted for the request.
    pub const RECEIVER_NOT_READY: Self = Self(13);

    /// Whether the cause is the network or a peer that stopped, rather than an invalid request.
    #[must_use]
    pub const fn is_unreachable(self) -> bool {
        matches!(self, Self::RETRY_EXCEEDED | Self::RECEIVER_NOT_READY)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            0 => "success",
            1 => {
                "local length error: the request is larger than the RDMA device's maximum message \
                 size. This is a bug in Quorate or the driver, so please report it"
            }
            2 => {
                "local queue pair error: this host's RDMA device could not process the request. \
                 Check `dmesg` for driver errors"
            }
            4 => {
                "local protection error: the request refers to memory that is not registered with \
                 the RDMA device, which points to a bug in the driver or in Quorate. Please report \
                 it"
            }
            5 => {
                "the request was flushed because the connection's queue pair had already failed. \
                 Look for an earlier error in the logs on both hosts"
            }
            8 => {
                "local access error: this host's RDMA device denied access to local memory. Check \
                 `dmesg` for driver errors"
            }
            9 => {
                "remote invalid request: the peer's queue pair does not allow this request. Check \
                 the peer's log"
            }
            10 => {
                "remote access error: the peer has not granted write access to this memory, or has \
                 revoked it (fencing). With passive followers, this is normal after a leader change"
            }
            11 => {
                "remote operation error: the peer's RDMA device failed to process the request. \
                 Check `dmesg` on the peer"
            }
            12 => {
                "no response from the peer's device. Check that the peer is running, that its \
                 RDMA port is up, that UDP port 4791 (RoCE v2) is open, and that the switches \
                 support the hosts' MTU"
            }
            13 => {
                "receiver not ready: the peer had no receive buffer posted for the request. Check \
                 whether the peer is paused or overloaded"
            }
            21 => {
                "timed out waiting for a response from the peer's RDMA device. Check that the \
                 peer's host and the network are up"
            }
            _ => {
                return write!(
                    f,
                    "RDMA completion status {} (see `ibv_wc_status` in infiniband/verbs.h)",
                    self.0
                );
            }
        })
    }
}

impl Device {
    /// Creates a completion channel with a non-blocking descriptor.
    ///
    /// # Errors
    /// [`VerbsError::Create`].
    pub fn channel(&self) -> Result<CompletionChannel, VerbsError> {
        let create_error = |source| VerbsError::Create { what: "completion channel", source };
        // SAFETY: `ibv_create_comp_channel` requires an open device.
        let channel = unsafe { (self.verbs().ibv_create_comp_channel)(self.inner.context) };
        if channel.is_null() {
            return Err(create_error(io::Error::last_os_error()));
        }

        let device = Arc::clone(&self.inner);
        let channel = CompletionChannel { inner: Arc::new(ChannelInner { channel, device }) };
        set_nonblocking(channel.fd()).map_err(create_error)?;
        Ok(channel)
    }

    /// Creates a completion queue with space for `depth` completions. `channel` signals completions
    /// that arrive after [`CompletionQueue::arm`].
    ///
    /// # Errors
    /// Returns [`VerbsError::Create`] if the device refuses, or if `channel` belongs to another
    /// device.
    pub fn completion_queue(
        &self,
        depth: u32,
        channel: Option<&CompletionChannel>,
    ) -> Result<CompletionQueue, VerbsError> {
        if let Some(channel) = channel {
            self.inner.check_owns("completion queue", &channel.inner.device)?;
        }
        let raw_channel = channel.map_or(null_mut(), |channel| channel.inner.channel);
        let depth = i32::try_from(depth).unwrap_or(i32::MAX);
        let create = self.verbs().ibv_create_cq;
        // SAFETY: `ibv_create_cq` requires an open device and a channel of it or none; the new
        // queue holds both. Completion vector 0 always exists.
        let queue = unsafe { create(self.inner.context, depth, null_mut(), raw_channel, 0) };
        if queue.is_null() {
            let source = io::Error::last_os_error();
            return Err(VerbsError::Create { what: "completion queue", source });
        }

        let device = Arc::clone(&self.inner);
        let inner = Arc::new(QueueInner { queue, device, _channel: channel.cloned() });
        Ok(CompletionQueue { inner, buffer: vec![EMPTY; POLL_MAX].into() })
    }
}

const EMPTY: sys::ibv_wc = sys::ibv_wc {
    wr_id: 0,
    status: sys::ibv_wc_status::IBV_WC_SUCCESS,
    opcode: sys::ibv_wc_opcode::IBV_WC_SEND,
    vendor_err: 0,
    byte_len: 0,
    __bindgen_anon_1: sys::ibv_wc__bindgen_ty_1 { imm_data: 0 },
    qp_num: 0,
    src_qp: 0,
    wc_flags: 0,
    pkey_index: 0,
    slid: 0,
    sl: 0,
    dlid_path_bits: 0,
};

impl CompletionQueue {
    /// Appends up to 32 completions to `into` and returns how many there were. Fewer than 32 means
    /// that the queue is now empty.
    ///
    /// # Errors
    /// [`VerbsError::CompletionQueue`].
    pub fn poll(&mut self, into: &mut Vec<Completion>) -> Result<usize, VerbsError> {
        let queue = self.inner.queue;
        let poll_cq = self.inner.device.ops().poll_cq.expect("every provider has poll_cq");
        let capacity = self.buffer.len() as i32;
        // SAFETY: `poll_cq` requires a live queue and memory for `capacity` completions.
        let count = unsafe { poll_cq(queue, capacity, self.buffer.as_mut_ptr()) };
        let Ok(count) = usize::try_from(count) else {
            return Err(VerbsError::CompletionQueue(count));
        };

        into.extend(self.buffer[..count].iter().map(completion));
        Ok(count)
    }

    /// Makes the next completion of kind `which` signal the channel, one time only. Poll once more
    /// afterwards, because completions that arrived before this call cause no event.
    ///
    /// If the driver refuses [`Notify::Solicited`], as mana does, this arms the queue for all
    /// completions. That causes extra wake-ups, but none are lost.
    ///
    /// # Errors
    /// [`VerbsError::Arm`].
    pub fn arm(&mut self, which: Notify) -> Result<(), VerbsError> {
        let queue = self.inner.queue;
        let notify = self.inner.device.ops().req_notify_cq;
        let notify = notify.expect("every provider has req_notify_cq");
        // SAFETY: `req_notify_cq` requires a live queue.
        let code = unsafe { notify(queue, (which == Notify::Solicited).into()) };
        if code != 0 && which == Notify::Solicited {
            return self.arm(Notify::All);
        }
        check(code).map_err(VerbsError::Arm)
    }
}

fn completion(entry: &sys::ibv_wc) -> Completion {
    let success = entry.status == sys::ibv_wc_status::IBV_WC_SUCCESS;
    // According to verbs.h, all receive opcodes have this bit set.
    let received = success && entry.opcode.0 & sys::ibv_wc_opcode::IBV_WC_RECV.0 != 0;
    let carries = entry.wc_flags & sys::ibv_wc_flags::IBV_WC_WITH_IMM.0 != 0;
    // SAFETY: both views of the union are four initialized bytes.
    let immediate = u32::from_be(unsafe { entry.__bindgen_anon_1.imm_data });
    Completion {
        id: entry.wr_id,
        status: Status(entry.status.0),
        pair: entry.qp_num,
        received,
        immediate: (received && carries).then_some(immediate),
        length: entry.byte_len,
        vendor_error: entry.vendor_err,
    }
}

impl CompletionChannel {
    /// A non-blocking file descriptor that becomes readable after a completion on an armed queue.
    #[must_use]
    pub fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the channel and its structure exist as long as `self`.
        let fd: RawFd = unsafe { (*self.inner.channel).fd };
        // SAFETY: `borrow_raw` requires a descriptor that stays open while it is borrowed: it is
        // closed with the channel, which `self` keeps.
        unsafe { BorrowedFd::borrow_raw(fd) }
    }

    /// Consumes all pending events and returns how many there were.
    pub fn drain(&self) -> usize {
        let verbs = &self.inner.device.library.verbs;
        let mut count = 0;
        loop {
            let mut queue = null_mut();
            let mut unused = null_mut();
            let get = verbs.ibv_get_cq_event;
            let channel = self.inner.channel;
            // SAFETY: `ibv_get_cq_event` requires a live channel, which `self` keeps, and valid
            // pointers for its results, which are two local variables.
            let code = unsafe { get(channel, &raw mut queue, &raw mut unused) };
            if code != 0 {
                return count;
            }

            // SAFETY: the event came from `ibv_get_cq_event` with this queue, which cannot be
            // destroyed before its events are acknowledged.
            unsafe { (verbs.ibv_ack_cq_events)(queue, 1) };
            count += 1;
        }
    }
}

impl AsRawFd for CompletionChannel {
    fn as_raw_fd(&self) -> RawFd {
        self.fd().as_raw_fd()
    }
}
