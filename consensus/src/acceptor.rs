//! The Paxos acceptor. It tracks promises and accepted values, and how much of each is durable.
//!
//! It follows three rules (Lamport, "Paxos Made Simple", section 2.2, in the multi-slot form of
//! `docs/internals/spec`): it only promises a ballot that is higher than its last promise, it
//! accepts nothing from a lower ballot, and it accepts a ballot's slots in order. Thanks to the
//! last rule, its whole vote fits into one number: `accepted_slot` under `accepted_ballot`.

use crate::fence::Cleared;
use crate::trace::{Trace, Word, trace};
use crate::window::Window;
use crate::{Ballot, Entry, Slot, Value, ensures, old, requires};
use alloc::collections::VecDeque;

/// A record that the caller must write to the log. Records must become durable in the order in
/// which they are polled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Persist {
    /// A promise of this ballot.
    Promise(Ballot),
    /// An accepted entry.
    Entry(Entry),
}

/// Numbers the [`Persist`] records in the order in which they are polled, starting at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct PersistNumber(pub u64);

/// Once persist `number` is durable, every slot up to `slot` is durably accepted under `ballot`.
#[derive(Clone, Copy, Debug)]
struct Mark {
    number: PersistNumber,
    ballot: Ballot,
    slot: Slot,
}

#[derive(Clone, Debug)]
pub(crate) struct Acceptor {
    promised: Ballot,
    /// The persist that contains `promised`.
    promised_in: PersistNumber,
    accepted_ballot: Ballot,
    accepted_slot: Slot,
    /// The durable part of `accepted_*`. This is the vote that peers may see.
    durable: (Ballot, Slot),
    marks: VecDeque<Mark>,
    pub(crate) window: Window,
    queue: VecDeque<Persist>,
    /// The commit slot when the queue was last empty.
    log_commit_slot: Slot,
    emitted: PersistNumber,
    persisted: PersistNumber,
    trace: Trace,
}

impl Acceptor {
    /// Restores the acceptor after a restart, when everything in the log is durable. `window`
    /// starts after the commit slot recorded in the log; `commit` may be higher than that.
    pub(crate) fn restore(promised: Ballot, commit: Slot, window: Window, trace: Trace) -> Self {
        Self {
            promised,
            promised_in: PersistNumber(0),
            accepted_ballot: Ballot::ZERO,
            accepted_slot: commit,
            durable: (Ballot::ZERO, commit),
            marks: VecDeque::new(),
            log_commit_slot: window.first().previous(),
            window,
            queue: VecDeque::new(),
            emitted: PersistNumber(0),
            persisted: PersistNumber(0),
            trace,
        }
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.promised
    }

    pub(crate) fn is_promise_durable(&self) -> bool {
        self.promised_in <= self.persisted
    }

    pub(crate) fn accepted_ballot(&self) -> Ballot {
        self.accepted_ballot
    }

    pub(crate) fn accepted_slot(&self) -> Slot {
        self.accepted_slot
    }

    /// The durable vote. Every slot up to it is either known to be chosen, or accepted under its
    /// ballot.
    pub(crate) fn vote(&self) -> (Ballot, Slot) {
        self.durable
    }

    /// Promises `ballot`, and returns the persist that must be durable before the promise is sent.
    /// The `Cleared` token proves that no unread write counts as a vote under the current promise
    /// (rule B2).
    pub(crate) fn promise(&mut self, ballot: Ballot, _proof: Cleared) -> PersistNumber {
        requires!(always, A1, ballot > self.promised, "an acceptor promises only upwards");
        self.promised = ballot;
        trace!(self.trace, "promise {ballot}");
        let number = self.emit(Persist::Promise(ballot));
        self.promised_in = number;
        ensures!(checked, A5, number > self.persisted, "a new promise is not durable yet");
        number
    }

