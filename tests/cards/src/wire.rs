//! The time between the post of a request and its execution.
//!
//! The device below a card executes a request inside the call that posts it. So the card holds each
//! request back for as long as its [`Way`] takes, and a thread passes it on. The requests of a
//! queue pair stay in order. One that meets a cut is repeated after the acknowledgment timeout of
//! its pair, and those behind it wait (go-back-N). After the last repetition the pair fails.

use crate::card::{PROCESS, execute};
use crate::control::Way;
use crate::order::{pieces_of, post_each};
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_ffi::declarations as sys;
use quorate_ffi::provider::Requests;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_int;
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::Once;
use std::time::{Duration, Instant};
use sys::ibv_wr_opcode as op;

/// The lowest acknowledgment timeout that NVIDIA's cards apply: 4.096 µs × 2^16 = 268 ms.
const TIMEOUT_MIN: u8 = 16;
const INLINE: u32 = sys::ibv_send_flags::IBV_SEND_INLINE.0;

/// The requests in flight of this process.
#[derive(Default)]
pub(crate) struct Wire {
    /// The connected queue pairs, by address.
    pairs: Mutex<BTreeMap<usize, Pair>>,
    posted: Condvar,
}

struct Pair {
    way: &'static Way,
    in_flight: VecDeque<InFlight>,
    /// When the last request has left the port.
    free_at: Instant,
    timeout: Duration,
    retries: u8,
    /// How often the oldest request was repeated.
    repeated: u8,
}

struct InFlight {
    request: sys::ibv_send_wr,
    pieces: Vec<sys::ibv_sge>,
    /// The bytes that the pieces point to, if the caller may reuse its own.
    _copy: Vec<u8>,
    due: Instant,
}

// SAFETY: the pointers of `request` are not read until `execute` has set them again.
unsafe impl Send for InFlight {}

impl Wire {
    fn pairs(&self) -> MutexGuard<'_, BTreeMap<usize, Pair>> {
        self.pairs.lock()
    }

    /// The requests of `pair` take `way` from now on.
    pub(crate) fn connect(&'static self, pair: *mut sys::ibv_qp, way: &'static Way) {
        static THREAD: Once = Once::new();
        // `benches/cards/run` tells the card's work from the replica's by this name.
        let thread = std::thread::Builder::new().name("card".into());
        THREAD.call_once(|| drop(thread.spawn(|| self.run()).expect("a thread")));

        let connected = Pair {
            way,
            in_flight: VecDeque::new(),
            free_at: Instant::now(),
            timeout: Duration::ZERO,
            retries: 0,
            repeated: 0,
        };
        self.pairs().insert(pair.expose_provenance(), connected);
    }

    /// Takes the timers from the change of `pair` to Ready To Send.
    pub(crate) fn set_timers(&self, pair: *mut sys::ibv_qp, attributes: &sys::ibv_qp_attr) {
        if let Some(pair) = self.pairs().get_mut(&pair.addr()) {
            pair.timeout = Duration::from_nanos(4096 << attributes.timeout.clamp(TIMEOUT_MIN, 31));
            pair.retries = attributes.retry_cnt;
        }
    }

    /// Drops the requests of `pair`. It must precede the failure or the destruction of the pair.
    pub(crate) fn disconnect(&self, pair: *mut sys::ibv_qp) {
        self.pairs().remove(&pair.addr());
    }

    fn run(&self) {
        let mut pairs = self.pairs();
        loop {
            let next = pairs.iter_mut().filter_map(|(address, pair)| pair.deliver(*address)).min();
            let wait =
                next.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
            self.posted.wait_for(&mut pairs, wait);
        }
    }
}

