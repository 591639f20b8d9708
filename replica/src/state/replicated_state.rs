//! The replicated state: the state machine, the session table and replicated time.
//!
//! A running replica and an offline replay apply committed values with the same code.

use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{Contents, Head, Preamble};
use crate::client::outcome::Reason;
use crate::client::view::View;
use crate::events::retained::EVENT_BYTES;
use crate::events::store::{EventStore, Woken};
use crate::offline::restore::NO_CLUSTER;
use crate::state::call::Call;
use crate::state::durable::Durable;
use crate::state::guard::{guard, guard_io};
use crate::state::omissions::Omissions;
use crate::state::parts::SplitBatch;
use crate::state::replies::{
    Applied, DueCommands, PREPARED, REPLY_BUDGET_BYTES, Replies, WORK_BUDGET, prefetch,
};
use crate::state::scope::{Mode, Scope};
use crate::state::state_machine::{AnyStateMachine, AnyView, Context, REPLY_BYTES_MAX};
use crate::state::version::UnsupportedVersion;
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{
    CONTROL_SESSION, CommandLimit, CompareStates, EndSession, Group, GroupHeader, NewCluster,
    OpenNamed, ResetTime, SessionCommand, take_group, take_item,
};
use quorate_consensus::checksum;
use quorate_consensus::session::{Admission, SessionInfo, SessionTable};
use quorate_consensus::{
    BootstrapRecord, Configuration, Configurations, PROTOCOL_CANONICAL, PROTOCOL_NAMED_DATA,
    PROTOCOL_SESSIONS, Payload, ReplyPayload, Slot, Stamp, Value, ValueKind, Versions, prng,
};
use quorate_pmem_log::CheckpointId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Everything that is identical on all replicas that have applied the same slots.
pub(crate) struct ReplicatedState<M: AnyStateMachine + ?Sized> {
    pub(crate) machine: Box<M>,
    pub(crate) sessions: SessionTable,
    pub(crate) omissions: Omissions,
    pub(crate) parts: SplitBatch,
    /// The newest timestamp of an applied batch, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The nanoseconds of that timestamp within its millisecond.
    pub(crate) fraction_ns: u32,
    pub(crate) events: Arc<EventStore>,
    pub(super) event_arena: BytesMut,
    /// The subscribers that the last slot has events for. Clear this to wake them.
    pub(crate) woken: Woken,
    /// How far the state machine's time is behind the timestamps (rule T6).
    pub(crate) set_back_ms: u64,
    /// See [`crate::Status::digest`].
    pub(crate) digest: u64,
    /// The last cluster that inherited this state from another cluster, or 0 if none did.
    pub(crate) entered: u64,
    /// The size limit for commands that replicas admit from their clients. Committed values are
    /// applied regardless of their size.
    pub(crate) limit: CommandLimit,
    /// The last applied configuration and its slot. We cannot get this from the core, because after
    /// a restart the core only knows the configuration at the commit slot, or not even that (rule
    /// C11).
    configuration: Option<(Slot, Configuration)>,
    /// The application version that is active after the applied slot.
    pub(crate) version: u32,
    /// The same for the protocol version.
    pub(super) protocol: u16,
    /// The protocol version that the cluster has started with.
    first_protocol: u16,
    /// The encoded identity that checkpoints get.
    pub(crate) application: Option<Bytes>,
    /// The application versions that `machine` supports.
    supported: Versions,
    /// Whether the value that was applied last contains [`CompareStates`].
    pub(crate) is_compared: bool,
    /// The command that is being applied.
    pub(crate) position: Position,
    pub(super) replies: Replies,
    /// [`REPLY_BUDGET_BYTES`], except in a simulation.
    pub(crate) budget: usize,
    /// The remaining reply budget for the value being applied, in bytes. Work is charged to it too.
    room: usize,
}

/// A command's position in a value, as its item's distance from the end. Other threads may read it.
#[derive(Clone, Default, Debug)]
pub(crate) struct Position(Arc<AtomicUsize>);

impl Position {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, from_end: usize) {
        self.0.store(from_end, Ordering::Relaxed);
    }
}

