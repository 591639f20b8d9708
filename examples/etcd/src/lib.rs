//! The part of etcd's API that Kubernetes uses, on the public interface of `quorate`.
//!
//! It is an example and no product. `docs/tutorials/etcd.md` explains it, and lists what it lacks.
//!
//! | module | content |
//! | --- | --- |
//! | `store`, `txn`, `leases` | the replicated state, and what each request does to it |
//! | `machine` | the traits of the library |
//! | `service`, `watch` | the gRPC services |
#![forbid(unsafe_code)]

mod leases;
mod machine;
mod service;
mod store;
mod txn;
mod watch;

pub use service::Service;
pub use store::Store;

/// The messages, clients and servers of `proto/`.
#[allow(clippy::all, clippy::unwrap_used, missing_docs, reason = "generated")]
pub mod proto {
    tonic::include_proto!("etcdserverpb");
}

/// The errors have etcd's texts, by which its clients recognize them.
type Result<T> = std::result::Result<T, tonic::Status>;