    /// Starts accepting under `ballot`, unless we already do. Slots accepted under an older ballot
    /// do not count for the new one, unless they are known to be chosen (rule A4).
    pub(crate) fn begin(&mut self, ballot: Ballot, commit: Slot) {
        requires!(always, A2, ballot >= self.promised, "no acceptance below the promise");
        if ballot != self.accepted_ballot {
            requires!(always, A2, ballot > self.accepted_ballot, "accepted ballots only grow");
            self.accepted_ballot = ballot;
            self.accepted_slot = commit;
            trace!(self.trace, "begin {ballot}");
        }
        ensures!(checked, A4, self.accepted_slot >= commit, "a ballot starts at the commit slot");
    }

    /// Accepts the value of the next slot under the current ballot.
    #[inline(always)]
    pub(crate) fn accept(&mut self, slot: Slot, value: Value) {
        requires!(
            always,
            A3,
            slot == self.accepted_slot.next(),
            "within a ballot slots are accepted in order"
        );
        requires!(
            checked,
            A2,
            self.accepted_ballot >= self.promised,
            "the accepted ballot is not below the promise"
        );

        let ballot = self.accepted_ballot;
        self.window.put(slot, ballot, value.clone());
        self.accepted_slot = slot;
        let entry = Entry { slot, ballot, value };
        trace!(self.trace, "accept {}", Word(&entry));
        self.emit(Persist::Entry(entry));
        ensures!(
            checked,
            A3,
            self.window.get(slot).is_some_and(|(held, _)| *held == ballot),
            "an accepted value is held under its ballot"
        );
    }

    /// Stores a value that is known to be chosen, or a copy of a lost entry. This does not count as
    /// a vote.
    pub(crate) fn learn(&mut self, entry: Entry) {
        requires!(
            checked,
            L4,
            self.window.get(entry.slot).is_none_or(|(held, _)| *held <= entry.ballot),
            "a learned value does not decrease the ballot of its slot"
        );
        self.window.put(entry.slot, entry.ballot, entry.value.clone());
        self.emit(Persist::Entry(entry));
    }

    /// Records that every slot up to `commit` is known to be chosen, so the vote under the current
    /// ballot includes those slots.
    pub(crate) fn chosen_through(&mut self, commit: Slot) {
        self.accepted_slot = self.accepted_slot.max(commit);
        ensures!(checked, L4, self.accepted_slot >= commit, "the vote includes chosen slots");
    }

    /// Arranges for the current vote to become durable together with everything emitted so far.
    /// Returns `true` if all of that is already durable and the durable vote has therefore moved.
    pub(crate) fn mark(&mut self) -> bool {
        let mark =
            Mark { number: self.emitted, ballot: self.accepted_ballot, slot: self.accepted_slot };
        if self.persisted >= mark.number {
            let moved = self.durable != (mark.ballot, mark.slot);
            self.durable = (mark.ballot, mark.slot);
            return moved;
        }
        match self.marks.back_mut() {
            Some(last) if last.number == mark.number => *last = mark,
            _ => self.marks.push_back(mark),
        }
        false
    }

    /// Records that the persists up to `number` are durable. Returns whether the durable vote
    /// moved.
    pub(crate) fn persisted(&mut self, number: PersistNumber) -> bool {
        requires!(always, A5, number <= self.emitted, "only emitted persists become durable");
        trace!(self.trace, "durable {}", number.0);
        let persisted_before = old!(self.persisted);
        self.persisted = self.persisted.max(number);
        let before = self.durable;
        while let Some(mark) = self.marks.front().filter(|mark| mark.number <= number) {
            self.durable = (mark.ballot, mark.slot);
            self.marks.pop_front();
        }
        ensures!(always, A5, self.durable.0 >= before.0, "durable votes only grow");
        ensures!(
            checked,
            A5,
            self.durable.0 <= self.accepted_ballot
                && persisted_before.is_none_or(|before| before <= self.persisted),
            "the durable vote does not exceed the vote"
        );
        self.durable != before
    }

    /// The number of the newest persist.
    pub(crate) fn emitted(&self) -> PersistNumber {
        self.emitted
    }

