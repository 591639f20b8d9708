//! The interpreter of Lua scripts: Luau with Redis' libraries, in a confined child process.
//!
//! The leader of a cluster starts a [`Worker`], which is this same program with arguments that lead
//! to [`serve`]. It passes each script there, and executes the commands that the script calls. The
//! crate knows neither users nor the table of commands.
//!
//! It is a crate of its own because Luau is written in C++: a server without the feature `scripts`
//! needs no C++ compiler (`docs/decisions/0032-the-leader-runs-scripts.md`).
#![forbid(unsafe_code)]

mod confinement;
mod conversion;
mod interpreter;
mod json;
mod mailbox;
mod message_pack;
mod meter;
mod statements;
mod tokens;
mod varargs;
mod worker;

pub use meter::Meter;
pub use worker::{Worker, serve};
