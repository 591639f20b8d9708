//! Offline replay: rebuilds the state of a data directory as of any slot.
//!
//! A replay does the same as a restart (rule K7): it restores the newest valid checkpoint at or
//! below the target slot, and applies the log from there. It never modifies the directory. You can
//! write the result as a backup, which gives you a point-in-time restore.
//! [`Replay::step_through`] starts from a checkpoint before a range of slots instead, and shows
//! each call to the state machine within that range.
//!
//! A log only learns that a slot is committed from a later record, so the newest acknowledged
//! writes are among the slots that are merely accepted. A replay to the end includes those, as a
//! recovery does. One directory cannot show what the other replicas acknowledged without it, so
//! [`Replay::open_merged`] also reads theirs.
//!
//! It is safe to replay the directory of a running replica. The replay may fail if the replica
//! trims the part being read, or if the target is at the very end of the log, but it never produces
//! a wrong state.

mod contents;
mod cut;
mod step;

pub use contents::HistoryStart;
pub use step::{Emitted, Step};

use super::recovery::MergedEnd;
use super::replay_error::ReplayError;
use crate::checkpoint::{self, Head, Source, read_preamble};
use crate::identity::stored::check_log;
use crate::state::replicated_state::{ReplicatedState, is_supported};
use crate::state::state_machine::AnyStateMachine;
use bytes::BytesMut;
use contents::Contents;
use cut::{Cut, cut_batch, executes};
use quorate_consensus::{
    Ballot, BootstrapRecord, Entry, NodeId, PROTOCOL_NEWEST, Slot, Stamp, Value, ValueKind,
};
use quorate_pmem_log::{BlockSink, Checkpoint, CheckpointStore, LogError, LogReader};
use std::io::{self, BufReader, Write};
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use step::{OnStep, SlotObserver};

/// Payload bytes per read of the log.
const READ_BYTES: usize = 4 << 20;

/// Where a replay stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Target {
    /// After the newest slot in the log. The last slots may contain commands whose outcome was
    /// unknown to their clients. See also [`Replay::may_lose`].
    End,
    /// After the newest slot that is known to be chosen. The newest acknowledged writes usually
    /// come after that slot.
    Committed,
    /// After this slot.
    Slot(Slot),
    /// After the last slot whose replicated time is at or before this time, in milliseconds
    /// since 1970.
    Time(u64),
    /// Just before a command, so that the earlier commands of the same slot are applied.
    Before {
        /// The slot that contains the command.
        slot: Slot,
        /// The command's number among the client commands in that slot, starting at 1.
        number: u32,
    },
}

/// A replayed slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Replayed {
    /// The slot.
    pub slot: Slot,
    /// The kind of value in the slot.
    pub kind: ValueKind,
    /// The number of commands that were applied for the first time.
    pub commands: u64,
    /// [`crate::Status::digest`] after this slot.
    pub digest: u64,
}

/// The replicated state, rebuilt from a replica's directory.
pub struct Replay<M: AnyStateMachine> {
    log: LogReader,
    record: BootstrapRecord,
    target: Target,
    /// Newest slot that is known to be chosen.
    chosen: Slot,
    /// Last slot to replay.
    to: Slot,
    /// Replaces the end of `log`, if the directories could be merged.
    merged: Option<MergedEnd>,
    /// Whether the replay has stopped in front of a chosen slot after [`Target::Time`].
    has_passed_time: bool,
    /// Why the log is unusable after `to`. We report this only if the target time lies beyond it.
    cut_short: Option<ReplayError>,
    /// The command of [`Target::Before`], once the replay has reached it.
    next_command: Option<Vec<u8>>,
    /// The first slot whose steps are shown, if any are.
    first_step: Option<Slot>,
    /// Slot of the checkpoint; 0 without one.
    from: Slot,
    applied: Slot,
    state: ReplicatedState<M>,
}

