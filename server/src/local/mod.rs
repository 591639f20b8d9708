//! `quorate cluster`: a cluster of processes on this machine.

pub mod cluster;
pub(crate) mod cluster_directory;
pub mod manifest;
pub mod processes;
