//! The Lua script interpreter. It runs Luau with Redis' libraries in a sandboxed child process.
//!
//! The cluster's leader starts a [`Worker`] by running its own binary again, with arguments that
//! make it call [`serve`]. The leader sends each script to the worker, and executes the commands
//! that the script calls. This crate knows nothing about users or the command table.
//!
//! It is a separate crate because Luau is written in C++. A server built without the `scripts`
//! feature needs no C++ compiler (see `docs/internals/design.md`).
#![forbid(unsafe_code)]

mod confinement;
mod conversion;
mod interpreter;
mod json;
mod lookahead;
mod mailbox;
mod message_pack;
mod meter;
mod protocol;
mod serve;
mod statements;
mod syntax;
mod tokens;
mod varargs;
mod worker;

pub use lookahead::MayGet;
pub use meter::Meter;
pub use serve::serve;
pub use worker::Worker;
