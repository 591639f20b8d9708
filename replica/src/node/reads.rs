//! Reads that wait for a confirmation of the leader or for a slot.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use bytes::Bytes;
use quorate_consensus::{Nanos, ReadReady, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of waiting reads; further ones wait in the request queue.
const READS_MAX: usize = 65_536;
/// The same for the size of their queries.
const QUERY_BYTES_MAX: usize = 64 << 20;

/// Queries of one client request.
pub(crate) struct Read {
    pub(crate) count: u32,
    pub(crate) queries: Bytes,
    pub(crate) reply: ReplySender,
    pub(crate) arrived_at: Nanos,
}

/// The waiting reads.
#[derive(Default)]
pub(crate) struct Reads {
    /// Linearizable reads with the tickets of the core, in order.
    linearizable: VecDeque<(u64, Read)>,
    /// Confirmed tickets, each with the slot that must be applied before.
    confirmed: VecDeque<ReadReady>,
    /// The newest confirmed ticket whose slot is applied.
    ready_through: Option<u64>,
    /// Reads that wait only for a slot, in the order of slot and arrival.
    bounded: BTreeMap<(Slot, u64), Read>,
    /// Reads that were ready, and did not fit the last turn.
    postponed: VecDeque<Read>,
    /// Number of bounded reads so far.
    bounded_arrivals: u64,
    /// Size of the queries in `linearizable`, `bounded` and `postponed`.
    bytes: usize,
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.linearizable.len() + self.bounded.len() + self.postponed.len()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.len() < READS_MAX && self.bytes < QUERY_BYTES_MAX
    }

    pub(crate) fn are_idle(&self) -> bool {
        self.len() == 0 && self.confirmed.is_empty()
    }

    /// Adds a linearizable read that the core will confirm by `ticket`.
    pub(crate) fn push_linearizable(&mut self, ticket: u64, read: Read) {
        self.bytes += read.queries.len();
        self.linearizable.push_back((ticket, read));
    }

    /// Adds a read that waits for `slot`.
    pub(crate) fn push_bounded(&mut self, slot: Slot, read: Read) {
        self.bytes += read.queries.len();
        self.bounded_arrivals += 1;
        self.bounded.insert((slot, self.bounded_arrivals), read);
    }

    pub(crate) fn confirm(&mut self, ready: ReadReady) {
        self.confirmed.push_back(ready);
    }

    /// Removes the next confirmed read whose slot is applied, if the state `is_current` for it.
    pub(crate) fn pop_linearizable(
        &mut self,
        applied: Slot,
        is_current: impl Fn(&Read) -> bool,
    ) -> Option<Read> {
        while let Some(ready) = self.confirmed.pop_front_if(|ready| ready.slot <= applied) {
            self.ready_through = self.ready_through.max(Some(ready.through));
        }
        let through = self.ready_through?;
        let is_ready = |(ticket, read): &mut (u64, Read)| *ticket <= through && is_current(read);
        let (_, read) = self.linearizable.pop_front_if(is_ready)?;
        self.bytes -= read.queries.len();
        Some(read)
    }

    /// Keeps the reads that a task has left, for [`Reads::resume`].
    pub(crate) fn postpone(&mut self, left: &mut VecDeque<Read>) {
        self.bytes += query_bytes(left);
        self.postponed.append(left);
    }

    pub(crate) fn resume(&mut self, ready: &mut VecDeque<Read>) {
        if !self.postponed.is_empty() {
            self.bytes -= query_bytes(&self.postponed);
            ready.append(&mut self.postponed);
        }
    }

    /// Removes the next bounded read whose slot is applied.
    pub(crate) fn pop_bounded(&mut self, applied: Slot) -> Option<Read> {
        let read = self.bounded.first_entry().filter(|first| first.key().0 <= applied)?.remove();
        self.bytes -= read.queries.len();
        Some(read)
    }

    /// Fails reads that have waited for `timeout`. Returns their number.
    pub(crate) fn expire(&mut self, now: Nanos, timeout: Nanos, reason: &Reason) -> u64 {
        let is_late = |read: &Read| now.since(read.arrived_at) >= timeout;
        let mut failed = 0;
        let mut fail = |read: Read, reason| {
            failed += 1;
            self.bytes -= read.queries.len();
            let _ = read.reply.send(Err(Failure::Rejected(reason)));
        };
        while let Some((_, read)) = self.linearizable.pop_front_if(|(_, read)| is_late(read)) {
            fail(read, reason.clone());
        }
        while let Some(read) = self.postponed.pop_front_if(|read| is_late(read)) {
            fail(read, reason.clone());
        }
        for ((slot, _), read) in self.bounded.extract_if(.., |_, read| is_late(read)) {
            let is_applied = slot == Slot::ZERO;
            fail(read, if is_applied { reason.clone() } else { Reason::NotApplied(slot) });
        }
        failed
    }

    /// Fails all reads: this replica will never answer them.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        let linearizable = self.linearizable.drain(..).map(|(_, read)| read);
        let bounded = std::mem::take(&mut self.bounded).into_values();
        for read in linearizable.chain(bounded).chain(self.postponed.drain(..)) {
            let _ = read.reply.send(Err(Failure::Rejected(reason.clone())));
        }
        self.bytes = 0;
    }
}

