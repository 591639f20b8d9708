//! Records a long [`History`] of commands on a single replica, for other replicas to replay.
//!
//! A simulated cluster only gets through a few hundred commands and a few seconds of simulated
//! time, because it serializes every state after every command. For a growing state, that cost is
//! quadratic in the number of commands. A history has no network and compares states only at a few
//! steps, so it can cover far more commands and months of replicated time.

use crate::Rng;
use crate::host::{DAY_MS, START_MS, any_magnitude, hash};
use crate::probes::{self, Probes};
use crate::workload::Workload;
use quorate::{BytesMut, Context, Describer, Slot};
use quorate_replica::REPLY_BYTES_MAX;
use quorate_simulator::Requests;
use std::ops::RangeInclusive;

/// A history ends early once its requests, replies and checkpoints add up to this size.
const HISTORY_BYTES_MAX: usize = 64 << 20;
/// Mean number of commands between two queries.
const COMMANDS_PER_QUERY: u8 = 8;
/// Upper limits for a jump in replicated time. With the smallest one, expiring entries pile up.
const LEAPS_MS: [u64; 3] = [10, 120_000, 40 * DAY_MS];
/// How many times we regenerate a command whose kind is currently suppressed.
const REDRAWS_MAX: usize = 8;

/// The parameters of a history.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    commands: usize,
    /// Whether each step is printed.
    pub(crate) trace: bool,
    pub(crate) describe: Describer,
}

impl Plan {
    /// The length depends on the seed's last digits instead of being random, so that any ten
    /// consecutive seeds include long histories.
    pub(crate) fn new(seed: u64, commands_max: usize, trace: bool, describe: Describer) -> Self {
        let divisor = match (seed % 100, seed % 10) {
            (42, _) => 1,
            (_, 2) => 5,
            (_, 7) => 20,
            _ => 200,
        };
        Self { seed, commands: commands_max.div_ceil(divisor), trace, describe }
    }

    /// Whether the history suppresses some kinds of commands. This alternates every ten seeds.
    fn is_biased(self) -> bool {
        self.seed / 10 % 2 == 1
    }
}

/// The state machine on the replica that records a history.
pub(crate) trait Recorder {
    /// Mean number of save points in a history. The last command is always a save point.
    const SAVES: usize;
    /// Number of queries that follow each save point.
    const QUERIES_PER_SAVE: usize;

    /// The application versions that the state machine supports.
    fn versions(&self) -> RangeInclusive<u32>;

    /// Makes a call and returns the reply.
    fn call(&mut self, context: &Context, call: &Call) -> Result<BytesMut, String>;

    /// What `next_deadline_ms` returns.
    fn deadline_ms(&self) -> Result<Option<u64>, String>;

    /// Returns the serialized state, if equal states serialize identically. Unlike `save`, this has
    /// no side effects.
    fn state(&self) -> Result<Option<Vec<u8>>, String>;

    /// Saves the state after the step with this index. Returns the serialized state, if equal
    /// states serialize identically.
    fn save(&mut self, index: usize) -> Result<Option<Vec<u8>>, String>;
}

/// A call into a state machine.
pub(crate) enum Call {
    Advance,
    /// A batch without commands.
    Tick,
    Command(Vec<u8>),
    /// A command, and the end of its batch.
    LastCommand(Vec<u8>),
    Query(Vec<u8>),
}

/// A call, and its result on the first replica.
pub(crate) struct Step {
    pub(crate) context: Context,
    pub(crate) call: Call,
    pub(crate) reply: BytesMut,
    /// The next deadline after the call. We check it because a deadline that is stored outside the
    /// state is easily lost in a restart.
    deadline_ms: Option<u64>,
    /// Whether this is a save point: a checkpoint or a commit followed the call.
    pub(crate) saves: bool,
    /// See [`Recorder::save`].
    pub(crate) checkpoint: Option<Vec<u8>>,
}

impl Step {
    pub(crate) fn is_query(&self) -> bool {
        matches!(self.call, Call::Query(_))
    }

    /// Checks another replica's deadline after this step. A deadline is allowed to be earlier than
    /// necessary, so the two times don't have to be equal.
    pub(crate) fn check_deadline(&self, machine: &impl Recorder) -> Result<(), String> {
        match (self.deadline_ms, machine.deadline_ms()?) {
            (Some(at), None) => Err(format!(
                "a deadline never fires: `next_deadline_ms` returned {at} ms on one replica, but \
                 `None` on another. It must depend only on the replicated state"
            )),
            _ => Ok(()),
        }
    }

    fn bytes(&self) -> usize {
        let request = match &self.call {
            Call::Advance | Call::Tick => 0,
            Call::Command(request) | Call::LastCommand(request) | Call::Query(request) => {
                request.len()
            }
        };
        size_of::<Self>()
            + request
            + self.reply.len()
            + self.checkpoint.as_ref().map_or(0, Vec::len)
    }
}

