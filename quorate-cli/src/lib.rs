//! Argument parsing and configuration for the `quorate` server, plus the subcommands that don't
//! touch the data set.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`arguments`], [`config`] | the command line and the configuration file |
//! | [`local`] | `quorate cluster`: runs a cluster of processes on this host |
//! | [`setup`] | `quorate setup`: generates configuration files and credentials |
//! | [`admin`], [`backup`] | commands that administer a running cluster |
//! | [`offline`] | commands that work on a data directory, or restore one |
//! | [`hint`] | hints on how to fix errors |
//! | [`doctor`] | `quorate doctor`: checks what this host supports |
//! | [`mod@bench`] | `quorate bench`: checks and measures hosts |
//!
//! # Why this is a separate crate
//!
//! The derived parsers for arguments, TOML and JSON are large, but run only once per command. Cargo
//! sets the optimization level per crate, so keeping them here lets `cargo build --release` skip
//! optimizing them. Code that runs for every write, read or key belongs in `quorate-server`
//! instead.
#![forbid(unsafe_code)]

#[macro_use]
pub mod output;

pub mod admin;
pub mod arguments;
pub mod backup;
pub mod backup_file;
pub mod bench;
pub mod command_docs;
pub mod config;
pub mod doctor;
mod duration;
pub mod hint;
pub mod local;
pub mod logging;
pub mod offline;
mod paths;
pub mod point_in_time;
pub mod progress;
pub mod setup;
pub mod shell;
mod versioned;
