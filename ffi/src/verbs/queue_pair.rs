//! Queue pairs for reliable connections, with a separate type for each state. The state transitions
//! are in `connection.rs`.

use super::completion::{CompletionQueue, QueueInner};
use super::device::check;
use super::post::{Chain, InlineWrite, PostFailure, Sink, piece};
use super::region::{DomainInner, ProtectionDomain};
use super::{Device, VerbsError};
use crate::memory::SharedMemory;
use crate::sys::verbs as sys;
use core::fmt;
use std::io;
use std::ptr::null_mut;
use std::sync::Arc;

/// Capacity of a queue pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueDepths {
    /// Send requests.
    pub sends: u32,
    /// Receive requests.
    pub receives: u32,
    /// Pieces (scatter/gather entries) per request.
    pub pieces: u32,
    /// Inline data per request, in bytes. The device may grant more than you request, unless you
    /// request 0.
    pub inline_bytes: u32,
}

/// `ibv_create_qp` fails with this error number if the device doesn't support the kind of queue
/// pair.
const EOPNOTSUPP: i32 = 95;

pub(super) struct Core {
    pair: *mut sys::ibv_qp,
    /// Set once the queue pair has been destroyed explicitly, so that `drop` doesn't do it again.
    destroyed: bool,
    /// The sizes that the device actually granted.
    depths: QueueDepths,
    domain: Arc<DomainInner>,
    /// The queue must outlive the pair that reports to it.
    _queue: Arc<QueueInner>,
    /// Every mapping that has ever been the target of a read or a receive. See [`Sink`] for why we
    /// keep them.
    sinks: Vec<Arc<SharedMemory>>,
}

// SAFETY: the library is thread-safe for all objects; the pointer is only passed to it.
unsafe impl Send for Core {}

impl fmt::Debug for Core {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {:?}", self.number(), self.domain.device)
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        if !self.destroyed && self.destroy().is_err() {
            // The pair's completions are still in its queue, and a poll may copy from them into
            // these sinks, so leak them.
            core::mem::forget(core::mem::take(&mut self.sinks));
        }
    }
}

impl Core {
    fn destroy(&self) -> io::Result<()> {
        // SAFETY: the pair came from `ibv_create_qp`, and this is its only owner. After a success
        // it is not used again: `destroyed` keeps `drop` from a second call. When the call returns,
        // the device accesses no memory through it.
        let code = unsafe { (self.domain.device.library.verbs.ibv_destroy_qp)(self.pair) };
        self.domain.device.check_release(code)
    }

    pub(super) fn device(&self) -> Device {
        Device { inner: Arc::clone(&self.domain.device) }
    }

    pub(super) fn number(&self) -> u32 {
        // SAFETY: the pair exists as long as `self`, and its number does not change.
        unsafe { (*self.pair).qp_num }
    }

    pub(super) fn modify(
        &self,
        to: &'static str,
        attributes: &mut sys::ibv_qp_attr,
        mask: sys::ibv_qp_attr_mask,
    ) -> Result<(), VerbsError> {
        let modify = self.domain.device.library.verbs.ibv_modify_qp;
        // SAFETY: `ibv_modify_qp` requires a live pair and the attributes that the mask names.
        let code = unsafe { modify(self.pair, attributes, mask.0 as i32) };
        check(code).map_err(|source| VerbsError::Modify { to, source })
    }

    fn keep(&mut self, memory: &Arc<SharedMemory>) {
        if !self.sinks.iter().any(|kept| Arc::ptr_eq(kept, memory)) {
            self.sinks.push(Arc::clone(memory));
        }
    }

    fn post_receive(&mut self, id: u64, into: Option<Sink<'_>>) -> io::Result<()> {
        if let Some(into) = into {
            self.keep(into.memory);
        }

        let mut memory = into.map(|into| piece(&into.range));
        let mut request = sys::ibv_recv_wr { wr_id: id, ..sys::ibv_recv_wr::default() };
        if let Some(memory) = &mut memory {
            request.sg_list = memory;
            request.num_sge = 1;
        }

        let mut bad = null_mut();
        let post_recv = self.domain.device.ops().post_recv.expect("every provider has post_recv");
        // SAFETY: `post_recv` requires a live pair and a list of requests. The request and its
        // piece are local variables. The memory of the piece stays mapped as long as the pair.
        check(unsafe { post_recv(self.pair, &raw mut request, &raw mut bad) })
    }
}

