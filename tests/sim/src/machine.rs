//! The simulator's own state machine. It holds registers, counters and lists, and every command
//! carries a unique number. Each replica's results are compared with a single shared ledger.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_consensus::Slot;
use quorate_consensus::session::{Ended, SessionInfo};
use quorate_linearizability::{KvInput, KvOutput};
use quorate_replica::{
    AnyStateMachine, AnyView, CheckpointView, Context, Effects, ExecutionHooks, StateMachine,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use crate::application::{Effect, Instance};
use crate::clients::FRESH_KEY;
use crate::effects::Effector;
use crate::journal::{Journal, Method};

/// Operation of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Sets the value.
    Set(Vec<u8>),
    /// Sets the second value if the first one is current.
    Cas(Option<Vec<u8>>, Vec<u8>),
    /// Adds to a counter.
    Incr(i64),
    /// Appends to the value.
    Append(Vec<u8>),
    /// Deletes the key.
    Del,
    /// Holds [`LOCK_KEY`] for this time, in milliseconds.
    Lock(u64),
    /// A command of the application under test.
    Application(Vec<u8>),
}

/// First byte of a query of the application under test.
pub(crate) const APPLICATION_KEY: u8 = 252;

/// The key that expires. Its value is the deadline in replicated time.
pub(crate) const LOCK_KEY: u8 = 251;

/// A key that exists only in a corrupted state. It changes the replies to [`Action::Set`], which no
/// client checks, because the guarantees allow wrong answers until the replicas have compared
/// digests.
const CORRUPTION_KEY: u8 = 255;

/// A numbered write of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Command {
    /// Unique in a run.
    pub(crate) number: u32,
    pub(crate) key: u8,
    pub(crate) action: Action,
}

impl Command {
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32_le(self.number);
        out.put_u8(self.key);

        match &self.action {
            Action::Set(value) => {
                out.put_u8(0);
                out.put_slice(value);
            }
            Action::Cas(expect, value) => {
                out.put_u8(1);
                let expected = expect.as_deref().unwrap_or_default();
                out.put_u16_le(expect.as_ref().map_or(u16::MAX, |expect| expect.len() as u16));
                out.put_slice(expected);
                out.put_slice(value);
            }
            Action::Incr(by) => {
                out.put_u8(2);
                out.put_i64_le(*by);
            }
            Action::Append(value) => {
                out.put_u8(3);
                out.put_slice(value);
            }
            Action::Del => out.put_u8(4),
            Action::Lock(ms) => {
                out.put_u8(5);
                out.put_u64_le(*ms);
            }
            Action::Application(command) => {
                out.put_u8(6);
                out.put_slice(command);
            }
        }
        out
    }

    #[must_use]
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, rest) = bytes.split_at_checked(6)?;
        let number = u32::from_le_bytes(head[..4].try_into().ok()?);
        let action = match head[5] {
            0 => Action::Set(rest.to_vec()),
            1 => {
                let (length, rest) = rest.split_at_checked(2)?;
                let length = u16::from_le_bytes(length.try_into().ok()?);
                if length == u16::MAX {
                    Action::Cas(None, rest.to_vec())
                } else {
                    let (expect, value) = rest.split_at_checked(usize::from(length))?;
                    Action::Cas(Some(expect.to_vec()), value.to_vec())
                }
            }
            2 => Action::Incr(i64::from_le_bytes(rest.try_into().ok()?)),
            3 => Action::Append(rest.to_vec()),
            4 => Action::Del,
            5 => Action::Lock(u64::from_le_bytes(rest.try_into().ok()?)),
            6 => Action::Application(rest.to_vec()),
            _ => return None,
        };
        Some(Self { number, key: head[4], action })
    }

    /// The command as input for the linearizability checker.
    #[must_use]
    pub(crate) fn input(&self) -> KvInput {
        let key = key_name(self.key);
        match &self.action {
            Action::Set(value) => KvInput::set(key, value.clone()),
            Action::Cas(Some(expect), value) => KvInput::cas(key, expect.clone(), value.clone()),
            Action::Cas(None, value) => KvInput::set_if_absent(key, value.clone()),
            Action::Incr(by) => KvInput::incr(key, *by),
            Action::Append(value) => KvInput::append(key, value.clone()),
            Action::Del => KvInput::del(key),
            // No client reads this key.
            Action::Lock(_) | Action::Application(_) => KvInput::set(key, Vec::new()),
        }
    }

    /// The reply as output for the linearizability checker.
    #[must_use]
    pub(crate) fn output(&self, reply: &[u8]) -> Option<KvOutput> {
        let number = || Some(i64::from_le_bytes(reply.try_into().ok()?));
        Some(match &self.action {
            Action::Set(_) | Action::Lock(_) | Action::Application(_) => KvOutput::Ok,
            _ if reply == [255] => KvOutput::Error,
            Action::Cas(..) => KvOutput::Swapped(reply == [1]),
            Action::Incr(_) | Action::Append(_) => KvOutput::Integer(number()?),
            Action::Del => KvOutput::Deleted(reply == [1]),
        })
    }
}

