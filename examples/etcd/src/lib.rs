//! The subset of etcd's API that Kubernetes uses, built on `quorate`'s public API.
//!
//! This is an example, not a product. `docs/library/etcd.md` walks through it and lists what is
//! missing.
//!
//! | module | content |
//! | --- | --- |
//! | `store`, `txn`, `leases` | the replicated state, and how each request changes it |
//! | `events` | what the store emits for watches |
//! | `deadlines` | the expiry of leases that have no session |
//! | `machine` | the `StateMachine` implementation |
//! | `service`, `watch` | the gRPC services |
#![forbid(unsafe_code)]

mod deadlines;
mod events;
mod leases;
mod machine;
mod service;
mod store;
mod txn;
mod watch;

pub use service::Service;
pub use store::Store;

/// The messages, clients and servers generated from `proto/`.
#[allow(clippy::all, clippy::unwrap_used, missing_docs, reason = "generated")]
pub mod proto {
    tonic::include_proto!("etcdserverpb");
}

/// Errors use etcd's exact messages, because etcd clients match on the text.
type Result<T> = std::result::Result<T, tonic::Status>;
