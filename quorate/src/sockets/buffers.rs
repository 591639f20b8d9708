//! Bounds the kernel memory of client sockets.
//!
//! Linux grows a socket's buffers to several megabytes, a client that stops reading can keep them
//! full, and cgroup v2 charges them to the replica. Small fixed buffers would be safe, but would
//! limit a client to one buffer per round trip. So every connection starts with small buffers, and
//! borrows larger ones from a pool once it has logged in and transfers data in bulk.
//!
//! A nearby client gets [`ENLARGED`] buffers, which are enough for its short round trips. For a
//! distant client we also turn the kernel's autotuning on, for as long as the pool could pay for
//! the buffers to double. We count the sizes of the buffers rather than their contents, because
//! clients can fill them faster than we could react. An empty pool therefore only slows clients
//! down, and never disconnects them. Idle connections return their share when others need it.

use quorate_ffi::socket::{self, Autotuning, set_autotuning, set_receive_low_water};
use quorate_transport_tcp::connections::BufferSizes;
use std::io;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Context;
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

/// The buffers that a connection gets when it starts to transfer data in bulk.
pub(super) const ENLARGED: BufferSizes = BufferSizes { receive: 256 << 10, send: 256 << 10 };
/// The part of a connection's buffers that the pool does not pay for.
pub(super) const INITIAL_BYTES: usize = BufferSizes::INITIAL.receive + BufferSizes::INITIAL.send;
/// Up to this round-trip time, [`ENLARGED`] buffers allow about a gigabyte per second.
const NEARBY: Duration = Duration::from_micros(250);
/// A connection transfers in bulk if it moves this much within two round trips. TCP sends about
/// 14 KiB in its first round trip, so the buffers grow before they can slow it down.
const BULK_BYTES: usize = 8 << 10;
/// How often a connection that has borrowed from the pool checks whether it is idle.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Counts the requests that the pool could not grant.
    refusals: AtomicUsize,
}

