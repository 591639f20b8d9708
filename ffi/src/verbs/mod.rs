//! Safe objects over libibverbs and librdmacm.
//!
//! Each object holds the ones that it depends on: a [`QueuePair`] its completion queue and
//! protection domain, those the device, and the device the library. Handles may therefore be
//! dropped in any order. A queue pair is set up in typed steps ([`NewQueuePair`] to [`QueuePair`]):
//! each type has only the methods that its state allows.
//!
//! Only classic verbs are used. Data path calls go through the function table of the context, like
//! the inline functions of the C header.
//!
//! `docs/dependencies.md` explains why these bindings are used instead of an existing crate.
//!
//! # Why loaded at run time
//!
//! The library is loaded with `dlopen` when RDMA is configured. One binary therefore runs on
//! machines with and without RDMA, and a build needs neither headers nor libclang. Devices that are
//! written in Rust, such as the fake in `tests/cards`, provide the same functions.
//!
//! # Why classic verbs
//!
//! In rdma-core 44, the extended completion queue of Soft-RoCE returns invalid data after an empty
//! poll, and its extended post function loses the lengths of gathered buffers.

mod cm_id;
mod completion;
mod connection;
mod device;
mod error;
mod library;
mod post;
mod queue_pair;
mod region;

pub use cm_id::PRIVATE_DATA_BYTES_MAX;
pub use completion::{Completion, CompletionChannel, CompletionQueue, Notify, Status};
pub use connection::{
    ConnectOptions, ConnectRequest, Connection, ConnectionEvent, Listener, Route,
};
pub use device::{AsyncEvent, Device, DeviceLimits, Gid, GidKind, Port, PortState};
pub use error::{VerbsError, memlock_limit};
pub use library::Library;
pub use post::{Chain, InlineWrite, PostFailure, Poster, Remote, Sink, Source};
pub use queue_pair::{InitQueuePair, NewQueuePair, QueueDepths, QueuePair};
pub use region::{Access, MemoryRegion, PoolRegion, ProtectionDomain};
