//! Limits the total memory that connections use on behalf of their clients. This covers partial and
//! in-flight requests, queued transactions, and unsent replies.
//!
//! A connection that needs more memory than is available waits for it, so a burst of well-behaved
//! clients is only slowed down. Backpressure alone is not enough, though, because a client that
//! neither sends nor reads could block everyone else. When memory is short, we therefore close the
//! connections that have held memory the longest, not counting time that they spent waiting for the
//! server.
//!
//! Replies to writes cannot wait for memory. If they push the total above the hard limit, we close
//! connections that have unsent replies or a partial request, regardless of their age.
//!
//! A long pipeline or transaction frees no memory until it has arrived in full. Many of them at
//! once could fill the memory with partial requests, none of which can finish. To avoid this, only
//! one such connection at a time may use the last five eighths of the memory, and the others pause
//! reading (see [`Account::may_grow`]).

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The total memory that connections may use, on a host with plenty of memory and on one with
/// little.
pub(crate) const LIMIT_BYTES: usize = 256 << 20;
const LIMIT_BYTES_MIN: usize = 32 << 20;
/// A connection may use this much memory without it being counted.
const UNCOUNTED_BYTES: usize = 16 << 10;
/// How long a client may hold on to memory that others are waiting for.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Extra time for a client that is waiting for replies to writes, because it would resend those
/// writes if we closed the connection.
const GRACE_PERIOD_AFTER_WRITE: Duration = Duration::from_secs(4);
/// A connection that uses no more than this never pauses for another connection's long pipeline.
const SHORT_BYTES_MAX: usize = 256 << 10;
/// Other connections stop pausing for a connection once it has had priority for this long, because
/// its client may have stalled.
const PRIORITY_TIME_MAX: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Scales buffer sizes down in proportion to the replica's memory (see `docs/reference/limits.md`).
/// The default leaves all buffers at their full size.
#[derive(Clone, Copy, Debug)]
pub struct BufferScale {
    memory_bytes: u64,
}

impl Default for BufferScale {
    fn default() -> Self {
        Self { memory_bytes: Self::FULL_BYTES }
    }
}

impl BufferScale {
    /// With at least this much memory, buffers have their full size.
    const FULL_BYTES: u64 = 12 << 30;

    /// Returns the scale for a replica that may use `memory_bytes` of memory.
    pub fn new(memory_bytes: u64) -> Self {
        Self { memory_bytes: memory_bytes.min(Self::FULL_BYTES) }
    }

    /// Scales the size `full` down.
    pub fn of(self, full: usize) -> usize {
        (full as u128 * u128::from(self.memory_bytes) / u128::from(Self::FULL_BYTES)) as usize
    }
}

/// The memory pool that all connections share.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    limit: usize,
    used: AtomicUsize,
    /// The accounts that are waiting for their client or for more memory, ordered by how long they
    /// have waited and then by connection.
    holders: Mutex<Holders>,
    /// When the connection that currently has priority got it, if there is one.
    priority: Mutex<Option<Instant>>,
}

type Holders = BTreeMap<(Instant, u64), (usize, Arc<Notify>)>;

impl ClientMemory {
    pub(crate) fn new(scale: BufferScale) -> Self {
        Self::with_limit(scale.of(LIMIT_BYTES))
    }

    pub(crate) fn with_limit(bytes: usize) -> Self {
        let limit = bytes.max(LIMIT_BYTES_MIN);
        Self {
            limit,
            used: AtomicUsize::new(0),
            holders: Mutex::default(),
            priority: Mutex::default(),
        }
    }

    /// How much of the pool is charged to a connection that holds `bytes`.
    ///
    /// A single reply may be larger than the limit, because the store takes that memory from the
    /// data set's headroom. We cap the charge for such a reply. It is high enough that only one
    /// such read is admitted at a time, and low enough that other clients can keep going.
    fn counted(&self, bytes: usize) -> usize {
        if bytes <= UNCOUNTED_BYTES { 0 } else { bytes.min(self.connection_limit()) }
    }

