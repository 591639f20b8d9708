//! Tests of the log on real and simulated media.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod allocations;
mod checkpoint;
mod corruption;
mod dax;
mod faults;
mod full_disk;
mod history;
mod inspect;
mod media;
mod metadata;
mod support;
mod unreadable;
