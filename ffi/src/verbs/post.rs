//! Builds work requests and links them into chains. Posting a chain costs a single doorbell.

use crate::memory::SharedMemory;
use crate::sys::verbs as sys;
use core::fmt;
use core::marker::PhantomData;
use std::io;
use std::sync::Arc;

/// A range of local registered memory that a request reads from. The device checks it against the
/// memory region, so the request fails if the region has been deregistered.
#[derive(Clone, Copy, Debug)]
pub struct Source(Piece);

#[derive(Clone, Copy, Debug)]
struct Piece {
    address: u64,
    length: u32,
    key: u32,
}

impl Source {
    pub(super) const fn new(address: u64, length: u32, key: u32) -> Self {
        Self(Piece { address, length, key })
    }

    /// Length in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.length as usize
    }

    /// Whether the length is 0.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.length == 0
    }
}

/// A range of local registered memory that a read or a receive fills.
///
/// The queue pair keeps this memory mapped until the queue pair is destroyed. We can't rely on the
/// device checking the region, because mlx5 delivers a short message inside its completion, and the
/// library then copies it to the posted address during the poll without any check (rdma-core,
/// `providers/mlx5/cq.c`).
#[derive(Clone, Copy, Debug)]
pub struct Sink<'m> {
    pub(super) range: Source,
    pub(super) memory: &'m Arc<SharedMemory>,
}

/// An address in the peer's memory that the peer has told us about. The peer's device checks each
/// access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remote {
    /// Address of the first byte.
    pub address: u64,
    /// Remote key of the region.
    pub key: u32,
}

/// A single write with inline data, for [`super::QueuePair::write_inline`].
#[derive(Clone, Copy, Debug)]
pub struct InlineWrite<'d> {
    /// An ID that is returned in the request's completion.
    pub id: u64,
    /// The target.
    pub to: Remote,
    /// The data, which is copied when the request is posted.
    pub data: &'d [u8],
    /// If set, the request is a write with immediate.
    pub immediate: Option<u32>,
    /// Whether success generates a completion. A completion also covers all earlier requests.
    pub is_signaled: bool,
}

impl InlineWrite<'_> {
    /// Returns the data as a piece. The caller must have checked its length.
    #[inline]
    pub(super) fn piece(&self) -> sys::ibv_sge {
        let addr = self.data.as_ptr().expose_provenance() as u64;
        sys::ibv_sge { addr, length: self.data.len() as u32, lkey: 0 }
    }

    /// The request, as a list of one.
    #[inline]
    pub(super) fn request(&self, piece: &mut sys::ibv_sge) -> sys::ibv_send_wr {
        use sys::ibv_send_flags as f;
        let flags =
            f::IBV_SEND_INLINE.0 | if self.is_signaled { f::IBV_SEND_SIGNALED.0 } else { 0 };
        let request =
            request(self.id, self.to, write_opcode(self.immediate), flags, self.immediate);
        sys::ibv_send_wr { sg_list: piece, num_sge: 1, ..request }
    }
}

/// Builds chains of requests for a queue pair, reusing its buffers between chains.
pub struct Poster {
    requests: Vec<sys::ibv_send_wr>,
    pieces: Vec<sys::ibv_sge>,
    /// The pieces before this index belong to `requests`, in order. Any after it were left over
    /// when one of the caller's iterators panicked.
    assigned: usize,
    /// The memory that the reads among `requests` fill.
    sinks: Vec<Arc<SharedMemory>>,
}

// SAFETY: the pointers in `requests` are dereferenced only in `Chain::link` and in the call after
// it, and `link` sets all of them first.
unsafe impl Send for Poster {}

impl fmt::Debug for Poster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Poster({} requests)", self.requests.len())
    }
}

/// A list of requests that are posted together. Inline data has the lifetime `'d`, and must outlive
/// the chain.
pub struct Chain<'p, 'd> {
    poster: &'p mut Poster,
    data: PhantomData<&'d [u8]>,
}

/// The error returned when only part of a chain was posted.
#[derive(Debug, thiserror::Error)]
#[error("the RDMA driver refused the request {request}: {source}. Check `dmesg` for driver errors")]
pub struct PostFailure {
    /// Number of requests that were posted.
    pub posted: usize,
    /// Why the next request failed. This is `ENOMEM` if the send queue is full.
    pub source: io::Error,
    request: Shape,
}

