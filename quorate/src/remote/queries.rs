//! [`Queries`] sends a client's batches of queries, and retries them until their deadlines.

use super::batch::{Batch, Terms, count_of};
use super::pipeline::{Output, RETRY_AFTER};
use super::wire::{ClientMessage, Outcome};
use bytes::Bytes;
use quorate_consensus::Nanos;
use quorate_replica::{Consistency, Failure, GroupOutcome, Reason};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of batches in flight. Those that wait for a slot have a limit of their own, so
/// that they cannot hold up the others.
const IN_FLIGHT_MAX: usize = 256;
const WAITING_MAX: usize = 512;

#[derive(Debug)]
struct Read {
    batch: Batch,
    consistency: Consistency,
}

impl Read {
    /// Whether a healthy replica may take any time to answer.
    fn may_wait(&self) -> bool {
        matches!(self.consistency, Consistency::AtLeast(_))
    }

    /// Removes the first `count` queries, or returns `None` if that would leave none.
    fn split_to(&mut self, count: u32) -> Option<Self> {
        (count < self.batch.count()).then(|| Self { batch: self.batch.split_to(count), ..*self })
    }

    fn has_ended(&self, now: Nanos) -> bool {
        now >= self.batch.deadline || self.batch.is_abandoned()
    }
}

#[derive(Debug)]
pub(super) struct Queries {
    unsent: VecDeque<Read>,
    /// By message ID.
    flights: BTreeMap<u64, Read>,
    /// How many of `flights` may wait.
    waiting: usize,
    /// The current limit on `flights`. It is halved whenever a replica rejects a batch.
    flights_max: usize,
    /// Nothing is sent before this time. Without a delay we could spin while every replica rejects
    /// queries immediately.
    paused_until: Nanos,
    /// Batches in flight whose callers have given up, and which we still have to cancel.
    cancelled: Vec<u64>,
}

impl Queries {
    pub(super) fn new() -> Self {
        let (unsent, flights, cancelled) = Default::default();
        let (flights_max, paused_until) = (IN_FLIGHT_MAX, Nanos(0));
        Self { unsent, flights, waiting: 0, flights_max, paused_until, cancelled }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty() && self.flights.is_empty()
    }