/// A queue pair in state Reset.
#[derive(Debug)]
pub struct NewQueuePair(pub(super) Core);

/// A queue pair in state Init: it accepts receives.
#[derive(Debug)]
pub struct InitQueuePair(pub(super) Core);

/// A queue pair in state Ready To Send.
#[derive(Debug)]
pub struct QueuePair(pub(super) Core);

impl ProtectionDomain {
    /// Creates a queue pair for a reliable connection. All of its completions go to `queue`.
    ///
    /// # Errors
    /// Returns [`VerbsError::Create`] if the device refuses or `queue` belongs to another device,
    /// and [`VerbsError::Unsupported`] if the device doesn't support reliable connections.
    pub fn queue_pair(
        &self,
        queue: &CompletionQueue,
        depths: QueueDepths,
    ) -> Result<NewQueuePair, VerbsError> {
        let unsupported = |why| {
            let device = self.inner.device.name.clone();
            Err(VerbsError::Unsupported { device, why })
        };
        self.inner.device.check_owns("queue pair", &queue.inner.device)?;

        let mut attributes = sys::ibv_qp_init_attr {
            send_cq: queue.inner.queue,
            recv_cq: queue.inner.queue,
            cap: sys::ibv_qp_cap {
                max_send_wr: depths.sends,
                max_recv_wr: depths.receives,
                max_send_sge: depths.pieces,
                max_recv_sge: 1,
                max_inline_data: depths.inline_bytes,
            },
            qp_type: sys::ibv_qp_type::IBV_QPT_RC,
            ..sys::ibv_qp_init_attr::default()
        };

        let create = self.inner.device.library.verbs.ibv_create_qp;
        // bnxt_re refuses an inline size without setting errno, which could hold a stale
        // EOPNOTSUPP. SAFETY: `__errno_location` has no requirements.
        let errno = unsafe { libc::__errno_location() };
        // SAFETY: the pointer is valid for as long as this thread runs.
        unsafe { errno.write(libc::EINVAL) };
        // SAFETY: `ibv_create_qp` requires a live domain and attributes with live queues of the
        // same device, which was checked; the new pair holds both.
        let pair = unsafe { create(self.inner.domain, &raw mut attributes) };
        if pair.is_null() {
            let source = io::Error::last_os_error();
            if source.raw_os_error() == Some(EOPNOTSUPP) {
                return unsupported("it does not support reliable connections (RC)");
            }
            return Err(VerbsError::Create { what: "queue pair", source });
        }

        let granted = attributes.cap.max_inline_data;
        let inline_bytes = if depths.inline_bytes == 0 { 0 } else { granted };
        let depths = QueueDepths { inline_bytes, ..depths };
        let domain = Arc::clone(&self.inner);
        let queue = Arc::clone(&queue.inner);
        Ok(NewQueuePair(Core {
            pair,
            destroyed: false,
            depths,
            domain,
            _queue: queue,
            sinks: Vec::new(),
        }))
    }
}

impl NewQueuePair {
    /// The sizes that the device actually granted.
    #[must_use]
    pub const fn depths(&self) -> QueueDepths {
        self.0.depths
    }
}

impl InitQueuePair {
    /// Posts a receive without a buffer, to be consumed by a write with immediate.
    ///
    /// # Errors
    /// Fails if the device refuses the request.
    pub fn post_receive(&mut self, id: u64) -> io::Result<()> {
        self.0.post_receive(id, None)
    }

    /// Posts a receive for a message or a write with immediate. A message is stored in `into`,
    /// whose region must allow local writes. If the message doesn't fit, the queue pair fails.
    ///
    /// # Errors
    /// Fails if the device refuses the request.
    pub fn post_receive_into(&mut self, id: u64, into: Sink<'_>) -> io::Result<()> {
        self.0.post_receive(id, Some(into))
    }
}

