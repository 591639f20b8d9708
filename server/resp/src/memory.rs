//! The memory that all connections hold for their clients: requests that are incomplete or being
//! executed, queued transactions, and replies that are not sent.
//!
//! A connection waits before it takes more than there is, so a crowd of good clients is only
//! slowed. Waiting alone would let a client that neither sends nor reads block all others. When
//! memory is short, the connections that have held theirs longest without the server owing them
//! anything are therefore closed. So are those with unsent replies or half a request, whatever
//! their age, if replies to writes take the total beyond its ceiling.
//!
//! A long pipeline or transaction frees nothing until all of it has arrived. Many at once could
//! fill the memory with halves, none of which can finish. So the last five eighths go to one such
//! connection at a time, and the others pause their reading ([`Account::may_grow`]).

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Size of what all connections may hold, with much memory and with little.
pub(crate) const LIMIT_BYTES: usize = 256 << 20;
const LIMIT_BYTES_MIN: usize = 32 << 20;
/// What a connection may hold without being counted.
const UNCOUNTED_BYTES: usize = 16 << 10;
/// For this long a client may keep memory that others wait for.
const PATIENCE: Duration = Duration::from_secs(1);
/// Added to that if the client awaits the replies to writes, which it would resend after a close.
const PATIENCE_AFTER_WRITE: Duration = Duration::from_secs(4);
/// Up to this size, a connection never pauses for another one's long pipeline.
const SHORT_BYTES_MAX: usize = 256 << 10;
/// Nobody pauses for a connection that has had priority for longer: its client may have stalled.
const PRIORITY_TIME_MAX: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The memory of a replica, in proportion to which its buffers shrink (`docs/memory.md`). With the
/// default they have their full sizes.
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
    /// From this much memory on, the buffers have their full sizes.
    const FULL_BYTES: u64 = 12 << 30;

    /// The scale of a replica that may use this many bytes.
    pub fn new(memory_bytes: u64) -> Self {
        Self { memory_bytes: memory_bytes.min(Self::FULL_BYTES) }
    }

    /// What is left of this full size.
    pub fn of(self, full: usize) -> usize {
        (full as u128 * u128::from(self.memory_bytes) / u128::from(Self::FULL_BYTES)) as usize
    }
}

/// The memory of all connections.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    limit: usize,
    used: AtomicUsize,
    /// The accounts that wait for their clients or for more memory, by since when and by
    /// connection.
    holders: Mutex<Holders>,
    /// Since when a connection has priority, if one has.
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

    /// What a connection that holds `bytes` counts for.
    ///
    /// One reply may be longer than the limit: the store takes it from the room for data. It then
    /// counts for so much that only one such read is admitted at a time, and so little that other
    /// clients go on beside it.
    fn counted(&self, bytes: usize) -> usize {
        if bytes <= UNCOUNTED_BYTES { 0 } else { bytes.min(self.connection_limit()) }
    }

    fn connection_limit(&self) -> usize {
        self.limit / 8 * 5
    }

    /// What all connections may have with the replies to writes (`docs/memory.md`).
    fn ceiling(&self) -> usize {
        self.limit + self.limit / 2
    }

    fn holders(&self) -> MutexGuard<'_, Holders> {
        self.holders.lock()
    }

    fn priority(&self) -> MutexGuard<'_, Option<Instant>> {
        self.priority.lock()
    }

    /// Closes the oldest holders, of at least this age, until they have `bytes` together.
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

/// The share of one connection, free again when this is dropped.
#[derive(Debug)]
pub(crate) struct Account {
    memory: Arc<ClientMemory>,
    connection: u64,
    /// What the connection holds, and what that counts for.
    held: usize,
    bytes: usize,
    /// Since when it has memory without giving back half of it, and the most that it has had in
    /// this time. A request that needs none, or another byte of a long one, does not end this.
    kept: Option<(Instant, usize)>,
    /// Its key among the holders.
    holds_since: Option<Instant>,
    evicted: Arc<Notify>,
    has_priority: bool,
    /// Whether it has executed a write since it last held nothing.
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

    /// Sets the memory of the connection while the server works on it. It cannot be evicted then.
    pub(crate) fn set(&mut self, bytes: usize) {
        if let Some(since) = self.holds_since.take() {
            self.memory.holders().remove(&(since, self.connection));
        }
        self.count(bytes);
    }

