//! Bounds the kernel memory of client sockets.
//!
//! Linux grows a socket's buffers to several megabytes, a client that stops reading can keep them
//! full, and cgroup v2 charges them to the replica. Small fixed buffers would be safe, but would
//! limit a client to one buffer per round trip. So every connection starts with small buffers, and
//! once it has logged in, it borrows from a pool for the direction whose buffer is too small.
//!
//! * Only we can fill the send buffer, so we pay for its contents before each write, and repay as
//!   the client acknowledges them. The kernel tunes the buffer's size unless the pool refuses.
//! * The client can fill the receive buffer faster than we could react, so we pay for its size. It
//!   grows with the input that arrives within a round trip, and shrinks when the pool runs low.
//!
//! An empty pool therefore only slows clients down, and never disconnects them.

use quorate_ffi::socket::{self, Autotuning, set_autotuning, set_receive_low_water};
use quorate_transport_tcp::connections::{BufferSizes, set_receive_buffer, set_send_buffer};
use std::io;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// A connection's initial buffer sizes. Only memory beyond these counts against the pool.
const INITIAL: BufferSizes = BufferSizes::INITIAL;
/// The kernel advertises about half of the receive buffer, and keeps the rest for overhead.
const INITIAL_WINDOW: usize = INITIAL.receive / 2;
/// The largest receive window and send buffer for a client with a short round-trip time. For other
/// clients, tuning starts at this size.
pub(super) const ENLARGED_BYTES: usize = 256 << 10;
/// Up to this round-trip time, [`ENLARGED_BYTES`] allow about a gigabyte per second.
const NEARBY: Duration = Duration::from_micros(250);
/// The kernel memory that a packet takes on top of its data.
const PACKET_OVERHEAD_BYTES: usize = 1 << 10;
/// How often a connection checks whether it still needs its loans.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a distant client while the pool is low.
const URGENT_REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// All ports share one pool, because they share the process's memory.
pub(super) static POOL: Pool = Pool::new(256 << 20);

/// Sets how many bytes of socket buffers all connections of this process may have on top of their
/// initial ones. The default is 256 MiB.
pub fn set_buffer_pool_bytes(bytes: usize) {
    POOL.limit.store(bytes, Relaxed);
}

#[derive(Debug)]
pub(super) struct Pool {
    limit: AtomicUsize,
    pub(super) used: AtomicUsize,
}

impl Pool {
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit: AtomicUsize::new(limit), used: AtomicUsize::new(0) }
    }

    /// Whether connections should return what they don't need. This starts early, so that there is
    /// room for a new borrower by the time it asks.
    fn is_low(&self) -> bool {
        self.used.load(Relaxed) > self.limit.load(Relaxed) / 3
    }
}

/// The bytes that one connection has borrowed. Dropping it returns them.
#[derive(Debug)]
pub(super) struct Loan {
    pool: &'static Pool,
    bytes: usize,
}

impl Loan {
    /// Changes the loan to `bytes`, unless that would leave less than `spare` bytes in the pool.
    fn try_set(&mut self, bytes: usize, spare: usize) -> bool {
        let limit = self.pool.limit.load(Relaxed).saturating_sub(spare);
        let update = |used| {
            let total = used - self.bytes + bytes;
            (bytes <= self.bytes || total <= limit).then_some(total)
        };
        if self.pool.used.try_update(Relaxed, Relaxed, update).is_err() {
            return false;
        }
        self.bytes = bytes;
        true
    }

