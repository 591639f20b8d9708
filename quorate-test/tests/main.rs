//! Checks that the simulation accepts correct state machines and finds bugs in faulty ones.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod checkpoint_bugs;
mod deadlines;
mod durable;
mod generators;
mod planted;
mod sessions;
