//! The test kit accepts a correct state machine, and finds defects.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod deadlines;
mod defects;
mod durable;
mod generators;
mod planted;
