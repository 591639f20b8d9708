//! Carries requests from clients in this process to the replica, and the replies back.
//!
//! [`handle::Handle`], [`leadership::Leadership`] and [`local_client::LocalClient`] only build a
//! [`request::Request`], and the request types do not depend on them. Commands are collected in
//! [`batches`], each of which counts as a single request from then on. All admission rules are in
//! `node/requests/inbox.rs`.

pub(crate) mod absences;
pub(crate) mod admin;
pub(crate) mod batches;
pub(crate) mod callers;
pub(crate) mod commands;
pub(crate) mod completion;
pub(crate) mod consistency;
pub(crate) mod deadlines;
pub(crate) mod group;
pub(crate) mod handle;
pub(crate) mod health;
mod health_check;
pub(crate) mod leadership;
pub(crate) mod local_client;
pub(crate) mod mailbox;
pub(crate) mod notification;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod pending;
pub(crate) mod port;
pub(crate) mod port_client;
pub(crate) mod quota;
pub(crate) mod request;
pub(crate) mod sessions;
pub(crate) mod shards;
pub(crate) mod shared;
pub(crate) mod subscription;
pub(crate) mod view;
pub(crate) mod waiting;

/// What `batches`, `completion` and `mailbox` synchronize with. `tests/loom.rs` has its own.
mod sync {
    pub(super) use parking_lot::{Mutex, MutexGuard};
    pub(super) use std::hint::spin_loop;
    pub(super) use std::sync::atomic;

    /// How long to wait for a caller that is writing its command: 5 to 10 µs.
    pub(super) const SPINS_MAX: u32 = 200;
    /// The replica wakes up to this many callers itself, because a relay would only delay them.
    pub(super) const DIRECT_WAKES_MAX: usize = 4;
}