/// Where a group is in the log.
#[derive(Clone, Copy)]
struct Place<'a> {
    slot: Slot,
    /// The value in that slot.
    value: &'a Payload,
    /// The number of bytes in the value after the group.
    bytes_after: usize,
    /// The number of client commands in the value before the group.
    commands_before: u32,
}

/// Whether a replica that supports protocol versions up to `newest` may apply `value` and later
/// slots. After a configuration activates a newer version, there may be commands that this replica
/// does not know, and skipping them would make it diverge from the others (rule V3).
pub(crate) fn is_supported(value: &Value, newest: u16) -> bool {
    value.kind != ValueKind::Configuration
        || Configuration::decode(&value.bytes).is_some_and(|known| known.protocol <= newest)
}

/// Receives the outcome of each command group while a value is applied.
pub(crate) trait Outcomes<M: ?Sized> {
    /// A call that may have changed `machine` has returned. Only an offline replay uses this.
    #[inline]
    fn on_call(&mut self, _machine: &M, _context: &Context, _call: Call<'_>) {}

    /// The commands were applied for the first time.
    fn on_applied(&mut self, _commands: &AppliedCommands<'_>) {}

    /// All commands of the group had been applied before.
    fn on_duplicate(&mut self, _group: &GroupHeader) {}

    /// The session table contains the replies to the group, new or old.
    fn on_recorded(&mut self, _session: u64, _sessions: &SessionTable) {}

    /// An earlier group of the session is missing; the session expects `expected` next.
    fn on_gap(&mut self, _group: &GroupHeader, _expected: u64) {}

    /// The commands of the group were deferred from sequence number `expected` on.
    fn on_deferred(&mut self, _group: &GroupHeader, _expected: u64) {}

    /// The session is not open.
    fn on_no_session(&mut self, _session: u64) {}

    /// Sessions are about to be opened or closed. Closing a session discards its replies.
    fn before_session_commands(&mut self, _sessions: &SessionTable) {}

    /// A command that opens a session without a name was applied.
    fn on_opened(&mut self, _session: u64) {}

    /// A command that opens, renews or closes a session was applied.
    fn on_session_command(&mut self, _session: u64) {}

    /// A named session has expired.
    fn on_expired(&mut self, _session: &SessionInfo) {}
}

impl<M: ?Sized> Outcomes<M> for () {}

/// What the first queries of a read have returned.
pub(crate) struct Answers {
    /// One item for each of `count` queries.
    pub(crate) replies: Bytes,
    pub(crate) count: u32,
    /// Why the next query has failed, if it was run.
    pub(crate) error: Option<Reason>,
}

/// Commands of one group that were applied for the first time.
pub(crate) struct AppliedCommands<'a> {
    pub(crate) session: u64,
    /// Sequence number of the first one.
    pub(crate) first: u64,
    pub(crate) count: u32,
    /// Commands before them in the group that had been applied before.
    pub(crate) duplicates: u32,
    /// One item per command, but none for those that were skipped.
    pub(crate) replies: &'a ReplyPayload,
}

impl<M: AnyStateMachine + ?Sized> ReplicatedState<M> {
    /// The state before the first slot. Call [`Self::begin`] once the bootstrap record is known.
    pub(crate) fn new(machine: Box<M>, supported: Versions) -> Self {
        Self {
            replies: Replies::new(machine.hooks().is_some_and(|hooks| hooks.only_appends())),
            machine,
            sessions: SessionTable::new(),
            omissions: Omissions::default(),
            parts: SplitBatch::default(),
            time_ms: 0,
            fraction_ns: 0,
            events: EventStore::new(EVENT_BYTES),
            event_arena: BytesMut::new(),
            woken: Woken::new(),
            set_back_ms: 0,
            digest: 0,
            entered: 0,
            limit: CommandLimit::default(),
            configuration: None,
            version: supported.oldest,
            protocol: 0,
            first_protocol: 0,
            application: None,
            supported,
            is_compared: false,
            position: Position::default(),
            budget: REPLY_BUDGET_BYTES,
            room: 0,
        }
    }

    /// Switches to the versions of a cluster's first configuration.
    pub(crate) fn begin(&mut self, record: &BootstrapRecord) {
        self.first_protocol = record.configuration.protocol;
        self.activate(&record.configuration);
    }

