//! [`History`]: many commands on one replica without a cluster, which other replicas then replay.
//!
//! A simulated cluster executes a few hundred commands in a few seconds of simulated time, and
//! serializes each state after each command. A history has no network and compares states only at
//! some steps, so it reaches many more commands, and months of replicated time.

use crate::Rng;
use crate::host::{DAY_MS, Host, HostedMachine, Hosts, START_MS};
use crate::host::{any_magnitude, hash, on_new_thread};
use crate::workload::Workload;
use quorate::{BytesMut, Context, Slot, StateMachine};
use quorate_replica::REPLY_BYTES_MAX;
use quorate_sim::{Requests, attempt, serialize};

/// A history ends early when its requests, replies and checkpoints have this size.
const HISTORY_BYTES_MAX: usize = 64 << 20;
/// Mean number of checkpoints in a history.
const CHECKPOINTS: usize = 12;
/// Mean number of commands between two queries.
const COMMANDS_PER_QUERY: u8 = 8;
/// Limits of a leap of replicated time. With the first one, entries that expire accumulate.
const LEAPS_MS: [u64; 3] = [10, 120_000, 40 * DAY_MS];
/// Number of times that a command of a suppressed kind is drawn again.
const REDRAWS_MAX: usize = 8;

/// The parameters of a history.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    seed: u64,
    commands: usize,
    /// Whether each step is printed.
    trace: bool,
}

impl Plan {
    /// The length depends on the last digits of the seed and not on chance, so that every range of
    /// ten seeds has long histories.
    pub(crate) fn new(seed: u64, commands_max: usize, trace: bool) -> Self {
        let divisor = match (seed % 100, seed % 10) {
            (42, _) => 1,
            (_, 2) => 5,
            (_, 7) => 20,
            _ => 200,
        };
        Self { seed, commands: commands_max.div_ceil(divisor), trace }
    }

    /// Whether the history suppresses some kinds of commands: in every second ten seeds.
    fn is_biased(self) -> bool {
        self.seed / 10 % 2 == 1
    }
}

/// A call of a state machine.
enum Call {
    Advance,
    Command(Vec<u8>),
    Query(Vec<u8>),
}

/// A call, and what it did at the first replica.
struct Step {
    context: Context,
    call: Call,
    reply: BytesMut,
    /// The state after the call, at some steps.
    checkpoint: Option<Vec<u8>>,
}

impl Step {
    /// Makes the call and returns the reply.
    fn run(&self, machine: &mut HostedMachine) -> Result<BytesMut, String> {
        let mut reply = BytesMut::new();
        let outcome = attempt(|| match &self.call {
            Call::Advance => machine.advance(self.context.time_ms),
            Call::Command(command) => machine.apply(&self.context, command, &mut reply),
            Call::Query(query) => machine.query(&self.context, query, &mut reply),
        });
        outcome.map(|()| reply).map_err(|panic| format!("panic: {panic}"))
    }

    fn bytes(&self) -> usize {
        let request = match &self.call {
            Call::Advance => 0,
            Call::Command(request) | Call::Query(request) => request.len(),
        };
        size_of::<Self>()
            + request
            + self.reply.len()
            + self.checkpoint.as_ref().map_or(0, Vec::len)
    }
}

/// The serialized state. `None` if the state machine has no checkpoints.
fn checkpoint(machine: &HostedMachine) -> Result<Option<Vec<u8>>, String> {
    attempt(|| machine.checkpoint().map(serialize))
        .map_err(|panic| format!("checkpoint after it: panic: {panic}"))
}

/// A part of a history with its own mix of commands and its own pace of time.
///
/// With a fixed mix, a queue from which commands take as often as they add stays short. A phase
/// that suppresses one kind lets it grow or drain (swarm testing).
struct Phase {
    /// Determines the suppressed kinds of commands, a third of all. `None` suppresses none.
    bias: Option<u64>,
    leap_max_ms: u64,
}

impl Phase {
    fn draw(plan: Plan, random: &mut Rng) -> Self {
        let leap_max_ms = LEAPS_MS[random.usize(..LEAPS_MS.len())];
        Self { bias: plan.is_biased().then_some(random.u64(..)), leap_max_ms }
    }

