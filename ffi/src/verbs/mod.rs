//! Safe wrappers for libibverbs and librdmacm.
//!
//! Each object keeps its dependencies alive. A [`QueuePair`] holds its completion queue and
//! protection domain, they hold the device, and the device holds the library. You can therefore
//! drop handles in any order. A queue pair goes through a series of types during setup, from
//! [`NewQueuePair`] to [`QueuePair`], and each type has only the methods that are valid in that
//! state.
//!
//! We use only the classic verbs. Data path calls go through the context's function table, just
//! like the inline functions in the C header.
//!
//! # Why we don't use an existing crate
//!
//! We have three requirements, and in 2026 none of `rdma-sys`, `ibverbs`, `ibverbs-sys`,
//! `rdma-mummy-sys`, `sideway` and `async-rdma` met all of them:
//!
//! * The build must not need RDMA headers, libclang or cmake. We check in bindgen's output instead,
//!   and `cargo xtask bindings --check` compares it with the headers.
//! * The libraries must be loaded at run time, as explained below.
//! * Errors must reach the caller. Fencing a deposed leader depends on the result of
//!   `ibv_dereg_mr`, and recovering from a NIC reset depends on asynchronous events.
//!
//! We would switch to a permissively licensed crate that meets them and supports the classic verbs.
//!
//! # Why the libraries are loaded at run time
//!
//! The libraries are loaded with `dlopen`, and only if RDMA is configured. The same binary
//! therefore runs on hosts with and without RDMA, and building it requires neither the headers nor
//! libclang. Devices written in Rust, such as the fake in `tests/nics`, provide the same functions.
//!
//! # Why classic verbs
//!
//! In rdma-core 44, Soft-RoCE's extended completion queue returns invalid data after an empty poll,
//! and its extended post function loses the lengths of gathered buffers.

mod cm_id;
mod completion;
mod connection;
mod device;
mod error;
mod library;
mod origin;
mod post;
mod queue_pair;
mod region;

pub use cm_id::PRIVATE_DATA_BYTES_MAX;
pub use completion::{Completion, CompletionChannel, CompletionQueue, Notify, Status};
pub use connection::{
    ConnectOptions, ConnectRequest, Connection, ConnectionEvent, Dialing, Listener, Route,
};
pub use device::{AsyncEvent, Device, DeviceLimits, Gid, GidKind, Port, PortState};
pub use error::{VerbsError, lockable_bytes, memlock_limit};
pub use library::Library;
pub use post::{Chain, InlineWrite, PostFailure, Poster, Remote, Sink, Source};
pub use queue_pair::{InitQueuePair, NewQueuePair, QueueDepths, QueuePair};
pub use region::{Access, MemoryRegion, PoolRegion, ProtectionDomain};
