//! The trait for sequential specifications, which histories are checked against.

use std::fmt;
use std::hash::Hash;

use crate::history::Operation;

/// An operation of the model `M`.
pub type OperationOf<M> = Operation<<M as Model>::Input, <M as Model>::Output>;

/// A sequential specification: the responses of an object that executes one operation at a time.
///
/// Each operation belongs to one partition ([`Model::partition`]); partitions are checked
/// separately.
pub trait Model: Sized {
    /// Partition key, for example a key of the store.
    type Key: Ord + Clone + fmt::Display + fmt::Debug;
    /// Request.
    type Input: Clone + PartialEq + fmt::Display + fmt::Debug;
    /// Response.
    type Output: Clone + fmt::Display + fmt::Debug;
    /// State of one partition. Equal states must have equal hashes and equal behaviour.
    type State: Clone + Eq + Hash + fmt::Debug;

    /// The partition of an operation.
    fn partition(&self, input: &Self::Input) -> Self::Key;

    /// Initial state of a partition.
    fn init(&self) -> Self::State;

    /// The state after `input`, or `None` if the object cannot return this `output`.
    ///
    /// With `output` absent the outcome is unknown: returns the state that the operation leaves if
    /// it runs now. An operation without effect, such as a failed compare-and-swap, returns an
    /// equal state.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Whether the operation, given its output, leaves every possible state unchanged: a read, or a
    /// failed compare-and-swap. A write of the current value does not count.
    ///
    /// `false` is always correct, but the search is slower.
    fn is_read(&self, _input: &Self::Input, _output: Option<&Self::Output>) -> bool {
        false
    }

    /// Heap size of a state in bytes, counted against
    /// [`Limits::state_bytes`](crate::Limits::state_bytes).
    fn heap_bytes(&self, _state: &Self::State) -> usize {
        0
    }

    /// Groups of operations (as indices) that may be dropped from a counterexample.
    ///
    /// Dropping any of the groups must keep every linearizable history linearizable, whatever its
    /// initial state; otherwise the counterexample could show a violation that the reduction
    /// caused. A read can always be dropped, a write only together with all operations that saw its
    /// value. The default, no groups, is correct but leaves counterexamples longer.
    fn droppable(&self, _operations: &[OperationOf<Self>]) -> Vec<Vec<usize>> {
        Vec::new()
    }
}
