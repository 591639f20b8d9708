//! The replica's side of the log. It appends records with flow control, and handles a full or
//! failed disk.

pub(super) mod peer_reads;
mod state;
mod steps;
#[cfg(test)]
mod tests;

pub(super) use state::ReplicaLog;
