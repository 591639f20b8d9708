//! Linearizable reads on the client's thread, under the leader's lease (rule R14).
//!
//! In every turn the replica's thread publishes the end of its lease, the commit slot and the
//! applied slot. It does so before it sends any message or reply that depends on them. If a client
//! finds that the lease is valid and that all committed slots are applied, it reads the state
//! machine directly, without a message, a queue or another thread.

use crate::clock::{CLOCK_JUMP_NANOS, Clock};
use crate::state::replies::Replies;
use crate::state::state_machine::{Context, REPLY_BYTES_MAX, StateReader};
use crate::threads::lease::PublishedLease;
use bytes::Bytes;
use quorate_consensus::batch::take_item;
use quorate_consensus::{Nanos, Slot};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The state of the replica's thread that lease reads depend on.
pub(crate) struct LeaseReads {
    reader: Option<Arc<dyn StateReader>>,
    /// Start of the replica's monotonic clock; unset while no thread drives the replica.
    start: OnceLock<Instant>,
    lease: PublishedLease,
    /// Newest applied time stamp in milliseconds.
    time_ms: AtomicU64,
    /// How far the time of the state machine is behind the time stamps (rule T6).
    set_back_ms: AtomicU64,
    /// Replicated time from which on the applied state is too old for a read (rule T5).
    outdated_at_ms: AtomicU64,
    /// Replicated time minus the replica's clock, in nanoseconds.
    time_offset: AtomicI64,
    /// [`Clock::offset`] at the last turn.
    clock_offset: AtomicI64,
    /// Number of served reads.
    served: AtomicU64,
}

/// What a turn of the replica publishes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Published {
    /// End of the lease; `None` without a lease, or while the state must not be read.
    pub(crate) until: Option<Nanos>,
    pub(crate) committed: Slot,
    pub(crate) clock_offset: i64,
    /// Replicated time minus the replica's clock, in nanoseconds.
    pub(crate) time_offset: i64,
}

impl LeaseReads {
    /// Without a `reader` there are no lease reads.
    pub(crate) fn new(reader: Option<Arc<dyn StateReader>>) -> Self {
        Self {
            reader,
            start: OnceLock::new(),
            lease: PublishedLease::default(),
            time_ms: AtomicU64::new(0),
            set_back_ms: AtomicU64::new(0),
            outdated_at_ms: AtomicU64::new(u64::MAX),
            time_offset: AtomicI64::new(0),
            clock_offset: AtomicI64::new(0),
            served: AtomicU64::new(0),
        }
    }

    /// Sets the start of the replica's monotonic clock.
    pub(crate) fn set_start(&self, start: Instant) {
        let _ = self.start.set(start);
    }

    /// Whether there can be reads under a lease.
    pub(crate) fn is_enabled(&self) -> bool {
        self.reader.is_some()
    }

    /// Number of served reads.
    pub(crate) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Called by the replica's thread before anything leaves that shows the new state.
    pub(crate) fn publish(&self, now: Published) {
        // The offsets first, so that a client that sees the lease compares its clock with them.
        self.clock_offset.store(now.clock_offset, Ordering::Release);
        self.time_offset.store(now.time_offset, Ordering::Relaxed);
        self.lease.publish(now.until, now.committed);
    }

