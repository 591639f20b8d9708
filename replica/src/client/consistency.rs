//! The consistency levels of reads.

use quorate_consensus::Slot;

/// How fresh the result of a read must be.
///
/// All reads run on the replica's thread, and none of them is written to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began. This takes one round trip
    /// to confirm the leader with a quorum, unless the leader holds a lease.
    #[default]
    Linearizable,
    /// The read sees this slot and all earlier ones. It waits until this replica has applied the
    /// slot, without contacting the leader.
    AtLeast(Slot),
    /// The read sees whatever this replica has applied so far, and never waits for it to catch up.
    Stale,
}
