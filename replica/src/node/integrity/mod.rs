//! Detects silent corruption, by comparing the state with peers and by rereading the disk.

pub(super) mod divergence;
pub(super) mod replay_check;
pub(super) mod scrub;
mod steps;
