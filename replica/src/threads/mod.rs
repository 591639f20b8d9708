//! The threads that drive a replica, and the lock-free protocols between them.
//!
//! [`crate::Runner`] drives a single replica. Use the types in this module to drive many replicas
//! on the same threads, as `quorate-shards` does. `ARCHITECTURE.md` explains the threading
//! model.
//!
//! `handover` and `parking` only depend on `atomic`, so that `tests/loom.rs` can compile the same
//! files with loom's atomics and explore all of their interleavings.

mod driver;
pub(crate) mod front_end;
mod handover;
mod hosted;
mod parking;
pub(crate) mod runner;

pub use driver::{Driver, Polling, Replicas};
pub use hosted::Hosted;
pub use parking::Parking;

use std::sync::atomic;
