//! The command line and the configuration of the `quorate` server, and those of its commands that
//! handle no data.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`arguments`], [`config`] | the command line and the configuration file |
//! | [`local`] | `quorate cluster`: a cluster of processes on this machine |
//! | [`setup`] | `quorate setup`: the files of a secured cluster |
//! | [`admin`] | commands for a running cluster, and their client |
//! | [`problem`], [`hint`] | the server's own problems, and the commands that fix an error |
//! | [`doctor`] | `quorate doctor`: what this machine supports |
//! | [`mod@bench`] | `quorate bench`: checks and measures hosts |
//!
//! # Why this is a crate of its own
//!
//! The derived parsers of arguments, TOML and JSON are large, and run once per command. Cargo sets
//! the optimization per crate, so `cargo build --release` can leave them unoptimized. Code that
//! runs for each write, read or key belongs to `quorate-server` instead.
#![forbid(unsafe_code)]

#[macro_use]
pub mod output;

pub mod admin;
pub mod arguments;
pub mod bench;
pub mod command_docs;
pub mod config;
pub mod doctor;
pub mod hint;
pub mod local;
pub mod logging;
pub mod point_in_time;
pub mod problem;
pub mod setup;
pub mod shell;
pub mod verdict;
