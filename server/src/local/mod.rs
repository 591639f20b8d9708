//! `quorate cluster`: runs a cluster of processes on this host.

pub mod cluster;
pub mod cluster_directory;
pub mod manifest;
pub mod processes;
