//! Tests of the library as an application uses it.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod client;
mod front_end;
mod host;
mod lifecycle;
mod panic;
#[cfg(feature = "rdma")]
mod passive;
mod tcp;
#[cfg(feature = "typed")]
mod typed;
