//! `quorate cluster`: a cluster of processes on this machine.

pub mod cluster;
pub mod cluster_directory;
pub mod manifest;
pub mod processes;
