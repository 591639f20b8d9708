//! Records each batch in `INFO commandstats` and the slow log.
//!
//! We only time a batch as a whole, so its requests split the time equally. By the time we know
//! whether a batch was slow, its input buffer has been released. We therefore copy the request that
//! the slow log would show while we are still parsing the batch.

use crate::commands::Spec;
use crate::session::RedisSession;
use crate::slow_log::shorten;
use quorate_store::OwnedArgs;
use quorate_store::{Args, category};
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The valid requests of one batch.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Runs of identical commands, each as the command's table index and the length of the run.
    runs: Vec<(usize, u64)>,
    /// A truncated copy of the request that probably took the most time, and its weight.
    heaviest: OwnedArgs,
    weight: (bool, usize),
}

impl Tally {
    /// Adds a request. A command that Redis classifies as slow outweighs a fast one, and ties go to
    /// the request with more arguments.
    pub(super) fn add(&mut self, spec: &Spec, request: Args<'_>) {
        let weight = (spec.categories & category::SLOW != 0, request.len());
        if self.runs.is_empty() || weight > self.weight {
            shorten(spec.name, request, &mut self.heaviest);
            self.weight = weight;
        }
        let index = spec.index();
        match self.runs.last_mut() {
            Some((last, count)) if *last == index => *count += 1,
            _ => self.runs.push((index, 1)),
        }
    }

    /// Records the requests, splitting the time since `started` among them. `started` is `None` for
    /// a blocking command, because its wait doesn't count.
    pub(super) fn finish(&mut self, session: &mut RedisSession, started: Option<Instant>) {
        let requests: u64 = self.runs.iter().map(|(_, count)| count).sum();
        if requests == 0 {
            return;
        }
        let now = Instant::now();
        session.update_client(now.into_std());

        let duration = now - started.unwrap_or(now);
        let statistics = &session.statistics;
        for (index, count) in self.runs.drain(..) {
            let [calls, nanoseconds] = &statistics.by_command[index];
            calls.fetch_add(count, Relaxed);
            nanoseconds.fetch_add(duration.as_nanos() as u64 / requests * count, Relaxed);
        }
        self.runs.shrink_to(16);
        statistics.slow_log.observe(session, &self.heaviest, duration);
    }
}
