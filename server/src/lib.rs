//! The `quorate` server: a linearizable, durable key-value store with the Redis protocol.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`cli`], [`config`] | the command line and the configuration file |
//! | [`node`] | `quorate serve`: one replica, with its front end and its metrics |
//! | [`local`] | `quorate cluster`: a cluster of processes on this machine |
//! | [`admin`] | commands for a running cluster, and their client |
//! | [`offline`] | commands for the directory of a stopped replica |
//! | [`doctor`] | `quorate doctor`: what this machine supports |
//!
//! The deterministic store is the crate [`quorate_store`], and the Redis protocol the crate
//! [`quorate_resp`]. This one connects them to a replica: all writes go through the replicated log,
//! and reads use its read index or a lease.
#![forbid(unsafe_code)]

#[macro_use]
mod output;

pub mod admin;
pub mod cli;
pub mod command_docs;
pub mod config;
pub mod doctor;
pub mod local;
pub mod logging;
pub mod node;
pub mod offline;
mod progress;
mod shell;
