//! Simulates the network delay between posting a request and executing it.
//!
//! The underlying shared memory device executes a request during the call that posts it. To add
//! latency, the simulated NIC holds each request back for as long as its [`Direction`] requires.
//! A background thread then delivers it. Requests on one queue pair stay in order. If the link is
//! cut, a request is retransmitted after the queue pair's acknowledgment timeout, and later
//! requests wait for it (go-back-N). After the last retry, the queue pair fails.

use crate::control::Direction;
use crate::nic::{PROCESS, execute};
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

/// The lowest acknowledgment timeout that NVIDIA NICs apply: 4.096 µs × 2^16 = 268 ms.
const TIMEOUT_MIN: u8 = 16;
const INLINE: u32 = sys::ibv_send_flags::IBV_SEND_INLINE.0;

/// This process's requests in flight.
#[derive(Default)]
pub(crate) struct Wire {
    /// The connected queue pairs, by address.
    pairs: Mutex<BTreeMap<usize, Pair>>,
    posted: Condvar,
}

struct Pair {
    direction: &'static Direction,
    in_flight: VecDeque<InFlight>,
    /// When the port finishes sending the last request.
    free_at: Instant,
    timeout: Duration,
    retries: u8,
    /// How often the oldest request has been retransmitted.
    retransmissions: u8,
}

struct InFlight {
    request: sys::ibv_send_wr,
    pieces: Vec<sys::ibv_sge>,
    /// Our copy of the data that the pieces point to, in cases where the caller may reuse its
    /// buffer right away.
    _copy: Vec<u8>,
    due: Instant,
}

// SAFETY: the pointers of `request` are not read until `execute` has set them again.
unsafe impl Send for InFlight {}

impl Wire {
    fn pairs(&self) -> MutexGuard<'_, BTreeMap<usize, Pair>> {
        self.pairs.lock()
    }

    /// Routes all of `pair`'s future requests through `direction`.
    pub(crate) fn connect(&'static self, pair: *mut sys::ibv_qp, direction: &'static Direction) {
        static THREAD: Once = Once::new();
        // `benches/nics/run` uses this name to separate the NIC's CPU time from the replica's.
        let thread = std::thread::Builder::new().name("nic".into());
        THREAD.call_once(|| drop(thread.spawn(|| self.run()).expect("a thread")));

        let connected = Pair {
            direction,
            in_flight: VecDeque::new(),
            free_at: Instant::now(),
            timeout: Duration::ZERO,
            retries: 0,
            retransmissions: 0,
        };
        self.pairs().insert(pair.expose_provenance(), connected);
    }

    /// Records the timers that were set when `pair` moved to Ready To Send.
    pub(crate) fn set_timers(&self, pair: *mut sys::ibv_qp, attributes: &sys::ibv_qp_attr) {
        if let Some(pair) = self.pairs().get_mut(&pair.addr()) {
            pair.timeout = Duration::from_nanos(4096 << attributes.timeout.clamp(TIMEOUT_MIN, 31));
            pair.retries = attributes.retry_cnt;
        }
    }

    /// Drops `pair`'s requests. This must be called before the pair fails or is destroyed.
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
    /// Executes the requests that have arrived, and returns the arrival time of the next one.
    fn deliver(&mut self, address: usize) -> Option<Instant> {
        let pair = with_exposed_provenance_mut(address);
        loop {
            let oldest = self.in_flight.front_mut()?;
            if oldest.due > Instant::now() {
                return Some(oldest.due);
            }
            if self.direction.is_cut() && self.retransmissions < self.retries {
                self.retransmissions += 1;
                oldest.due += self.timeout;
                continue;
            }

            if self.direction.is_cut() {
                // SAFETY: the pair exists, since it is connected and the wire is locked.
                unsafe { PROCESS.fail_pair(pair, sys::ibv_wc_status::IBV_WC_RETRY_EXC_ERR.0) };
            } else {
                self.retransmissions = 0;
            }
            oldest.request.sg_list = oldest.pieces.as_mut_ptr();
            // SAFETY: as above. The request is a list of one, and owns its pieces and inline data.
            unsafe { execute(pair, &raw mut oldest.request, &mut null_mut()) };
            self.in_flight.pop_front();
        }
    }

    /// Puts a request on the wire.
    ///
    /// # Safety
    /// As for `ibv_post_send`, with a list of one request.
    unsafe fn send(&mut self, pair: *mut sys::ibv_qp, mut request: sys::ibv_send_wr) {
        // SAFETY: the caller passes a valid request.
        let mut pieces = unsafe { pieces_of(&request) }.to_vec();
        let bytes: u64 = pieces.iter().map(|piece| u64::from(piece.length)).sum();
        self.direction.count(bytes, request.send_flags);
        self.free_at = self.free_at.max(Instant::now()) + self.direction.time_to_send(bytes);
        let mut due = self.free_at + self.direction.delay();

        let is_write =
            [op::IBV_WR_RDMA_WRITE, op::IBV_WR_RDMA_WRITE_WITH_IMM].contains(&request.opcode);
        if let Some(late) =
            self.direction.placement_delay().filter(|_| is_write && !self.direction.is_cut())
        {
            // Execute an empty write now, which checks the key and generates the completion.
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

/// The NIC's `ibv_post_send`.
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
    let takes_time = |pair: &&mut Pair| {
        pair.direction.takes_time() || !pair.in_flight.is_empty() || !accepts(request)
    };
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
