//! Quorate's C API. `include/quorate.h` is generated from these sources, so the comments on public
//! items are written for C programmers. `AUDIT.md` explains why the `unsafe` code is sound.

#![allow(
    clippy::missing_safety_doc,
    missing_debug_implementations,
    unreachable_pub,
    reason = "only C calls this crate, under the contract at the top of the header"
)]

mod arguments;
mod client;
mod client_options;
mod context;
mod endpoint;
mod error;
mod feed;
mod logging;
mod machine;
mod options;
mod position;
mod problems;
mod queue;
mod repair;
mod replay;
mod replica;
mod requests;
mod session;
mod signal;
mod snapshot;
mod streams;