    fn connection_limit(&self) -> usize {
        self.limit / 8 * 5
    }

    /// The hard limit on the total, which includes replies to writes (see
    /// `docs/reference/limits.md`).
    fn hard_limit(&self) -> usize {
        self.limit + self.limit / 2
    }

    fn holders(&self) -> MutexGuard<'_, Holders> {
        self.holders.lock()
    }

    fn priority(&self) -> MutexGuard<'_, Option<Instant>> {
        self.priority.lock()
    }

    /// Evicts holders that are at least `age` old, oldest first, until their memory adds up to
    /// `bytes`.
    fn evict(&self, mut bytes: usize, age: Duration) {
        let mut holders = self.holders();
        while bytes > 0
            && let Some(oldest) = holders.first_entry().filter(|it| it.key().0.elapsed() >= age)
        {
            let (held, evicted) = oldest.remove();
            evicted.notify_one();
            bytes = bytes.saturating_sub(held);
        }
    }
}

/// One connection's share of the pool. Dropping it releases the memory.
#[derive(Debug)]
pub(crate) struct Account {
    memory: Arc<ClientMemory>,
    connection: u64,
    /// The memory that the connection holds, and how much of the pool is charged for it.
    held: usize,
    bytes: usize,
    /// When the connection last gave back at least half of its memory, and its peak usage since
    /// then. A client cannot reset this by sending a request that needs no memory, or by trickling
    /// in bytes of a long request.
    kept: Option<(Instant, usize)>,
    /// This account's key in the holder map.
    holds_since: Option<Instant>,
    evicted: Arc<Notify>,
    has_priority: bool,
    /// Whether the connection has executed a write since it last held no memory.
    has_written: bool,
}

impl Account {
    pub(crate) fn new(memory: Arc<ClientMemory>, connection: u64) -> Self {
        Self {
            memory,
            connection,
            held: 0,
            bytes: 0,
            kept: None,
            holds_since: None,
            evicted: Arc::default(),
            has_priority: false,
            has_written: false,
        }
    }

    /// Sets the connection's memory usage while the server is working on its requests. It cannot be
    /// evicted in this state.
    #[inline]
    pub(crate) fn set(&mut self, bytes: usize) {
        if self.bytes == 0 && bytes <= UNCOUNTED_BYTES {
            self.held = bytes;
            self.has_written = false;
        } else {
            self.set_counted(bytes);
        }
    }

    /// Whether the pool is not concerned, even if the connection grows by `bytes`.
    #[inline]
    pub(crate) fn is_uncounted_with(&self, bytes: usize) -> bool {
        self.held + bytes <= UNCOUNTED_BYTES
    }

    #[inline]
    pub(crate) fn is_within_limit(&self) -> bool {
        self.memory.used.load(Ordering::Relaxed) <= self.memory.limit
    }

    fn set_counted(&mut self, bytes: usize) {
        if let Some(since) = self.holds_since.take() {
            self.memory.holders().remove(&(since, self.connection));
        }
        self.count(bytes);
    }

    /// Sets the connection's memory usage while it is waiting for its client or for more memory.
    /// This makes it a holder, which can be evicted until the next call to `set`.
    pub(crate) fn hold(&mut self, bytes: usize) {
        self.set(bytes);
        if bytes <= UNCOUNTED_BYTES {
            return;
        }
        let (since, _) = *self.kept.get_or_insert_with(|| (Instant::now(), self.bytes));
        let since = if self.has_written { since + GRACE_PERIOD_AFTER_WRITE } else { since };
        self.holds_since = Some(since);
        self.memory
            .holders()
            .insert((since, self.connection), (self.bytes, Arc::clone(&self.evicted)));
    }

