//! Reuses the buffers into which a follower copies long values.
//!
//! Values are freed in bursts, when they leave the cache of recent entries. glibc then returns
//! their pages to the kernel, and the next values have to fault them in again, which costs more
//! than copying them.

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// The limit on a list's unused buffers. It matches the default size of the cache of recent
/// entries, all of which can be evicted at once.
const UNUSED_BYTES_MAX: usize = 64 << 20;
/// A list that has served no request for this long frees its buffers.
const IDLE_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// A list of unused buffers. It never refuses a request, so values can be kept for any length of
/// time. It also frees unused buffers before it allocates one, so it doesn't raise peak memory use.
#[derive(Debug, Default)]
pub(super) struct FreeList {
    unused: Arc<Mutex<Unused>>,
    /// When [`FreeList::trim`] was first called after the last request.
    idle_since: Option<Nanos>,
}

#[derive(Debug, Default)]
struct Unused {
    /// Empty buffers, the most recently used one last.
    buffers: VecDeque<BytesMut>,
    /// Their total capacity.
    bytes: usize,
}

/// A buffer in use, which returns to its list when it is dropped on any thread.
struct Loan {
    buffer: BytesMut,
    list: Weak<Mutex<Unused>>,
}

impl FreeList {
    /// Returns the `length` bytes that `fill` appends to an empty buffer.
    pub(super) fn bytes_with(&mut self, length: usize, fill: impl FnOnce(&mut BytesMut)) -> Bytes {
        self.idle_since = None;
        // Round up by less than an eighth, so that values of similar lengths can use the same
        // buffers.
        let capacity = length.next_multiple_of(length.next_power_of_two().div_ceil(16));
        let mut buffer = self.unused.lock().take(capacity);
        fill(&mut buffer);
        Bytes::from_owner(Loan { buffer, list: Arc::downgrade(&self.unused) })
    }

    /// Frees the unused buffers if the list is idle.
    pub(super) fn trim(&mut self, now: Nanos) {
        if now.since(*self.idle_since.get_or_insert(now)) >= IDLE_TIMEOUT {
            *self.unused.lock() = Unused::default();
        }
    }
}

impl Unused {
    fn take(&mut self, capacity: usize) -> BytesMut {
        let found = self.buffers.iter().rposition(|buffer| buffer.capacity() == capacity);
        if let Some(buffer) = found.and_then(|index| self.buffers.remove(index)) {
            self.bytes -= capacity;
            return buffer;
        }
        self.shrink_to(self.bytes.saturating_sub(capacity));
        BytesMut::with_capacity(capacity)
    }

    fn put(&mut self, mut buffer: BytesMut) {
        buffer.clear();
        self.bytes += buffer.capacity();
        self.buffers.push_back(buffer);
        self.shrink_to(UNUSED_BYTES_MAX);
    }

    /// Frees the oldest buffers until at most `bytes` remain.
    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(oldest) = self.buffers.pop_front()
        {
            self.bytes -= oldest.capacity();
        }
    }
}

impl AsRef<[u8]> for Loan {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        if let Some(list) = self.list.upgrade() {
            list.lock().put(std::mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes buffers for all `lengths`, and then returns them.
    fn cycle(list: &mut FreeList, lengths: &[usize]) {
        let values = lengths.iter().map(|length| list.bytes_with(*length, |_| {}));
        drop(values.collect::<Vec<_>>());
    }

    fn capacities(list: &FreeList) -> Vec<usize> {
        list.unused.lock().buffers.iter().map(BytesMut::capacity).collect()
    }

    #[test]
    fn similar_lengths_share_buffers() {
        let mut list = FreeList::default();
        drop(list.bytes_with(1_100, |buffer| buffer.resize(1_100, 1)));
        assert_eq!(capacities(&list), [1_152]);
        cycle(&mut list, &[1_025]);
        assert_eq!(capacities(&list), [1_152]);
        assert_eq!(list.bytes_with(1_025, |buffer| buffer.resize(1_025, 2)), vec![2; 1_025]);
    }

    #[test]
    fn new_lengths_replace_old_buffers() {
        let mut list = FreeList::default();
        cycle(&mut list, &[1_024; 3]);
        cycle(&mut list, &[2_048]);
        assert_eq!(capacities(&list), [1_024, 2_048]);
    }

    #[test]
    fn unused_bytes_are_bounded() {
        let mut list = FreeList::default();
        cycle(&mut list, &[UNUSED_BYTES_MAX / 2; 3]);
        assert_eq!(capacities(&list), [UNUSED_BYTES_MAX / 2; 2]);
    }

    #[test]
    fn only_idle_lists_are_trimmed() {
        let mut list = FreeList::default();
        list.trim(Nanos(0));
        cycle(&mut list, &[1_024]);
        list.trim(IDLE_TIMEOUT);
        assert_eq!(capacities(&list), [1_024]);
        list.trim(IDLE_TIMEOUT + IDLE_TIMEOUT);
        assert_eq!(capacities(&list), []);
    }
}