/// Key name in histories.
#[must_use]
pub(crate) fn key_name(key: u8) -> String {
    format!("k{key}")
}

/// A slot, and the value of a key after it; `None` if deleted.
type Version = (u64, Option<Vec<u8>>);

/// Commands as the first replica applied them. All others must apply the same.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// By slot: the process run that applied it first, and its command numbers.
    slots: BTreeMap<u64, (u64, Vec<u32>)>,
    /// By key: its versions in slot order.
    versions: BTreeMap<u8, Vec<Version>>,
    /// By slot: the application version under which its commands ran.
    application_versions: BTreeMap<u64, u32>,
    /// By slot and index: what the commands of the application did.
    pub(crate) effects: BTreeMap<(u64, usize), Effect>,
    pub(crate) journal: Journal,
    /// Slot of each applied command.
    pub(crate) applied: BTreeMap<u32, u64>,
    /// Replicated time when each command was applied.
    pub(crate) applied_at_ms: BTreeMap<u32, u64>,
    /// The highest replicated time so far, in milliseconds.
    pub(crate) time_ms: u64,
    /// The newest slot and its time, which is lower than `time_ms` after a reset.
    pub(crate) newest_time_ms: (Slot, u64),
    /// Process runs at which the lock is held.
    pub(crate) locked: BTreeSet<u64>,
    /// The first violation.
    pub(crate) violation: Option<String>,
    /// Number of applied commands, summed over all replicas.
    pub(crate) applications: u64,
    /// The process run whose state the next command corrupts.
    pub(crate) corrupts: Option<u64>,
    /// The last slot that the cluster has inherited from another one, or 0.
    pub(crate) inherited: u64,
    /// The last inherited slot that a recovery could prove to be unchanged (rule F3).
    pub(crate) proven: u64,
    /// Whether a state machine has entered this cluster (rule N9).
    is_entered: bool,
}

impl Ledger {
    /// The ledger of a new cluster that continues this one after the slot `kept`.
    pub(crate) fn inherited_through(&self, kept: u64) -> Self {
        let mut new = Self {
            slots: self.slots.clone(),
            versions: self.versions.clone(),
            application_versions: self.application_versions.clone(),
            effects: self.effects.clone(),
            applied: self.applied.clone(),
            journal: self.journal.inherited_through(kept),
            time_ms: self.time_ms,
            inherited: kept,
            proven: kept,
            ..Self::default()
        };
        new.slots.retain(|slot, _| *slot <= kept);
        new.versions.values_mut().for_each(|versions| versions.retain(|(slot, _)| *slot <= kept));
        new.application_versions.retain(|slot, _| *slot <= kept);
        new.effects.retain(|(slot, _), _| *slot <= kept);
        new.applied.retain(|_, slot| *slot <= kept);
        new
    }

    /// Whether the cluster has inherited a state that no state machine has checked yet.
    pub(crate) fn is_entry_due(&self) -> bool {
        self.inherited > 0 && !self.is_entered
    }

    /// The last slot with a command.
    pub(crate) fn last_slot(&self) -> u64 {
        self.slots.last_key_value().map_or(0, |(slot, _)| *slot)
    }

