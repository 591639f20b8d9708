//! Shrinks a violation to a counterexample that is small enough to read.

use std::fmt;

use crate::history::Operation;
use crate::model::{Model, OperationOf};
use crate::search::{Limits, Outcome, search};

/// Maximum number of searches per counterexample.
const MAX_SEARCHES: usize = 4_000;

/// A counterexample of at most this many operations keeps its first writes: they explain more than
/// the state that results from them.
const READABLE: usize = 12;

/// Maximum number of idle moments at which a cut is tried, from the latest back.
const MAX_CUTS: usize = 32;

/// Maximum width of the timeline, in columns.
const MAX_COLUMNS: usize = 72;

/// A small part of a history that no order of operations explains.
///
/// It is reduced from the shortest prefix that is not linearizable. Each step preserves legality,
/// so it cannot create a violation: dropping groups of operations ([`Model::droppable`]), and
/// starting at an idle moment with exactly one possible state.
#[derive(Clone, Debug)]
pub struct Minimal<M: Model> {
    /// The partition.
    pub key: M::Key,
    /// State before the first operation.
    pub initial: M::State,
    /// The operations, ordered by call time.
    pub operations: Vec<OperationOf<M>>,
    /// Index of the operation that cannot be linearized before its return. The fault may be in any
    /// of the others.
    pub blocked: usize,
    /// Number of operations of the partition in the whole history.
    pub out_of: usize,
}

/// Reduces the violation of one partition, whose search ended at `blocked`.
pub(crate) fn reduce<M: Model>(
    model: &M,
    key: M::Key,
    operations: Vec<OperationOf<M>>,
    blocked: usize,
    limits: &Limits,
) -> Minimal<M> {
    let out_of = operations.len();
    let initial = model.init();
    let mut minimal = Minimal { key, initial, operations, blocked, out_of };
    keep_prefix(&mut minimal);

    let mut reducer = Reducer { model, limits, searches: MAX_SEARCHES, minimal };

    reducer.drop_groups();
    if reducer.minimal.operations.len() > READABLE && reducer.cut() {
        reducer.drop_groups();
    }

    reducer.minimal
}

/// Keeps the operations called before the return at which the search ended: later ones had no part.
fn keep_prefix<M: Model>(minimal: &mut Minimal<M>) {
    let Some(end) = minimal.operations[minimal.blocked].ret.as_ref().map(|ret| ret.at) else {
        return;
    };

    let mut index = 0;
    let mut blocked = 0;

    minimal.operations.retain(|operation| {
        let keep = operation.call <= end;
        if index < minimal.blocked && keep {
            blocked += 1;
        }
        index += 1;
        keep
    });

    minimal.blocked = blocked;
}

struct Reducer<'a, M: Model> {
    model: &'a M,
    limits: &'a Limits,
    searches: usize,
    minimal: Minimal<M>,
}

