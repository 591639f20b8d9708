//! Quorate's `unsafe` code, behind safe interfaces.
//!
//! * [`cache`] has stores that bypass the CPU cache. Persistent memory needs them, and the standard
//!   library has no intrinsics for them.
//! * [`socket`] reads and sets the socket options that bound kernel memory, and reads without
//!   zeroing the buffer.
//! * [`thread`] starts threads and processes with a well-defined stack size, signal mask and CPU
//!   affinity.
//! * `allocator` (feature `mimalloc`) keeps the allocator from stalling a replica's thread.
//! * `memory` (feature `memory`) provides memory that others may write to while this process reads
//!   it.
//! * `pool` (feature `memory`) provides buffers that an RDMA device can send from without a copy.
//! * `verbs` (feature `rdma`) has safe wrappers for libibverbs and librdmacm, which are loaded at
//!   run time.
//! * `provider` (feature `provider`) exposes a device written in Rust through the same C functions.
//! * `shm` (feature `shm`) is one such device, which connects processes on the same host through
//!   shared memory.
//!
//! This crate provides mechanisms only, and leaves policy to its users. Every `unsafe` block states
//! what it requires and why that holds. `AUDIT.md` lists these requirements along with the tests
//! that would catch a violation.
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "mimalloc")]
pub mod allocator;
pub mod cache;
#[cfg(feature = "memory")]
pub mod memory;
#[cfg(feature = "memory")]
pub mod pool;
pub mod process;
#[cfg(feature = "provider")]
pub mod provider;
#[cfg(feature = "shm")]
pub mod shm;
pub mod socket;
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
