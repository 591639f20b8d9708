//! `quorate serve`: runs one replica that uses the store as its state machine and serves Redis
//! clients.

pub mod backend;
mod disk;
mod drift;
pub mod health;
mod metrics;
mod problem;
#[cfg(feature = "rdma")]
mod rdma_clients;
pub mod serve;
mod users;
