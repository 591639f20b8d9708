//! Queues reads until the leader has confirmed them or their slot is applied, and schedules them on
//! the state machine (rule R15).
//!
//! Reads do not go through the log, so they need no log space and no fsync, and one confirmation
//! round serves all waiting reads.
//!
//! Queries run on the same thread that applies commands, and we only know their cost afterwards.
//! Reads and commands therefore take turns on the thread. A [`ReadTask`] ends after a short time
//! slice, or after the query that overruns it, and commands then get priority for as long as the
//! task took. If both sides are saturated, each gets about half of the thread. If one side is idle,
//! it does not delay the other.
//!
//! # Why callers don't read the state themselves
//!
//! A leader with a lease could let each caller read the state on its own thread. That would be many
//! times faster within the leader's process, but hardly faster for remote clients. That gain does
//! not justify a lock around the state, a second trait, and a second read path that bypasses
//! admission control.

use crate::client::completion::{Completer, Relay};
use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::client::request::{Queries, Terms};
use crate::client::view::{Reader, View};
use crate::node::requests::sessions::Expiry;
use crate::state::guard::guard;
use crate::state::replicated_state::Answers;
use crate::state::scope::Effects;
use crate::state::state_machine::AnyView;
use bytes::Bytes;
use quorate_consensus::{Nanos, ReadReady, Slot};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The maximum total size of the waiting reads. Further ones wait in the request queue.
const QUERY_BYTES_MAX: usize = 64 << 20;
/// What each caller adds to that size, which allows 65,536 of them.
const CALLER_BYTES: usize = 1 << 10;

/// After this much time, a task does not start another read.
const SLICE: Nanos = Nanos::from_millis(2);
/// The maximum number of reads that a task takes. Any that it does not get to are put back.
const TASK_READS_MAX: usize = 256;
/// Bytes of replies per iteration. The limit gives callers a chance to collect them in between.
const REPLY_BYTES_PER_TURN: usize = 16 << 20;

/// A batch of queries.
pub(crate) struct Read {
    pub(crate) queries: Queries,
    pub(crate) terms: Terms,
}

impl Read {
    fn bytes(&self) -> usize {
        self.queries.items.len() + CALLER_BYTES * self.queries.reply.count() as usize
    }
}

/// The waiting reads.
#[derive(Default)]
pub(crate) struct Reads {
    /// Linearizable reads with their tickets from the core, in order.
    linearizable: VecDeque<(u64, Read)>,
    /// Confirmed tickets, each with the slot that must be applied first.
    confirmed: VecDeque<ReadReady>,
    /// The newest confirmed ticket whose slot is applied.
    ready_through: Option<u64>,
    /// Reads that are only waiting for a slot, ordered by slot and then by arrival.
    bounded: BTreeMap<(Slot, u64), Read>,
    /// Reads that wait only for the state machine, in the order in which they became ready.
    ready: VecDeque<Read>,
    /// Commands have priority until this time, to make up for the last read task.
    commands_first_until: Nanos,
    /// When the commit for the next task's views began. Its duration is charged to that task.
    commit_began: Option<Nanos>,
    /// Bytes of replies in this iteration.
    reply_bytes: usize,
    /// Number of bounded reads so far.
    bounded_arrivals: u64,
    /// Size of the reads in `linearizable`, `bounded` and `ready`.
    bytes: usize,
    /// Time from [`Reads::pause`] that still has to be credited to the reads in the current task.
    paused: Nanos,
}

/// Reads that the state machine answers in one task.
#[derive(Default)]
pub(crate) struct ReadTask {
    reads: VecDeque<Read>,
    began: Nanos,
    /// When the last read ended.
    now: Nanos,
    reply_bytes: usize,
    failed: u64,
    /// The callers of the last read, if they are still waking each other.
    pub(crate) relay: Option<Relay>,
}