    fn activate(&mut self, configuration: &Configuration) {
        self.version = configuration.application_version;
        // A restored cluster may start with a newer protocol than its backup has.
        self.protocol = configuration.protocol.max(self.first_protocol);
        self.sessions.set_protocol(self.protocol);
        self.machine.set_unversioned(configuration.is_unversioned);
    }

    /// Restores everything except the state machine from a checkpoint.
    pub(crate) fn resume(&mut self, preamble: Preamble) {
        let Preamble { head, sessions, omissions, parts, fraction_ns, events, .. } = preamble;
        self.time_ms = head.time_ms;
        self.fraction_ns = fraction_ns;
        self.events.restore(events);
        self.set_back_ms = head.set_back_ms;
        self.digest = head.id.digest;
        self.entered = head.entered;
        self.limit = head.limit;
        self.sessions = sessions;
        self.omissions = omissions;
        self.parts = parts;
        self.resume_configurations(&head.configurations);
        if head.id.cluster == NO_CLUSTER {
            // A restored cluster has application versions, even if its backup's cluster had none.
            self.machine.set_unversioned(false);
        }
    }

    /// Restores the configurations from a checkpoint.
    pub(crate) fn resume_configurations(&mut self, configurations: &Configurations) {
        self.configuration = Some((configurations.latest_slot(), configurations.latest().clone()));
        self.activate(configurations.latest());
    }

    /// The configuration in force after the applied slot, in the cluster of `record`.
    pub(crate) fn configurations(&self, record: &BootstrapRecord) -> Configurations {
        let (beginning, mut known) = record.beginning();
        // The backup that a cluster starts from lists another cluster's members.
        if let Some((slot, configuration)) = &self.configuration
            && *slot > beginning
        {
            known.note(*slot, Some(configuration.clone()));
            known.forget_below(*slot);
        }
        known
    }

    /// Everything but the state machine, for a checkpoint. `slot` is the applied one.
    pub(crate) fn preamble(
        &self,
        slot: Slot,
        record: &BootstrapRecord,
        contents: Contents,
    ) -> Preamble {
        let head = Head {
            id: CheckpointId { slot, digest: self.digest, cluster: record.cluster },
            time_ms: self.time_ms,
            set_back_ms: self.set_back_ms,
            session_times: self.sessions.times(),
            entered: self.entered,
            limit: self.limit,
            configurations: self.configurations(record),
            contents,
        };
        // The next slot would do this first anyway, so the restored state behaves like this one.
        let mut sessions = self.sessions.clone();
        sessions.shrink();

        // A marker is written with every commit, and never leaves its directory.
        let is_named = contents != Contents::Marker
            && head.configurations.latest().protocol >= PROTOCOL_NAMED_DATA;
        let application = self.application.clone().filter(|_| is_named);
        let (omissions, parts) = (self.omissions.clone(), self.parts.clone());
        let (fraction_ns, events) = (self.fraction_ns, self.events.retained());
        Preamble { head, sessions, omissions, parts, application, fraction_ns, events }
    }

    /// Takes a view of the state machine, in the active version's format.
    pub(crate) fn checkpoint(&self) -> Option<CheckpointView> {
        self.machine.methods().checkpoint(self.version)
    }

    /// The context for a call at `slot`. An older timestamp counts as the newest one so far.
    pub(super) fn context(&self, slot: Slot, stamp_ms: u64) -> Context {
        let time_ms = self.machine_time_ms(stamp_ms);
        Context { slot, time_ms, version: self.version, reply_bytes_max: REPLY_BYTES_MAX }
    }

    /// Keeps the committed value of `slot` if it is a configuration.
    fn apply_configuration(&mut self, slot: Slot, value: &Value) {
        if value.kind == ValueKind::Configuration
            && let Some(configuration) = Configuration::decode(&value.bytes)
        {
            self.activate(&configuration);
            if configuration.protocol >= PROTOCOL_SESSIONS {
                self.extend();
            }
            self.configuration = Some((slot, configuration));
        }
    }

