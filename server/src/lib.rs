//! The `quorate` server: a linearizable, durable key-value store that speaks the Redis protocol.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`node`] | `quorate serve`: runs one replica with its Redis front end and metrics |
//! | [`backup`] | key counts and RDB files for `quorate backup` |
//! | [`local`] | `quorate cluster`: runs a cluster of processes on this host |
//! | [`offline`] | replays and imports the data set, and describes its commands |
//! | [`arguments`], [`config`] | the server's own commands and configuration sections |
//! | [`admin`] | carries admin requests to the Redis port |
//!
//! The commands that work for any application are in [`quorate_cli`].
//!
//! [`quorate_store`] implements the deterministic store, and [`quorate_resp`] the Redis protocol.
//! This crate connects the two to a replica. All writes go through the replicated log, and reads
//! use a read index or a lease.
//!
//! # Why RDMA is compiled in
//!
//! The `rdma` feature is on by default here, because building it needs no headers or libraries, and
//! a server that is not configured for RDMA never loads libibverbs. In the `quorate` library it is
//! off by default, so that applications choose whether to include the code.
//!
//! A server with `transport = "rdma"` refuses to start if libibverbs is missing, because that is an
//! installation mistake. If the RDMA device is missing or its port is down, the server falls back
//! to TCP and reports it.
#![forbid(unsafe_code)]

pub mod admin;
pub mod arguments;
pub mod backup;
mod built_in;
pub mod config;
pub mod local;
pub mod node;
pub mod offline;

pub use built_in::RedisServer;

/// The argument that a replica passes to this binary to start a script worker process. It is not a
/// public subcommand.
pub const SCRIPT_WORKER: &str = "script-worker";

/// A word of a new store's hash key, which clients must not be able to guess.
fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}