/// The properties of a request that a driver may not support.
#[derive(Debug)]
struct Shape {
    opcode: sys::ibv_wr_opcode,
    flags: u32,
    pieces: usize,
    bytes: u64,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.opcode {
            sys::ibv_wr_opcode::IBV_WR_RDMA_READ => "IBV_WR_RDMA_READ",
            sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM => "IBV_WR_RDMA_WRITE_WITH_IMM",
            sys::ibv_wr_opcode::IBV_WR_SEND => "IBV_WR_SEND",
            _ => "IBV_WR_RDMA_WRITE",
        })?;
        write!(f, " ({} bytes, {} SGEs", self.bytes, self.pieces)?;
        for (flag, name) in
            [(sys::ibv_send_flags::IBV_SEND_INLINE.0, "INLINE"), (SOLICITED, "SOLICITED")]
        {
            if self.flags & flag != 0 {
                write!(f, ", IBV_SEND_{name}")?;
            }
        }
        f.write_str(")")
    }
}

impl fmt::Debug for Chain<'_, '_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chain({} requests)", self.poster.requests.len())
    }
}

impl Default for Poster {
    fn default() -> Self {
        Self::new()
    }
}

impl Poster {
    /// Creates an empty poster with enough capacity for a short chain.
    #[must_use]
    pub fn new() -> Self {
        Self {
            requests: Vec::with_capacity(4),
            pieces: Vec::with_capacity(4),
            assigned: 0,
            sinks: Vec::with_capacity(1),
        }
    }

    /// Starts a chain.
    pub fn begin<'d>(&mut self) -> Chain<'_, 'd> {
        self.requests.clear();
        self.assigned = 0;
        self.sinks.clear();
        Chain { poster: self, data: PhantomData }
    }
}