    fn count(&mut self, bytes: usize) {
        self.held = bytes;
        let bytes = self.memory.counted(bytes);
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.kept = self.kept.map(|(since, most)| (since, most.max(bytes)));
        self.kept.take_if(|(_, most)| bytes <= *most / 2);
        self.has_written &= bytes > 0;
        if self.has_priority && bytes <= SHORT_BYTES_MAX / 2 {
            self.has_priority = false;
            *self.memory.priority() = None;
        }
        if bytes < before {
            self.memory.used.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > before {
            // Replies to writes already exist by the time we count them, so they cannot wait for
            // memory.
            let used =
                self.memory.used.fetch_add(bytes - before, Ordering::Relaxed) + bytes - before;
            if used > self.memory.hard_limit() {
                // Evict only enough to cover this growth rather than the whole excess, because
                // holders that we evicted earlier still count until their tasks have run.
                self.memory.evict(bytes - before, Duration::ZERO);
            }
        }
    }

    /// The most memory that a blocked command may use. Several blocked commands together can fill
    /// the pool, but they are holders while they wait, so they get evicted when others need the
    /// memory.
    pub(crate) fn blocking_bytes_max(&self) -> usize {
        self.memory.limit / 4
    }

    /// Whether the connection may grow to `bytes`. A quarter of the pool is reserved for
    /// connections that already hold memory, so that they can finish.
    #[inline]
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        let memory = &self.memory;
        let more = memory.counted(bytes).saturating_sub(self.bytes);
        if more == 0 {
            return true;
        }
        let used = memory.used.load(Ordering::Relaxed) + more;
        let limit = if self.bytes > 0 { memory.limit } else { memory.limit / 4 * 3 };
        used <= limit
    }

