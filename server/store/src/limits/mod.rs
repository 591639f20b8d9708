//! Limits on how much time, memory and disk space commands may use.

pub(crate) mod budget;
pub(crate) mod disks;
pub(crate) mod headroom;
