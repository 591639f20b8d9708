//! The `quorate` server: a linearizable, durable key-value store with the Redis protocol.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`node`] | `quorate serve`: one replica, with its front end and its metrics |
//! | [`backup`] | `quorate backup`, and the replica's side of it |
//! | [`mod@bench`] | the process that `quorate bench` runs on each host |
//! | [`offline`] | commands for the directory of a stopped replica |
//!
//! The command line, the configuration and the other commands are in [`quorate_cli`].
//!
//! The deterministic store is the crate [`quorate_store`], and the Redis protocol the crate
//! [`quorate_resp`]. This one connects them to a replica: all writes go through the replicated log,
//! and reads use its read index or a lease.
//!
//! # Why RDMA is compiled in
//!
//! The feature `rdma` is enabled by default here, because the build needs no headers and no
//! library, and a server without RDMA in its configuration never loads libibverbs. In the library
//! `quorate` it is disabled by default, so that applications choose whether to include the code.
//!
//! A server with `transport = "rdma"` does not start if libibverbs is missing, which is an error of
//! the installation. Without its device, or while a port is down, it uses TCP and reports that.
#![forbid(unsafe_code)]

pub mod backup;
pub mod bench;
pub mod node;
pub mod offline;
mod progress;

/// The only argument with which a replica starts this program to run scripts. It is no command.
pub const SCRIPT_WORKER: &str = "script-worker";
