//! The audited `unsafe` boundary of Quorate.
//!
//! * [`cache`]: stores that bypass the CPU cache, for persistent memory. The standard library has
//!   no intrinsic for them.
//! * [`thread`]: starts threads and processes with a defined stack, signal mask and CPU affinity.
//! * `allocator` (feature `mimalloc`): keeps the allocator from stalling a replica's thread.
//! * `memory` (feature `memory`): memory that others may write while this process reads it.
//! * `pool` (the same feature): buffers from which a device sends without a copy.
//! * `verbs` (feature `rdma`): safe objects over libibverbs and librdmacm, which are loaded at run
//!   time.
//! * `provider` (feature `provider`): the same functions in front of a device written in Rust.
//! * `shm` (feature `shm`): such a device, between processes of one machine.
//!
//! This crate holds no policy. Each `unsafe` block states its obligation and why it holds.
//! `AUDIT.md` lists the obligations, with the tests that would notice a breach.

#[cfg(feature = "mimalloc")]
pub mod allocator;
pub mod cache;
#[cfg(feature = "memory")]
pub mod memory;
#[cfg(feature = "memory")]
pub mod pool;
#[cfg(feature = "provider")]
pub mod provider;
#[cfg(feature = "shm")]
pub mod shm;
#[cfg(feature = "rdma")]
mod sys;
pub mod thread;
#[cfg(feature = "rdma")]
pub mod verbs;

/// The C declarations of librdmacm, for providers.
#[cfg(feature = "provider")]
pub use sys::cm as cm_declarations;
/// The C declarations of libibverbs, for providers.
#[cfg(feature = "provider")]
pub use sys::verbs as declarations;