fn query_bytes(reads: &VecDeque<Read>) -> usize {
    reads.iter().map(|read| read.queries.len()).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    fn read(count: u32) -> Read {
        let (reply, _) = oneshot::channel();
        Read { count, queries: Bytes::new(), reply, arrived_at: Nanos(0) }
    }

    // Rule R6.
    #[test]
    fn a_linearizable_read_waits_for_its_confirmation_and_its_slot() {
        let mut reads = Reads::default();
        for ticket in 1..=3 {
            reads.push_linearizable(ticket, read(ticket as u32));
        }
        assert!(reads.pop_linearizable(Slot(9), |_| true).is_none(), "not confirmed");

        reads.confirm(ReadReady { through: 2, slot: Slot(5) });
        assert!(reads.pop_linearizable(Slot(4), |_| true).is_none(), "not applied");
        assert_eq!(reads.pop_linearizable(Slot(5), |_| true).unwrap().count, 1);
        assert_eq!(reads.pop_linearizable(Slot(5), |_| true).unwrap().count, 2);
        assert!(reads.pop_linearizable(Slot(5), |_| true).is_none(), "ticket 3 is not confirmed");
        assert_eq!(reads.len(), 1);
    }

    #[test]
    fn long_queries_take_room_until_they_are_answered_or_fail() {
        let queries = Bytes::from(vec![0; QUERY_BYTES_MAX / 2]);
        let long = || Read { queries: queries.clone(), ..read(1) };
        let mut reads = Reads::default();
        reads.push_linearizable(1, long());
        reads.push_bounded(Slot(1), long());
        assert!(!reads.has_room());

        let mut ready = reads.pop_bounded(Slot(1)).into_iter().collect();
        assert!(reads.has_room());
        reads.postpone(&mut ready);
        assert!(!reads.has_room());
        assert_eq!((reads.expire(Nanos(1), Nanos(1), &Reason::TimedOut), reads.bytes), (2, 0));
    }

    // Rule T5.
    #[test]
    fn a_confirmed_read_waits_for_a_deadline_that_is_overdue() {
        let mut reads = Reads::default();
        reads.push_linearizable(1, read(1));
        reads.confirm(ReadReady { through: 1, slot: Slot(5) });
        assert!(reads.pop_linearizable(Slot(5), |_| false).is_none());
        assert!(reads.pop_linearizable(Slot(6), |_| true).is_some());
    }

    // Rule R12.
    #[test]
    fn bounded_reads_are_answered_in_the_order_of_their_slots() {
        let mut reads = Reads::default();
        reads.push_bounded(Slot(7), read(7));
        reads.push_bounded(Slot(5), read(5));
        assert!(reads.pop_bounded(Slot(4)).is_none());
        assert_eq!(reads.pop_bounded(Slot(6)).unwrap().count, 5);
        assert!(reads.pop_bounded(Slot(6)).is_none());
        assert_eq!(reads.pop_bounded(Slot(7)).unwrap().count, 7);
        assert!(reads.are_idle());
    }
}