    pub(crate) fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Checks that every replica applies `slot` under `version`, and that no earlier slot has a
    /// newer one (rule V4).
    fn check_version(&mut self, slot: u64, version: u32) {
        let first = *self.application_versions.entry(slot).or_insert(version);
        let before = self.application_versions.range(..slot).next_back().map_or(1, |(_, it)| *it);
        if version != first || version < before {
            self.fail(format!(
                "V4: slot {slot} runs under version {version} here and {first} elsewhere, after \
                 version {before}"
            ));
        }
    }

    /// Slot and number of the commands that took effect in `slots`.
    pub(crate) fn commands_in(&self, slots: Range<u64>) -> impl Iterator<Item = (u64, u32)> {
        let slots = self.slots.range(slots);
        slots.flat_map(|(slot, (_, numbers))| numbers.iter().map(|number| (*slot, *number)))
    }

    /// The value of `key` after `slot`.
    #[must_use]
    pub(crate) fn value_at(&self, key: u8, slot: u64) -> Option<&[u8]> {
        let versions = self.versions.get(&key)?;
        let after = versions.partition_point(|(at, _)| *at <= slot);
        versions[..after].last()?.1.as_deref()
    }
}

/// Values by key.
type State = BTreeMap<u8, Vec<u8>>;

/// State machine of one process.
pub(crate) struct SimMachine {
    epoch: u64,
    /// The newest application version that this process supports.
    release: u32,
    state: State,
    /// Bit set of the command numbers applied by this process.
    seen: Vec<u64>,
    slot: u64,
    index: usize,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    application: Option<Instance>,
    effector: Effector,
}

impl SimMachine {
    #[must_use]
    pub(crate) fn new(
        epoch: u64,
        ledger: Arc<Mutex<Ledger>>,
        application: Option<Instance>,
    ) -> Self {
        let (state, seen, effector) = Default::default();
        Self { epoch, release: 1, state, seen, slot: 0, index: 0, ledger, application, effector }
    }

    /// Sets whether it emits events and keeps sessions.
    pub(crate) fn with_effects(mut self, is_active: bool) -> Self {
        self.effector.is_active = is_active;
        self
    }

    pub(crate) fn with_release(self, release: u32) -> Self {
        Self { release, ..self }
    }

    /// Passes a call other than `apply` on to the application, and enters it into the journal.
    fn pass_on(
        &mut self,
        context: &Context,
        method: Method,
        name: std::fmt::Arguments<'_>,
        call: impl FnOnce(&mut dyn StateMachine, &Context) -> io::Result<()>,
    ) {
        let mut effects = Effects::default();
        if let Some(application) = &mut self.application {
            let context = application.context(context);
            let change = || application.change(name, &self.ledger, |it| call(it, &context));
            effects = Effects::observe(change).1;
        }
        self.effector.finish(context, (method, effects), false, &mut self.ledger.lock());
    }

    /// Rule V5. A panic would only take this replica out of service, which the run may not notice.
    fn check_supported(&self, version: u32) {
        if !self.versions().contains(&version) {
            let release = self.release;
            self.ledger.lock().fail(format!("V5: release {release} runs version {version}"));
        }
    }

    fn change(&mut self, time_ms: u64, command: &Command, reply: &mut BytesMut) {
        let state = &mut self.state;
        if self.ledger.lock().corrupts == Some(self.epoch) {
            self.ledger.lock().corrupts = None;
            state.insert(CORRUPTION_KEY, Vec::new());
        }
        if matches!(command.action, Action::Set(_)) && state.contains_key(&CORRUPTION_KEY) {
            reply.put_u8(0);
        }

        let held = state.get(&command.key);
        let next = match &command.action {
            Action::Set(value) => Some(value.clone()),
            Action::Cas(expect, value) => {
                let swaps = held == expect.as_ref();
                reply.put_u8(u8::from(swaps));
                if !swaps {
                    return;
                }
                Some(value.clone())
            }
            Action::Incr(by) => {
                let text = held.map_or(Ok("0"), |held| std::str::from_utf8(held));
                let number = text.ok().and_then(|text| text.parse::<i64>().ok());
                let Some(sum) = number.and_then(|number| number.checked_add(*by)) else {
                    return reply.put_u8(255);
                };
                reply.put_i64_le(sum);
                Some(sum.to_string().into_bytes())
            }
            Action::Append(value) => {
                let mut grown = held.cloned().unwrap_or_default();
                grown.extend_from_slice(value);
                reply.put_i64_le(grown.len() as i64);
                Some(grown)
            }
            Action::Del => {
                reply.put_u8(u8::from(held.is_some()));
                None
            }
            Action::Lock(ms) => {
                self.ledger.lock().locked.insert(self.epoch);
                Some((time_ms + ms).to_le_bytes().to_vec())
            }
            Action::Application(_) => return,
        };

        match next {
            Some(value) => state.insert(command.key, value),
            None => state.remove(&command.key),
        };
    }

