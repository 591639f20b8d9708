//! Records a long [`History`] of commands on a single replica, for other replicas to replay.
//!
//! A simulated cluster only gets through a few hundred commands and a few seconds of simulated
//! time, because it serializes every state after every command. For a growing state, that cost is
//! quadratic in the number of commands. A history has no network and compares states only at a few
//! steps, so it can cover far more commands and months of replicated time.

use crate::Rng;
use crate::host::{DAY_MS, START_MS, any_magnitude, hash};
use crate::observed::{Observed, Topics};
use crate::probes::{self, Probes};
use crate::sessions::Sessions;
use crate::workload::Workload;
use quorate::session::{Ended, SessionInfo, SessionRequest};
use quorate::{BytesMut, Context, Describer, Effects, Slot};
use quorate_replica::REPLY_BYTES_MAX;
use quorate_simulator::{Requests, attempt};
use std::any::Any;
use std::cell::RefCell;
use std::ops::RangeInclusive;

/// A history ends early once its requests, replies and checkpoints add up to this size.
const HISTORY_BYTES_MAX: usize = 64 << 20;
/// Mean number of commands between two queries.
const COMMANDS_PER_QUERY: u8 = 8;
/// Upper limits for a jump in replicated time. With the smallest one, expiring entries pile up.
const LEAPS_MS: [u64; 3] = [10, 120_000, 40 * DAY_MS];
/// How many times we regenerate a command whose kind is currently suppressed.
const REDRAWS_MAX: usize = 8;
/// Up to this slot, the invariants are checked after each one. They may read all events so far, so
/// later they are only checked at save points.
const CHECKED_SLOTS: u64 = 1_000;
/// With more callbacks than this in one slot, they are taken to cause each other without end.
const CALLBACKS_MAX: usize = 200_000;
/// A message names this many callbacks of a step.
const NAMED_CALLBACKS_MAX: usize = 8;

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
    /// The mean number of save points in a history, and the number of queries that follow each. The
    /// last command is always a save point.
    fn saves(&self) -> (usize, usize);

    /// The application versions that the state machine supports.
    fn versions(&self) -> RangeInclusive<u32>;

    /// Calls the method and returns the reply. Use [`Call::make`], which lets it have effects.
    fn call(&mut self, context: &Context, call: &Call) -> Result<BytesMut, String>;

    /// The state machine itself, if it is in memory.
    fn in_memory(&self) -> Option<&dyn Any>;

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
    Command(Vec<u8>, Option<SessionInfo>),
    Opened(SessionInfo),
    Ended(SessionInfo, Ended),
    EndBatch,
    Query(Vec<u8>),
}

impl Call {
    /// Returns the reply, and adds what else the call does to `effects`.
    pub(crate) fn make(
        &self,
        machine: &mut dyn Recorder,
        context: &Context,
        effects: &mut Effects,
    ) -> Result<BytesMut, String> {
        let session = match self {
            // As in a replica, a query panics if it emits.
            Self::Query(_) => return machine.call(context, self),
            Self::Command(_, session) => session.as_ref(),
            _ => None,
        };
        let (reply, own) = Effects::capture(session, || machine.call(context, self));
        effects.events.extend(own.events);
        effects.sessions.extend(own.sessions);
        reply.map_err(|problem| match self {
            Self::Opened(it) => format!("`session_opened` of {:?}: {problem}", it.name()),
            Self::Ended(it, why) => {
                format!("`session_ended` of {:?} ({why:?}): {problem}", it.name())
            }
            _ => problem,
        })
    }
}

/// A call, and its result on the first replica.
pub(crate) struct Step {
    pub(crate) context: Context,
    pub(crate) call: Call,
    /// The calls that end the slot, if this is its last command.
    ending: Vec<Call>,
    pub(crate) reply: BytesMut,
    /// Of all these calls.
    effects: Effects,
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

    /// Makes the calls on another replica, and compares their effects. Returns the reply.
    pub(crate) fn replay(&self, machine: &mut dyn Recorder) -> Result<BytesMut, String> {
        let mut effects = Effects::default();
        let reply = self.call.make(machine, &self.context, &mut effects)?;
        for call in &self.ending {
            call.make(machine, &self.context, &mut effects)?;
        }
        // A different reply is the plainer symptom, which the caller reports.
        if reply == self.reply {
            compare_effects(&self.effects, &effects)?;
        }
        Ok(reply)
    }

