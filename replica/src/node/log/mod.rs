//! The replica's log: appends with flow control, and the handling of a full or failed disk.

pub(super) mod peer_reads;
mod state;
mod steps;
#[cfg(test)]
mod tests;

pub(super) use state::ReplicaLog;
