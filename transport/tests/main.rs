//! Tests that need a network.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod formats;
mod measure;
mod ring;