    /// Applies the committed value of `slot`. After an error or a panic, the state is unusable.
    pub(crate) fn apply(
        &mut self,
        slot: Slot,
        value: &Value,
        outcomes: &mut impl Outcomes<M>,
    ) -> io::Result<()> {
        UnsupportedVersion::check(self.version, self.supported)?;
        self.extend_digest(slot.0 ^ value.checksum);
        self.position.set(0);
        self.is_compared = false;
        self.sessions.shrink();
        let resolved = self.parts.on_value(value).map(Payload::from);
        let batch = resolved.as_ref().unwrap_or(&value.bytes);
        let (ValueKind::Commands, Some((stamp, mut bytes))) =
            (value.kind, batch.split_first_chunk())
        else {
            if value.kind == ValueKind::Noop {
                self.sessions.end_epoch();
            }
            self.apply_configuration(slot, value);
            // Stop at the activation itself, so that no query runs under the new version either.
            return Ok(UnsupportedVersion::check(self.version, self.supported)?);
        };

        let stamp = Stamp::from_bytes(*stamp);
        if stamp.fraction_ns.is_some() {
            self.extend();
        }
        let has_advanced = stamp.ms > self.time_ms;
        (self.time_ms, self.fraction_ns) =
            (self.time_ms, self.fraction_ns).max((stamp.ms, stamp.fraction_ns.unwrap_or(0)));
        let mode = if self.sessions.is_extended() { Mode::Record } else { Mode::Discard };
        let scope = Scope::enter(mode, self.fraction_ns);
        scope.set_canonical(self.protocol >= PROTOCOL_CANONICAL);
        if has_advanced {
            self.sessions.advance(stamp.ms);
            let context = self.context(slot, stamp.ms);
            self.machine.methods_mut().advance(&context)?;
            outcomes.on_call(&self.machine, &context, Call::Advance);
        }

        self.room = self.budget;
        let mut commands_before = 0;
        while let Some(group) = take_group(&mut bytes) {
            if group.header.session == CONTROL_SESSION {
                self.apply_session_commands(slot, &group, outcomes)?;
                continue;
            }
            let bytes_after = bytes.len();
            let place = Place { slot, value: batch, bytes_after, commands_before };
            match self.sessions.info(group.header.session).cloned() {
                None => self.apply_group(place, &group, outcomes),
                Some(info) => {
                    scope.with_session(info, || self.apply_group(place, &group, outcomes))
                }
            }
            commands_before = commands_before.wrapping_add(group.header.count);
        }

        // A part must leave the state as it was when its batch was resolved (rule S13).
        if self.parts.is_empty() {
            // A panic from here on must not be blamed on the last command.
            self.position.set(0);
            let context = self.context(slot, self.time_ms);
            self.settle_sessions(&scope, &context, outcomes)?;
            self.machine.methods_mut().end_batch(&context)?;
            outcomes.on_call(&self.machine, &context, Call::EndBatch);
            if scope.has_requests() {
                self.settle_sessions(&scope, &context, outcomes)?;
            }
        }
        self.publish_events(&scope, slot);
        Ok(())
    }

    fn apply_group(&mut self, place: Place, group: &Group, outcomes: &mut impl Outcomes<M>) {
        let header = &group.header;
        let admission = self.sessions.admit(place.slot, header);
        if admission != (Admission::Apply { known: 0 }) && header.count > 0 {
            self.omissions.note((place.slot, place.commands_before), false);
        }

        match admission {
            Admission::Apply { known } => self.apply_commands(place, group, known, outcomes),
            Admission::Duplicate => outcomes.on_duplicate(header),
            Admission::Gap { expected } => return outcomes.on_gap(header, expected),
            Admission::NoSession => return outcomes.on_no_session(header.session),
        }
        outcomes.on_recorded(header.session, &self.sessions);
    }

