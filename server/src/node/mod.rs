//! `quorate serve`: one replica, with the store as its state machine and Redis clients in front.

pub mod backend;
mod certificates;
mod disk;
mod drift;
pub mod health;
pub mod http;
pub mod metrics;
pub mod page;
mod pause;
#[cfg(feature = "rdma")]
mod rdma_clients;
pub mod serve;
pub mod verdict;
