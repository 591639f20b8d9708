//! The `quorate` server: a linearizable, durable key-value store with the Redis protocol.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`cli`], [`config`] | the command line and the configuration file |
//! | [`node`] | `quorate serve`: one replica, with its front end and its metrics |
//! | [`local`] | `quorate cluster`: a cluster of processes on this machine |
//! | [`admin`] | commands for a running cluster, and their client |
//! | [`offline`] | commands for the directory of a stopped replica |
//! | [`advice`] | the commands that remedy what the library reports |
//! | [`doctor`] | `quorate doctor`: what this machine supports |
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

#[macro_use]
mod output;

pub mod admin;
pub mod advice;
pub mod cli;
pub mod command_docs;
pub mod config;
pub mod doctor;
pub mod local;
pub mod logging;
pub mod node;
pub mod offline;
mod progress;
pub mod shell;

/// The only argument with which a replica starts this program to run scripts. It is no command.
pub const SCRIPT_WORKER: &str = "script-worker";