    fn command(&self, requests: &dyn Requests, kind_bytes: usize, random: &mut Rng) -> Vec<u8> {
        let mut command = requests.command(random.u64(..));
        let Some(bias) = self.bias else { return command };
        for _ in 0..REDRAWS_MAX {
            let kind = &command[..kind_bytes.min(command.len())];
            if !hash((bias, kind)).is_multiple_of(3) {
                break;
            }
            command = requests.command(random.u64(..));
        }
        command
    }

    /// Replicated time between two slots.
    fn interval_ms(&self, random: &mut Rng) -> u64 {
        match random.u8(..16) {
            0 => any_magnitude(random, self.leap_max_ms),
            _ => random.u64(..3),
        }
    }
}

/// The calls of the first replica, in their order.
pub(crate) struct History<'a> {
    workload: &'a Workload,
    hosts: &'a Hosts,
    plan: Plan,
    describe: fn(&[u8]) -> String,
    steps: Vec<Step>,
    bytes: usize,
}

/// The replicas that run a history.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Replica {
    /// It recorded the history.
    First,
    /// It applies all commands on one host.
    Steady,
    /// It restarts from every checkpoint, each time on another host.
    Restarting,
}

impl<'a> History<'a> {
    /// Draws commands and queries, and runs them at the first replica.
    fn record(workload: &'a Workload, hosts: &'a Hosts, plan: Plan) -> Result<Self, String> {
        let random = &mut Rng::with_seed(hash(plan.seed));
        let mut requests = (workload.requests)();
        let machine = &mut hosts.reference(plan.seed).start(&workload.machine);
        let describe = machine.describe();
        let mut history = Self { workload, hosts, plan, describe, steps: Vec::new(), bytes: 0 };

        let mut phase = Phase::draw(plan, random);
        let mut context =
            Context { slot: Slot(1), time_ms: START_MS, reply_bytes_max: REPLY_BYTES_MAX };
        history.append(machine, context, Call::Advance, false)?;
        for remaining in (0..plan.commands).rev() {
            if random.usize(..plan.commands) < 2 {
                phase = Phase::draw(plan, random);
            }

            let command = phase.command(&*requests, workload.kind_bytes, random);
            let is_last = remaining == 0 || history.bytes >= HISTORY_BYTES_MAX;
            let saves = is_last || random.usize(..plan.commands) < CHECKPOINTS;
            let step = history.append(machine, context, Call::Command(command.clone()), saves)?;
            requests.on_reply(&command, &step.reply);
            if is_last {
                break;
            }

            // A quarter of the commands share their slot with the next one. As in a cluster,
            // checkpoints and queries see only the state after a whole slot.
            if !saves && random.u8(..4) == 0 {
                continue;
            }
            if random.u8(..COMMANDS_PER_QUERY) == 0 {
                let query = Call::Query(requests.query(random.u64(..)));
                history.append(machine, context, query, false)?;
            }
            context.slot.0 += 1;
            let interval_ms = phase.interval_ms(random);
            if interval_ms > 0 {
                context.time_ms += interval_ms;
                history.append(machine, context, Call::Advance, false)?;
            }
        }
        Ok(history)
    }

    /// Makes a call at the first replica. With `saves`, takes a checkpoint after it.
    fn append(
        &mut self,
        machine: &mut HostedMachine,
        context: Context,
        call: Call,
        saves: bool,
    ) -> Result<&Step, String> {
        let mut step = Step { context, call, reply: BytesMut::new(), checkpoint: None };
        step.reply = step.run(machine).map_err(|problem| self.at(&step, &problem))?;
        if saves {
            step.checkpoint = checkpoint(machine).map_err(|problem| self.at(&step, &problem))?;
        }
        if self.plan.trace {
            println!("history: {}: \"{}\"", self.name(&step), step.reply.escape_ascii());
        }
        self.bytes += step.bytes();
        Ok(self.steps.push_mut(step))
    }

    /// The slot and the call, for a message.
    fn name(&self, step: &Step) -> String {
        let Context { slot, time_ms, .. } = step.context;
        match &step.call {
            Call::Advance => format!("slot {}, `advance` to {time_ms} ms", slot.0),
            Call::Command(command) => {
                format!("slot {}, command {}", slot.0, (self.describe)(command))
            }
            Call::Query(query) => format!("slot {}, query \"{}\"", slot.0, query.escape_ascii()),
        }
    }