    /// The ID of the oldest message that the replica should answer soon.
    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        if self.flights.len() == self.waiting {
            return None;
        }
        self.flights.iter().find(|(_, read)| !read.may_wait()).map(|(id, _)| *id)
    }

    /// Whether the replica has queries that are waiting for a slot.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting > 0
    }

    pub(super) fn owns(&self, id: u64) -> bool {
        self.flights.contains_key(&id)
    }

    pub(super) fn submit(&mut self, consistency: Consistency, batch: Batch) {
        self.unsent.push_back(Read { batch, consistency });
    }

    /// Sends all that is due.
    pub(super) fn transmit(&mut self, output: &mut Output<'_>) {
        for id in self.cancelled.drain(..) {
            ClientMessage::Cancel { id }.encode(output.bytes);
        }
        while self.flights.len() - self.waiting < self.flights_max
            && output.now >= self.paused_until
            && output.has_room()
            && let Some(mut read) = self.take_next()
        {
            let (length, limit) = (read.batch.items.len(), output.limit);
            if length <= limit && !read.batch.is_partly_abandoned() {
                self.send(read, output);
            } else if let Some(first) = read.split_to(read.batch.count().div_ceil(2)) {
                self.unsent.push_front(read);
                self.unsent.push_front(first);
            } else {
                read.batch.reject(Reason::TooLarge { length, limit });
            }
        }
    }

    fn take_next(&mut self) -> Option<Read> {
        let fits = |read: &Read| self.waiting < WAITING_MAX || !read.may_wait();
        let index = self.unsent.iter().position(fits)?;
        self.unsent.remove(index)
    }

    fn send(&mut self, read: Read, output: &mut Output<'_>) {
        let Read { ref batch, consistency } = read;
        let left_ms = batch.deadline.since(output.now).0.div_ceil(1_000_000);
        let timeout_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
        let count = if batch.items.is_empty() { 0 } else { batch.count() };
        let items = Bytes::copy_from_slice(&batch.items);
        let id =
            output.send(|id| ClientMessage::Queries { id, consistency, timeout_ms, count, items });
        self.waiting += usize::from(read.may_wait());
        self.flights.insert(id, read);
    }

    /// Handles the outcome of message `id`. Queries have no side effects, so if this replica could
    /// not run them, we retry them until their deadline and return the reason.
    pub(super) fn on_outcome(&mut self, id: u64, outcome: Outcome, now: Nanos) -> Option<Reason> {
        let mut read = self.flights.remove(&id)?;
        self.waiting -= usize::from(read.may_wait());
        let (count, answer) = match outcome {
            Ok((slot, GroupOutcome::Applied(items))) => {
                self.flights_max = IN_FLIGHT_MAX.min(self.flights_max + 1);
                // The replica gives a read barrier no reply.
                let items = if items.is_empty() { Bytes::from_static(&[0]) } else { items };
                (count_of(&items).max(1), Ok((items, slot)))
            }
            // The last of these replies is too large for a frame. The others may fit without it.
            Ok((_, GroupOutcome::Forgotten { count: count @ 2.. })) => {
                let first = read.split_to(count - 1);
                self.unsent.push_front(read);
                self.unsent.extend(first);
                return None;
            }
            Ok(_) => (1, Err(Reason::ReplyDropped)),
            // Don't retry. The query would fail on every other replica too, at the same cost to
            // each.
            Err(Failure::Rejected(reason @ Reason::QueryFailed(_))) => (1, Err(reason)),
            Err(Failure::Rejected(reason) | Failure::Unknown(reason)) => {
                // The replica is not to blame if the caller's own timeout has run out.
                let is_in_time = now < read.batch.deadline;
                if is_in_time {
                    self.paused_until = now + RETRY_AFTER;
                    self.flights_max = (self.flights_max / 2).max(1);
                    self.unsent.push_front(read);
                } else {
                    time_out(read, &Reason::TimedOut);
                }
                return is_in_time.then_some(reason);
            }
        };

        let answered = match read.split_to(count) {
            Some(first) => {
                self.unsent.push_front(read);
                first.batch
            }
            None => read.batch,
        };
        match answer {
            Ok((items, slot)) => answered.reply(items, slot),
            Err(reason) => answered.reject(reason),
        }
        None
    }

    pub(super) fn on_connection_lost(&mut self) {
        self.cancelled.clear();
        self.waiting = 0;
        while let Some((_, read)) = self.flights.pop_last() {
            self.unsent.push_front(read);
        }
    }

    /// Fails the queries whose deadline has passed, and drops those whose callers have given up.
    pub(super) fn expire(&mut self, now: Nanos, why: &Reason) {
        // A reply that arrives later is ignored.
        for (id, read) in self.flights.extract_if(.., |_, read| read.has_ended(now)) {
            self.waiting -= usize::from(read.may_wait());
            self.cancelled.push(id);
            time_out(read, why);
        }
        for read in std::mem::take(&mut self.unsent) {
            if read.has_ended(now) { time_out(read, why) } else { self.unsent.push_back(read) }
        }
    }

    /// Rejects each unsent batch for whose terms `refusal` returns a reason.
    pub(super) fn reject_new(&mut self, mut refusal: impl FnMut(&Terms) -> Option<Reason>) {
        for read in std::mem::take(&mut self.unsent) {
            match refusal(&read.batch.terms) {
                Some(reason) => read.batch.reject(reason),
                None => self.unsent.push_back(read),
            }
        }
    }
}

fn time_out(read: Read, why: &Reason) {
    read.batch.reject(match (read.consistency, why) {
        (Consistency::AtLeast(slot), Reason::TimedOut) => Reason::NotApplied(slot),
        _ => why.clone(),
    });
}