    /// The number of the newest durable persist.
    pub(crate) fn durable_through(&self) -> PersistNumber {
        self.persisted
    }

    /// Returns the next persist. Once there are none left, later log records may carry
    /// `commit_slot`.
    #[inline(always)]
    pub(crate) fn poll_persist(&mut self, commit_slot: Slot) -> Option<Persist> {
        let persist = self.queue.pop_front();
        if persist.is_none() {
            self.log_commit_slot = commit_slot;
        }
        persist
    }

    /// The highest commit slot that polled persists cover.
    pub(crate) fn log_commit_slot(&self) -> Slot {
        self.log_commit_slot
    }

    #[inline(always)]
    fn emit(&mut self, persist: Persist) -> PersistNumber {
        self.queue.push_back(persist);
        self.emitted.0 += 1;
        self.emitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    fn ballot(round: u64) -> Ballot {
        Ballot { round, node: NodeId(1) }
    }

    fn acceptor() -> Acceptor {
        Acceptor::restore(Ballot::ZERO, Slot::ZERO, Window::starting_at(Slot(1)), Trace::default())
    }

    #[test]
    fn vote_is_visible_when_durable() {
        let mut acceptor = acceptor();
        acceptor.promise(ballot(1), Cleared::FOR_TESTS);
        acceptor.begin(ballot(1), Slot::ZERO);
        acceptor.accept(Slot(1), Value::noop());
        acceptor.accept(Slot(2), Value::noop());
        acceptor.mark();
        acceptor.accept(Slot(3), Value::noop());
        acceptor.mark();
        assert_eq!(acceptor.vote().1, Slot::ZERO);

        assert!(!acceptor.persisted(PersistNumber(2)));
        assert!(acceptor.persisted(PersistNumber(3)));
        assert_eq!(acceptor.vote(), (ballot(1), Slot(2)));
        assert!(acceptor.persisted(PersistNumber(4)));
        assert_eq!(acceptor.vote(), (ballot(1), Slot(3)));
    }

    #[test]
    fn entries_of_an_older_ballot_do_not_count() {
        let mut acceptor = acceptor();
        acceptor.promise(ballot(1), Cleared::FOR_TESTS);
        acceptor.begin(ballot(1), Slot::ZERO);
        for slot in 1..=5 {
            acceptor.accept(Slot(slot), Value::noop());
        }

        acceptor.promise(ballot(2), Cleared::FOR_TESTS);
        acceptor.begin(ballot(2), Slot(2));
        assert_eq!(acceptor.accepted_slot(), Slot(2));
        acceptor.accept(Slot(3), Value::noop());
        acceptor.mark();
        acceptor.persisted(acceptor.emitted());
        assert_eq!(acceptor.vote(), (ballot(2), Slot(3)));
    }

    #[test]
    fn log_commit_slot_covers_polled_persists_only() {
        let mut acceptor = acceptor();
        acceptor.promise(ballot(1), Cleared::FOR_TESTS);
        assert!(acceptor.poll_persist(Slot(7)).is_some());
        assert_eq!(acceptor.log_commit_slot(), Slot::ZERO);
        assert_eq!(acceptor.poll_persist(Slot(7)), None);
        assert_eq!(acceptor.log_commit_slot(), Slot(7));
    }

    #[test]
    #[should_panic(expected = "promises only upwards")]
    fn promise_of_a_lower_ballot_panics() {
        let mut acceptor = acceptor();
        acceptor.promise(ballot(2), Cleared::FOR_TESTS);
        acceptor.promise(ballot(1), Cleared::FOR_TESTS);
    }

    #[test]
    #[should_panic(expected = "slots are accepted in order")]
    fn skipped_slot_panics() {
        let mut acceptor = acceptor();
        acceptor.promise(ballot(1), Cleared::FOR_TESTS);
        acceptor.begin(ballot(1), Slot::ZERO);
        acceptor.accept(Slot(2), Value::noop());
    }
}