    /// Whether this state machine has begun to enter `slot` into the ledger, and must complete it.
    pub(crate) fn is_recording(&self, slot: u64) -> bool {
        self.ledger.lock().slots.get(&slot).is_some_and(|(first, _)| *first == self.epoch)
    }

    /// Compares an applied command with the ledger.
    fn record(&mut self, slot: u64, command: &Command) {
        let ledger = Arc::clone(&self.ledger);
        let mut ledger = ledger.lock();
        ledger.applications += 1;

        let number = command.number;
        let word = number as usize / 64;
        let bit = 1u64 << (number % 64);
        if self.seen.len() <= word {
            self.seen.resize(word + 1, 0);
        }
        if self.seen[word] & bit != 0 {
            ledger.fail(format!("I12: command {number} was applied twice, now in slot {slot}"));
        }
        self.seen[word] |= bit;

        if slot < self.slot {
            ledger.fail(format!("I6: slot {slot} was applied after slot {}", self.slot));
        }
        if slot != self.slot {
            (self.slot, self.index) = (slot, 0);
        }

        let epoch = self.epoch;
        let (first, numbers) = ledger.slots.entry(slot).or_insert_with(|| (epoch, Vec::new()));
        let mut violation = None;
        if *first == epoch {
            numbers.push(number);
            ledger.applied.insert(number, slot);
            let value = self.state.get(&command.key).cloned();
            ledger.versions.entry(command.key).or_default().push((slot, value));
        } else if numbers.get(self.index) != Some(&number) {
            violation = Some(format!(
                "I1: slot {slot} holds command {number} here, {:?} elsewhere",
                numbers.get(self.index)
            ));
        }

        if let Some(violation) = violation {
            ledger.fail(violation);
        }
        self.index += 1;
    }
}

/// The head of an [`Action::Application`], and the command of the application.
fn split_application(command: &[u8]) -> Option<(&[u8], &[u8])> {
    command.split_at_checked(6).filter(|(head, _)| head[5] == 6)
}

impl StateMachine for SimMachine {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        let Some(command) = Command::decode(command) else {
            self.ledger.lock().fail(format!("slot {} has an invalid command", context.slot));
            return;
        };
        self.check_supported(context.version);
        self.ledger.lock().check_version(context.slot.0, context.version);
        self.change(context.time_ms, &command, reply);
        self.record(context.slot.0, &command);
        self.ledger.lock().applied_at_ms.insert(command.number, context.time_ms);

