//! `quorate serve`: runs one replica that uses the store as its state machine and serves Redis
//! clients.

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
