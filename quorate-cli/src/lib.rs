//! The `quorate` command for any application. With the feature `command`, this crate builds it as a
//! program. `quorate-server` builds the same program with the Redis server added.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`arguments`], [`program`] | the command line, and its dispatch |
//! | [`server`] | what a server in the same program contributes |
//! | [`config`] | reads and checks configuration files |
//! | [`setup`] | `quorate setup`: generates configuration files and credentials |
//! | [`admin`], [`backup`] | commands that administer a running cluster |
//! | [`shards`] | `--shard`, and the commands for hosts of shards |
//! | [`offline`] | commands that work on a data directory, or restore one |
//! | [`hint`] | hints on how to fix errors |
//! | [`doctor`] | `quorate doctor`: checks what this host supports |
//! | [`mod@bench`] | `quorate bench`: checks and measures hosts |
#![forbid(unsafe_code)]

#[macro_use]
pub mod output;

pub mod admin;
pub mod arguments;
pub mod backup;
pub mod backup_file;
pub mod bench;
mod command_docs;
pub mod config;
pub mod doctor;
mod duration;
pub mod hint;
pub mod logging;
pub mod offline;
mod paths;
pub mod point_in_time;
pub mod program;
pub mod progress;
pub mod server;
pub mod setup;
pub mod shards;
pub mod shell;
pub mod versioned;