impl ReadTask {
    /// Answers reads from `state`, which is at `slot`, until the time slice or this iteration's
    /// reply budget is used up. `clock` returns the current time, or `None` in a simulation.
    pub(crate) fn run<S>(
        &mut self,
        clock: impl Fn() -> Option<Nanos>,
        (state, slot): (&mut S, Slot),
        mut query: impl FnMut(&mut S, &[u8], &mut dyn FnMut() -> bool) -> Answers,
        view: impl Fn(&S) -> Result<View<AnyView>, Reason>,
    ) {
        while self.has_budget()
            && let Some(mut read) = self.reads.pop_front()
        {
            // The next query may take long, so nobody is left to the relay.
            self.relay = None;
            // Callers that give up and retry would otherwise multiply the work.
            if read.queries.reply.has_gone() {
                if let Some(first) = self.keep_rest(&mut read, 1) {
                    self.reads.push_front(Read { queries: first, terms: read.terms });
                }
                continue;
            }
            if self.now >= read.terms.deadline() {
                self.fail(read.queries.reply, Reason::TimedOut);
                continue;
            }

            match read.queries.reply {
                Reader::Replies(_) | Reader::Port(_) => {
                    let end = (self.began + SLICE).min(read.terms.deadline());
                    let is_whole = !read.queries.are_separate;
                    let mut may_continue = || is_whole || clock().is_none_or(|now| now < end);
                    let mut run = || query(state, &read.queries.items, &mut may_continue);
                    let answers = match &read.queries.reply {
                        Reader::Port(reply) if let Some(principal) = reply.principal() => {
                            Effects::query_as(Arc::clone(principal), run)
                        }
                        _ => run(),
                    };
                    self.deliver(read, answers, slot);
                }
                Reader::Barrier(sender) => drop(sender.send(Ok(Bytes::new()))),
                // If the caller has gone, this runs the view's destructor.
                Reader::View(sender) => {
                    let _ = guard(|| {
                        let view = view(state).inspect_err(|_| self.failed += 1);
                        sender.deliver(view.map_err(Failure::Rejected));
                    });
                }
            }
            self.now = clock().unwrap_or(self.now);
        }
    }

    /// Replies to the callers that have their answers. The others come next.
    fn deliver(&mut self, mut read: Read, answers: Answers, slot: Slot) {
        let Answers { replies, count, error } = answers;
        // A failure is only reported once its query is the first one.
        let error = error.filter(|_| count == 0 || !read.queries.are_separate);
        let answered = self.keep_rest(&mut read, count.max(1)).unwrap_or(read.queries);
        match (answered.reply, error) {
            (reader, Some(reason)) => self.fail(reader, reason),
            (Reader::Replies(callers), None) => {
                self.reply_bytes += replies.len();
                self.relay = callers.reply(replies, slot);
            }
            (Reader::Port(reply), None) => {
                self.reply_bytes += replies.len();
                reply.send(Ok((slot, GroupOutcome::Applied(replies))));
            }
            (Reader::Barrier(_) | Reader::View(_), None) => unreachable!("they have no queries"),
        }
    }

    /// If `read` has more than `count` callers, returns the first `count` and puts the others back.
    fn keep_rest(&mut self, read: &mut Read, count: u32) -> Option<Queries> {
        let first = read.queries.split_to(count)?;
        let rest = std::mem::replace(&mut read.queries, answered());
        self.reads.push_front(Read { queries: rest, terms: read.terms });
        Some(first)
    }

    fn fail(&mut self, reader: Reader, reason: Reason) {
        self.failed += u64::from(reader.count());
        reader.fail(Failure::Rejected(reason));
    }

    fn has_budget(&self) -> bool {
        self.now.since(self.began) < SLICE && self.reply_bytes < REPLY_BYTES_PER_TURN
    }