    fn at(&self, step: &Step, problem: &str) -> String {
        format!("{}: {problem}", self.name(step))
    }

    /// Records a history, and compares it with its replay at two other replicas.
    pub(crate) fn check(
        workload: &'a Workload,
        hosts: &'a Hosts,
        plan: Plan,
    ) -> Result<(), String> {
        let record = || Self::record(workload, hosts, plan);
        let history = on_new_thread(hash((plan.seed, Replica::First)), record)?;
        history.compare(Replica::Steady)?;
        history.compare(Replica::Restarting)
    }

    fn compare(&self, replica: Replica) -> Result<(), String> {
        // The last steps after which the states were found equal and different.
        let mut equal = None;
        let mut different = None;
        let replayed = self.replay(replica, self.steps.len() - 1, |index, machine, reply| {
            let step = &self.steps[index];
            if *reply != step.reply {
                return Err(replies_differ(&step.reply, reply));
            }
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
        Err(self.at(&self.steps[different], STATES_DIFFER))
    }

    /// Runs the steps up to index `last` at a new replica, and returns its state. `inspect`
    /// receives the index of each step, the state machine after it, and its reply.
    fn replay(
        &self,
        replica: Replica,
        last: usize,
        mut inspect: impl FnMut(usize, &HostedMachine, &BytesMut) -> Result<(), String> + Send,
    ) -> Result<Option<Vec<u8>>, String> {
        let seed = hash((self.plan.seed, replica));
        on_new_thread(seed, || {
            let random = &mut Rng::with_seed(seed);
            let host = match replica {
                Replica::First => self.hosts.reference(self.plan.seed),
                Replica::Steady | Replica::Restarting => self.hosts.draw(random.u64(..)),
            };
            let mut machine = host.start(&self.workload.machine);
            for (index, step) in self.steps[..=last].iter().enumerate() {
                // Each replica of a cluster receives other queries.
                let is_query = matches!(step.call, Call::Query(_));
                if is_query && replica != Replica::First && random.bool() {
                    continue;
                }

                let at = |problem: String| self.at(step, &problem);
                let reply = step.run(&mut machine).map_err(at)?;
                inspect(index, &machine, &reply).map_err(at)?;
                if let Some(image) = &step.checkpoint
                    && replica == Replica::Restarting
                {
                    let host = self.hosts.draw(random.u64(..));
                    let restored = self.restore(host, image);
                    machine = restored.map_err(|why| at(format!("checkpoint after it: {why}")))?;
                }
            }
            checkpoint(&machine).map_err(|problem| self.at(&self.steps[last], &problem))
        })
    }

    fn restore(&self, host: Host, image: &[u8]) -> Result<HostedMachine, String> {
        let mut machine = host.start(&self.workload.machine);
        let restored = attempt(|| machine.restore(&mut &*image));
        restored.map_err(|panic| format!("panic: {panic}"))?.map_err(|error| error.to_string())?;
        if checkpoint(&machine)?.is_some_and(|again| again != image) {
            return Err("the restored state serializes to other bytes".into());
        }
        Ok(machine)
    }
}

const STATES_DIFFER: &str = "not deterministic: the states of two replicas differ after it";

fn replies_differ(there: &[u8], here: &[u8]) -> String {
    format!(
        "not deterministic: one replica replies \"{}\", another one \"{}\"",
        there.escape_ascii(),
        here.escape_ascii()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Simulation;

    /// Replies to each command with 1 MiB.
    struct Verbose;

    impl StateMachine for Verbose {
        fn apply(&mut self, _: &Context, _: &[u8], reply: &mut BytesMut) {
            reply.resize(1 << 20, 0);
        }

        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}
    }

    #[test]
    fn a_history_with_large_replies_ends_early() {
        let workload = Simulation::new(|| Verbose, |_, _| vec![], |_, _| vec![]).workload;
        let hosts = Hosts::default();
        let plan = Plan { seed: 0, commands: 100, trace: false };
        let history = History::record(&workload, &hosts, plan).unwrap();
        assert_eq!(history.steps.iter().filter(|step| !step.reply.is_empty()).count(), 65);
    }
}
