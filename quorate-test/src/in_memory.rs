//! Tests an in-memory state machine by replaying a history and comparing checkpoints. See
//! [`Replays`].

use crate::Rng;
use crate::history::{Call, History, Plan, Recorder};
use crate::host::{Host, HostedMachine, Hosts, hash, on_new_thread};
use crate::workload::{Create, Workload};
use quorate::{BytesMut, Context};
use quorate_replica::StateMachine;
use quorate_simulator::{attempt, serialize};
use std::any::Any;
use std::ops::RangeInclusive;

impl Recorder for HostedMachine {
    fn saves(&self) -> (usize, usize) {
        (12, 0)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        StateMachine::versions(self)
    }

    fn call(&mut self, context: &Context, call: &Call) -> Result<BytesMut, String> {
        self.version = context.version;
        let mut reply = BytesMut::new();
        let outcome = attempt(|| match call {
            Call::Advance => self.advance(context),
            Call::Command(command, _) => {
                self.apply(context, command, &mut reply);
                Ok(())
            }
            Call::Opened(session) => self.session_opened(context, session),
            Call::Ended(session, why) => self.session_ended(context, session, *why),
            Call::EndBatch => self.end_batch(context),
            Call::Query(query) => {
                self.query(context, query, &mut reply);
                Ok(())
            }
        });
        outcome.map_err(|it| format!("panic: {it}"))?.map_err(|it| format!("error: {it}"))?;
        Ok(reply)
    }

    fn in_memory(&self) -> Option<&dyn Any> {
        Some(&*self.inner)
    }

    fn deadline_ms(&self) -> Result<Option<u64>, String> {
        attempt(|| self.next_deadline_ms()).map_err(|panic| format!("panic: {panic}"))
    }

    fn state(&self) -> Result<Option<Vec<u8>>, String> {
        checkpoint(self)
    }

    fn save(&mut self, _: usize) -> Result<Option<Vec<u8>>, String> {
        checkpoint(self)
    }
}

/// The serialized state. `None` if the state machine has no checkpoints.
fn checkpoint(machine: &HostedMachine) -> Result<Option<Vec<u8>>, String> {
    attempt(|| machine.checkpoint(machine.version).map(serialize))
        .map_err(|panic| format!("in the checkpoint taken after this step: panic: {panic}"))
}

/// The replicas that run a history.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Replica {
    /// The replica that recorded the history.
    First,
    /// A replica that applies all commands on one host.
    Steady,
    /// A replica that restarts from every checkpoint, each time on a different host.
    Restarting,
}

/// A history, and everything needed to start replicas that replay it.
pub(crate) struct Replays<'a> {
    create: &'a Create,
    hosts: &'a Hosts,
    history: History,
}

impl<'a> Replays<'a> {
    /// Records a history, replays it on two other replicas, and compares the results.
    pub(crate) fn check(
        workload: &Workload,
        create: &'a Create,
        hosts: &'a Hosts,
        plan: Plan,
    ) -> Result<(), String> {
        let record =
            || History::record(workload, &mut hosts.reference(plan.seed).start(create), plan);
        let history = on_new_thread(hash((plan.seed, Replica::First)), record)?;
        let replays = Self { create, hosts, history };
        replays.compare(Replica::Steady)?;
        replays.compare(Replica::Restarting)
    }

    fn compare(&self, replica: Replica) -> Result<(), String> {
        // The last steps after which the states were found equal and different.
        let mut equal = None;
        let mut different = None;
        let replayed =
            self.replay(replica, self.history.steps.len() - 1, |index, machine, reply| {
                let step = &self.history.steps[index];
                if *reply != step.reply {
                    return Err(replies_differ(&step.reply, reply));
                }
                step.check_deadline(machine)?;
                if step.checkpoint.is_none() {
                    return Ok(());
                }
                // A state machine may decline a checkpoint.
                let state = checkpoint(machine)?;
                if state.is_some() && state != step.checkpoint {
                    different = Some(index);
                    return Err(STATES_DIFFER.into());
                }
                equal = Some(index);
                Ok(())
            });
        let Some(mut different) = different else { return replayed.map(drop) };

        // Bisection finds the call that made the states differ.
        let mut first = equal.map_or(0, |index| index + 1);
        while first < different {
            let middle = first.midpoint(different);
            let state = |replica| self.replay(replica, middle, |_, _, _| Ok(()));
            if state(Replica::First)? == state(replica)? {
                first = middle + 1;
            } else {
                different = middle;
            }
        }
        Err(self.history.at(&self.history.steps[different], STATES_DIFFER))
    }

    /// Runs the steps up to index `last` on a new replica, and returns its state. After each step,
    /// `inspect` receives the step's index, the state machine and the reply.
    fn replay(
        &self,
        replica: Replica,
        last: usize,
        mut inspect: impl FnMut(usize, &HostedMachine, &BytesMut) -> Result<(), String> + Send,
    ) -> Result<Option<Vec<u8>>, String> {
        let seed = hash((self.history.plan.seed, replica));
        on_new_thread(seed, || {
            let random = &mut Rng::with_seed(seed);
            let host = match replica {
                Replica::First => self.hosts.reference(self.history.plan.seed),
                Replica::Steady | Replica::Restarting => self.hosts.draw(random.u64(..)),
            };
            let mut machine = host.start(self.create);
            for (index, step) in self.history.steps[..=last].iter().enumerate() {
                // In a real cluster, each replica receives different queries.
                if step.is_query() && replica != Replica::First && random.bool() {
                    continue;
                }

                let at = |problem: String| self.history.at(step, &problem);
                let reply = step.replay(&mut machine).map_err(at)?;
                inspect(index, &machine, &reply).map_err(at)?;
                if let Some(image) = &step.checkpoint
                    && replica == Replica::Restarting
                {
                    let host = self.hosts.draw(random.u64(..));
                    let restored = self.restore(host, image, step.context.version);
                    machine = restored.map_err(|why| {
                        at(format!("in the checkpoint taken after this step: {why}"))
                    })?;
                }
            }
            checkpoint(&machine)
                .map_err(|problem| self.history.at(&self.history.steps[last], &problem))
        })
    }

    fn restore(&self, host: Host, image: &[u8], version: u32) -> Result<HostedMachine, String> {
        let mut machine = host.start(self.create);
        machine.version = version;
        let restored = attempt(|| machine.restore(&mut &*image, version));
        restored
            .map_err(|panic| format!("panic: {panic}"))?
            .map_err(|error| format!("`restore` failed: {error}"))?;
        if checkpoint(&machine)?.is_some_and(|again| again != image) {
            return Err(
                "the restored state serializes to different bytes than the original; check that \
                 `restore` reads back everything, and that serialization does not depend on hash \
                 order"
                    .into(),
            );
        }
        Ok(machine)
    }
}

const STATES_DIFFER: &str = "not deterministic: the states of two replicas differ after this \
                             step; check for hash map iteration order, clocks, random numbers, \
                             and state that checkpoints omit";

fn replies_differ(there: &[u8], here: &[u8]) -> String {
    format!(
        "not deterministic: one replica replied \"{}\", another \"{}\"; check for hash map \
         iteration order, clocks, random numbers, and state that checkpoints omit",
        there.escape_ascii(),
        here.escape_ascii()
    )
}
