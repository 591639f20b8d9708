//! Simulates writes whose bytes become visible out of order.

use crate::nic::{PROCESS, PostSend};
use parking_lot::Mutex;
use quorate_ffi::declarations as sys;
use std::ffi::c_int;
use std::ops::Range;
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use sys::ibv_wr_opcode as op;

/// The units that can arrive late: a cache line, and packets of two common MTUs.
const UNIT_BYTES: [usize; 3] = [64, 1024, 4096];

/// Posts requests one at a time. For each, everything except a random part of its data is written
/// ahead of the request itself.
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
        if let Some(split) = Split::of(single, post, pair) {
            split.before.land();
            split.after.land();
            std::thread::sleep(ahead);
        }
        // SAFETY: as for the caller.
        unsafe { post(pair, single, bad) }
    };
    // SAFETY: the caller has the same obligations.
    unsafe { post_each(request, bad, post_single) }
}

/// Calls `post` for each request separately, and stops at the first error.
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

/// A long write, split around the part that arrives late.
struct Split {
    before: Part,
    late: Part,
    after: Part,
}

impl Split {
    /// The late part is any one cache line or packet of the write.
    fn of(whole: &sys::ibv_send_wr, post: PostSend, pair: *mut sys::ibv_qp) -> Option<Self> {
        if ![op::IBV_WR_RDMA_WRITE, op::IBV_WR_RDMA_WRITE_WITH_IMM].contains(&whole.opcode) {
            return None;
        }
        let mut data = Vec::new();
        // SAFETY: the request is one that a caller of `ibv_post_send` has passed.
        for piece in unsafe { pieces_of(whole) }.iter().filter(|piece| piece.length > 0) {
            let start = with_exposed_provenance(piece.addr as usize);
            // SAFETY: the request may read its pieces until it completes.
            data.extend_from_slice(unsafe {
                std::slice::from_raw_parts::<u8>(start, piece.length as usize)
            });
        }

        let units: Vec<usize> = UNIT_BYTES.into_iter().filter(|unit| *unit < data.len()).collect();
        let unit = fastrand::choice(units)?;
        let start = fastrand::usize(..data.len().div_ceil(unit)) * unit;
        let end = data.len().min(start + unit);

        // SAFETY: with writes the union holds this variant.
        let key = unsafe { whole.wr.rdma.rkey };
        let part = |range: Range<usize>| Part {
            post,
            pair: pair.expose_provenance(),
            to: target(whole).start + range.start as u64,
            data: data[range].to_vec(),
            key,
            due: Instant::now(),
        };
        Some(Self { before: part(0..start), late: part(start..end), after: part(end..data.len()) })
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

/// The missing parts of writes that have completed, oldest first.
#[derive(Default)]
pub(crate) struct LateParts {
    parts: Mutex<Vec<Part>>,
    /// Whether the next write that could be split should be posted whole instead.
    spares_next: AtomicBool,
}

struct Part {
    post: PostSend,
    /// Address of the queue pair.
    pair: usize,
    data: Vec<u8>,
    to: u64,
    key: u32,
    due: Instant,
}

impl LateParts {
    /// Posts requests, holding back a random part of every other write until `late` has passed.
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
            self.land(|part| {
                let end = part.to + part.data.len() as u64;
                part.pair == pair.addr() && (!plain || (part.to < place.end && place.start < end))
            });
            let split = if plain { Split::of(single, post, pair) } else { None };
            let Some(split) = split.filter(|_| !self.spares_next.fetch_not(Ordering::Relaxed))
            else {
                // SAFETY: as for the caller.
                return unsafe { post(pair, single, bad) };
            };

            // The last part that is sent on time generates the completion for the whole request.
            let code = if split.after.data.is_empty() {
                split.before.post_as(*single)
            } else {
                split.before.land();
                split.after.post_as(*single)
            };
            if code == 0 {
                PROCESS.nic.count_late_write();
                let part = Part { due: Instant::now() + late, ..split.late };
                self.parts.lock().push(part);
            }
            code
        };
        // SAFETY: the caller has the same obligations.
        unsafe { post_each(request, bad, post_single) }
    }

    /// Writes the late parts that are now due.
    pub(crate) fn land_due(&self) {
        let now = Instant::now();
        self.land(|part| part.due <= now);
    }

    /// Writes all of a queue pair's late parts. This must be called before the queue pair is
    /// destroyed.
    pub(crate) fn land_all(&self, pair: *mut sys::ibv_qp) {
        self.land(|part| part.pair == pair.addr());
    }

    fn land(&self, which: impl Fn(&Part) -> bool) {
        let mut parts = self.parts.lock();
        for part in parts.extract_if(.., |part| which(part)) {
            part.land();
        }
    }
}

impl Part {
    fn land(&self) {
        if !self.data.is_empty() {
            self.post_as(sys::ibv_send_wr::default());
        }
    }

    /// Writes this part with the ID and the flags of `original`.
    fn post_as(&self, original: sys::ibv_send_wr) -> c_int {
        let addr = self.data.as_ptr().expose_provenance() as u64;
        let mut piece = sys::ibv_sge { addr, length: self.data.len() as u32, lkey: 0 };
        let mut request = sys::ibv_send_wr {
            sg_list: &raw mut piece,
            num_sge: 1,
            opcode: op::IBV_WR_RDMA_WRITE,
            send_flags: original.send_flags | sys::ibv_send_flags::IBV_SEND_INLINE.0,
            ..original
        };
        request.wr.rdma.remote_addr = self.to;
        request.wr.rdma.rkey = self.key;
        let pair = with_exposed_provenance_mut(self.pair);
        // SAFETY: the queue pair exists: its parts land before it is destroyed. The request and
        // its data are valid until the call returns, which ends the use of inline data.
        unsafe { (self.post)(pair, &raw mut request, &mut null_mut()) }
    }
}
