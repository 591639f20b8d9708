//! The events that a replica announces to its subscribers.

use crate::status::Availability;
use quorate_consensus::{Ballot, NodeId, Slot};

/// A subscription's capacity. A subscriber that falls further behind loses the oldest
/// notifications, and is told how many.
pub(crate) const NOTIFICATIONS_MAX: usize = 256;

/// An event that may matter to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Notification {
    /// The subscriber was too slow and missed this many notifications.
    Missed(u64),
    /// This replica became leader under this ballot.
    Leading(Ballot),
    /// This replica is no longer leader under this ballot.
    SteppedDown(Ballot),
    /// This replica now follows the leader with this ballot.
    Following(Ballot),
    /// No leader is known.
    Leaderless,
    /// This replica is transferring its leadership to the given replica.
    Transferring(NodeId),
    /// This replica learned of a new configuration.
    Configured {
        /// Configuration ID.
        id: u64,
        /// Whether it is the only configuration in force.
        finalized: bool,
    },
    /// The leadership transfer to the given replica timed out, and this replica is still the
    /// leader.
    TransferFailed(NodeId),
    /// This replica took a checkpoint at this slot, and it is durable.
    CheckpointTaken(Slot),
    /// A checkpoint failed. The replica keeps the earlier ones and retries; see
    /// [`crate::CheckpointStatus::error`].
    CheckpointFailed,
    /// A checkpoint at this slot was fetched from a peer, and it is durable.
    CheckpointReceived(Slot),
    /// The state machine was restored from a checkpoint at this slot. Data that the application
    /// derived from earlier states may be outdated.
    Restored(Slot),
    /// A peer has announced a new client address: see [`crate::Status::client_addresses`].
    ClientAddresses,
    /// [`crate::Handle::command_bytes_max`] has changed to this value.
    CommandBytesMax(usize),
    /// [`crate::Handle::availability`] has changed to this value.
    Availability(Availability),
}
