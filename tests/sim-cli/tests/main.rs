//! Tests that run simulated clusters.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod catalogue;
mod seeds;
