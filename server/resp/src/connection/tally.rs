//! What a batch adds to `INFO commandstats` and to the slow log.
//!
//! Only a batch as a whole is timed, so its requests share the time equally. The input is released
//! before that time is known. The request that the slow log would show is therefore chosen and
//! copied while the batch is parsed.

use crate::commands::Spec;
use crate::session::Session;
use crate::slow_log::shorten;
use quorate_store::OwnedArgs;
use quorate_store::{Args, category};
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The valid requests of one batch.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Commands by their index in the table, each with the number of its requests in a row.
    runs: Vec<(usize, u64)>,
    /// The request that is most likely to have taken the time, shortened, and its weight.
    heaviest: OwnedArgs,
    weight: (bool, usize),
}

impl Tally {
    /// Adds a request. A command that Redis calls slow outweighs a fast one, and then the number of
    /// arguments decides.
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

    /// Counts the requests, which share the time since `started`. That is `None` for a blocking
    /// command, whose wait does not count.
    pub(super) fn finish(&mut self, session: &mut Session, started: Option<Instant>) {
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
