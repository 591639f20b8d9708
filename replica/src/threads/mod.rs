//! The threads that drive a replica, and the lock-free protocols between them.
//!
//! `ARCHITECTURE.md` has the table of all threads. [`crate::Runner`] drives one replica. The types
//! here are for programs that drive many on the same threads, as the shards of `quorate` do.
//!
//! `handover` and `parking` depend on nothing but `atomic`. `tests/loom.rs` compiles the same
//! files with the atomics of loom, and explores all their interleavings.

mod driver;
pub(crate) mod front_end;
mod handover;
mod hosted;
mod parking;
pub(crate) mod runner;
mod spin;

pub use driver::{Driver, Polling, Replicas};
pub use hosted::Hosted;
pub use parking::Parking;

use std::sync::atomic;
