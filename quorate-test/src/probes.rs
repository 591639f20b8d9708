//! Checks for mistakes that all replicas make alike, so that no comparison of replicas finds them.
//!
//! They use the moments at which time leaps. An idle cluster commits nothing then, unless the state
//! machine has named a deadline, and its queries run at a time that the state has not reached.

use crate::history::{Call, Recorder};
use crate::host::hash;
use quorate::{BytesMut, Context};
use quorate_sim::Requests;

/// Number of leaps that a history examines. Each serializes the state twice.
const PROBES_MAX: usize = 48;
const QUERIES_PER_PROBE: u64 = 4;
/// Shorter steps of the time are frequent, and rarely pass a deadline.
const LEAP_MS_MIN: u64 = 3;
/// Number of ticks in which `advance` must get past a deadline, and the time between two.
const TICKS_MAX: usize = 100_000;
const TICK_MS: u64 = 4;

/// The probes of one history.
#[derive(Default)]
pub(crate) struct Probes {
    count: usize,
}

/// Queries with the answers that they must still have after `advance`.
#[derive(Default)]
pub(crate) struct Answers(Vec<(Call, BytesMut)>);

impl Probes {
    /// Runs queries at the time of `context`, which is `leap_ms` ahead of the state, and checks
    /// that they change nothing.
    pub(crate) fn before_advance(
        &mut self,
        machine: &mut impl Recorder,
        context: &Context,
        leap_ms: u64,
        requests: &dyn Requests,
    ) -> Result<Answers, String> {
        let mut answers = Answers::default();
        if leap_ms < LEAP_MS_MIN || self.count == PROBES_MAX {
            return Ok(answers);
        }
        self.count += 1;

        let deadline_ms = machine.deadline_ms()?;
        let is_announced = deadline_ms.is_some_and(|at| at <= context.time_ms);
        let state = machine.state()?;
        for number in 0..QUERIES_PER_PROBE {
            let query = Call::Query(requests.query(hash((context.time_ms, number))));
            let mut ask = || machine.call(context, &query).map_err(|it| format!("a query: {it}"));
            // An answer that does not repeat is another mistake, which the replays describe.
            let answer = ask()?;
            if !is_announced && ask()? == answer {
                answers.0.push((query, answer));
            }
        }

        // The same holds for a checkpoint.
        let after = machine.state()?;
        let has_changed =
            state.is_some() && after.is_some() && after != state && machine.state()? == after;
        if has_changed || machine.deadline_ms()? != deadline_ms {
            return Err("a query changes the state, which only this replica would then have".into());
        }
        Ok(answers)
    }
}

impl Answers {
    pub(crate) fn check_unchanged(
        self,
        machine: &mut impl Recorder,
        context: &Context,
    ) -> Result<(), String> {
        for (query, before) in self.0 {
            let after = machine.call(context, &query)?;
            if after != before {
                return Err(format!(
                    "a deadline fires late or never: `advance` changes the answer \"{}\" to \"{}\", \
                     but `next_deadline_ms` has not named this time or an earlier one. In an idle \
                     cluster the old answer would stay. A query that shows a remaining time must \
                     take the present from its `Context`",
                    before.escape_ascii(),
                    after.escape_ascii()
                ));
            }
        }
        Ok(())
    }
}

/// Lets the next deadline pass without a command. The state is not used afterwards.
pub(crate) fn check_deadline_ends(
    machine: &mut impl Recorder,
    mut context: Context,
) -> Result<(), String> {
    // A deadline near the end of the numbers stands for none.
    let Some(deadline_ms) = machine.deadline_ms()?.filter(|at| *at < u64::MAX / 4) else {
        return Ok(());
    };
    for _ in 0..TICKS_MAX {
        context.slot.0 += 1;
        context.time_ms = deadline_ms.max(context.time_ms + TICK_MS);
        let advanced = machine.call(&context, &Call::Tick);
        advanced.map_err(|problem| format!("`advance` to {} ms: {problem}", context.time_ms))?;
        if machine.deadline_ms()? != Some(deadline_ms) {
            return Ok(());
        }
    }
    Err(format!(
        "a deadline never fires: `next_deadline_ms` still returns {deadline_ms} after {TICKS_MAX} \
         calls of `advance` beyond it. The leader would commit ticks for ever"
    ))
}
