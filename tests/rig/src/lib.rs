//! Helpers for tests that need whole replicas. [`Start`] builds a replica, [`machines`] has simple
//! state machines, and [`Driven`] lets a test step replicas on its own thread.
//!
//! This crate is only for tests, so it panics on errors.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod driven;
pub mod machines;
mod start;

pub use driven::{Driven, Turns};
#[doc(hidden)]
pub use quorate_replica::CheckpointView;
pub use start::{Start, init, members, peers_of, random};

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

/// Timeout for conditions that depend on threads, connections or devices.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until a condition holds, while other threads run.
///
/// # Panics
/// If the condition does not hold within [`TIMEOUT`].
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timeout after {TIMEOUT:?}: {what}");
        std::thread::yield_now();
    }
}

/// Returns loopback addresses for `count` replicas that no other socket will take before the
/// replicas bind them.
///
/// Each call gets its own host address in 127.0.0.0/8. Binding to port 0 and closing the socket
/// would not be safe, because an outgoing connection could take that port in the meantime.
///
/// # Panics
/// If one process asks more than 255 times.
pub fn loopback_addresses(count: u16) -> Vec<String> {
    static CALLS: AtomicU8 = AtomicU8::new(1);
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    assert_ne!(call, 0, "no loopback address is left for this process");

    let [.., high, low] = std::process::id().to_be_bytes();
    (1..=count).map(|node| format!("127.{high}.{low}.{call}:{}", 7000 + node)).collect()
}

/// Waits until the server's side of the idle local connection between `client` and `server` has TCP
/// keepalive armed. Without keepalive, the connection of a vanished client would never be closed.
///
/// # Panics
/// If the connection table in `/proc` is missing, or keepalive is not armed within [`TIMEOUT`].
pub fn until_probed(client: SocketAddr, server: SocketAddr) {
    const KEEPALIVE_TIMER: &str = "02:";
    let end = |address: SocketAddr| format!(":{:04X}", address.port());
    until("a keepalive timer", || {
        let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
        table.lines().any(|line| {
            // Number, addresses of both ends, state, queues, timer.
            let words: Vec<_> = line.split_whitespace().take(6).collect();
            words[1].ends_with(&end(server))
                && words[2].ends_with(&end(client))
                && words[5].starts_with(KEEPALIVE_TIMER)
        })
    });
}