    /// Ends the slot as a replica does. `requests` are those of its calls so far.
    fn end_slot(
        &mut self,
        machine: &mut dyn Recorder,
        sessions: &mut Sessions<'_>,
        requests: &[SessionRequest],
    ) -> Result<(), String> {
        let time_ms = self.context.time_ms;
        sessions.step_clients(time_ms);
        sessions.grant(requests, time_ms);
        sessions.expire(time_ms);
        let mut end = Some(Call::EndBatch);
        while let Some(call) = sessions.next_change().or_else(|| end.take()) {
            if self.ending.len() == CALLBACKS_MAX {
                return Err(
                    "the slot never ends: its callbacks keep opening and ending sessions".into()
                );
            }
            let granted = self.effects.sessions.len();
            call.make(machine, &self.context, &mut self.effects)?;
            sessions.grant(&self.effects.sessions[granted..], time_ms);
            self.ending.push(call);
        }
        Ok(())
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
            Call::Command(request, _) | Call::Query(request) => request.len(),
            _ => 0,
        };
        let events = self.effects.events.iter().map(|(topic, it)| topic.len() + it.len());
        size_of::<Self>()
            + request
            + events.sum::<usize>()
            + self.reply.len()
            + self.checkpoint.as_ref().map_or(0, Vec::len)
    }
}

fn compare_effects(there: &Effects, here: &Effects) -> Result<(), String> {
    let (what, there, here) = if there.events != here.events {
        let same = there.events.iter().zip(&here.events).take_while(|(a, b)| a == b).count();
        let show = |effects: &Effects| match effects.events.get(same) {
            Some((topic, payload)) => format!("\"{}\" to {topic:?}", payload.escape_ascii()),
            None => "nothing more".into(),
        };
        ("emitted", show(there), show(here))
    } else if there.sessions != here.sessions {
        ("asked for", format!("{:?}", there.sessions), format!("{:?}", here.sessions))
    } else {
        return Ok(());
    };
    Err(format!(
        "not deterministic: one replica {what} {there}, another {here}; check for hash map \
         iteration order, clocks, random numbers, and state that checkpoints omit"
    ))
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
}

/// What follows a call within its step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Then {
    Nothing,
    EndSlot,
    EndSlotAndSave,
}

/// A history that is being recorded.
struct Recording<'a, M> {
    history: History,
    workload: &'a Workload,
    machine: &'a mut M,
    sessions: Sessions<'a>,
    /// What the state machine has asked for in this slot.
    requests: Vec<SessionRequest>,
    topics: Topics,
    bytes: usize,
}

