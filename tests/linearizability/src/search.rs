//! Depth-first search for a linearization of one partition.
//!
//! A *configuration* is the set of operations linearized so far and the resulting state. The
//! *deadline* is the earliest return time among the remaining operations. Only an operation that
//! was called before the deadline may come next. An *unknown* operation is one that never got a
//! response. The partition is linearizable when all returned operations are linearized. A
//! configuration without a successor is abandoned, and the last step is undone.
//!
//! The search prunes four kinds of branches:
//!
//! - *Visited configurations.* We skip a configuration if we have already reached the same answered
//!   operations and state using the same unknown operations or a subset of them. Any way to
//!   complete the new configuration would also have completed the earlier one.
//! - *A read that matches the state* is linearized immediately, and we try no alternatives. Any
//!   valid order that has the read later is still valid with the read moved here. This does not
//!   hold for a write of the current value, which may change the state when placed later.
//! - *An unknown operation that does not change the state* is skipped: it may as well never happen.
//! - *Equal unknown operations* are used in the order of their calls.
//!
//! Unknown operations are tried last, so one that never took effect costs nothing unless the search
//! has to backtrack.

use std::collections::{HashMap, HashSet};
use std::mem;

use crate::fingerprint::{self, IdentityHasher};
use crate::history::Operation;
use crate::model::{Model, OperationOf};

/// Default for [`Limits::configurations`]: about 256 MiB, at 16 bytes each and the table's
/// overhead.
pub const DEFAULT_CONFIGURATIONS: usize = 1 << 23;

/// Default for [`Limits::state_bytes`]: 1 GiB.
pub const DEFAULT_STATE_BYTES: usize = 1 << 30;

/// Limits of the search of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of visited configurations to store.
    pub configurations: usize,
    /// Maximum size of the states stored for backtracking, by [`Model::heap_bytes`].
    pub state_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { configurations: DEFAULT_CONFIGURATIONS, state_bytes: DEFAULT_STATE_BYTES }
    }
}

/// Result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<S> {
    /// All returned operations were linearized; the final state.
    Linearized(S),
    /// No order exists. Index of the operation whose return no configuration got past.
    Blocked(usize),
    /// Name of the limit that ran out.
    LimitReached(&'static str),
}

/// Searches `operations` (in call order) of one partition, starting from `initial`.
///
/// With `avoid`, a linearization that ends in that state does not count: `Blocked` then means that
/// no other final state is possible.
pub(crate) fn search<M: Model>(
    model: &M,
    initial: M::State,
    operations: &[OperationOf<M>],
    avoid: Option<&M::State>,
    limits: &Limits,
) -> Outcome<M::State> {
    Search::new(model, initial, operations, limits).run(avoid)
}

/// Index of a node in the list of events; 0 is the head. Times grow with the index.
type Node = u32;

const HEAD: Node = 0;

struct Search<'a, M: Model> {
    model: &'a M,
    operations: &'a [OperationOf<M>],
    limits: &'a Limits,
    events: Events,
    unknown: Unknown,
    /// Whether each operation is a read, by [`Model::is_read`].
    reads: Vec<bool>,
    /// Number of answered operations that are not linearized yet.
    remaining: usize,
    /// Fingerprint of the set of linearized answered operations.
    linearized: u128,
    state: M::State,
    state_bytes: usize,
    steps: Vec<Step<M::State>>,
    visited: Visited,
    /// The latest deadline reached.
    furthest: Node,
}

/// One linearized operation, with what is needed to undo it.
struct Step<S> {
    choice: Choice,
    /// The previous state.
    before: S,
    /// Next alternative to try after undoing the step, if there is one.
    resume: Option<Cursor>,
}

#[derive(Clone, Copy)]
enum Choice {
    Answered(usize),
    /// Index in [`Unknown::operations`].
    Unknown(usize),
}

/// Position among the alternatives of a configuration, in the order in which they are tried.
#[derive(Clone, Copy)]
enum Cursor {
    /// A matching read, otherwise the operation at the deadline.
    Start,
    /// The other answered operations, from this node.
    Answered(Node),
    /// The unknown operations, from this index.
    Unknown(usize),
}

impl<'a, M: Model> Search<'a, M> {
    fn new(
        model: &'a M,
        initial: M::State,
        operations: &'a [OperationOf<M>],
        limits: &'a Limits,
    ) -> Self {
        let events = Events::new(operations);
        let unknown = Unknown::new(operations, &events);

        Search {
            model,
            operations,
            limits,
            remaining: operations.len() - unknown.operations.len(),
            events,
            unknown,
            reads: (operations.iter().map(|o| model.is_read(&o.input, o.output()))).collect(),
            linearized: 0,
            state: initial,
            state_bytes: 0,
            steps: Vec::new(),
            visited: Visited::default(),
            furthest: HEAD,
        }
    }