    /// Changes the loan to `bytes`, for memory that the kernel has already handed out.
    fn set(&mut self, bytes: usize) {
        self.pool.used.fetch_add(bytes, Relaxed);
        self.pool.used.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Relaxed);
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Tells a connection whether its client has logged in. Until then, its buffers stay small.
#[derive(Clone, Debug, Default)]
pub struct LoginFlag(Arc<AtomicBool>);

impl LoginFlag {
    /// Records whether the client is logged in, or needs no login.
    pub fn set(&self, is_logged_in: bool) {
        self.0.store(is_logged_in, Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// Sizes the kernel buffers of one connection.
///
/// We ignore errors from the socket. They mean that the connection has ended, or that the kernel is
/// too old for us to size the buffers.
#[derive(Debug)]
pub(super) struct Buffers {
    pub(super) login: LoginFlag,
    /// Measured by the TCP handshake, before any queues could build up.
    pub(super) round_trip: Duration,

    pub(super) send_loan: Loan,
    /// An upper bound on the contents of the send buffer, which saves most writes a system call.
    queued: usize,
    /// Whether the send buffer may be larger than what we have paid for.
    is_send_enlarged: bool,

    receive_loan: Loan,
    window: usize,
    /// The bytes that were read in the round trip that began at `received_since`.
    received: usize,
    received_since: Instant,
    /// The largest window that the input has called for since the last review.
    needed_window: usize,

    /// Present while there is a loan.
    /// The timer, and the waker that it has.
    review: Option<(Pin<Box<Sleep>>, Waker)>,
}

impl Buffers {
    pub(super) fn new(socket: BorrowedFd<'_>, pool: &'static Pool) -> Self {
        Self {
            login: LoginFlag::default(),
            round_trip: socket::round_trip_time(socket).unwrap_or_default(),
            send_loan: Loan { pool, bytes: 0 },
            queued: 0,
            is_send_enlarged: false,
            receive_loan: Loan { pool, bytes: 0 },
            window: INITIAL_WINDOW,
            received: 0,
            received_since: Instant::now(),
            needed_window: 0,
            review: None,
        }
    }

    fn is_nearby(&self) -> bool {
        self.round_trip <= NEARBY
    }

    /// How much a loan of `bytes` must leave in the pool. Half of the pool is kept for distant
    /// clients, which depend on it much more, and none of those can empty it alone.
    fn spare(&self, bytes: usize) -> usize {
        if self.is_nearby() { self.send_loan.pool.limit.load(Relaxed) / 2 } else { bytes }
    }

    fn autotuning(&self) -> Autotuning {
        let is_tuned = self.is_send_enlarged && !self.is_nearby();
        if is_tuned { Autotuning::SendOnly } else { Autotuning::Off }
    }

    /// Call this before each write.
    #[inline]
    pub(super) fn before_write(&mut self, socket: BorrowedFd<'_>, bytes: usize) {
        self.queued += bytes + if self.is_send_enlarged { PACKET_OVERHEAD_BYTES } else { 0 };
        if self.queued > INITIAL.send + self.send_loan.bytes {
            let _ = self.pay_for_output(socket, bytes);
        }
    }

    /// Sets the loan to the send buffer's contents plus as much of `bytes` as will fit. If the pool
    /// refuses, we shrink the buffer instead, so that the kernel makes the writer wait.
    fn pay_for_output(&mut self, socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
        self.queued = 0;
        let memory = socket::memory(socket)?;
        // Autotuning may enlarge the buffer during the write.
        let capacity = if self.is_nearby() { 0 } else { 2 * memory.send_buffer };
        let room = capacity.max(ENLARGED_BYTES).saturating_sub(memory.undelivered);
        self.queued = memory.undelivered + bytes.min(room);

        let wanted = self.queued.saturating_sub(INITIAL.send);
        if self.login.is_set() && self.send_loan.try_set(wanted, self.spare(wanted)) {
            if !self.is_send_enlarged && (wanted > 0 || memory.send_buffer > INITIAL.send) {
                // Before Linux 5.14 this fails, which leaves the buffer to the kernel.
                set_autotuning(socket, Autotuning::Off)?;
                set_send_buffer(socket, ENLARGED_BYTES.max(self.queued))?;
                self.is_send_enlarged = true;
                set_autotuning(socket, self.autotuning())?;
            }
            return Ok(());
        }

        let paid = self.send_loan.bytes.min(wanted);
        if self.is_send_enlarged || self.send_loan.bytes > 0 {
            // Each write that doesn't fit comes back here, and asks the pool again.
            self.send_loan.set(paid.max(memory.undelivered.saturating_sub(INITIAL.send)));
            self.is_send_enlarged = false;
            set_autotuning(socket, Autotuning::Off)?;
            set_send_buffer(socket, INITIAL.send + paid)?;
        }
        Ok(())
    }

    /// Call this after each read.
    #[inline]
    pub(super) fn after_read(&mut self, socket: BorrowedFd<'_>, bytes: usize) {
        self.received += bytes;
        // Small reads rarely look at the clock.
        if self.received <= INITIAL_WINDOW / 2 || !self.login.is_set() {
            return;
        }
        let now = Instant::now();
        if now - self.received_since > self.round_trip.max(NEARBY) {
            (self.received, self.received_since) = (bytes, now);
        }

        if self.received <= INITIAL_WINDOW / 2 {
            return;
        }
        // A sender in slow start doubles its rate in each round trip, and only hears of the larger
        // window in the acknowledgements of the next one.
        let needed = (4 * self.received).next_power_of_two();
        let needed = if self.is_nearby() { needed.min(ENLARGED_BYTES) } else { needed };
        self.needed_window = self.needed_window.max(needed);
        if needed > self.window {
            let _ = self.widen_window(socket, needed);
        }
    }

    /// Enlarges the receive buffer so that it can advertise `window` bytes, if the pool allows it.
    ///
    /// `SO_RCVBUF` cannot do this, because it is capped by `rmem_max` (208 KiB on most hosts) and
    /// leaves the window's limit unchanged. `SO_RCVLOWAT` raises both if its value would not fit.
    fn widen_window(&mut self, socket: BorrowedFd<'_>, window: usize) -> io::Result<()> {
        let (before, estimate) = (self.receive_loan.bytes, 2 * window - INITIAL.receive);
        if !self.receive_loan.try_set(estimate.max(before), self.spare(estimate)) {
            return Ok(());
        }
        self.window = window;
        set_autotuning(socket, Autotuning::On).inspect_err(|_| self.receive_loan.set(before))?;
        set_receive_low_water(socket, window)?;
        set_receive_low_water(socket, 1)?;
        set_autotuning(socket, self.autotuning())?;

        // The overhead depends on the size of the client's packets.
        let actual = socket::memory(socket)?.receive_buffer.saturating_sub(INITIAL.receive);
        if !self.receive_loan.try_set(actual, self.spare(actual)) {
            set_receive_buffer(socket, INITIAL.receive + self.receive_loan.bytes)?;
        }
        Ok(())
    }

    /// Call this whenever the connection waits. It may register a timer with `context`.
    #[inline]
    pub(super) fn on_pending(&mut self, socket: BorrowedFd<'_>, context: &mut Context<'_>) {
        while self.send_loan.bytes + self.receive_loan.bytes > 0 {
            let interval = self.review_interval();
            let start = || (Box::pin(sleep(interval)), Waker::noop().clone());
            let (review, waker) = self.review.get_or_insert_with(start);
            // Polling a timer takes several atomic operations, which every request would pay for.
            if !review.is_elapsed() && waker.will_wake(context.waker()) {
                return;
            }
            if review.as_mut().poll(context).is_pending() {
                return waker.clone_from(context.waker());
            }
            self.review = None;
            let _ = self.pay_for_output(socket, 0);
            let _ = self.narrow_window(socket);
        }
    }

    fn review_interval(&self) -> Duration {
        let is_urgent = !self.is_nearby() && self.send_loan.pool.is_low();
        (2 * self.round_trip).max(if is_urgent { URGENT_REVIEW_INTERVAL } else { REVIEW_INTERVAL })
    }

    /// Shrinks a receive buffer that is much larger than needed, if the pool is low. We don't do
    /// that sooner, because the client's next burst may overrun it and have to be retransmitted.
    fn narrow_window(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let needed = std::mem::take(&mut self.needed_window);
        let is_oversized = self.receive_loan.bytes > 0 && needed <= self.window / 4;
        if !is_oversized
            || !self.receive_loan.pool.is_low()
            || socket::memory(socket)?.unread > INITIAL.receive
        {
            return Ok(());
        }
        set_receive_buffer(socket, INITIAL.receive)?;
        self.receive_loan.set(0);
        self.window = INITIAL_WINDOW;
        if needed > INITIAL_WINDOW { self.widen_window(socket, needed) } else { Ok(()) }
    }
}
