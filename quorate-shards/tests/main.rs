//! Integration tests for running many replicas in one process.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod builder;
mod clients;
mod directories;
mod disasters;
mod hosts;
mod logs;
mod members;
mod owning;
mod parity;
mod ports;
mod runner;
mod scheduling;
mod shared_memory;
mod tcp;