    /// Fails the reads that are not answered.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        for read in self.reads.drain(..) {
            read.queries.reply.fail(Failure::Rejected(reason.clone()));
        }
    }
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.linearizable.len() + self.bounded.len() + self.ready.len()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < QUERY_BYTES_MAX
    }

    pub(crate) fn are_idle(&self) -> bool {
        self.len() == 0 && self.confirmed.is_empty()
    }

    /// Adds a linearizable read that the core will confirm by `ticket`.
    pub(crate) fn push_linearizable(&mut self, ticket: u64, read: Read) {
        self.bytes += read.bytes();
        self.linearizable.push_back((ticket, read));
    }

    /// Adds a read that waits for `slot`.
    pub(crate) fn push_bounded(&mut self, slot: Slot, read: Read) {
        self.bytes += read.bytes();
        self.bounded_arrivals += 1;
        self.bounded.insert((slot, self.bounded_arrivals), read);
    }

    pub(crate) fn confirm(&mut self, ready: ReadReady) {
        self.confirmed.push_back(ready);
    }

    /// Marks confirmed reads as ready once their slot is applied and the state `is_current` for
    /// them. The state is not current while an expiry is overdue and still waiting for its
    /// timestamp (rule T5). Returns the number of queries in those reads.
    pub(crate) fn release_linearizable(
        &mut self,
        applied: Slot,
        is_current: impl Fn(&Read) -> bool,
    ) -> u64 {
        while let Some(ready) = self.confirmed.pop_front_if(|ready| ready.slot <= applied) {
            self.ready_through = self.ready_through.max(Some(ready.through));
        }
        let Some(through) = self.ready_through else { return 0 };

        let mut queries = 0;
        let is_ready = |(ticket, read): &mut (u64, Read)| *ticket <= through && is_current(read);
        while let Some((_, read)) = self.linearizable.pop_front_if(is_ready) {
            queries += read.queries.reads();
            self.ready.push_back(read);
        }
        queries
    }

    /// Marks bounded reads as ready once their slot is applied. Returns the number of queries in
    /// them.
    pub(crate) fn release_bounded(&mut self, applied: Slot) -> u64 {
        let mut queries = 0;
        while let Some(first) = self.bounded.first_entry().filter(|it| it.key().0 <= applied) {
            queries += first.get().queries.reads();
            self.ready.push_back(first.remove());
        }
        queries
    }

    /// Resets the reply budget at the start of an event loop iteration.
    pub(crate) fn renew_budget(&mut self) {
        self.reply_bytes = 0;
    }

    /// Whether reads are ready, and this iteration may still answer some.
    pub(crate) fn has_task(&self) -> bool {
        !self.ready.is_empty() && self.reply_bytes < REPLY_BYTES_PER_TURN
    }

    /// Whether reads have to wait for the commands that can be applied at `now`.
    pub(crate) fn do_commands_go_first(&self, now: Nanos) -> bool {
        now < self.commands_first_until
    }

    /// Whether the next task would take a view.
    pub(crate) fn has_view(&self) -> bool {
        self.ready.iter().take(TASK_READS_MAX).any(|read| read.queries.reply.is_view())
    }

    /// Called when a durable state machine commits so that a view can be taken.
    pub(crate) fn on_commit(&mut self, now: Nanos) {
        self.commit_began = Some(now);
    }

    /// Moves the oldest ready reads into `task`, which is empty. Those that have timed out
    /// will fail there.
    pub(crate) fn begin_task(&mut self, task: &mut ReadTask, now: Nanos) {
        let mut reads = std::mem::take(&mut task.reads);
        reads.extend(self.ready.drain(..self.ready.len().min(TASK_READS_MAX)));
        self.bytes -= query_bytes(&reads);
        self.paused = Nanos(0);
        let reply_bytes = self.reply_bytes;
        *task = ReadTask { reads, began: now, now, reply_bytes, failed: 0, relay: None };
    }

    /// Takes back the reads that `task` did not get to, and gives commands as much time as the task
    /// took. `turn` is the start of the current iteration. Returns the number of reads that failed.
    pub(crate) fn end_task(&mut self, task: &mut ReadTask, turn: Nanos) -> u64 {
        // A simulation has no clock inside a task, but it runs iterations during a long one.
        let ended = task.now.max(turn);
        self.commands_first_until =
            ended + ended.since(self.commit_began.take().unwrap_or(task.began));
        self.reply_bytes = task.reply_bytes;

        self.bytes += query_bytes(&task.reads);
        task.reads.iter_mut().for_each(|read| read.terms.pause(self.paused));
        task.reads.drain(..).rev().for_each(|read| self.ready.push_front(read));
        task.failed
    }

    /// The arrival of the oldest read that waits for the leader.
    pub(crate) fn unconfirmed_since(&self) -> Option<Nanos> {
        self.linearizable.front().map(|(_, read)| read.terms.arrived_at)
    }

    /// Excludes `time` from the reads' timeouts (rule S17).
    pub(crate) fn pause(&mut self, time: Nanos) {
        self.paused = self.paused + time;
        let linearizable = self.linearizable.iter_mut().map(|(_, read)| read);
        for read in linearizable.chain(self.bounded.values_mut()).chain(&mut self.ready) {
            read.terms.pause(time);
        }
    }

    /// Fails the reads that have expired. Returns their number.
    pub(crate) fn expire(&mut self, expiry: &Expiry) -> u64 {
        let mut failed = 0;
        // An abandoned read is skipped when it comes up.
        let mut is_kept = |read: &mut Read, awaited: Slot| {
            let Some(reason) = expiry.of(&read.terms, || false) else { return true };
            // A stale read waits for slot 0, so it can only have been waiting for a busy state
            // machine.
            let reason = if awaited == Slot::ZERO { reason } else { Reason::NotApplied(awaited) };
            self.bytes -= read.bytes();
            let reply = std::mem::replace(&mut read.queries, answered()).reply;
            failed += u64::from(reply.count());
            reply.fail(Failure::Rejected(reason));
            false
        };
        self.linearizable.retain_mut(|(_, read)| is_kept(read, Slot::ZERO));
        self.ready.retain_mut(|read| is_kept(read, Slot::ZERO));
        self.bounded.retain(|(slot, _), read| is_kept(read, *slot));
        // No task follows that commit, and a later task must not be charged for the time since.
        self.commit_began.take_if(|_| self.ready.is_empty());
        failed
    }

    /// Fails all reads, because this replica will never answer them.
    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        let linearizable = self.linearizable.drain(..).map(|(_, read)| read);
        let bounded = std::mem::take(&mut self.bounded).into_values();
        for read in linearizable.chain(bounded).chain(self.ready.drain(..)) {
            read.queries.reply.fail(Failure::Rejected(reason.clone()));
        }
        self.bytes = 0;
    }
}

