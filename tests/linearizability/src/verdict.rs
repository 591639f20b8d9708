//! The checker's entry point and result type.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::History;
use crate::minimal::{self, Minimal};
use crate::model::{Model, OperationOf};
use crate::search::{Limits, Outcome, search};

/// Result of [`check`].
#[derive(Clone, Debug)]
#[must_use]
pub enum Verdict<M: Model> {
    /// Every partition has a valid order of its operations.
    Linearizable {
        /// Number of operations checked.
        operations: usize,
    },
    /// A partition has no valid order. If there are several, the first by key.
    Violation(Box<Minimal<M>>),
    /// A limit ran out in some partition, and no other partition has a violation.
    Undecided(Undecided),
}

/// The partition that could not be decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undecided {
    /// The partition.
    pub partition: String,
    /// Number of operations in the partition.
    pub operations: usize,
    /// Name of the field of [`Limits`] that ran out.
    pub limit: &'static str,
}

impl<M: Model> Verdict<M> {
    /// Whether the history is linearizable. False if undecided.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable { .. })
    }
}

impl<M: Model> fmt::Display for Verdict<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable { operations } => {
                write!(f, "linearizable: {operations} operations")
            }
            Verdict::Violation(minimal) => minimal.fmt(f),
            Verdict::Undecided(Undecided { partition, operations, limit }) => write!(
                f,
                "undecided: the {operations} operations on {partition} exceeded Limits::{limit}; \
                 use more keys or fewer concurrent clients"
            ),
        }
    }
}

/// Checks a history against a model, partition by partition.
///
/// The result is deterministic. The cost grows with the number of concurrent clients per key;
/// `examples/throughput.rs` measures it.
pub fn check<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    limits: &Limits,
) -> Verdict<M> {
    let mut partitions: BTreeMap<M::Key, Vec<OperationOf<M>>> = BTreeMap::new();
    for operation in history.operations() {
        partitions.entry(model.partition(&operation.input)).or_default().push(operation.clone());
    }

    let mut undecided = None;

    for (key, operations) in partitions {
        match search(model, model.init(), &operations, None, limits) {
            Outcome::Linearized(_) => {}
            Outcome::Blocked(blocked) => {
                let minimal = minimal::reduce(model, key, operations, blocked, limits);
                return Verdict::Violation(Box::new(minimal));
            }
            Outcome::LimitReached(limit) => {
                undecided.get_or_insert(Undecided {
                    partition: key.to_string(),
                    operations: operations.len(),
                    limit,
                });
            }
        }
    }

    match undecided {
        Some(undecided) => Verdict::Undecided(undecided),
        None => Verdict::Linearizable { operations: history.len() },
    }
}

/// Whether `order` proves that a history is linearizable: it respects real time, and the model
/// accepts it. This takes linear time, for a test that can see the order of the log.
///
/// `order` must have every answered operation, and those without an answer that took effect.
/// `false` proves nothing: [`check`] may find another order.
pub fn is_linearization<'a, M: Model + 'a>(
    model: &M,
    order: impl IntoIterator<Item = &'a OperationOf<M>>,
) -> bool {
    // For each partition its state, and the latest call so far.
    let mut partitions = BTreeMap::new();
    for operation in order {
        let key = model.partition(&operation.input);
        let (state, latest_call) = partitions.entry(key).or_insert_with(|| (model.init(), 0));
        if operation.ret.as_ref().is_some_and(|ret| ret.at < *latest_call) {
            return false;
        }
        let Some(after) = model.step(state, &operation.input, operation.output()) else {
            return false;
        };
        *state = after;
        *latest_call = operation.call.max(*latest_call);
    }
    true
}
