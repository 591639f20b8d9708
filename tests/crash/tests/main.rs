//! Crashes the log and the checkpoint store at every operation, with and without mutants.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod migration;
mod mutants;
mod store;