/// What is left of a read whose callers have been taken out.
fn answered() -> Queries {
    Queries::none(Reader::Replies(Completer::default()))
}

fn query_bytes(reads: &VecDeque<Read>) -> usize {
    reads.iter().map(Read::bytes).sum()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::client::pending::Pending;
    use crate::node::requests::sessions::fixtures::expiry;
    use std::cell::Cell;

    type Caller = Pending;

    const TIMEOUT: Nanos = Nanos::from_millis(100);

    fn read(count: u32) -> Read {
        request(count, Bytes::new()).0
    }

    fn request(count: u32, items: Bytes) -> (Read, Caller) {
        let mut callers = Completer::default();
        let caller = Pending::batched(Ok(callers.add_caller()));
        let queries =
            Queries { count, items, are_separate: false, reply: Reader::Replies(callers) };
        (Read { queries, terms: Terms::new(TIMEOUT) }, caller)
    }

    /// A ready read for each element. Its query takes this many milliseconds; 0 fails.
    fn ready(millis: &[u8]) -> (Reads, Vec<Caller>) {
        let mut reads = Reads::default();
        let push = |millis: &u8| {
            let (read, caller) = request(1, vec![*millis].into());
            reads.push_bounded(Slot::ZERO, read);
            caller
        };
        let callers = millis.iter().map(push).collect();
        reads.release_bounded(Slot::ZERO);
        (reads, callers)
    }

    /// Runs one task at `start_ms`. Returns the queries that it has run.
    fn run_task(reads: &mut Reads, start_ms: u64) -> Vec<u8> {
        let start = Nanos::from_millis(start_ms);
        let now = Cell::new(start);
        let mut ran = Vec::new();
        let query = |(): &mut (), query: &[u8], _: &mut dyn FnMut() -> bool| {
            ran.push(query[0]);
            now.set(now.get() + Nanos::from_millis(query[0].into()));
            let error = (query[0] == 0).then(|| Reason::QueryFailed("0".into()));
            Answers { replies: Bytes::new(), count: error.is_none().into(), error }
        };

        let mut task = ReadTask::default();
        reads.begin_task(&mut task, start);
        task.run(|| Some(now.get()), (&mut (), Slot::ZERO), query, |()| unreachable!());
        reads.end_task(&mut task, start);
        ran
    }

    // Rule R6.
    #[test]
    fn a_linearizable_read_waits_for_its_confirmation_and_its_slot() {
        let mut reads = Reads::default();
        for (ticket, count) in [(1, 1), (2, 10), (3, 100)] {
            reads.push_linearizable(ticket, read(count));
        }
        assert_eq!(reads.release_linearizable(Slot(9), |_| true), 0, "not confirmed");

        reads.confirm(ReadReady { through: 2, slot: Slot(5) });
        assert_eq!(reads.release_linearizable(Slot(4), |_| true), 0, "not applied");
        assert_eq!(reads.release_linearizable(Slot(5), |_| true), 11, "ticket 3 is not confirmed");
    }

    #[test]
    fn long_queries_take_room_until_they_are_answered_or_fail() {
        let queries = Bytes::from(vec![0; QUERY_BYTES_MAX / 2]);
        let long = || request(1, queries.clone()).0;
        let mut reads = Reads::default();
        reads.push_linearizable(1, long());
        reads.push_bounded(Slot(1), long());
        reads.release_bounded(Slot(1));
        assert!(!reads.has_room());

        let mut task = ReadTask::default();
        reads.begin_task(&mut task, Nanos(0));
        assert!(reads.has_room());
        reads.end_task(&mut task, Nanos(0));
        assert!(!reads.has_room());
        assert_eq!((reads.expire(&expiry(100)), reads.bytes), (2, 0));
    }

    // Rule T5.
    #[test]
    fn a_confirmed_read_waits_for_a_deadline_that_is_overdue() {
        let mut reads = Reads::default();
        reads.push_linearizable(1, read(1));
        reads.confirm(ReadReady { through: 1, slot: Slot(5) });
        assert_eq!(reads.release_linearizable(Slot(5), |_| false), 0);
        assert_eq!(reads.release_linearizable(Slot(6), |_| true), 1);
    }

    // Rule R12.
    #[test]
    fn a_bounded_read_waits_for_its_own_slot_only() {
        let mut reads = Reads::default();
        reads.push_bounded(Slot(7), read(7));
        reads.push_bounded(Slot(5), read(5));
        assert_eq!([4, 6, 6, 7].map(|slot| reads.release_bounded(Slot(slot))), [0, 5, 0, 7]);
    }

    // Rule R15.
    #[test]
    fn a_task_ends_after_its_slice_and_commands_get_as_much_time() {
        let (mut reads, _callers) = ready(&[1, 15, 3, 1]);
        assert_eq!(run_task(&mut reads, 0), [1, 15]);
        assert!(reads.do_commands_go_first(Nanos::from_millis(31)));
        assert!(!reads.do_commands_go_first(Nanos::from_millis(32)));

        assert_eq!(run_task(&mut reads, 32), [3]);
        assert_eq!(run_task(&mut reads, 35), [1]);
        assert!(reads.are_idle() && reads.bytes == 0);
    }

    // Rule R15.
    #[test]
    fn a_query_is_not_run_for_a_caller_that_has_gone_or_after_its_timeout() {
        let (mut reads, mut callers) = ready(&[9, 1, 8]);
        callers.remove(0);
        assert_eq!(run_task(&mut reads, 99), [1]);
        assert_eq!(callers.remove(1).wait(), Err(Failure::Rejected(Reason::TimedOut)));
    }

    // Rule R15.
    #[test]
    fn a_query_fails_alone() {
        let (mut reads, callers) = ready(&[1, 0, 1]);
        run_task(&mut reads, 0);
        let answered = callers.into_iter().map(|caller| caller.wait().is_ok());
        assert_eq!(answered.collect::<Vec<_>>(), [true, false, true]);
    }
}