    fn apply_commands(
        &mut self,
        Place { slot, value, bytes_after, commands_before }: Place,
        group: &Group,
        duplicates: u32,
        outcomes: &mut impl Outcomes<M>,
    ) {
        let header = &group.header;
        let session = header.session;
        let first = header.first_sequence + u64::from(duplicates);
        // Rule S15. A late copy counts as deferred, so the sender resends it if its caller is still
        // waiting.
        let is_late = self.time_ms > header.deadline_ms;
        let is_deferred =
            is_late || self.room == 0 || self.sessions.is_deferred(session, self.budget);
        let place = |index: u32| (slot, commands_before.wrapping_add(index));
        self.omissions.note(place(duplicates), !is_deferred);
        if is_deferred {
            return outcomes.on_deferred(header, first);
        }

        let context = self.context(slot, self.time_ms);
        let position = |rest: usize| self.position.set(bytes_after + rest);
        let room = if header.is_one_request { self.budget } else { self.room };
        let due = DueCommands { group, duplicates, value, room };
        let on_applied = |machine: &M, index: u32, command: &[u8], reply: &[u8]| {
            let number = commands_before.wrapping_add(index + 1);
            outcomes.on_call(machine, &context, Call::Command { number, command, reply });
        };
        let Applied { replies, end, spent } =
            self.replies.apply(&mut *self.machine, &context, due, position, on_applied);
        if end < header.count {
            self.omissions.note(place(end), false);
        }
        // The rest of one request is skipped. Other requests are deferred.
        let count = if header.is_one_request { header.count } else { end } - duplicates;
        self.extend_digest(checksum::of(&replies));
        self.room = self.room.saturating_sub(spent);

        let commands = AppliedCommands { session, first, count, duplicates, replies: &replies };
        outcomes.on_applied(&commands);
        self.sessions.record(session, first, count, replies);
        if duplicates + count < header.count {
            outcomes.on_deferred(header, first + u64::from(count));
        }
    }

    fn apply_session_commands(
        &mut self,
        slot: Slot,
        group: &Group,
        outcomes: &mut impl Outcomes<M>,
    ) -> io::Result<()> {
        outcomes.before_session_commands(&self.sessions);
        let mut commands = group.commands;
        while let Some(item) = take_item(&mut commands) {
            if let Some(command) = SessionCommand::decode(item) {
                self.sessions.control(slot, command);
                if let SessionCommand::Open { session, .. } = command {
                    outcomes.on_opened(session);
                }
                outcomes.on_session_command(command.session());
            } else if let Some(open) = OpenNamed::decode(item) {
                if self.sessions.is_extended() {
                    self.sessions.open_named(slot, &open);
                }
                outcomes.on_session_command(open.session);
            } else if let Some(end) = EndSession::decode(item) {
                self.sessions.end_for_operator(end);
                outcomes.on_session_command(end.id);
            } else if CompareStates::decode(item).is_some() {
                self.is_compared = true;
            } else if let Some(NewCluster { cluster, uncertain_after }) = NewCluster::decode(item)
                && cluster != self.entered
            {
                self.entered = cluster;
                self.sessions.enter_new_cluster();
                if self.sessions.is_extended() {
                    self.events.begin_era(cluster, uncertain_after);
                }
                let context = self.context(slot, self.time_ms);
                self.machine.methods_mut().enter_new_cluster(&context)?;
                outcomes.on_call(&self.machine, &context, Call::EnterNewCluster);
            } else if let Some(ResetTime { set_back_ms }) = ResetTime::decode(item)
                && set_back_ms > self.set_back_ms
            {
                let by_ms = set_back_ms - self.set_back_ms;
                self.machine.methods_mut().set_time_back(by_ms)?;
                self.set_back_ms = set_back_ms;
                let context = self.context(slot, self.time_ms);
                outcomes.on_call(&self.machine, &context, Call::SetTimeBack { by_ms });
            } else if let Some(limit) = CommandLimit::decode(item)
                && limit.number > self.limit.number
            {
                self.limit = limit;
            }
        }
        Ok(())
    }

    /// Converts a timestamp to the time that the state machine sees. An older timestamp counts as
    /// the newest one so far.
    pub(crate) fn machine_time_ms(&self, stamp_ms: u64) -> u64 {
        stamp_ms.max(self.time_ms).saturating_sub(self.set_back_ms)
    }