impl Pair {
    /// Executes the requests that have arrived. Returns when the next one does.
    fn deliver(&mut self, address: usize) -> Option<Instant> {
        let pair = with_exposed_provenance_mut(address);
        loop {
            let oldest = self.in_flight.front_mut()?;
            if oldest.due > Instant::now() {
                return Some(oldest.due);
            }
            if self.way.is_cut() && self.repeated < self.retries {
                self.repeated += 1;
                oldest.due += self.timeout;
                continue;
            }

            if self.way.is_cut() {
                // SAFETY: the pair exists, since it is connected and the wire is locked.
                unsafe { PROCESS.fail_pair(pair, sys::ibv_wc_status::IBV_WC_RETRY_EXC_ERR.0) };
            } else {
                self.repeated = 0;
            }
            oldest.request.sg_list = oldest.pieces.as_mut_ptr();
            // SAFETY: as above. The request is a list of one, and owns its pieces and inline data.
            unsafe { execute(pair, &raw mut oldest.request, &mut null_mut()) };
            self.in_flight.pop_front();
        }
    }

    /// Starts a request on its way.
    ///
    /// # Safety
    /// As for `ibv_post_send`, with a list of one request.
    unsafe fn send(&mut self, pair: *mut sys::ibv_qp, mut request: sys::ibv_send_wr) {
        // SAFETY: the caller passes a valid request.
        let mut pieces = unsafe { pieces_of(&request) }.to_vec();
        let bytes: u64 = pieces.iter().map(|piece| u64::from(piece.length)).sum();
        self.way.count(bytes, request.send_flags);
        self.free_at = self.free_at.max(Instant::now()) + self.way.time_to_send(bytes);
        let mut due = self.free_at + self.way.delay();

        let is_write =
            [op::IBV_WR_RDMA_WRITE, op::IBV_WR_RDMA_WRITE_WITH_IMM].contains(&request.opcode);
        if let Some(late) = self.way.placement_delay().filter(|_| is_write && !self.way.is_cut()) {
            // An empty write has the key checked, and yields the completion.
            let opcode = op::IBV_WR_RDMA_WRITE;
            let mut empty = sys::ibv_send_wr { opcode, num_sge: 0, ..request };
            // SAFETY: the caller passes a live pair, and the request has no pieces.
            unsafe { execute(pair, &raw mut empty, &mut null_mut()) };
            request.send_flags = INLINE;
            due += late;
        }

        let mut copy: Vec<u8> = Vec::new();
        if request.send_flags & INLINE != 0 {
            copy.reserve_exact(bytes as usize);
            for piece in &mut pieces {
                let from = with_exposed_provenance::<u8>(piece.addr as usize);
                let start = copy.len();
                // SAFETY: the request may read its pieces during the post.
                copy.extend(unsafe { std::slice::from_raw_parts(from, piece.length as usize) });
                piece.addr = (copy.as_ptr().expose_provenance() + start) as u64;
            }
        }
        self.in_flight.push_back(InFlight { request, pieces, _copy: copy, due });
    }
}

/// The card's `ibv_post_send`.
pub(crate) unsafe extern "C" fn post_send(
    pair: *mut sys::ibv_qp,
    request: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
) -> c_int {
    // SAFETY: this is called with the caller's list, or with one of its requests as a list of one.
    let accepts = |list| unsafe { Requests::new(list) }.all(|one| PROCESS.profile.accepts(&one));
    let wire = &PROCESS.wire;
    let mut pairs = wire.pairs();
    // A list with a refused request is posted one by one, to report which one it is.
    let takes_time =
        |pair: &&mut Pair| pair.way.takes_time() || !pair.in_flight.is_empty() || !accepts(request);
    let Some(connected) = pairs.get_mut(&pair.addr()).filter(takes_time) else {
        drop(pairs);
        // SAFETY: the caller has the same obligations.
        return unsafe { execute(pair, request, bad) };
    };

    wire.posted.notify_one();
    let send = |single: &mut sys::ibv_send_wr| {
        if !accepts(single) {
            return libc::EINVAL;
        }
        // SAFETY: as for the caller.
        unsafe { connected.send(pair, *single) };
        0
    };
    // SAFETY: the caller has the same obligations.
    unsafe { post_each(request, bad, send) }
}
