//! Tests of the library as an application uses it.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod client;
mod front_end;
mod lifecycle;
mod panic;
mod passive;
mod shards;
mod storage;
mod tcp;
mod transports;
#[cfg(feature = "typed")]
mod typed;