    /// Adds `bytes` to the connection's usage while the server is working on its requests.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.set(self.held + bytes);
    }

    pub(crate) fn on_write(&mut self) {
        self.has_written = true;
    }

    /// Whether the connection may read more requests now, as opposed to letting another long
    /// pipeline finish first. Takes priority if the connection needs it and nobody else has it.
    pub(crate) fn may_grow(&mut self) -> bool {
        let memory = &self.memory;
        if self.bytes <= SHORT_BYTES_MAX
            || self.has_priority
            || memory.used.load(Ordering::Relaxed) + memory.connection_limit() <= memory.limit
        {
            return true;
        }
        let mut priority = memory.priority();
        self.has_priority = priority.is_none();
        priority.get_or_insert_with(Instant::now).elapsed() >= PRIORITY_TIME_MAX
            || self.has_priority
    }

    /// Waits until the connection [may grow](Account::may_grow). The pause is not its client's
    /// fault, and so does not bring its eviction closer.
    pub(crate) async fn wait_to_grow(&mut self) {
        let start = Instant::now();
        while !self.may_grow() {
            sleep(POLL_INTERVAL).await;
        }
        self.kept = self.kept.map(|(since, most)| (since + start.elapsed(), most));
    }

    /// Whether there is memory for optional buffers, which must never make another client wait.
    pub(crate) fn is_plentiful(&self) -> bool {
        self.memory.used.load(Ordering::Relaxed) < self.memory.limit / 4
    }

    /// Whether the connection may grow to `bytes` by reading requests that it cannot execute yet.
    pub(crate) fn may_buffer(&self, bytes: usize) -> bool {
        bytes <= self.memory.connection_limit() && self.fits(bytes)
    }

    /// Waits until the connection [may buffer](Account::may_buffer) `bytes`.
    ///
    /// # Errors
    /// Fails if `bytes` is more than any connection may have, or for the same reason as
    /// [`Account::wait_for`].
    pub(crate) async fn wait_to_buffer(&mut self, bytes: usize) -> std::io::Result<()> {
        if bytes > self.memory.connection_limit() {
            return Err(self.out_of_memory());
        }
        self.wait_for(bytes).await
    }

    /// Waits until `bytes` [fit](Account::fits).
    ///
    /// # Errors
    /// Fails if this connection is evicted while it waits.
    pub(crate) async fn wait_for(&mut self, bytes: usize) -> std::io::Result<()> {
        while !self.fits(bytes) {
            self.hold(self.bytes);
            self.memory.evict(self.memory.counted(bytes) - self.bytes, GRACE_PERIOD);
            tokio::select! {
                error = self.is_evicted() => return Err(error),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        Ok(())
    }

    /// Waits until the total usage is within the limit. Returns immediately if this connection's
    /// memory is too small to be counted.
    ///
    /// # Errors
    /// The same as for [`Account::wait_for`].
    pub(crate) async fn wait_until_within_limit(&mut self) -> std::io::Result<()> {
        // Long replies can push the total over the limit without anyone waiting for memory, and it
        // must not stay there.
        let excess = self.memory.used.load(Ordering::Relaxed).saturating_sub(self.memory.limit);
        if excess > 0 && self.bytes == 0 {
            self.memory.evict(excess, GRACE_PERIOD);
        }
        let is_exceeded = self.bytes > 0 && excess > 0;
        // A connection's current usage always fits, so ask for one more byte. A connection that is
        // already charged the maximum gets through, because it can only free its memory by making
        // progress.
        if is_exceeded { self.wait_for(self.bytes + 1).await } else { Ok(()) }
    }

    /// Resolves when the connection must be closed.
    pub(crate) async fn is_evicted(&self) -> std::io::Error {
        if self.holds_since.is_none() {
            return std::future::pending().await;
        }
        self.evicted.notified().await;
        self.out_of_memory()
    }

    fn out_of_memory(&self) -> std::io::Error {
        tracing::warn!(
            connection = self.connection,
            bytes = self.bytes,
            all_clients_bytes = self.memory.used.load(Ordering::Relaxed),
            limit = self.memory.limit,
            "disconnected a client because there is not enough memory for its buffered requests \
             and unread replies. Use shorter pipelines, or raise `client.buffer_bytes_max`"
        );
        std::io::ErrorKind::OutOfMemory.into()
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_reply_above_the_limit_is_admitted_without_blocking_short_requests() {
        let memory = Arc::new(ClientMemory::new(BufferScale::new(1 << 30)));
        let [mut first, second] = [1, 2].map(|id| Account::new(Arc::clone(&memory), id));
        assert!(first.fits(1 << 30));
        first.set(1 << 30);
        assert!(!second.fits(1 << 30) && !second.fits(8 << 20) && second.fits(1 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_for_a_stalled_upload_causes_no_eviction() {
        let memory = Arc::new(ClientMemory::with_limit(LIMIT_BYTES_MIN));
        let [mut stalled, mut healthy] = [1, 2].map(|id| Account::new(Arc::clone(&memory), id));
        healthy.hold(2 << 20);
        stalled.hold(16 << 20);
        assert!(stalled.may_grow() && !healthy.may_grow());
        healthy.wait_to_grow().await;
        healthy.hold(2 << 20);

        memory.evict(usize::MAX, GRACE_PERIOD);
        assert_eq!(Vec::from_iter(memory.holders().keys().map(|(_, id)| *id)), [2]);
    }

    #[tokio::test]
    async fn a_waiting_connection_evicts_an_idle_holder_but_not_a_busy_one() {
        let memory = Arc::new(ClientMemory::new(BufferScale::default()));
        let [mut working, mut idle, mut waiting] =
            [1, 2, 3].map(|id| Account::new(Arc::clone(&memory), id));
        working.set(LIMIT_BYTES / 4);
        idle.hold(LIMIT_BYTES / 2);
        assert!(waiting.fits(UNCOUNTED_BYTES) && !waiting.fits(UNCOUNTED_BYTES + 1));

        let began = Instant::now();
        let evicted = async move { idle.is_evicted().await };
        let (_, waited) = tokio::join!(evicted, waiting.wait_for(1 << 20));
        assert!(waited.is_ok() && began.elapsed() >= GRACE_PERIOD / 2);
        assert_eq!(memory.used.load(Ordering::Relaxed), LIMIT_BYTES / 4);
    }
}
