//! Writes whose bytes become visible in another order than they were posted.

use crate::card::{PROCESS, PostSend};
use quorate_ffi::declarations as sys;
use std::ffi::c_int;
use std::ops::Range;
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use sys::ibv_wr_opcode as op;

/// Longer writes are divided.
const SHORT_BYTES: u32 = 64;

/// Posts requests one by one, each after the second half of its data.
///
/// # Safety
/// As for `ibv_post_send`.
pub(crate) unsafe fn post_reordered(
    post: PostSend,
    pair: *mut sys::ibv_qp,
    request: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
    ahead: Duration,
) -> c_int {
    let post_single = |single: &mut sys::ibv_send_wr| {
        if let Some(Halves { mut second, .. }) = Halves::of(single) {
            second.opcode = op::IBV_WR_RDMA_WRITE;
            second.send_flags &= sys::ibv_send_flags::IBV_SEND_INLINE.0;
            // SAFETY: as for the caller; the data is within that of the request.
            unsafe { post(pair, &raw mut second, bad) };
            std::thread::sleep(ahead);
        }
        // SAFETY: as for the caller.
        unsafe { post(pair, single, bad) }
    };
    // SAFETY: the caller has the same obligations.
    unsafe { post_each(request, bad, post_single) }
}

/// Calls `post` with each request on its own, until an error.
///
/// # Safety
/// `request` is a list of requests that ends with a null pointer, and `bad` is valid.
pub(crate) unsafe fn post_each(
    mut request: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
    mut post: impl FnMut(&mut sys::ibv_send_wr) -> c_int,
) -> c_int {
    while !request.is_null() {
        // SAFETY: the caller passes a list of requests that ends with a null pointer.
        let mut single = unsafe { *request };
        let next = std::mem::replace(&mut single.next, null_mut());
        let code = post(&mut single);
        if code != 0 {
            // SAFETY: the caller passes a valid pointer for the rejected request.
            unsafe { bad.write(request) };
            return code;
        }
        request = next;
    }
    0
}

/// A long write, divided.
struct Halves {
    first: Vec<u8>,
    second: sys::ibv_send_wr,
    /// The pieces of the second half, to which its request points.
    _pieces: Vec<sys::ibv_sge>,
}

impl Halves {
    fn of(whole: &sys::ibv_send_wr) -> Option<Self> {
        let writes = [op::IBV_WR_RDMA_WRITE, op::IBV_WR_RDMA_WRITE_WITH_IMM];
        if !writes.contains(&whole.opcode) || whole.num_sge < 1 {
            return None;
        }
        // SAFETY: the request points to this number of pieces.
        let pieces = unsafe { std::slice::from_raw_parts(whole.sg_list, whole.num_sge as usize) };
        let total: u32 = pieces.iter().map(|piece| piece.length).sum();
        if total <= SHORT_BYTES {
            return None;
        }

        let mut first = Vec::new();
        let mut rest = Vec::new();
        for piece in pieces {
            let cut = (total / 2 - first.len() as u32).min(piece.length);
            let start = with_exposed_provenance(piece.addr as usize);
            // SAFETY: the request may read its pieces until it completes.
            first.extend(unsafe { std::slice::from_raw_parts::<u8>(start, cut as usize) });
            let addr = piece.addr + u64::from(cut);
            let length = piece.length - cut;
            rest.push(sys::ibv_sge { addr, length, lkey: piece.lkey });
        }
        let mut second = *whole;
        second.sg_list = rest.as_mut_ptr();
        second.wr.rdma.remote_addr = target(whole).start + first.len() as u64;
        Some(Self { first, second, _pieces: rest })
    }
}

/// The local memory of a request.
///
/// # Safety
/// The request points to as many pieces as it states.
pub(crate) unsafe fn pieces_of(request: &sys::ibv_send_wr) -> &[sys::ibv_sge] {
    match request.num_sge {
        ..1 => &[],
        // SAFETY: the caller's promise.
        count => unsafe { std::slice::from_raw_parts(request.sg_list, count as usize) },
    }
}