        let mut ledger = self.ledger.lock();
        let mut effects = Effects::default();
        if let (Some(application), Action::Application(bytes)) =
            (&mut self.application, &command.action)
        {
            let at = (self.slot, self.index);
            let apply = || application.apply(context, at, bytes, reply, &mut ledger);
            effects = Effects::observe(apply).1;
        }
        let method = Method::Apply { number: command.number, session: context.session() };
        self.effector.finish(context, (method, effects), command.key < FRESH_KEY, &mut ledger);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.check_supported(context.version);
        match (&self.application, query) {
            (Some(application), [APPLICATION_KEY, query @ ..]) => {
                reply.put_u64_le(context.slot.0);
                application.query(context, query, reply, &self.ledger);
            }
            _ => answer(&self.state, context, query, reply),
        }
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        let application = self.application.as_ref().and_then(Instance::next_deadline_ms);
        self.lock_deadline_ms().into_iter().chain(application).min()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        let name = format_args!("`advance` to {} ms", context.time_ms);
        self.pass_on(context, Method::Advance, name, |machine, at| machine.advance(at));
        let has_expired =
            self.lock_deadline_ms().is_some_and(|deadline| deadline <= context.time_ms);
        let mut ledger = self.ledger.lock();
        ledger.time_ms = ledger.time_ms.max(context.time_ms);
        ledger.newest_time_ms = ledger.newest_time_ms.max((context.slot, context.time_ms));
        if has_expired {
            self.state.remove(&LOCK_KEY);
            ledger.locked.remove(&self.epoch);
        }
        Ok(())
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        if let Some(application) = &mut self.application {
            let name = format_args!("`set_time_back` by {by_ms} ms");
            application.change(name, &self.ledger, |machine| machine.set_time_back(by_ms));
        }
        self.effector.on_time_set_back(by_ms);
        if let Some(deadline_ms) = self.lock_deadline_ms() {
            self.state.insert(LOCK_KEY, (deadline_ms - by_ms).to_le_bytes().to_vec());
        }
        Ok(())
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        let name = format_args!("`end_batch` of slot {}", context.slot);
        self.pass_on(context, Method::EndBatch, name, |machine, at| machine.end_batch(at));
        Ok(())
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        let name = format_args!("slot {}, `session_opened` of {:?}", context.slot, session.name());
        let method = Method::Opened(session.clone());
        self.pass_on(context, method, name, |machine, at| machine.session_opened(at, session));
        Ok(())
    }

    fn session_ended(&mut self, context: &Context, it: &SessionInfo, why: Ended) -> io::Result<()> {
        let name = format_args!("slot {}, `session_ended` of {:?}", context.slot, it.name());
        let method = Method::Ended(it.clone(), why);
        self.pass_on(context, method, name, |machine, at| machine.session_ended(at, it, why));
        Ok(())
    }

    /// Checks that the state includes all that `recover` or `restore` has promised to keep.
    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        let name = format_args!("`enter_new_cluster`");
        self.pass_on(context, Method::EnterNewCluster, name, |it, at| it.enter_new_cluster(at));
        let state = &self.state;
        let mut ledger = self.ledger.lock();
        ledger.is_entered = true;
        let has_seen = |number: u32| {
            self.seen.get(number as usize / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
        };
        let lost = ledger.commands_in(0..ledger.inherited + 1).find(|(_, it)| !has_seen(*it));
        let differs =
            |key: &u8| state.get(key).map(Vec::as_slice) != ledger.value_at(*key, self.slot);
        let wrong = ledger.versions.keys().copied().filter(|key| *key != LOCK_KEY).find(differs);
        if let Some((slot, number)) = lost {
            ledger.fail(format!("I13: the new cluster lacks command {number} of slot {slot}"));
        } else if let Some(key) = wrong {
            ledger.fail(format!("I13: the new cluster has the wrong value for {}", key_name(key)));
        }
        Ok(())
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        let own = [&version.to_le_bytes()[..], &self.image()].concat();
        let Some(application) = &self.application else {
            return Some(CheckpointView::new(move |out| out.write_all(&own)));
        };
        let application = application.checkpoint()?;
        Some(CheckpointView::new(move |out| {
            out.write_all(&(own.len() as u64).to_le_bytes())?;
            out.write_all(&own)?;
            application.write_to(out)
        }))
    }

    fn checkpoint_format(&self) -> Option<u32> {
        self.application.as_ref().map_or(Some(0), Instance::checkpoint_format)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let mut own = &bytes[..];
        let mut of_application = &[][..];
        if self.application.is_some() {
            let (length, rest) = own.split_at_checked(8).ok_or(io::ErrorKind::InvalidData)?;
            let length = length.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
            (own, of_application) =
                rest.split_at_checked(length).ok_or(io::ErrorKind::InvalidData)?;
        }
        self.check_supported(version);
        let written = own.try_get_u32_le()?;
        if written != version {
            let what = format!("V4: a checkpoint of version {written} is restored as {version}");
            self.ledger.lock().fail(what);
        }
        self.effector.on_restored();
        self.take_image(own).ok_or(io::ErrorKind::InvalidData)?;
        if let Some(application) = &mut self.application {
            application.restore(self.slot, of_application, &self.ledger);
        }
        Ok(())
    }

    fn versions(&self) -> RangeInclusive<u32> {
        1..=self.release
    }

    fn view(&self) -> io::Result<AnyView> {
        Ok(Box::new(self.state.clone()))
    }
}

