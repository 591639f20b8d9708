//! Minimizes the fault plan of a failing run.

use crate::plan::PlannedFault;
use crate::run::Simulator;
use crate::shape::Shape;
use crate::world::World;

/// Limit of runs while minimizing.
const TRIES_MAX: usize = 200;

impl Simulator {
    /// Drops faults from the plan of `seed` while it still violates the same invariant. Returns the
    /// remaining faults, one line each, and the number of faults of the whole plan.
    #[must_use]
    pub fn shrink(&self, seed: u64, violation: &str) -> (Vec<String>, usize) {
        let (shape, items) = self.kind.draw(seed);
        let all = items.len();
        let lines = self.smallest(seed, shape, items, violation).into_iter().map(|item| {
            let at = item.at as f64 / 1e6;
            let until = item.until as f64 / 1e6;
            format!("{at:>10.3} ms to {until:>10.3} ms  {:?}", item.fault)
        });
        (lines.collect(), all)
    }

    fn smallest(
        &self,
        seed: u64,
        shape: Shape,
        mut items: Vec<PlannedFault>,
        violation: &str,
    ) -> Vec<PlannedFault> {
        let kind = kind_of(violation).to_owned();
        let mut tries = 0;
        let mut chunk = items.len().div_ceil(2).max(1);
        loop {
            let mut start = 0;
            let mut dropped = false;
            while start < items.len() && tries < TRIES_MAX {
                tries += 1;
                let mut fewer = items.clone();
                fewer.drain(start..(start + chunk).min(fewer.len()));
                let world = World::new(seed, shape.clone(), fewer.clone(), false);
                let again = self.run_with_store(world).violation;
                if again.is_some_and(|again| kind_of(&again) == kind) {
                    items = fewer;
                    dropped = true;
                } else {
                    start += chunk;
                }
            }
            if tries >= TRIES_MAX || (chunk == 1 && !dropped) {
                return items;
            }
            chunk = (chunk / 2).max(1);
        }
    }
}

/// The first word of a violation, which identifies the invariant.
fn kind_of(violation: &str) -> &str {
    violation.split([':', ' ']).next().unwrap_or_default()
}