    /// Runs queries, each a length-prefixed item, until one fails, their replies or their work use
    /// up a read's budget, or `may_continue` returns false after one. `applied` is the newest
    /// applied slot, and `now_ms` is the replicated time, extrapolated from the last timestamp.
    pub(crate) fn query(
        &mut self,
        applied: Slot,
        now_ms: u64,
        mut queries: &[u8],
        may_continue: &mut dyn FnMut() -> bool,
    ) -> Answers {
        let context = self.context(applied, now_ms);
        let (mut count, mut length, mut work) = (0u32, 0, Duration::ZERO);
        let mut error = None;
        self.replies.reserve(64);
        while self.replies.has_room_for_query() && work < WORK_BUDGET {
            if (count as usize).is_multiple_of(PREPARED) {
                prefetch(&*self.machine, queries);
            }
            let Some(query) = take_item(&mut queries) else { break };
            match self.run_query(&context, query) {
                Ok(cost) => work = work.saturating_add(cost),
                Err(text) => {
                    error = Some(Reason::QueryFailed(text));
                    break;
                }
            }
            (count, length) = (count + 1, self.replies.len());
            if !queries.is_empty() && !may_continue() {
                break;
            }
        }

        // Do this even after a failure, because the next commands' replies use the same buffer.
        let mut replies = self.replies.take();
        replies.truncate(length);
        Answers { replies, count, error }
    }

    /// Takes a view. The arguments are the same as for [`ReplicatedState::query`].
    pub(crate) fn view(&self, applied: Slot, now_ms: u64) -> Result<View<AnyView>, Reason> {
        let state = guard_io(|| self.machine.methods().view())
            .map_err(|error| Reason::QueryFailed(error.to_string()))?;
        let time_ms = self.machine_time_ms(now_ms);
        Ok(View { state, slot: applied, time_ms, set_back_ms: self.set_back_ms })
    }

    /// Fails with the message of a panic, or of a durable state machine's error. A query cannot
    /// change the state, so the state remains usable.
    #[inline]
    fn run_query(&mut self, context: &Context, query: &[u8]) -> Result<Duration, String> {
        let Self { machine, replies, .. } = self;
        if let Some(hooks) = machine.hooks_mut() {
            let cost = replies.add(|reply| match hooks.query_mut(context, query, reply) {
                Some(cost) => Ok(cost),
                None => guard(|| hooks.query_metered(context, query, reply)),
            });
            return cost.map_err(|fault| fault.to_string());
        }
        let ran = guard(|| replies.add(|reply| machine.methods().query(context, query, reply)));
        let error = machine.as_durable().and_then(Durable::take_error);
        ran.map_err(|fault| fault.to_string())?;
        error.map_or(Ok(Duration::ZERO), |error| Err(error.to_string()))
    }

