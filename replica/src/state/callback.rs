//! Names the application's code that a piece of work runs, so that the simulator can make it slow.

/// A call into the state machine, or a group of similar calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Callback {
    /// `apply`, `resolve` and the other calls for one batch.
    Apply,
    /// `query` or `view`.
    Query,
    /// [`crate::DurableStateMachine::commit`].
    Commit,
    /// [`crate::StateMachine::checkpoint`].
    Checkpoint,
    /// The same method, as a part of applying the command that compares the states.
    Compare,
    /// [`crate::DurableStateMachine::snapshot`].
    Snapshot,
    /// Writing a piece of a [`crate::CheckpointView`].
    Serialize,
    /// The function that [`crate::DurableStateMachine::syncer`] has returned.
    Sync,
    /// [`crate::Snapshot::files`].
    Files,
    /// Reading from a [`crate::SnapshotFile`].
    ReadFile,
    /// `restore` or `install`.
    Restore,
}
