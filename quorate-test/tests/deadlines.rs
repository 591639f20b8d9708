//! A state that changes with time alone.

use quorate::{Context, TypedStateMachine};
use quorate_test::Simulation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Sessions by their end, in milliseconds since 1970, and their number.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sessions {
    open: BTreeSet<(u64, u64)>,
    expired: u64,
}

impl TypedStateMachine for Sessions {
    /// Opens a session for some milliseconds.
    type Command = u64;
    type Reply = (usize, u64);
    type Query = ();
    type Answer = (usize, u64);

    fn apply(&mut self, context: &Context, milliseconds: u64) -> (usize, u64) {
        let is_late = self.open.first().is_some_and(|(end, _)| *end <= context.time_ms);
        assert!(!is_late, "a session is open after its end");
        self.open.insert((context.time_ms + milliseconds, context.slot.0));
        (self.open.len(), self.expired)
    }

    fn query(&self, _: &Context, (): ()) -> (usize, u64) {
        (self.open.len(), self.expired)
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.open.first().map(|(end, _)| *end)
    }

    fn advance(&mut self, time_ms: u64) {
        let open = self.open.split_off(&(time_ms + 1, 0));
        self.expired += self.open.len() as u64;
        self.open = open;
    }
}

#[test]
#[ignore = "a search, or slow: `.ci/run long`"]
fn long_expiry_is_deterministic() {
    Simulation::typed(Sessions::default, |random, _| random.u64(1..500), |_, _| ()).run(0..100);
}