impl<M: Recorder> Recording<'_, M> {
    fn run(&mut self) -> Result<(), String> {
        let plan = self.history.plan;
        let random = &mut Rng::with_seed(hash(plan.seed));
        let mut requests = (self.workload.requests)();
        let (save_points, queries_per_save) = self.machine.saves();

        let mut probes = Probes::default();
        let mut phase = Phase::draw(plan, random);
        let (version, newest) = self.machine.versions().into_inner();
        let mut context =
            Context { slot: Slot(1), time_ms: START_MS, version, reply_bytes_max: REPLY_BYTES_MAX };
        self.append(context, Call::Advance, Then::Nothing)?;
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

            let command = phase.command(&*requests, self.workload.kind_bytes, random);
            let is_last = remaining == 0 || self.bytes >= HISTORY_BYTES_MAX;
            let saves = is_last || random.usize(..plan.commands) < save_points;
            // A quarter of the commands share their slot with the next one. As in a cluster,
            // checkpoints and queries see only the state after a whole slot.
            shares_slot = !saves && random.u8(..4) == 0;
            let then = match (shares_slot, saves) {
                (true, _) => Then::Nothing,
                (false, false) => Then::EndSlot,
                (false, true) => Then::EndSlotAndSave,
            };
            let call = Call::Command(command.clone(), self.draw_sender());
            requests.on_reply(&command, &self.append(context, call, then)?.reply);
            let queries = if saves { queries_per_save } else { 0 };
            for _ in 0..queries {
                self.append(context, Call::Query(requests.query(random.u64(..))), Then::Nothing)?;
            }
            if is_last {
                break;
            }

            if shares_slot {
                continue;
            }
            if random.u8(..COMMANDS_PER_QUERY) == 0 {
                self.append(context, Call::Query(requests.query(random.u64(..))), Then::Nothing)?;
            }
            context.slot.0 += 1;
            let interval_ms = phase.interval_ms(random);
            if interval_ms > 0 {
                context.time_ms += interval_ms;
                let at = |problem| {
                    format!("slot {}, at {} ms: {problem}", context.slot, context.time_ms)
                };
                let answers = probes
                    .before_advance(self.machine, &context, interval_ms, &*requests)
                    .map_err(at)?;
                self.append(context, Call::Advance, Then::Nothing)?;
                answers.check_unchanged(self.machine, &context).map_err(at)?;
            }
        }
        probes::check_deadline_ends(self.machine, context)
    }

    /// A session that the state machine has ended sends nothing more, even in the same slot.
    fn draw_sender(&mut self) -> Option<SessionInfo> {
        let sender = self.sessions.draw_sender()?;
        let end = SessionRequest::End { name: sender.name().into() };
        (!self.requests.contains(&end)).then_some(sender)
    }

    /// Makes a call on the first replica.
    fn append(&mut self, context: Context, call: Call, then: Then) -> Result<&Step, String> {
        let mut step = Step {
            context,
            call,
            ending: Vec::new(),
            reply: BytesMut::new(),
            effects: Effects::default(),
            deadline_ms: None,
            saves: then == Then::EndSlotAndSave,
            checkpoint: None,
        };
        self.complete(&mut step, then).map_err(|problem| self.history.at(&step, &problem))?;
        self.bytes += step.bytes();
        Ok(self.history.steps.push_mut(step))
    }

    fn complete(&mut self, step: &mut Step, then: Then) -> Result<(), String> {
        step.reply = step.call.make(self.machine, &step.context, &mut step.effects)?;
        self.requests.extend_from_slice(&step.effects.sessions);
        if then != Then::Nothing {
            step.end_slot(self.machine, &mut self.sessions, &std::mem::take(&mut self.requests))?;
        }
        step.deadline_ms = self.machine.deadline_ms()?;
        if step.saves {
            step.checkpoint = self.machine.save(self.history.steps.len())?;
        }
        if self.history.plan.trace {
            println!("history: {}: \"{}\"", self.history.name(step), step.reply.escape_ascii());
            for (topic, payload) in &step.effects.events {
                println!("history: event of {topic:?}: \"{}\"", payload.escape_ascii());
            }
        }

        if self.workload.invariants.is_empty() {
            return Ok(());
        }
        for (topic, payload) in &step.effects.events {
            self.topics.entry(topic.clone()).or_default().push(payload.clone());
        }
        let is_due = step.saves || then == Then::EndSlot && step.context.slot.0 <= CHECKED_SLOTS;
        if is_due { self.check_invariants(step.context) } else { Ok(()) }
    }

    fn check_invariants(&mut self, context: Context) -> Result<(), String> {
        let (sessions, topics) = (self.sessions.open(), &self.topics);
        let machine = RefCell::new(&mut *self.machine as &mut dyn Recorder);
        let observed = Observed { machine, context, sessions, topics };
        attempt(|| self.workload.invariants.iter().for_each(|invariant| invariant(&observed)))
            .map_err(|panic| format!("an invariant does not hold after this slot: {panic}"))
    }
}

impl History {
    /// Generates commands and queries, and runs them on the first replica.
    pub(crate) fn record(
        workload: &Workload,
        machine: &mut impl Recorder,
        plan: Plan,
    ) -> Result<Self, String> {
        let mut recording = Recording {
            history: Self { plan, steps: Vec::new() },
            workload,
            machine,
            sessions: Sessions::new(&workload.session_names, plan.seed),
            requests: Vec::new(),
            topics: Topics::new(),
            bytes: 0,
        };
        recording.run()?;
        Ok(recording.history)
    }

    /// Describes a step's slot and call for an error message.
    pub(crate) fn name(&self, step: &Step) -> String {
        let Context { slot: Slot(slot), time_ms, .. } = step.context;
        let describe = self.plan.describe;
        let mut name = match &step.call {
            Call::Command(command, None) => format!("slot {slot}, command {}", describe(command)),
            Call::Command(command, Some(session)) => {
                format!("slot {slot}, command {} of {:?}", describe(command), session.name())
            }
            Call::Query(query) => format!("slot {slot}, query \"{}\"", query.escape_ascii()),
            _ => format!("slot {slot}, `advance` to {time_ms} ms"),
        };
        for call in step.ending.iter().take(NAMED_CALLBACKS_MAX) {
            name += &match call {
                Call::Opened(it) => format!(", then {:?} opens", it.name()),
                Call::Ended(it, why) => format!(", then {:?} ends ({why:?})", it.name()),
                _ => continue,
            };
        }
        name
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
