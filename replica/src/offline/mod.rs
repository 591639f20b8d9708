//! Offline tools that work on a stopped replica's data directory: backup, restore, replay, recovery
//! from quorum loss, and skipping a slot.

mod backup;
pub(crate) mod recovery;
pub(crate) mod replay;
pub(crate) mod replay_error;
pub(crate) mod restore;
pub(crate) mod skip;