    /// The state machine includes all slots up to `slot`.
    pub(crate) fn on_applied(
        &self,
        slot: Slot,
        time_ms: u64,
        set_back_ms: u64,
        outdated_at_ms: Option<u64>,
    ) {
        if self.reader.is_some() {
            self.outdated_at_ms.store(outdated_at_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
            self.time_ms.store(time_ms, Ordering::Relaxed);
            self.set_back_ms.store(set_back_ms, Ordering::Relaxed);
            self.lease.on_applied(slot);
        }
    }

    /// Reads the replica's clock; `None` while no thread drives the replica.
    pub(crate) fn clock(&self) -> Option<Clock> {
        self.start.get().copied().map(Clock::read)
    }

    /// Runs `count` queries if the lease is valid. `None`: submit them to the replica's thread.
    pub(crate) fn read(
        &self,
        clock: impl FnOnce() -> Option<Clock>,
        count: u32,
        queries: &[u8],
    ) -> Option<Bytes> {
        let reader = self.reader.as_ref()?;
        let mut now = Nanos(0);
        let slot = self.lease.readable_slot(|until| {
            let Some(clock) = clock() else { return false };
            now = clock.now;
            let published_offset = i128::from(self.clock_offset.load(Ordering::Acquire));
            let clock_jumped = (clock.offset() - published_offset).abs() > CLOCK_JUMP_NANOS;
            now < until && !clock_jumped
        })?;

        let time = self.time_offset.load(Ordering::Relaxed).saturating_add_unsigned(now.0);
        let time_ms = (time.max(0) as u64 / 1_000_000).max(self.time_ms.load(Ordering::Relaxed));
        if time_ms >= self.outdated_at_ms.load(Ordering::Relaxed) {
            return None;
        }
        let time_ms = time_ms.saturating_sub(self.set_back_ms.load(Ordering::Relaxed));
        let context = Context { slot, time_ms, reply_bytes_max: REPLY_BYTES_MAX };
        let mut rest = queries;
        let mut replies = Replies::with_capacity(256);
        while let Some(query) = take_item(&mut rest).filter(|_| replies.has_room_for_query()) {
            if !replies.add(|reply| reader.query(&context, query, reply)) {
                return None;
            }
        }
        self.served.fetch_add(u64::from(count), Ordering::Relaxed);
        Some(replies.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use quorate_consensus::batch::put_item;

    /// Echoes queries. The flag is the result: whether the state was readable.
    struct Echo(bool);

    impl StateReader for Echo {
        fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) -> bool {
            reply.extend_from_slice(query);
            self.0
        }
    }

    const START_MS: u64 = 1_700_000_000_000;
    const OFFSET: i64 = START_MS as i64 * 1_000_000;
    const PUBLISHED: Published =
        Published { until: None, committed: Slot(5), clock_offset: OFFSET, time_offset: OFFSET };

    fn at(ms: u64) -> Clock {
        Clock { now: Nanos::from_millis(ms), wall_ms: START_MS + ms }
    }

    /// A lease until 100 ms, with slot 5 committed.
    fn with_lease(readable: bool) -> LeaseReads {
        let reads = LeaseReads::new(Some(Arc::new(Echo(readable))));
        let until = Some(Nanos::from_millis(100));
        reads.publish(Published { until, ..PUBLISHED });
        reads
    }

    fn query(reads: &LeaseReads, clock: Clock) -> Option<Bytes> {
        let mut query = BytesMut::new();
        put_item(&mut query, b"?");
        reads.read(|| Some(clock), 1, &query)
    }

    #[test]
    fn committed_slots_are_applied_before_a_read() {
        let reads = with_lease(true);
        assert_eq!(query(&reads, at(1)), None);
        reads.on_applied(Slot(4), 0, 0, None);
        assert_eq!(query(&reads, at(1)), None);

        reads.on_applied(Slot(5), 0, 0, None);
        assert_eq!(query(&reads, at(1)).as_deref(), Some(&[1, b'?'][..]));
        assert_eq!(reads.served(), 1);
    }

    #[test]
    fn no_read_after_expiry_clock_jump_or_revocation() {
        let reads = with_lease(true);
        reads.on_applied(Slot(5), 0, 0, None);
        assert!(query(&reads, at(99)).is_some());
        assert_eq!(query(&reads, at(100)), None);

        // The machine was suspended: the monotonic clock stopped, the wall clock did not.
        assert_eq!(query(&reads, Clock { wall_ms: START_MS + 5_000, ..at(1) }), None);

        reads.publish(PUBLISHED);
        assert_eq!(query(&reads, at(1)), None);
        assert_eq!(reads.served(), 1);
    }

    #[test]
    fn unreadable_state_falls_back_to_the_replica_thread() {
        let reads = with_lease(false);
        reads.on_applied(Slot(5), 0, 0, None);
        assert_eq!(query(&reads, at(1)), None);
    }
}
