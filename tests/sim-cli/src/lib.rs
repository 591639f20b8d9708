//! Adds the server's key-value store to the simulator, for the `quorate-sim` command and its tests.
//!
//! The simulator itself (`tests/sim`) is published because `quorate-test` needs it, so it cannot
//! depend on the server's crates.
#![forbid(unsafe_code)]

mod store;

use quorate_simulator::{RunKind, Simulator, Store};
use std::sync::Arc;
use store::KeyValueStore;

/// The simulator as `quorate-sim` runs it. The regression seeds assume this setup.
#[must_use]
pub fn simulator(kind: RunKind) -> Simulator {
    let store =
        Store { application: Arc::new(KeyValueStore), requests: || Box::new(KeyValueStore) };
    Simulator { kind, store: Some(store) }
}
