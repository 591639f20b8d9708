//! The write path for storage backends with a slow sync. Records are collected into groups, which a
//! worker writes and syncs.
//!
//! # Why there are two routes
//!
//! A group that goes through the worker costs two wake-ups, which is half as much again as a small
//! write to a fast disk. `direct.rs` avoids both, with an asynchronous write from the log's own
//! thread. The worker remains for everything else: large groups, new segments and promises, hosts
//! that forbid io_uring, and whenever it is faster (`route.rs`). Only one group is in flight at a
//! time, on either route.

pub(crate) mod direct;
pub(crate) mod executor;
pub(crate) mod group;
pub(crate) mod mailbox;
mod route;
pub(crate) mod staging;
pub(crate) mod sync_thread;
pub(crate) mod worker;
