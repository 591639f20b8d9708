//! Helpers for black-box tests and benchmarks of the server: its [`Process`], a Redis [`client`],
//! and clients that record a [`history`].
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod client;
pub mod history;
mod process;

pub use process::Process;

use std::time::{Duration, Instant};

/// Timeout for every step. It is generous because the machine may be busy or emulated.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Polls `found` until it returns a value.
///
/// # Panics
/// After `timeout`.
#[track_caller]
pub fn wait<T>(what: &str, timeout: Duration, mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(it) = found() {
            return it;
        }
        assert!(Instant::now() < deadline, "timeout after {timeout:?} while waiting for: {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}