/// The memory that a write or read accesses.
fn target(request: &sys::ibv_send_wr) -> Range<u64> {
    // SAFETY: the request is one that a caller of `ibv_post_send` has passed.
    let pieces = unsafe { pieces_of(request) };
    let length: u64 = pieces.iter().map(|piece| u64::from(piece.length)).sum();
    // SAFETY: with writes and reads the union holds this variant.
    let start = unsafe { request.wr.rdma.remote_addr };
    start..start + length
}

/// First halves of writes that have completed, in the order of these.
#[derive(Default)]
pub(crate) struct LateHalves {
    halves: Mutex<Vec<LateHalf>>,
    /// Whether the next write that can be divided is posted whole.
    spares_next: AtomicBool,
}

struct LateHalf {
    post: PostSend,
    /// Address of the queue pair.
    pair: usize,
    data: Vec<u8>,
    to: u64,
    key: u32,
    due: Instant,
}

impl LateHalves {
    /// Posts requests, every second write without its first half, which lands after `late`.
    ///
    /// # Safety
    /// As for `ibv_post_send`.
    pub(crate) unsafe fn post(
        &self,
        post: PostSend,
        pair: *mut sys::ibv_qp,
        request: *mut sys::ibv_send_wr,
        bad: *mut *mut sys::ibv_send_wr,
        late: Duration,
    ) -> c_int {
        let post_single = |single: &mut sys::ibv_send_wr| {
            let place = target(single);
            let plain = single.opcode == op::IBV_WR_RDMA_WRITE;
            self.land(|half| {
                let end = half.to + half.data.len() as u64;
                half.pair == pair.addr() && (!plain || (half.to < place.end && place.start < end))
            });
            let mut halves = if plain { Halves::of(single) } else { None };
            if halves.is_some() && self.spares_next.fetch_not(Ordering::Relaxed) {
                halves = None;
            }
            let Some(Halves { first, mut second, _pieces }) = halves else {
                // SAFETY: as for the caller.
                return unsafe { post(pair, single, bad) };
            };

            // SAFETY: as for the caller; the data is within that of the request.
            let code = unsafe { post(pair, &raw mut second, bad) };
            if code == 0 {
                PROCESS.card.count_late_write();
                // SAFETY: with writes the union holds this variant.
                let key = unsafe { single.wr.rdma.rkey };
                let pair = pair.expose_provenance();
                let due = Instant::now() + late;
                let half = LateHalf { post, pair, data: first, to: place.start, key, due };
                self.halves.lock().unwrap_or_else(PoisonError::into_inner).push(half);
            }
            code
        };
        // SAFETY: the caller has the same obligations.
        unsafe { post_each(request, bad, post_single) }
    }

    /// Lands the halves that are due.
    pub(crate) fn land_due(&self) {
        let now = Instant::now();
        self.land(|half| half.due <= now);
    }

    /// Lands all halves of a queue pair. Must precede its destruction.
    pub(crate) fn land_all(&self, pair: *mut sys::ibv_qp) {
        self.land(|half| half.pair == pair.addr());
    }

    fn land(&self, which: impl Fn(&LateHalf) -> bool) {
        let mut halves = self.halves.lock().unwrap_or_else(PoisonError::into_inner);
        for half in halves.extract_if(.., |half| which(half)) {
            half.land();
        }
    }
}

impl LateHalf {
    fn land(&self) {
        let addr = self.data.as_ptr().expose_provenance() as u64;
        let mut piece = sys::ibv_sge { addr, length: self.data.len() as u32, lkey: 0 };
        let mut request = sys::ibv_send_wr {
            sg_list: &raw mut piece,
            num_sge: 1,
            opcode: op::IBV_WR_RDMA_WRITE,
            send_flags: sys::ibv_send_flags::IBV_SEND_INLINE.0,
            ..sys::ibv_send_wr::default()
        };
        request.wr.rdma.remote_addr = self.to;
        request.wr.rdma.rkey = self.key;
        let pair = with_exposed_provenance_mut(self.pair);
        // SAFETY: the queue pair exists: its halves land before it is destroyed. The request and
        // its data are valid until the call returns, which ends the use of inline data.
        unsafe { (self.post)(pair, &raw mut request, &mut null_mut()) };
    }
}