/// A stretch of a history with its own command mix and its own rate of time.
///
/// With a fixed mix, a queue that is popped as often as it is pushed always stays short.
/// Suppressing one kind of command for a while lets it grow or drain. This is known as swarm
/// testing.
struct Phase {
    /// Selects which third of the command kinds is suppressed. With `None`, all kinds are
    /// generated.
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
pub(crate) struct History {
    pub(crate) plan: Plan,
    pub(crate) steps: Vec<Step>,
    bytes: usize,
}

impl History {
    /// Generates commands and queries, and runs them on the first replica.
    pub(crate) fn record<M: Recorder>(
        workload: &Workload,
        machine: &mut M,
        plan: Plan,
    ) -> Result<Self, String> {
        let random = &mut Rng::with_seed(hash(plan.seed));
        let mut requests = (workload.requests)();
        let mut history = Self { plan, steps: Vec::new(), bytes: 0 };

        let mut probes = Probes::default();
        let mut phase = Phase::draw(plan, random);
        let (version, newest) = machine.versions().into_inner();
        let mut context =
            Context { slot: Slot(1), time_ms: START_MS, version, reply_bytes_max: REPLY_BYTES_MAX };
        history.append(machine, context, Call::Advance, false)?;
        let mut shares_slot = false;
        for remaining in (0..plan.commands).rev() {
            // The versions become active early, so that most commands run under the newest one.
            let upgrades = (newest - context.version) as usize;
            if upgrades > 0 && !shares_slot && random.usize(..plan.commands) < 8 * upgrades {
                context.version += 1;
            }
            if random.usize(..plan.commands) < 2 {
                phase = Phase::draw(plan, random);
            }

            let command = phase.command(&*requests, workload.kind_bytes, random);
            let is_last = remaining == 0 || history.bytes >= HISTORY_BYTES_MAX;
            let saves = is_last || random.usize(..plan.commands) < M::SAVES;
            // A quarter of the commands share their slot with the next one. As in a cluster,
            // checkpoints and queries see only the state after a whole slot.
            shares_slot = !saves && random.u8(..4) == 0;
            let call = if shares_slot { Call::Command } else { Call::LastCommand };
            let step = history.append(machine, context, call(command.clone()), saves)?;
            requests.on_reply(&command, &step.reply);
            if saves {
                for _ in 0..M::QUERIES_PER_SAVE {
                    let query = Call::Query(requests.query(random.u64(..)));
                    history.append(machine, context, query, false)?;
                }
            }
            if is_last {
                break;
            }

            if shares_slot {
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
                let at = |problem| {
                    format!("slot {}, at {} ms: {problem}", context.slot, context.time_ms)
                };
                let answers = probes
                    .before_advance(machine, &context, interval_ms, &*requests)
                    .map_err(at)?;
                history.append(machine, context, Call::Advance, false)?;
                answers.check_unchanged(machine, &context).map_err(at)?;
            }
        }
        probes::check_deadline_ends(machine, context)?;
        Ok(history)
    }

    /// Makes a call on the first replica. If `saves` is set, saves the state afterwards.
    fn append(
        &mut self,
        machine: &mut impl Recorder,
        context: Context,
        call: Call,
        saves: bool,
    ) -> Result<&Step, String> {
        let mut step = Step {
            context,
            call,
            reply: BytesMut::new(),
            deadline_ms: None,
            saves,
            checkpoint: None,
        };
        step.reply =
            machine.call(&context, &step.call).map_err(|problem| self.at(&step, &problem))?;
        step.deadline_ms = machine.deadline_ms().map_err(|problem| self.at(&step, &problem))?;
        if saves {
            let saved = machine.save(self.steps.len());
            step.checkpoint = saved.map_err(|problem| self.at(&step, &problem))?;
        }
        if self.plan.trace {
            println!("history: {}: \"{}\"", self.name(&step), step.reply.escape_ascii());
        }
        self.bytes += step.bytes();
        Ok(self.steps.push_mut(step))
    }

    /// Describes a step's slot and call for an error message.
    pub(crate) fn name(&self, step: &Step) -> String {
        let Context { slot, time_ms, .. } = step.context;
        match &step.call {
            Call::Advance | Call::Tick => format!("slot {}, `advance` to {time_ms} ms", slot.0),
            Call::Command(command) | Call::LastCommand(command) => {
                format!("slot {}, command {}", slot.0, (self.plan.describe)(command))
            }
            Call::Query(query) => format!("slot {}, query \"{}\"", slot.0, query.escape_ascii()),
        }
    }

    pub(crate) fn at(&self, step: &Step, problem: &str) -> String {
        format!("{}: {problem}", self.name(step))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Simulation;
    use crate::host::Hosts;
    use quorate::StateMachine;

    /// Replies to each command with 1 MiB.
    struct Verbose;

    impl StateMachine for Verbose {
        fn apply(&mut self, _: &Context, _: &[u8], reply: &mut BytesMut) {
            reply.resize(1 << 20, 0);
        }

        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

        fn checkpoint(&self, _: u32) -> Option<quorate::CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
            Err(std::io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn a_history_with_large_replies_ends_early() {
        let workload = Simulation::new(|| Verbose, |_, _| vec![], |_, _| vec![]).workload;
        let machine = &mut Hosts::default().reference(0).start(|| Box::new(Verbose));
        let plan =
            Plan { seed: 0, commands: 100, trace: false, describe: quorate_simulator::show_bytes };
        let history = History::record(&workload, machine, plan).unwrap();
        assert_eq!(history.steps.iter().filter(|step| !step.reply.is_empty()).count(), 65);
    }
}
