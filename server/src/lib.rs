//! The `quorate` server: a linearizable, durable key-value store with the Redis protocol.
//!
//! | modules | purpose |
//! | --- | --- |
//! | [`kv`], [`machine`] | the deterministic store, and its use as a replicated state machine |
//! | [`pubsub`] | from the events of the store to subscribed clients |
//! | [`resp`], [`backend`] | the Redis front end, and its connection to the replica |
//! | [`serve`], [`config`], [`memory`], [`http`], [`metrics`] | `quorate serve`: one replica |
//! | [`tls`] | certificates of the client port, and TLS for the administrative commands |
//! | [`cluster`], [`processes`], [`manifest`] | `quorate cluster`: a local cluster |
//! | [`admin`] | client for status, membership, transfer and checkpoint requests |
//! | [`status`], [`members`], [`transfer`], [`checkpoint`] | commands for a running cluster |
//! | [`backup`], [`restore`] | copies of the state, and clusters from them |
//! | [`command_docs`] | manual pages and shell completions |
//! | [`log_command`], [`replay`], [`recover`], [`doctor`] | commands for a stopped replica |
//!
//! `kv` and `resp` do not depend on each other's encoding, and not on consensus. All writes go
//! through the replicated log; reads use its read index or a lease.
#![forbid(unsafe_code)]

#[macro_use]
mod output;

pub mod admin;
pub mod backend;
pub mod backup;
pub mod checkpoint;
pub mod cli;
pub mod cluster;
mod cluster_directory;
pub mod command_docs;
pub mod config;
mod connection_check;
pub mod doctor;
pub mod http;
pub mod log_command;
pub mod logging;
pub mod machine;
pub mod manifest;
pub mod members;
pub mod memory;
pub mod metrics;
pub mod processes;
mod progress;
pub mod rebuild;
pub mod recover;
pub mod replay;
pub mod restore;
pub mod serve;
mod shell;
pub mod status;
#[cfg(feature = "top")]
pub mod top;
pub mod transfer;
