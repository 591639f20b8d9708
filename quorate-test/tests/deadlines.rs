//! Tests state machines whose state changes as time passes.

use quorate::{TypedContext, TypedStateMachine};
use quorate_test::Simulation;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;

/// Sessions, ordered by their expiry time in milliseconds since the Unix epoch and by their number.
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

    fn apply(&mut self, context: &TypedContext<Self>, milliseconds: u64) -> (usize, u64) {
        let is_late = self.open.first().is_some_and(|(end, _)| *end <= context.time_ms);
        assert!(!is_late, "a session is open after its end");
        self.open.insert((context.time_ms + milliseconds, context.slot.0));
        (self.open.len(), self.expired)
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> (usize, u64) {
        (self.open.len(), self.expired)
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.open.first().map(|(end, _)| *end)
    }

    fn advance(&mut self, context: &TypedContext<Self>) -> io::Result<()> {
        let open = self.open.split_off(&(context.time_ms + 1, 0));
        self.expired += self.open.len() as u64;
        self.open = open;
        Ok(())
    }
}

#[test]
#[ignore = "very slow"]
fn long_expiry_is_deterministic() {
    Simulation::typed(Sessions::default, |random, _| random.u64(1..500), |_, _| ()).run(0..100);
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Mistake {
    None,
    NoDeadline,
    NeverRemoved,
    QueryExpires,
}

/// One lease, which a command takes if it is free.
#[derive(Clone, Serialize, Deserialize)]
struct Lease {
    mistake: Mistake,
    end_ms: Cell<Option<u64>>,
}

impl Lease {
    fn expire(&self, time_ms: u64) {
        self.end_ms.update(|end| end.filter(|end| *end > time_ms));
    }
}

impl TypedStateMachine for Lease {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = bool;

    fn apply(&mut self, context: &TypedContext<Self>, milliseconds: u64) {
        self.end_ms.get_mut().get_or_insert(context.time_ms + milliseconds);
    }

    fn query(&self, context: &TypedContext<Self>, (): ()) -> bool {
        if self.mistake == Mistake::QueryExpires {
            self.expire(context.time_ms);
        }
        self.end_ms.get().is_some()
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.end_ms.get().filter(|_| self.mistake != Mistake::NoDeadline)
    }

    fn advance(&mut self, context: &TypedContext<Self>) -> io::Result<()> {
        if self.mistake != Mistake::NeverRemoved {
            self.expire(context.time_ms);
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn a_deadline_that_never_fires_and_a_query_that_changes_the_state_are_found() {
    let check = |mistake| {
        let lease = move || Lease { mistake, end_ms: Cell::default() };
        Simulation::typed(lease, |random, _| random.u64(2_000..5_000), |_, _| ()).check(0..2)
    };
    assert_eq!(check(Mistake::None), Ok(()));
    for (mistake, text) in [
        (Mistake::NoDeadline, "had not returned this time"),
        (Mistake::NeverRemoved, "ticks forever"),
        (Mistake::QueryExpires, "a query changes the state"),
    ] {
        let problem = check(mistake).expect_err(text).problem;
        assert!(problem.contains(text), "{problem}");
    }
}
