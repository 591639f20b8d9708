//! The threads that drive a replica, and the lock-free protocols between them.
//!
//! A [`Driver`] runs either one [`Hosted`] replica, or the scheduler of `quorate-shards` with many.
//! `ARCHITECTURE.md` explains the threading model.
//!
//! `handover` and `parking` only depend on `atomic`, so that `tests/loom.rs` can compile the same
//! files with loom's atomics and explore all of their interleavings.

mod driver;
pub(crate) mod front_end;
mod handover;
mod hosted;
mod parking;

pub use driver::{Driver, Polling, Replicas};
pub use hosted::Hosted;
pub use parking::Parking;

use std::sync::atomic;
