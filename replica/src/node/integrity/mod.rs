//! Detects silent corruption, by comparing the state with peers and by rereading the disk.

pub(super) mod divergence;
pub(super) mod replay_check;
mod rollback;
pub(super) mod scrub;
mod steps;