    /// Mixes another word into the digest. A difference anywhere changes all later digests.
    pub(super) fn extend_digest(&mut self, word: u64) {
        self.digest = prng::mix((self.digest ^ word).wrapping_add(prng::INCREMENT));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use bytes::BufMut;
    use quorate_consensus::batch::{Part, put_item};
    use quorate_consensus::session::EPOCH_IDLE_MS;
    use quorate_consensus::{Incarnation, Member, NodeId};

    /// Replies with the number of applied commands.
    #[derive(Default)]
    struct Counter(u8);

    impl crate::StateMachine for Counter {
        fn apply(&mut self, _: &Context, _: &[u8], reply: &mut BytesMut) {
            self.0 += 1;
            reply.put_u8(self.0);
        }

        fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
            reply.put_u8(self.0);
        }

        fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    /// Records the names of the calls.
    #[derive(Default)]
    struct Calls(Vec<&'static str>);

    impl Outcomes<Counter> for Calls {
        fn on_applied(&mut self, _: &AppliedCommands<'_>) {
            self.0.push("applied");
        }

        fn on_duplicate(&mut self, _: &GroupHeader) {
            self.0.push("duplicate");
        }

        fn on_gap(&mut self, _: &GroupHeader, _: u64) {
            self.0.push("gap");
        }

        fn on_no_session(&mut self, _: u64) {
            self.0.push("no session");
        }
    }

    /// A batch with the timestamp 1 and one group of one command.
    fn batch(session: u64, sequence: u64) -> Value {
        stamped(1, GroupHeader::new(session, sequence, 1, 2))
    }

    fn stamped(stamp_ms: u64, header: GroupHeader) -> Value {
        let mut bytes = BytesMut::new();
        bytes.put_u64_le(stamp_ms);
        header.encode(&mut bytes);
        put_item(&mut bytes, b"+");
        let bytes = bytes.freeze();
        Value::new(ValueKind::Commands, bytes)
    }

    // Rule S13.
    #[test]
    fn a_state_from_a_checkpoint_between_two_parts_applies_the_resolved_batch() {
        let mut state = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        state.sessions.control(Slot(1), SessionCommand::Open { session: 7, owner: 0, idle_ms: 0 });
        let resolved = batch(7, 1).bytes;
        let part = |offset: usize, end: usize| {
            let (total, bytes) = (resolved.len() as u32, &resolved[offset..end]);
            let bytes = Part { total, offset: offset as u32, bytes }.to_batch().into();
            Value { kind: ValueKind::Commands, checksum: 0, bytes }
        };
        state.apply(Slot(2), &part(0, 20), &mut ()).unwrap();

        let voter = Member { node: NodeId(1), incarnation: Incarnation(1) };
        let configuration = Configuration::of_voters(1, vec![voter]);
        let record = BootstrapRecord {
            cluster: 1,
            configuration,
            recovered_from: None,
            lost_earlier: Vec::new(),
            origin: None,
        };
        let mut restored = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        restored.resume(state.preamble(Slot(2), &record, Contents::View));

        // This original would find no session.
        let mut calls = Calls::default();
        restored.apply(Slot(3), &part(20, resolved.len()), &mut calls).unwrap();
        restored.apply(Slot(4), &batch(8, 1), &mut calls).unwrap();
        assert_eq!(calls.0, ["applied"]);
    }

    // Rule S11.
    #[test]
    fn a_fenced_command_after_a_barrier_has_no_effect() {
        let mut state = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        for (session, idle_ms) in [(7, EPOCH_IDLE_MS), (8, 0)] {
            state.sessions.control(Slot(1), SessionCommand::Open { session, owner: 0, idle_ms });
        }

        let mut calls = Calls::default();
        for (value, slot) in [batch(7, 1), Value::noop(), batch(7, 2), batch(8, 1)].iter().zip(2..)
        {
            state.apply(Slot(slot), value, &mut calls).unwrap();
        }
        assert_eq!(calls.0, ["applied", "no session", "applied"]);
    }

    // Rule S15.
    #[test]
    fn a_copy_has_no_effect_after_a_timestamp_above_its_deadline() {
        let mut state = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        state.sessions.control(Slot(1), SessionCommand::Open { session: 7, owner: 0, idle_ms: 0 });

        // The second batch is from an earlier leader, and was adopted.
        let counts = [(101, 100), (90, 100), (101, 101)].map(|(stamp_ms, deadline_ms)| {
            let header = GroupHeader { deadline_ms, ..GroupHeader::new(7, 1, 1, 2) };
            state.apply(Slot(2), &stamped(stamp_ms, header), &mut ()).unwrap();
            state.machine.0
        });
        assert_eq!(counts, [0, 0, 1]);
    }

    // Rule S14.
    #[test]
    fn a_delayed_copy_or_an_initial_limit_does_not_undo_a_change_of_the_limit() {
        let mut state = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        let first = CommandLimit { number: state.limit.next_number(), bytes: 200 };
        let second = CommandLimit { number: first.next_number(), bytes: 300 };
        let commands = [first, CommandLimit::initial(100), second, first];
        let limits = commands.map(|command| {
            let bytes = [&[0; 8], &command.to_group()[..]].concat();
            let value = Value { kind: ValueKind::Commands, checksum: 0, bytes: bytes.into() };
            state.apply(Slot(1), &value, &mut Calls::default()).unwrap();
            state.limit.bytes
        });
        assert_eq!(limits, [200, 200, 300, 300]);
    }

    // Rules S1, S2.
    #[test]
    fn retries_gaps_and_unknown_sessions_do_not_reach_the_state_machine() {
        let mut state = ReplicatedState::new(Box::new(Counter::default()), Versions::default());
        let open = SessionCommand::Open { session: 7, owner: 0, idle_ms: 0 };
        state.sessions.control(Slot(1), open);

        let mut calls = Calls::default();
        let groups = [(7, 1), (7, 1), (7, 3), (8, 1), (7, 2)];
        for ((session, sequence), slot) in groups.into_iter().zip(2..) {
            state.apply(Slot(slot), &batch(session, sequence), &mut calls).unwrap();
        }
        assert_eq!(calls.0, ["applied", "duplicate", "gap", "no session", "applied"]);
        assert_eq!((state.machine.0, state.time_ms), (2, 1));
    }
}