    fn run(mut self, avoid: Option<&M::State>) -> Outcome<M::State> {
        let mut cursor = Cursor::Start;
        loop {
            if self.remaining == 0 && avoid != Some(&self.state) {
                return Outcome::Linearized(self.state);
            }

            if self.visited.configurations > self.limits.configurations {
                return Outcome::LimitReached("configurations");
            }
            if self.state_bytes > self.limits.state_bytes {
                return Outcome::LimitReached("state_bytes");
            }

            cursor = if self.remaining > 0 && self.advance(cursor) {
                Cursor::Start
            } else {
                match self.backtrack() {
                    Some(resume) => resume,
                    None => return Outcome::Blocked(self.events.operation[self.furthest as usize]),
                }
            };
        }
    }

    /// Linearizes one more operation. Returns false if no alternative is left.
    fn advance(&mut self, mut cursor: Cursor) -> bool {
        let deadline = self.events.deadline();
        self.furthest = self.furthest.max(deadline);
        let at_deadline = self.events.operation[deadline as usize];

        if let Cursor::Start = cursor {
            if let Some(index) = self.matching_read(deadline) {
                let state = self.state.clone();
                // If the result was visited before, so was every completion of this configuration.
                return self.linearize(Choice::Answered(index), state, None);
            }
            cursor = Cursor::Answered(self.events.next[HEAD as usize]);
            if self.try_answered(at_deadline, cursor) {
                return true;
            }
        }

        if let Cursor::Answered(mut node) = cursor {
            while node != deadline {
                let index = self.events.operation[node as usize];
                node = self.events.next[node as usize];
                if index != at_deadline && self.try_answered(index, Cursor::Answered(node)) {
                    return true;
                }
            }
            cursor = Cursor::Unknown(0);
        }

        if let Cursor::Unknown(from) = cursor {
            for at in from..self.unknown.called_before(deadline) {
                if self.try_unknown(at) {
                    return true;
                }
            }
        }
        false
    }

    /// Finds a read that may come next and whose output matches the state.
    fn matching_read(&self, deadline: Node) -> Option<usize> {
        let mut node = self.events.next[HEAD as usize];
        while node != deadline {
            let index = self.events.operation[node as usize];
            if self.reads[index] && self.step(index).is_some() {
                return Some(index);
            }
            node = self.events.next[node as usize];
        }
        None
    }

    fn step(&self, index: usize) -> Option<M::State> {
        let operation = &self.operations[index];
        self.model.step(&self.state, &operation.input, operation.output())
    }

    fn try_answered(&mut self, index: usize, resume: Cursor) -> bool {
        match self.step(index) {
            Some(state) => self.linearize(Choice::Answered(index), state, Some(resume)),
            None => false,
        }
    }

    fn try_unknown(&mut self, at: usize) -> bool {
        if self.unknown.is_used(at)
            || self.unknown.duplicate_of[at].is_some_and(|t| !self.unknown.is_used(t))
        {
            return false;
        }
        match self.step(self.unknown.operations[at]) {
            Some(state) if state != self.state => {
                self.linearize(Choice::Unknown(at), state, Some(Cursor::Unknown(at + 1)))
            }
            _ => false,
        }
    }

    /// Linearizes an operation, unless the result was visited before.
    fn linearize(&mut self, choice: Choice, after: M::State, resume: Option<Cursor>) -> bool {
        self.mark(choice, true);
        // Add instead of XOR, so that equal fingerprints of the set and the state do not cancel
        // out.

        let key = self.linearized.wrapping_add(fingerprint::of(&after));
        if !self.visited.insert(key, &self.unknown.used) {
            self.mark(choice, false);
            return false;
        }

        self.state_bytes += self.model.heap_bytes(&self.state);
        let before = mem::replace(&mut self.state, after);
        self.steps.push(Step { choice, before, resume });
        true
    }

    /// Undoes steps until one has an alternative, and returns that alternative.
    fn backtrack(&mut self) -> Option<Cursor> {
        while let Some(step) = self.steps.pop() {
            self.state = step.before;
            self.state_bytes -= self.model.heap_bytes(&self.state);
            self.mark(step.choice, false);
            if step.resume.is_some() {
                return step.resume;
            }
        }
        None
    }

    fn mark(&mut self, choice: Choice, linearized: bool) {
        match choice {
            Choice::Unknown(at) => self.unknown.used[at / 64] ^= 1 << (at % 64),
            Choice::Answered(index) => {
                self.linearized ^= fingerprint::member(index as u32);
                if linearized {
                    self.events.unlink(index);
                    self.remaining -= 1;
                } else {
                    self.events.relink(index);
                    self.remaining += 1;
                }
            }
        }
    }
}

/// Doubly linked list of the calls and returns of answered operations, ordered by time.
///
/// Linearized operations are unlinked. Relinking in reverse order restores the list (Knuth's
/// dancing links).
struct Events {
    next: Vec<Node>,
    previous: Vec<Node>,
    /// The operation of each node.
    operation: Vec<usize>,
    is_return: Vec<bool>,
    /// The node of each operation's call. Unknown operations have one too, but it is not linked.
    call: Vec<Node>,
    /// The node of each operation's return, or `HEAD` if there is none.
    ret: Vec<Node>,
}

