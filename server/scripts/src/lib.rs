//! The Lua script interpreter. It runs Lua 5.1 with Redis' libraries in a sandboxed child process.
//!
//! The cluster's leader starts a [`Worker`] by running its own binary again, with arguments that
//! make it call [`serve`]. The leader sends each script to the worker, and executes the commands
//! that the script calls. This crate knows nothing about users or the command table.
#![forbid(unsafe_code)]

mod calls;
mod confinement;
mod conversion;
mod interpreter;
mod libraries;
mod limits;
mod lookahead;
mod mailbox;
mod meter;
mod protocol;
mod serve;
mod worker;

pub use lookahead::MayGet;
pub use meter::Meter;
pub use serve::serve;
pub use worker::Worker;