impl<M: Model> Reducer<'_, M> {
    /// Drops groups of operations, large chunks first, while the rest is still a violation.
    fn drop_groups(&mut self) {
        let mut groups = self.groups();

        let mut chunk = groups.len();
        while chunk > 0 {
            let mut at = 0;
            while at < groups.len() {
                let end = (at + chunk).min(groups.len());
                if self.drop_all(&groups[at..end]) {
                    groups = self.groups();
                } else {
                    at = end;
                }
            }
            chunk = (chunk / 2).min(groups.len());
        }
    }

    fn groups(&self) -> Vec<Vec<usize>> {
        self.model.droppable(&self.minimal.operations)
    }

    fn drop_all(&mut self, groups: &[Vec<usize>]) -> bool {
        let mut keep = vec![true; self.minimal.operations.len()];
        for &index in groups.iter().flatten() {
            keep[index] = false;
        }

        let operations: Vec<_> = (self.minimal.operations.iter().zip(&keep))
            .filter(|(_, keep)| **keep)
            .map(|(operation, _)| operation.clone())
            .collect();

        if operations.len() == self.minimal.operations.len() {
            return false;
        }

        match self.search(self.minimal.initial.clone(), &operations, None) {
            Some(Outcome::Blocked(blocked)) => {
                self.minimal.operations = operations;
                self.minimal.blocked = blocked;
                keep_prefix(&mut self.minimal);
                true
            }
            _ => false,
        }
    }

    /// Starts the counterexample at the latest idle moment with only one possible state.
    fn cut(&mut self) -> bool {
        let operations = self.minimal.operations.clone();
        for at in idle_moments(&operations).into_iter().rev().take(MAX_CUTS) {
            let (before, after) = operations.split_at(at);
            let initial = self.minimal.initial.clone();
            let Some(Outcome::Linearized(state)) = self.search(initial.clone(), before, None)
            else {
                continue;
            };
            // If another state was possible, cutting here could report a false violation.
            let other = self.search(initial, before, Some(&state));
            let rest = self.search(state.clone(), after, None);

            if let (Some(Outcome::Blocked(_)), Some(Outcome::Blocked(blocked))) = (other, rest) {
                self.minimal.initial = state;
                self.minimal.operations = after.to_vec();
                self.minimal.blocked = blocked;
                return true;
            }
        }
        false
    }

    fn search(
        &mut self,
        initial: M::State,
        operations: &[OperationOf<M>],
        avoid: Option<&M::State>,
    ) -> Option<Outcome<M::State>> {
        self.searches = self.searches.checked_sub(1)?;
        Some(search(self.model, initial, operations, avoid, self.limits))
    }
}

/// Indices (in call order) of operations that were called when no other was in flight.
fn idle_moments<I, O>(operations: &[Operation<I, O>]) -> Vec<usize> {
    let mut moments = Vec::new();
    let mut busy_until = 0;
    for (index, operation) in operations.iter().enumerate() {
        if index > 0 && busy_until < operation.call {
            moments.push(index);
        }
        match &operation.ret {
            Some(ret) => busy_until = busy_until.max(ret.at),
            None => break,
        }
    }
    moments
}

impl<M: Model> fmt::Display for Minimal<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.operations.len();
        writeln!(f, "not linearizable: {}, {shown} of {} operations", self.key, self.out_of)?;
        writeln!(f, "initial state: {:?}", self.initial)?;

        let texts: Vec<String> = self.operations.iter().map(ToString::to_string).collect();
        let width = texts.iter().map(|text| text.chars().count()).max().unwrap_or(0);
        let scale = Scale::new(&self.operations);

        for (index, operation) in self.operations.iter().enumerate() {
            let mut bar = scale.bar(operation);
            if index == self.blocked {
                bar.push_str(" <- cannot be linearized");
            }
            let bar = bar.trim_end();
            writeln!(f, "client {:<4} {:width$}  {bar}", operation.client, texts[index])?;
        }
        f.write_str("(a bar runs from call to return; `...` is an unknown outcome)")
    }
}

/// Maps times to columns. Events are spaced evenly, not by duration.
struct Scale {
    times: Vec<u64>,
    columns: usize,
}

impl Scale {
    fn new<I, O>(operations: &[Operation<I, O>]) -> Self {
        let returns = operations.iter().filter_map(|operation| operation.ret.as_ref());
        let mut times: Vec<u64> =
            returns.map(|ret| ret.at).chain(operations.iter().map(|o| o.call)).collect();
        times.sort_unstable();
        times.dedup();
        let columns = MAX_COLUMNS.min(times.len() * 3);
        Scale { times, columns }
    }

    fn column(&self, time: u64) -> usize {
        let rank = self.times.partition_point(|&other| other < time);
        rank * self.columns / self.times.len().max(1)
    }

    fn bar<I, O>(&self, operation: &Operation<I, O>) -> String {
        let from = self.column(operation.call);
        let (to, end) = match &operation.ret {
            Some(ret) => (self.column(ret.at), "|"),
            None => (self.columns, "..."),
        };
        let indent = " ".repeat(from);
        let line = "-".repeat(to.saturating_sub(from + 1));
        format!("{indent}|{line}{end}{}", " ".repeat(self.columns.saturating_sub(to)))
    }
}