impl<M: AnyStateMachine> std::fmt::Debug for Replay<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replay").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl<M: AnyStateMachine> Replay<M> {
    /// Opens the log in `directory` for a replay to `target`. `machine` must be empty, and
    /// configured like the replica's state machine.
    ///
    /// # Errors
    /// See [`ReplayError`]. Corruption before the target is an error even for [`Target::End`],
    /// because an earlier state could otherwise be mistaken for the complete one.
    pub fn open(directory: &Path, machine: M, target: Target) -> Result<Self, ReplayError> {
        Self::open_with(directory, None, machine, None, target)
    }

    /// Like [`Replay::open`], but a replay to [`Target::End`] or [`Target::Time`] also uses the
    /// entries in `others`, the directories of other replicas of the cluster. With the directories
    /// of at least half of the voters, it has every acknowledged write (see [`Replay::may_lose`]).
    ///
    /// # Errors
    /// See [`ReplayError`]. Unless `others` is empty, all the replicas must be stopped.
    pub fn open_merged(
        directory: &Path,
        others: &[PathBuf],
        machine: M,
        target: Target,
    ) -> Result<Self, ReplayError> {
        let has_open_end = matches!(target, Target::End | Target::Time(_));
        let merged = match has_open_end.then(|| MergedEnd::of(directory, others)).transpose() {
            // The replica may be running, or its log may be corrupt only after the target.
            Err(_) if others.is_empty() => None,
            merged => merged.map_err(ReplayError::Merge)?,
        };
        Self::open_with(directory, merged, machine, None, target)
    }

    /// Replays `slots`, and calls `each` after every call that may have changed the state machine:
    /// for each command, and for timers and sessions. `machine` must be empty, and configured like
    /// the replica's state machine. Returns the state after the last slot.
    ///
    /// A range without a start begins as early as the directory allows, which depends on
    /// [`NodeOptions::history`](crate::NodeOptions::history). One without an end goes to
    /// [`Target::End`].
    ///
    /// # Errors
    /// See [`ReplayError`]. [`ReplayError::NotRetained`] says which slots you can ask for.
    pub fn step_through(
        directory: impl AsRef<Path>,
        machine: M,
        slots: impl RangeBounds<Slot>,
        mut each: impl FnMut(&Step<'_, M>),
    ) -> Result<Self, ReplayError> {
        let target = match slots.end_bound() {
            Bound::Included(last) => Target::Slot(*last),
            Bound::Excluded(end) => Target::Slot(Slot(end.0.saturating_sub(1))),
            Bound::Unbounded => Target::End,
        };
        let start = Some(slots.start_bound().cloned());
        let mut replay = Self::open_with(directory.as_ref(), None, machine, start, target)?;
        replay.run_with(&mut |_| {}, &mut each)?;
        Ok(replay)
    }

    /// `steps` is the start of the range that [`Replay::step_through`] shows.
    fn open_with(
        directory: &Path,
        merged: Option<MergedEnd>,
        mut machine: M,
        steps: Option<Bound<Slot>>,
        target: Target,
    ) -> Result<Self, ReplayError> {
        if machine.as_durable().is_some() {
            return Err(ReplayError::Durable);
        }
        let log = LogReader::open_live(directory)?;
        let recovered = log.recovered();
        let record =
            recovered.identity.bootstrap_record.as_ref().ok_or(ReplayError::NotBootstrapped)?;
        let record = BootstrapRecord::decode(record).ok_or(ReplayError::BootstrapRecord)?;

        let application = check_log(&log, &machine).map_err(ReplayError::Application)?;

        let store = log.checkpoints().map_err(ReplayError::Checkpoints)?;
        let mut contents = Contents::of(&store, &log);
        let chosen = contents.chosen;
        let end_lost = (recovered.end_lost || recovered.lost_by_reboot)
            .then(|| ReplayError::EndLost { reachable: contents.reachable() });
        // The log only learns that a slot is chosen from a later record, and there may not be one.
        let target = match target {
            Target::Before { slot, number: 1 } if slot == chosen.next() => Target::Slot(chosen),
            target => target,
        };
        let mut to = match target {
            Target::End | Target::Time(_) => {
                let accepted = contents.include_accepted();
                merged.as_ref().map_or(accepted, |merged| merged.after)
            }
            Target::Committed => chosen,
            Target::Slot(slot) | Target::Before { slot, .. } => slot,
        };

        let first_step = steps.map(|start| contents.first_step(start, to)).transpose()?;
        let is_early_enough = |head: &Head| match target {
            _ if first_step.is_some_and(|first| head.id.slot >= first) => false,
            Target::Time(time_ms) => head.machine_time_ms() <= time_ms,
            Target::Before { slot, .. } => head.id.slot < slot,
            Target::End | Target::Committed | Target::Slot(_) => head.id.slot <= to,
        };
        let start = contents.heads.iter().rposition(is_early_enough);
        let start = start.map(|index| contents.checkpoints[index]);
        let from = start.map_or(Slot::ZERO, |found| found.id.slot);

        let mut cut_short = None;
        match (target, end_lost) {
            (Target::End | Target::Committed, Some(error)) => return Err(error),
            (Target::Before { slot: Slot::ZERO, number }, _) => {
                return Err(ReplayError::NoSuchCommand { slot: Slot::ZERO, number });
            }
            (Target::Time(_), _) if from.next() < contents.first => {
                return Err(ReplayError::TooEarly { reachable: contents.reachable() });
            }
            // We don't know that time's slot yet, so corruption further on may not matter.
            (Target::Time(_), end_lost) => {
                cut_short = contents.check_reachable(from, to).err().or(end_lost);
                to = to.min(contents.last_reachable(from));
            }
            _ => contents.check_reachable(from, to)?,
        }
        if let Some(merged) = merged.as_ref().filter(|_| cut_short.is_none()) {
            to = Slot(merged.after.0 + merged.values.len() as u64);
        }

        let supported = machine.methods().versions().into();
        let mut state = ReplicatedState::new(Box::new(machine), supported);
        state.begin(&record);
        state.application = Some(application.encode());
        let mut replay = Self {
            log,
            record,
            target,
            chosen,
            to,
            merged,
            has_passed_time: false,
            cut_short,
            next_command: None,
            first_step,
            from,
            applied: from,
            state,
        };
        if let Some(start) = start {
            replay.restore(&store, &start)?;
        }
        Ok(replay)
    }

    fn restore(&mut self, store: &CheckpointStore, from: &Checkpoint) -> Result<(), ReplayError> {
        let slot = from.id.slot;
        let mut restore = || {
            let reader = store.reader(from).map_err(io::Error::other)?;
            let mut image = BufReader::with_capacity(64 << 10, reader);
            let preamble = read_preamble(&mut image)?;
            preamble.restore(&mut *self.state.machine, &mut image)?;
            Ok(preamble)
        };
        let preamble = restore().map_err(|source| ReplayError::Restore { slot, source })?;

        self.state.resume(preamble);
        self.state.events.keep_as_many();
        Ok(())
    }

    /// Applies the log up to the target, and calls `each` after every slot.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn run(&mut self, each: &mut dyn FnMut(&Replayed)) -> Result<(), ReplayError> {
        self.run_with(each, &mut |_| {})
    }

    fn run_with(
        &mut self,
        each: &mut dyn FnMut(&Replayed),
        on_step: &mut OnStep<'_, M>,
    ) -> Result<(), ReplayError> {
        let events = Arc::clone(&self.state.events);
        let mut entries = Vec::new();
        while self.applied < self.to {
            let first = self.applied.next();
            self.read(first, &mut entries)?;
            if entries.first().is_none_or(|entry| entry.slot != first) {
                let what = "the slot is missing from the log";
                return Err(LogError::Corrupt { slot: first, what }.into());
            }

            let to = self.to;
            for mut entry in entries.drain(..).take_while(|entry| entry.slot <= to) {
                match self.target {
                    Target::Time(time_ms) if self.time_of(&entry.value) > time_ms => {
                        self.has_passed_time = entry.slot <= self.chosen;
                        return Ok(());
                    }
                    Target::Before { slot, number } if slot == entry.slot => {
                        entry.value = self.commands_before(slot, number, &entry.value)?;
                    }
                    _ => {}
                }
                if !is_supported(&entry.value, PROTOCOL_NEWEST) {
                    return Err(ReplayError::Protocol(entry.slot));
                }
                let is_shown = self.first_step.is_some_and(|first| entry.slot >= first);
                let on_step = is_shown.then_some(&mut *on_step);
                let mut observer = SlotObserver::new(on_step, &events, entry.slot <= self.chosen);
                self.state
                    .apply(entry.slot, &entry.value, &mut observer)
                    .map_err(|source| ReplayError::StateMachine { slot: entry.slot, source })?;
                self.applied = entry.slot;
                each(&Replayed {
                    slot: entry.slot,
                    kind: entry.value.kind,
                    commands: observer.commands,
                    digest: self.state.digest,
                });
            }
        }
        self.cut_short.take().map_or(Ok(()), Err)
    }

    /// Reads some entries, starting with that of `first`.
    fn read(&self, first: Slot, entries: &mut Vec<Entry>) -> Result<(), LogError> {
        let Some(MergedEnd { after, values, .. }) = &self.merged else {
            return self.log.read(first, READ_BYTES, entries);
        };
        if first <= *after {
            self.log.read(first, READ_BYTES, entries)?;
            entries.retain(|entry| entry.slot <= *after);
        } else {
            let value = values[(first.0 - after.next().0) as usize].clone();
            entries.push(Entry { slot: first, ballot: Ballot::ZERO, value });
        }
        Ok(())
    }

    /// Whether the state after [`Replay::run`] may lack writes that were acknowledged before the
    /// target. That is the case if the replay has reached the end of the log, and the other voters
    /// could have gone on without the replicas that were passed to [`Replay::open_merged`].
    #[must_use]
    pub fn may_lose(&self) -> bool {
        match self.target {
            Target::Slot(_) | Target::Before { .. } => false,
            Target::Time(_) if self.has_passed_time => false,
            Target::End | Target::Committed | Target::Time(_) => {
                self.merged.as_ref().is_none_or(|merged| merged.may_lose)
            }
        }
    }

    /// Replays through the slot of [`Target::Before`], and returns whether its command took effect
    /// there. Call this on a fresh replay, and open a second replay to get the state.
    ///
    /// A command can be in the log several times, because a replica resends it after a leader
    /// change or when the state machine has postponed it. Only one copy is executed, and not always
    /// the first, so stopping before another copy would drop acknowledged writes or include the
    /// command. For any other target, this returns true.
    ///
    /// # Errors
    /// Same as [`Replay::run`].
    pub fn is_command_executed(mut self) -> Result<bool, ReplayError> {
        let Target::Before { slot, number } = self.target else { return Ok(true) };
        self.to = slot.previous();
        self.run(&mut |_| {})?;

        let mut entries = Vec::new();
        self.log.read(slot, 0, &mut entries)?;
        let entry = entries.first().filter(|entry| entry.slot == slot);
        let entry =
            entry.ok_or(LogError::Corrupt { slot, what: "the slot is missing from the log" })?;
        executes(&mut self.state, slot, number, &entry.value)
    }

    /// The replicated time at which `value` would be applied.
    fn time_of(&self, value: &Value) -> u64 {
        let stamp = value.bytes.first_chunk().filter(|_| value.kind == ValueKind::Commands);
        self.state.machine_time_ms(stamp.map_or(0, |stamp| Stamp::from_bytes(*stamp).ms))
    }

    /// Replaces `value` with a batch that ends before its command `number`. The new batch has a
    /// different checksum, so the digest shows that this state differs from the state after the
    /// whole slot.
    fn commands_before(
        &mut self,
        slot: Slot,
        number: u32,
        value: &Value,
    ) -> Result<Value, ReplayError> {
        let resolved = self.state.parts.on_value(value);
        let batch = resolved.as_deref().unwrap_or(&value.bytes[..]);
        let cut = cut_batch(batch, number).filter(|_| value.kind == ValueKind::Commands);
        let Cut { before, command, .. } = cut.ok_or(ReplayError::NoSuchCommand { slot, number })?;
        self.next_command = Some(command.to_vec());
        Ok(Value::new(ValueKind::Commands, before.freeze()))
    }

    /// Writes the current state to `out` as a backup, and flushes `out`. If it is a file, you still
    /// have to fsync it.
    ///
    /// # Errors
    /// Fails if writing fails, if the state machine does not support checkpoints, or if no slot has
    /// been applied.
    pub fn backup(&self, out: impl Write) -> io::Result<()> {
        if self.applied == Slot::ZERO {
            return Err(io::Error::other(
                "there is nothing to back up: no slot has been applied yet; replay to a later slot",
            ));
        }
        let view = self.state.checkpoint();
        let view = view.ok_or_else(|| {
            io::Error::other(
                "cannot write a backup: the state machine does not support checkpoints. Have its \
                 `checkpoint` method return one",
            )
        })?;
        let preamble = self.state.preamble(self.applied, &self.record, checkpoint::Contents::View);
        let mut blocks = BlockSink::new(out, preamble.head.id);
        let mut source = Source::new(preamble, view);
        let mut piece = BytesMut::new();
        loop {
            let has_more = source.next(&mut piece)?;
            blocks.write(&piece)?;
            piece.clear();
            if !has_more {
                return blocks.finish();
            }
        }
    }

    /// The command that a replay to [`Target::Before`] stopped in front of.
    #[must_use]
    pub fn next_command(&self) -> Option<&[u8]> {
        self.next_command.as_deref()
    }

    /// The ID of the replica that the directory belongs to.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.log.recovered().identity.node
    }

    /// The ID of the cluster that the directory belongs to.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.record.cluster
    }

    /// The slot of the checkpoint that the replay started from, or 0 if it started from the empty
    /// state.
    #[must_use]
    pub fn from(&self) -> Slot {
        self.from
    }

    /// The directory's commit slot.
    #[must_use]
    pub fn chosen(&self) -> Slot {
        self.chosen
    }

    /// The newest slot with an accepted value. Above [`Replay::chosen`], the cluster may have
    /// chosen different values.
    #[must_use]
    pub fn accepted(&self) -> Slot {
        self.log.recovered().last_slot.max(self.chosen).max(self.to)
    }

    /// Newest applied slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }

    /// [`crate::Status::digest`] at the newest applied slot.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.state.digest
    }

    /// Replicated time, in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.state.machine_time_ms(self.state.time_ms)
    }

    /// Number of open sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.state.sessions.len()
    }

    /// The state machine.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.state.machine
    }
}
