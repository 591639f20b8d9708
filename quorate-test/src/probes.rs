//! Checks for bugs that affect all replicas in the same way, which comparing replicas cannot find.
//!
//! The checks run whenever time jumps forward. This models an idle cluster. Such a cluster commits
//! nothing unless the state machine has reported a deadline, so a query's timestamp can be later
//! than that of the last applied command.

use crate::history::{Call, Recorder};
use crate::host::hash;
use quorate::{BytesMut, Context, Effects};
use quorate_simulator::Requests;

/// Maximum number of time jumps that we check per history. Each check serializes the state twice.
const PROBES_MAX: usize = 48;
const QUERIES_PER_PROBE: u64 = 4;
/// We skip shorter jumps, which are frequent and rarely cross a deadline.
const LEAP_MS_MIN: u64 = 3;
/// How many ticks `advance` gets to clear a deadline, and the time between ticks.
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
            let mut ask =
                || machine.call(context, &query).map_err(|it| format!("in a query: {it}"));
            // An answer that isn't repeatable is a different bug, which the replays report.
            let answer = ask()?;
            if !is_announced && ask()? == answer {
                answers.0.push((query, answer));
            }
        }

        // The same goes for a checkpoint that isn't repeatable.
        let after = machine.state()?;
        let has_changed =
            state.is_some() && after.is_some() && after != state && machine.state()? == after;
        if has_changed || machine.deadline_ms()? != deadline_ms {
            return Err(
                "a query changes the state, which would make this replica diverge from the \
                 others: queries must be read-only"
                    .into(),
            );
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
                    "a deadline fires late or never: `advance` changed a query's answer from \
                     \"{}\" to \"{}\", but `next_deadline_ms` had not returned this time or an \
                     earlier one, so an idle cluster would keep giving the old answer. Report the \
                     deadline or, if the query shows a remaining time, take the current time from \
                     its `Context`",
                    before.escape_ascii(),
                    after.escape_ascii()
                ));
            }
        }
        Ok(())
    }
}

/// Checks that the next deadline is cleared when it passes without a command. The state is not used
/// afterwards.
pub(crate) fn check_deadline_ends(
    machine: &mut impl Recorder,
    mut context: Context,
) -> Result<(), String> {
    // A deadline close to `u64::MAX` means that there is none.
    let Some(deadline_ms) = machine.deadline_ms()?.filter(|at| *at < u64::MAX / 4) else {
        return Ok(());
    };
    for _ in 0..TICKS_MAX {
        context.slot.0 += 1;
        context.time_ms = deadline_ms.max(context.time_ms + TICK_MS);
        for call in [Call::Advance, Call::EndBatch] {
            call.make(machine, &context, &mut Effects::default())
                .map_err(|problem| format!("`advance` to {} ms: {problem}", context.time_ms))?;
        }
        if machine.deadline_ms()? != Some(deadline_ms) {
            return Ok(());
        }
    }
    Err(format!(
        "a deadline never fires: `next_deadline_ms` still returns {deadline_ms} after {TICKS_MAX} \
         calls to `advance` with a later time, so the leader would commit ticks forever. \
         `advance` must remove deadlines that have passed"
    ))
}