impl Pool {
    pub(super) const fn new(limit: usize) -> Self {
        let (used, refusals) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Self { limit: AtomicUsize::new(limit), used, refusals }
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
        if self.pool.used.fetch_update(Relaxed, Relaxed, update).is_err() {
            self.pool.refusals.fetch_add(1, Relaxed);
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

    /// Moves the borrowed bytes to a new loan.
    pub(super) fn take(&mut self) -> Self {
        Self { pool: self.pool, bytes: std::mem::take(&mut self.bytes) }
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
}

/// Sizes the kernel buffers of one connection.
#[derive(Debug)]
pub(super) struct Buffers {
    pub(super) loan: Loan,
    pub(super) login: LoginFlag,
    /// Measured by the TCP handshake, before any queues could build up.
    pub(super) round_trip: Duration,
    /// The bytes that were transferred since `counted_since`.
    transferred: usize,
    counted_since: Instant,
    /// The largest receive buffer so far. Autotuning reacts only to a throughput that it has never
    /// seen before, so it would not restore this size by itself.
    receive_peak: usize,
    /// Present while the buffers are larger than their initial size.
    enlarged: Option<Enlarged>,
}

#[derive(Debug)]
struct Enlarged {
    autotuning: Autotuning,
    review: Pin<Box<Sleep>>,
    /// Whether there was a bulk transfer since the last review.
    was_busy: bool,
    /// The pool's count at the last review.
    refusals: usize,
}

impl Buffers {
    pub(super) fn new(socket: BorrowedFd<'_>, pool: &'static Pool) -> Self {
        Self {
            loan: Loan { pool, bytes: 0 },
            login: LoginFlag::default(),
            round_trip: socket::round_trip_time(socket).unwrap_or_default(),
            transferred: 0,
            counted_since: Instant::now(),
            receive_peak: ENLARGED.receive,
            enlarged: None,
        }
    }

    /// Call this after each read and before each write.
    #[inline]
    pub(super) fn on_transfer(&mut self, socket: BorrowedFd<'_>, bytes: usize) {
        self.transferred += bytes;
        if self.transferred < BULK_BYTES || !self.login.0.load(Relaxed) {
            return;
        }
        self.transferred = 0;
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.counted_since, now);
        let is_bulk = bytes >= BULK_BYTES || elapsed <= 2 * self.round_trip.max(NEARBY);
        if is_bulk {
            // This fails if the connection has ended, or if the kernel sizes the buffers by itself.
            let _ = self.grow(socket);
        }
    }

    fn grow(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let pool = self.loan.pool;
        if let Some(enlarged) = &mut self.enlarged {
            enlarged.was_busy = true;
        } else {
            // Half of the pool is kept for distant clients, which depend on it much more.
            let spare = if self.round_trip <= NEARBY { pool.limit.load(Relaxed) / 2 } else { 0 };
            if !self.loan.try_set(ENLARGED.receive + ENLARGED.send - INITIAL_BYTES, spare) {
                return Ok(());
            }
            let widened = widen_window(socket, ENLARGED.receive);
            widened.and_then(|()| ENLARGED.apply(socket)).inspect_err(|_| self.loan.set(0))?;
            self.enlarged = Some(Enlarged {
                autotuning: Autotuning::Off,
                review: Box::pin(sleep(REVIEW_INTERVAL)),
                was_busy: true,
                refusals: pool.refusals.load(Relaxed),
            });
        }
        if self.round_trip <= NEARBY { Ok(()) } else { self.tune(socket) }
    }

    /// Pays for the current buffers, and leaves autotuning on if we can also pay for its next step.
    fn tune(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let Some(Enlarged { autotuning, .. }) = &mut self.enlarged else { return Ok(()) };
        let memory = socket::memory(socket)?;
        let bytes = memory.receive_buffer + memory.send_buffer;
        self.receive_peak = self.receive_peak.max(memory.receive_buffer);

        // Leaving as much as our buffers take keeps one client from emptying the pool.
        if !self.loan.try_set((2 * bytes).saturating_sub(INITIAL_BYTES), bytes) {
            self.loan.set(bytes.saturating_sub(INITIAL_BYTES));
            if std::mem::replace(autotuning, Autotuning::Off) == Autotuning::On {
                set_autotuning(socket, Autotuning::Off)?;
            }
        } else if *autotuning == Autotuning::Off || memory.receive_buffer < self.receive_peak {
            *autotuning = Autotuning::On;
            widen_window(socket, memory.receive_buffer)?;
            // With small packets, that window can take more than twice the memory.
            let widened = socket::memory(socket)?.receive_buffer + memory.send_buffer;
            self.loan.set(widened.max(2 * bytes).saturating_sub(INITIAL_BYTES));
        }
        Ok(())
    }

    /// Call this whenever the connection waits. It may register a timer with `context`.
    #[inline]
    pub(super) fn on_pending(&mut self, socket: BorrowedFd<'_>, context: &mut Context<'_>) {
        while let Some(enlarged) = &mut self.enlarged
            && enlarged.review.as_mut().poll(context).is_ready()
        {
            enlarged.review.as_mut().reset(Instant::now() + REVIEW_INTERVAL);
            // This only fails if the connection has ended.
            let _ = self.review(socket);
        }
    }

    /// Returns the loan if this connection is idle and another one was refused. We don't do that
    /// sooner, because the client's next burst may overrun the smaller buffer and be retransmitted.
    fn review(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let Some(enlarged) = &mut self.enlarged else { return Ok(()) };
        let refusals = self.loan.pool.refusals.load(Relaxed);
        let is_wanted = std::mem::replace(&mut enlarged.refusals, refusals) != refusals;
        let was_busy = std::mem::take(&mut enlarged.was_busy);
        if is_wanted && !was_busy {
            let memory = socket::memory(socket)?;
            if memory.unread + memory.undelivered <= BULK_BYTES {
                BufferSizes::INITIAL.apply(socket)?;
                self.loan.set(0);
                self.enlarged = None;
                return Ok(());
            }
        }
        // The kernel also grows buffers between our transfers.
        if enlarged.autotuning == Autotuning::On { self.tune(socket) } else { Ok(()) }
    }
}

/// Turns autotuning on, and enlarges the receive buffer so that it can advertise `bytes` bytes.
///
/// `SO_RCVBUF` cannot do this, because it is capped by `rmem_max` (208 KiB on most hosts) and
/// leaves the window's limit unchanged. `SO_RCVLOWAT` raises both if its value would not fit.
fn widen_window(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set_autotuning(socket, Autotuning::On)?;
    set_receive_low_water(socket, bytes)?;
    set_receive_low_water(socket, 1)
}