/// Lets the application under test resolve its commands (rule S13).
pub(crate) struct Resolving(pub(crate) SimMachine);

impl AnyStateMachine for Resolving {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn hooks(&self) -> Option<&dyn ExecutionHooks> {
        Some(&self.0)
    }

    fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
        Some(&mut self.0)
    }
}

impl ExecutionHooks for SimMachine {
    fn unresolved_commands(&self) -> Option<fn(&[u8]) -> bool> {
        // A function pointer cannot capture the application's function, so we select all of the
        // application's commands.
        self.application.as_ref()?.unresolved()?;
        Some(|command| split_application(command).is_some())
    }

    fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
    ) -> Vec<Option<Bytes>> {
        let Some(application) = &mut self.application else { return Vec::new() };
        let parts = || commands.iter().map(|command| split_application(command));
        let own: Vec<&[u8]> = parts().flatten().map(|(_, command)| command).collect();
        let mut replacements = application.resolve(context, &own, room, &self.ledger).into_iter();
        parts().map(|parts| Some([parts?.0, &replacements.next()??].concat().into())).collect()
    }
}

fn answer(state: &State, context: &Context, query: &[u8], reply: &mut BytesMut) {
    let held = query.first().and_then(|key| state.get(key));
    reply.put_u64_le(context.slot.0);
    reply.put_u8(u8::from(held.is_some()));
    reply.put_slice(held.map_or(&[], Vec::as_slice));
}

/// What a query for `key` would have answered at the slot of `view`.
pub(crate) fn answer_from(view: &quorate_replica::View<State>, key: u8) -> Bytes {
    let context =
        Context { slot: view.slot, time_ms: view.time_ms, version: 1, reply_bytes_max: usize::MAX };
    let mut reply = BytesMut::new();
    answer(&view.state, &context, &[key], &mut reply);
    reply.freeze()
}

impl SimMachine {
    fn lock_deadline_ms(&self) -> Option<u64> {
        let deadline = self.state.get(&LOCK_KEY)?.first_chunk().copied()?;
        Some(u64::from_le_bytes(deadline))
    }

    /// Serializes the state, little endian: slot u64, index u64, number of words in `seen` u64 and
    /// those words u64 each, then for each key its ID u8, the length of its value u32, and the
    /// value.
    fn image(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for word in [self.slot, self.index as u64, self.seen.len() as u64].iter().chain(&self.seen)
        {
            out.put_u64_le(*word);
        }
        for (key, value) in &self.state {
            out.put_u8(*key);
            out.put_u32_le(value.len() as u32);
            out.put_slice(value);
        }
        out
    }

    fn take_image(&mut self, mut image: &[u8]) -> Option<()> {
        let mut word = || Some(u64::from_le_bytes(image.split_off(..8)?.try_into().ok()?));
        self.slot = word()?;
        self.index = word()? as usize;
        let count = word()?;
        self.seen = (0..count).map(|_| word()).collect::<Option<_>>()?;
        let state = &mut self.state;
        state.clear();
        while let Some((key, rest)) = image.split_first() {
            image = rest;
            let length = u32::from_le_bytes(image.split_off(..4)?.try_into().ok()?);
            let value = image.split_off(..length as usize)?;
            state.insert(*key, value.to_vec());
        }
        Some(())
    }
}

/// Decodes the answer to a query: the slot that it reflects, and the value.
#[must_use]
pub(crate) fn decode_answer(answer: &[u8]) -> Option<(u64, Option<&[u8]>)> {
    let (slot, rest) = answer.split_at_checked(8)?;
    let slot = u64::from_le_bytes(slot.try_into().ok()?);
    let (there, value) = rest.split_first()?;
    Some((slot, (*there == 1).then_some(value)))
}
