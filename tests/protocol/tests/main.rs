//! Protocol tests that combine the consensus core, replicas and transports.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod allocations;
mod fake_device;
mod members_missing;
mod passive;
mod rdma_counts;
mod rdma_passive;
mod recoverability;