impl Events {
    fn new<I, O>(operations: &[Operation<I, O>]) -> Self {
        // At equal times calls come before returns: the operations then overlap, which is the
        // weaker constraint.
        let mut order = Vec::with_capacity(2 * operations.len());
        for (index, operation) in operations.iter().enumerate() {
            order.push((operation.call, false, index));
            if let Some(ret) = &operation.ret {
                order.push((ret.at, true, index));
            }
        }
        order.sort_unstable();

        let nodes = order.len() + 1;
        let mut events = Events {
            next: vec![HEAD; nodes],
            previous: vec![HEAD; nodes],
            operation: vec![0; nodes],
            is_return: vec![false; nodes],
            call: vec![HEAD; operations.len()],
            ret: vec![HEAD; operations.len()],
        };

        let mut last = HEAD;
        for (node, &(_, is_return, index)) in (1..).zip(&order) {
            events.operation[node as usize] = index;
            events.is_return[node as usize] = is_return;
            let nodes_of = if is_return { &mut events.ret } else { &mut events.call };
            nodes_of[index] = node;
            if operations[index].ret.is_some() {
                events.next[last as usize] = node;
                events.previous[node as usize] = last;
                last = node;
            }
        }

        events.next[last as usize] = HEAD;
        events.previous[HEAD as usize] = last;
        events
    }

    /// The earliest return in the list. Requires that an answered operation remains.
    fn deadline(&self) -> Node {
        let mut node = self.next[HEAD as usize];
        while !self.is_return[node as usize] {
            debug_assert_ne!(node, HEAD, "no answered operation remains");
            node = self.next[node as usize];
        }
        node
    }

    fn unlink(&mut self, index: usize) {
        for node in [self.call[index], self.ret[index]] {
            let before = self.previous[node as usize];
            let after = self.next[node as usize];
            self.next[before as usize] = after;
            self.previous[after as usize] = before;
        }
    }

    fn relink(&mut self, index: usize) {
        for node in [self.ret[index], self.call[index]] {
            let before = self.previous[node as usize];
            let after = self.next[node as usize];
            self.next[before as usize] = node;
            self.previous[after as usize] = node;
        }
    }
}

/// Operations without a response, in call order.
struct Unknown {
    operations: Vec<usize>,
    call: Vec<Node>,
    /// The latest earlier operation with the same input.
    duplicate_of: Vec<Option<usize>>,
    /// Bit set of the linearized operations.
    used: Box<[u64]>,
}

impl Unknown {
    fn new<I: PartialEq, O>(operations: &[Operation<I, O>], events: &Events) -> Self {
        let mut unknown: Vec<usize> =
            (0..operations.len()).filter(|&index| operations[index].ret.is_none()).collect();
        unknown.sort_by_key(|&index| events.call[index]);

        let input = |at: usize| &operations[unknown[at]].input;
        let duplicate_of =
            (0..unknown.len()).map(|at| (0..at).rev().find(|&e| input(e) == input(at))).collect();

        Unknown {
            call: unknown.iter().map(|&index| events.call[index]).collect(),
            duplicate_of,
            used: vec![0; unknown.len().div_ceil(64)].into(),
            operations: unknown,
        }
    }

    /// Number of operations called before an event.
    fn called_before(&self, deadline: Node) -> usize {
        self.call.partition_point(|&call| call < deadline)
    }

    fn is_used(&self, at: usize) -> bool {
        self.used[at / 64] >> (at % 64) & 1 == 1
    }
}

/// Visited configurations, by the fingerprint of the linearized answered operations and the state.
#[derive(Default)]
struct Visited {
    /// Configurations reached without unknown operations. They cover all others with the same key.
    without_unknown: HashSet<u128, IdentityHasher>,
    /// Minimal sets of unknown operations with which the other configurations were reached.
    with_unknown: HashMap<u128, Vec<Box<[u64]>>, IdentityHasher>,
    configurations: usize,
}

impl Visited {
    /// Adds a configuration. Returns false if an equal or better one was visited before.
    fn insert(&mut self, key: u128, used: &[u64]) -> bool {
        if self.without_unknown.contains(&key) {
            return false;
        }
        if used.iter().all(|&word| word == 0) {
            self.configurations += 1;
            return self.without_unknown.insert(key);
        }

        let known = self.with_unknown.entry(key).or_default();
        if known.iter().any(|other| is_subset(other, used)) {
            return false;
        }

        let before = known.len();
        known.retain(|other| !is_subset(used, other));
        known.push(used.into());
        self.configurations = self.configurations + known.len() - before;
        true
    }
}

fn is_subset(inner: &[u64], outer: &[u64]) -> bool {
    inner.iter().zip(outer).all(|(inner, outer)| inner & !outer == 0)
}