impl QueuePair {
    /// Number of the queue pair, as in completions and events.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.0.number()
    }

    /// The sizes that the device actually granted.
    #[must_use]
    pub const fn depths(&self) -> QueueDepths {
        self.0.depths
    }

    /// Posts a chain of requests with one doorbell.
    ///
    /// # Errors
    /// Returns a [`PostFailure`] if the device refuses a request. The requests before it have been
    /// posted.
    ///
    /// # Panics
    /// If a request has more inline data or more pieces than were granted.
    pub fn post(&mut self, mut chain: Chain<'_, '_>) -> Result<(), PostFailure> {
        if chain.is_empty() {
            return Ok(());
        }

        let (inline, pieces) = chain.extremes();
        assert!(
            inline <= self.0.depths.inline_bytes as usize,
            "a request has {inline} bytes of inline data, more than the queue pair allows"
        );
        assert!(
            pieces <= self.0.depths.pieces as usize,
            "a request has {pieces} pieces, more than the queue pair allows"
        );

        chain.sinks().iter().for_each(|memory| self.0.keep(memory));

        let first = chain.link();
        let mut bad = null_mut();
        let post_send = self.0.domain.device.ops().post_send.expect("every provider has post_send");
        // SAFETY: `post_send` requires a live pair and a list of requests. `link` has set all
        // pointers to memory of the chain, which is borrowed until the call returns. Inline data
        // outlives the chain, and the pair keeps the memory of reads. The device checks all other
        // sources against the registered regions when it processes the request.
        let code = unsafe { post_send(self.0.pair, first, &raw mut bad) };
        match check(code) {
            Ok(()) => Ok(()),
            Err(source) if bad.is_null() => Err(chain.failure(0, source)),
            Err(source) => Err(chain.failure(chain.index_of(bad), source)),
        }
    }

    /// Posts one write with inline data, without the overhead of building a [`Chain`].
    ///
    /// # Errors
    /// Returns the device's error, which is `ENOMEM` if the send queue is full. Nothing is posted
    /// in that case.
    ///
    /// # Panics
    /// If the data exceeds [`QueueDepths::inline_bytes`].
    #[inline]
    pub fn write_inline(&mut self, write: InlineWrite<'_>) -> io::Result<()> {
        let QueueDepths { inline_bytes, pieces, .. } = self.0.depths;
        assert!(
            write.data.len() <= inline_bytes as usize && pieces > 0,
            "the write has more inline data than the queue pair allows"
        );

        let mut piece = write.piece();
        let mut request = write.request(&mut piece);
        let mut bad = null_mut();
        let post_send = self.0.domain.device.ops().post_send.expect("every provider has post_send");
        // SAFETY: `post_send` requires a live pair and a list of requests. The only request and its
        // piece are local variables, and the data is borrowed until the call returns.
        check(unsafe { post_send(self.0.pair, &raw mut request, &raw mut bad) })
    }

    /// Posts a receive without a buffer, to be consumed by a write with immediate.
    ///
    /// # Errors
    /// Fails if the device refuses the request.
    pub fn post_receive(&mut self, id: u64) -> io::Result<()> {
        self.0.post_receive(id, None)
    }

    /// Posts a receive for a message or a write with immediate. A message is stored in `into`,
    /// whose region must allow local writes. If the message doesn't fit, the queue pair fails.
    ///
    /// # Errors
    /// Fails if the device refuses the request.
    pub fn post_receive_into(&mut self, id: u64, into: Sink<'_>) -> io::Result<()> {
        self.0.post_receive(id, Some(into))
    }

    /// Moves the queue pair to the error state, which flushes all outstanding requests.
    ///
    /// # Errors
    /// [`VerbsError::Modify`].
    pub fn fail(&mut self) -> Result<(), VerbsError> {
        let mut attributes = sys::ibv_qp_attr {
            qp_state: sys::ibv_qp_state::IBV_QPS_ERR,
            ..sys::ibv_qp_attr::default()
        };
        match self.0.modify("Error", &mut attributes, sys::ibv_qp_attr_mask::IBV_QP_STATE) {
            Err(VerbsError::Modify { source, .. }) if self.0.domain.device.is_removal(&source) => {
                Ok(())
            }
            result => result,
        }
    }

    /// Destroys the queue pair. If [`QueuePair::fail`] and this both succeed, no more bytes arrive
    /// through it. This call alone proves nothing, because kernel drivers report success even if
    /// the firmware command failed (for example `mlx5_ib_destroy_qp`).
    ///
    /// # Errors
    /// Fails if the device reports an error, in which case the queue pair may still be active.
    pub fn destroy(mut self) -> Result<(), VerbsError> {
        let result = self.0.destroy();
        self.0.destroyed = result.is_ok();
        result.map_err(|source| VerbsError::Modify { to: "Destroyed", source })
    }
}