impl<'d> Chain<'_, 'd> {
    /// Number of requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.poster.requests.len()
    }

    /// Whether there are no requests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.poster.requests.is_empty()
    }

    /// Adds an inline write of `data` to the peer. The bytes are copied when the chain is posted,
    /// so they don't need to be registered. Their length is limited by
    /// [`super::QueueDepths::inline_bytes`].
    pub fn write_inline(
        &mut self,
        id: u64,
        to: Remote,
        data: impl IntoIterator<Item = &'d [u8]>,
        immediate: Option<u32>,
    ) {
        let first = self.begin_request();
        for bytes in data {
            let length = u32::try_from(bytes.len()).expect("inline data is short");
            let addr = bytes.as_ptr().expose_provenance() as u64;
            self.poster.pieces.push(sys::ibv_sge { addr, length, lkey: 0 });
        }

        let flags = sys::ibv_send_flags::IBV_SEND_INLINE.0;
        self.push(id, to, first, write_opcode(immediate), flags, immediate);
    }

    /// Adds a write of the concatenated `sources` to the peer. The device may read them at any time
    /// until the request completes.
    pub fn write(&mut self, id: u64, to: Remote, sources: &[Source], immediate: Option<u32>) {
        let first = self.begin_request();
        self.poster.pieces.extend(sources.iter().map(piece));
        self.push(id, to, first, write_opcode(immediate), 0, immediate);
    }

    /// Adds a read from the peer into `into`, whose region must allow local writes.
    pub fn read(&mut self, id: u64, from: Remote, into: Sink<'_>) {
        let first = self.begin_request();
        self.poster.sinks.push(Arc::clone(into.memory));
        self.poster.pieces.push(piece(&into.range));
        self.push(id, from, first, sys::ibv_wr_opcode::IBV_WR_RDMA_READ, 0, None);
    }

    /// Adds a send of `source` into the peer's next receive. The device may read it at any time
    /// until the request completes.
    pub fn send(&mut self, id: u64, source: Source) {
        let first = self.begin_request();
        self.poster.pieces.push(piece(&source));
        let nowhere = Remote { address: 0, key: 0 };
        self.push(id, nowhere, first, sys::ibv_wr_opcode::IBV_WR_SEND, SOLICITED, None);
    }

    /// Asks for a completion for the last request, which also covers all earlier ones.
    pub fn signal_last(&mut self) {
        if let Some(request) = self.poster.requests.last_mut() {
            request.send_flags |= sys::ibv_send_flags::IBV_SEND_SIGNALED.0;
        }
    }

    /// Turns the last request, which must be a write, into a write with immediate. It then consumes
    /// one of the peer's receives and generates a completion there.
    pub fn set_immediate_last(&mut self, immediate: u32) {
        if let Some(request) = self.poster.requests.last_mut() {
            request.opcode = write_opcode(Some(immediate));
            request.send_flags |= SOLICITED;
            request.__bindgen_anon_1.imm_data = immediate.to_be();
        }
    }

    /// Begins a request, and returns the index of its first piece.
    ///
    /// This drops any leftover pieces, because `link` assigns pieces to requests by counting. A
    /// stray piece would shift all later ones, and an inline request could end up reading from a
    /// [`Source`]'s address without any check.
    fn begin_request(&mut self) -> usize {
        self.poster.pieces.truncate(self.poster.assigned);
        self.poster.assigned
    }

    fn push(
        &mut self,
        id: u64,
        remote: Remote,
        first: usize,
        opcode: sys::ibv_wr_opcode,
        send_flags: u32,
        immediate: Option<u32>,
    ) {
        let mut request = request(id, remote, opcode, send_flags, immediate);
        // `link` sets the pointer to the pieces.
        request.num_sge =
            i32::try_from(self.poster.pieces.len() - first).expect("a request has few pieces");
        self.poster.requests.push(request);
        self.poster.assigned = self.poster.pieces.len();
    }

    /// Sets all pointers, now that the vectors won't be reallocated any more. Returns the first
    /// request.
    pub(super) fn link(&mut self) -> *mut sys::ibv_send_wr {
        let Poster { requests, pieces, .. } = &mut *self.poster;
        let mut at = pieces.as_mut_ptr();
        let start = requests.as_mut_ptr();

        let count = requests.len();
        for (index, request) in requests.iter_mut().enumerate() {
            // irdma sends the first entry of any non-null list, even if `num_sge` is 0 (rdma-core,
            // `providers/irdma/uk.c`, `irdma_uk_rdma_write`). That would overwrite the peer's
            // memory.
            request.sg_list = if request.num_sge == 0 { core::ptr::null_mut() } else { at };
            at = at.wrapping_add(request.num_sge as usize);
            let next = start.wrapping_add(index + 1);
            request.next = if index + 1 < count { next } else { core::ptr::null_mut() };
        }
        start
    }

    /// The memory that the reads of this chain fill.
    pub(super) fn sinks(&self) -> &[Arc<SharedMemory>] {
        &self.poster.sinks
    }

    /// Builds the error for the request that follows the first `posted` ones. The chain must not be
    /// empty.
    #[cold]
    pub(super) fn failure(&self, posted: usize, source: io::Error) -> PostFailure {
        let Poster { requests, pieces, .. } = &*self.poster;
        let (before, rest) = requests.split_at(posted.min(requests.len() - 1));
        let first = before.iter().map(|request| request.num_sge as usize).sum::<usize>();
        let pieces = &pieces[first..][..rest[0].num_sge as usize];
        let bytes = pieces.iter().map(|piece| u64::from(piece.length)).sum();
        let request = Shape {
            opcode: rest[0].opcode,
            flags: rest[0].send_flags,
            pieces: pieces.len(),
            bytes,
        };
        PostFailure { posted, source, request }
    }

    /// Index of `request` in the chain.
    pub(super) fn index_of(&self, request: *const sys::ibv_send_wr) -> usize {
        let start = self.poster.requests.as_ptr() as usize;
        let index = (request as usize).wrapping_sub(start) / size_of::<sys::ibv_send_wr>();
        index.min(self.poster.requests.len())
    }

    /// Returns the length of the longest inline request in bytes, and the largest number of pieces
    /// in any request.
    pub(super) fn extremes(&self) -> (usize, usize) {
        let mut at = 0;
        let mut inline = 0;
        let mut most = 0;
        for request in &self.poster.requests {
            let count = request.num_sge as usize;
            let pieces = &self.poster.pieces[at..at + count];
            (at, most) = (at + count, most.max(count));

            if request.send_flags & sys::ibv_send_flags::IBV_SEND_INLINE.0 != 0 {
                inline = inline.max(pieces.iter().map(|piece| piece.length as usize).sum());
            }
        }
        (inline, most)
    }
}

/// We set this flag on every request that consumes a receive, so that it wakes a peer that has
/// armed its queue with [`super::Notify::Solicited`].
const SOLICITED: u32 = sys::ibv_send_flags::IBV_SEND_SOLICITED.0;

/// A request without pieces and without a successor.
#[inline]
fn request(
    id: u64,
    remote: Remote,
    opcode: sys::ibv_wr_opcode,
    send_flags: u32,
    immediate: Option<u32>,
) -> sys::ibv_send_wr {
    let send_flags = send_flags | if immediate.is_some() { SOLICITED } else { 0 };
    let mut request = sys::ibv_send_wr { wr_id: id, opcode, send_flags, ..Default::default() };
    request.__bindgen_anon_1.imm_data = immediate.unwrap_or(0).to_be();
    request.wr.rdma = sys::ibv_send_wr__bindgen_ty_2__bindgen_ty_1 {
        remote_addr: remote.address,
        rkey: remote.key,
    };
    request
}

const fn write_opcode(immediate: Option<u32>) -> sys::ibv_wr_opcode {
    match immediate {
        None => sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE,
        Some(_) => sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM,
    }
}

pub(super) const fn piece(source: &Source) -> sys::ibv_sge {
    sys::ibv_sge { addr: source.0.address, length: source.0.length, lkey: source.0.key }
}