    /// Sets the memory of the connection while it waits for its client or for more memory. That
    /// makes it a *holder*, which may be evicted until the next `set`.
    pub(crate) fn hold(&mut self, bytes: usize) {
        self.set(bytes);
        if bytes <= UNCOUNTED_BYTES {
            return;
        }
        let (since, _) = *self.kept.get_or_insert_with(|| (Instant::now(), self.bytes));
        let since = if self.has_written { since + PATIENCE_AFTER_WRITE } else { since };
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
            // The replies to writes exist before they are counted, and cannot wait.
            let used =
                self.memory.used.fetch_add(bytes - before, Ordering::Relaxed) + bytes - before;
            if used > self.memory.ceiling() {
                // Evict only as much as this growth, and not the whole excess: holders that were
                // evicted earlier still count until their tasks have run.
                self.memory.evict(bytes - before, Duration::ZERO);
            }
        }
    }

    /// The most that a command may take while it blocks. Several may fill the memory, but they
    /// are holders meanwhile, and so are evicted when others need it.
    pub(crate) fn lasting_bytes_max(&self) -> usize {
        self.memory.limit / 4
    }

    /// Whether the connection may have `bytes`. A quarter of the memory is kept for connections
    /// that hold some already: they must be able to finish.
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

    /// The connection has taken `bytes` more while the server works on it.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.set(self.held + bytes);
    }

    pub(crate) fn on_write(&mut self) {
        self.has_written = true;
    }

    /// Whether the connection may read more requests now, or should let another long pipeline
    /// finish first. Takes the priority if that is needed and free.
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
    /// If no connection may have that much, or as [`Account::wait_for`].
    pub(crate) async fn wait_to_buffer(&mut self, bytes: usize) -> std::io::Result<()> {
        if bytes > self.memory.connection_limit() {
            return Err(self.out_of_memory());
        }
        self.wait_for(bytes).await
    }

    /// Waits until `bytes` [fit](Account::fits).
    ///
    /// # Errors
    /// This connection was evicted meanwhile.
    pub(crate) async fn wait_for(&mut self, bytes: usize) -> std::io::Result<()> {
        while !self.fits(bytes) {
            self.hold(self.bytes);
            self.memory.evict(self.memory.counted(bytes) - self.bytes, PATIENCE);
            tokio::select! {
                error = self.is_evicted() => return Err(error),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        Ok(())
    }

    /// Waits until all connections together are within the limit, if this one counts.
    ///
    /// # Errors
    /// As [`Account::wait_for`].
    pub(crate) async fn wait_for_room(&mut self) -> std::io::Result<()> {
        // Long replies can pass the limit without anybody waiting, and must not stay there.
        let excess = self.memory.used.load(Ordering::Relaxed).saturating_sub(self.memory.limit);
        if excess > 0 && self.bytes == 0 {
            self.memory.evict(excess, PATIENCE);
        }
        let is_exceeded = self.bytes > 0 && excess > 0;
        // What a connection has always fits, so it asks for a byte more. One that counts for the
        // most already passes: it frees its memory only by going on.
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
            "client disconnected: there is not enough memory for its buffered requests and unread \
             replies. Use shorter pipelines, or raise `client.buffer_bytes_max`"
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
    fn one_reply_above_the_limit_is_admitted_and_leaves_room_for_short_requests() {
        let memory = Arc::new(ClientMemory::new(BufferScale::new(1 << 30)));
        let [mut first, second] = [1, 2].map(|id| Account::new(Arc::clone(&memory), id));
        assert!(first.fits(1 << 30));
        first.set(1 << 30);
        assert!(!second.fits(1 << 30) && !second.fits(8 << 20) && second.fits(1 << 20));
    }

    #[tokio::test]
    async fn a_connection_that_waits_displaces_an_idle_holder_and_no_working_one() {
        let memory = Arc::new(ClientMemory::new(BufferScale::default()));
        let [mut working, mut idle, mut waiting] =
            [1, 2, 3].map(|id| Account::new(Arc::clone(&memory), id));
        working.set(LIMIT_BYTES / 4);
        idle.hold(LIMIT_BYTES / 2);
        assert!(waiting.fits(UNCOUNTED_BYTES) && !waiting.fits(UNCOUNTED_BYTES + 1));

        let began = Instant::now();
        let evicted = async move { idle.is_evicted().await };
        let (_, waited) = tokio::join!(evicted, waiting.wait_for(1 << 20));
        assert!(waited.is_ok() && began.elapsed() >= PATIENCE / 2);
        assert_eq!(memory.used.load(Ordering::Relaxed), LIMIT_BYTES / 4);
    }
}
