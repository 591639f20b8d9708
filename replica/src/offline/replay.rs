//! Offline replay: rebuilds the state of a data directory as of any slot.
//!
//! A replay does the same as a restart (rule K7): it restores the newest valid checkpoint at or
//! below the target slot, and applies the log from there. It never modifies the directory. You can
//! write the result as a backup, which gives you a point-in-time restore.
//!
//! A log only learns that a slot is committed from a later record, so the newest acknowledged
//! writes are among the slots that are merely accepted. A replay to the end includes those, as a
//! recovery does. One directory cannot show what the other replicas acknowledged without it, so
//! [`Replay::open_merged`] also reads theirs.
//!
//! It is safe to replay the directory of a running replica. The replay may fail if the replica
//! trims the part being read, or if the target is at the very end of the log, but it never produces
//! a wrong state.

use super::recovery::MergedEnd;
use super::replay_error::ReplayError;
use crate::checkpoint::{self, Head, Source, read_head, read_preamble};
use crate::identity::stored::check_log;
use crate::state::replicated_state::{AppliedCommands, Outcomes, ReplicatedState, is_supported};
use crate::state::state_machine::AnyStateMachine;
use bytes::BytesMut;
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, CONTROL_SESSION, Group, GroupHeader, take_group, take_item,
};
use quorate_consensus::{
    Ballot, BootstrapRecord, Entry, NodeId, PROTOCOL_NEWEST, Slot, Value, ValueKind,
};
use quorate_pmem_log::{BlockSink, Checkpoint, CheckpointStore, LogError, LogReader};
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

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

/// The earliest state that a replay of a directory can reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistoryStart {
    /// Its slot; 0 for the empty state.
    pub slot: Slot,
    /// Its replicated time, in milliseconds since 1970.
    pub time_ms: u64,
    /// How far replicated time is behind the log's timestamps at that slot (rule T6).
    pub set_back_ms: u64,
}

impl HistoryStart {
    /// Finds the oldest state from which the log continues without a gap, or `None` if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the checkpoints cannot be listed.
    pub fn of(log: &LogReader) -> Result<Option<Self>, ReplayError> {
        let store = log.checkpoints().map_err(ReplayError::Checkpoints)?;
        let contents = Contents::of(&store, log);
        let newest = contents.heads.last().map_or(Slot::ZERO, |head| head.id.slot);
        let checkpoints = contents.heads.iter().map(|head| Self {
            slot: head.id.slot,
            time_ms: head.machine_time_ms(),
            set_back_ms: head.set_back_ms,
        });
        // The end of a running replica's log can look corrupt.
        let is_intact = |from| {
            log.is_live()
                || log.first_corrupt_above(from).is_none_or(|corrupted| corrupted > newest)
        };
        let is_continued =
            |start: &Self| start.slot.next() >= contents.first && is_intact(start.slot);
        Ok(std::iter::once(Self::default()).chain(checkpoints).find(is_continued))
    }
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

/// Counts the applied commands.
#[derive(Default)]
struct CommandCount(u64);

impl Outcomes for CommandCount {
    fn on_applied(&mut self, commands: &AppliedCommands<'_>) {
        self.0 += u64::from(commands.count);
    }
}

/// What a directory contains.
struct Contents<'a> {
    /// Valid checkpoints, the oldest first.
    checkpoints: Vec<Checkpoint>,
    /// Their heads.
    heads: Vec<Head>,
    /// First slot of the log that may be used.
    first: Slot,
    /// Newest slot that is known to be chosen, whether or not a replay can reach it.
    chosen: Slot,
    /// The last slot of the log that a replay may use.
    usable: Slot,
    log: &'a LogReader,
}

impl<'a> Contents<'a> {
    fn of(store: &CheckpointStore, log: &'a LogReader) -> Self {
        let is_valid = |found: &&Checkpoint| store.verify(found).is_ok();
        let with_head =
            |found: &Checkpoint| Some((*found, read_head(&mut store.reader(found).ok()?).ok()?));
        let (checkpoints, heads) =
            store.installed().iter().filter(is_valid).filter_map(with_head).unzip();
        let recovered = log.recovered();
        let first = store.log_from().max(recovered.valid_from).max(recovered.first_slot);

        // A checkpoint only covers chosen slots, and only a checkpoint removes slots from the log.
        // That evidence holds even if the checkpoint is now corrupt or gone.
        let covered = store.installed().last().map_or(Slot::ZERO, |newest| newest.id.slot);
        let chosen =
            recovered.commit_slot.min(recovered.last_slot).max(covered).max(first.previous());
        let usable = recovered.commit_slot.min(recovered.last_slot);
        Self { checkpoints, heads, first, chosen, usable, log }
    }

    /// Makes the slots usable that are accepted but not known to be chosen, and returns the last.
    fn include_accepted(&mut self) -> Slot {
        self.usable = self.log.recovered().last_slot;
        // The end of a running replica's log can look corrupt.
        if self.log.is_live()
            && let Some(corrupted) = self.log.first_corrupt_above(self.chosen)
        {
            self.usable = self.usable.min(corrupted.previous());
        }
        self.usable.max(self.chosen)
    }

    /// The last slot that a replay can reach from the checkpoint at `from`. As in a restart,
    /// corruption in slots that the checkpoint covers does not matter.
    fn last_reachable(&self, from: Slot) -> Slot {
        if from.next() < self.first {
            return from;
        }
        let last = self.usable.max(from);
        self.log.first_corrupt_above(from).map_or(last, |corrupted| last.min(corrupted.previous()))
    }

    /// Checks that the log reaches from the checkpoint at `from` to `to`.
    fn check_reachable(&self, from: Slot, to: Slot) -> Result<(), ReplayError> {
        if to > self.chosen.max(self.usable) {
            let accepted = self.log.recovered().last_slot.max(self.chosen);
            return Err(ReplayError::NotChosen { asked: to, chosen: self.chosen, accepted });
        }
        let missing = self.last_reachable(from).next();
        if to < missing {
            return Ok(());
        }

        let reachable = self.reachable();
        Err(match missing < self.first {
            true => ReplayError::Trimmed { asked: to, reachable },
            false => ReplayError::Missing { asked: to, missing, reachable },
        })
    }

    /// Describes the slots that a replay reaches from the empty state or from any checkpoint.
    fn reachable(&self) -> String {
        let checkpoints = self.checkpoints.iter().map(|found| found.id.slot);
        let mut ranges = Vec::new();
        let mut listed = Slot::ZERO;
        for from in [Slot::ZERO].into_iter().chain(checkpoints) {
            let last = self.last_reachable(from);
            if last > listed {
                listed = last;
                ranges.push(match last > from {
                    true => format!("any slot from {from} to {last}"),
                    false => from.to_string(),
                });
            }
        }
        if ranges.is_empty() { "none".to_owned() } else { ranges.join(", ") }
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
        Self::open_with(directory, None, machine, target)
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
        Self::open_with(directory, merged, machine, target)
    }

    fn open_with(
        directory: &Path,
        merged: Option<MergedEnd>,
        mut machine: M,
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

        let is_early_enough = |head: &Head| match target {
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
                let mut commands = CommandCount::default();
                self.state
                    .apply(entry.slot, &entry.value, &mut commands)
                    .map_err(|source| ReplayError::StateMachine { slot: entry.slot, source })?;
                self.applied = entry.slot;
                each(&Replayed {
                    slot: entry.slot,
                    kind: entry.value.kind,
                    commands: commands.0,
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
        self.state.machine_time_ms(stamp.map_or(0, |stamp| u64::from_le_bytes(*stamp)))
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

/// Applies `value`, and returns whether that executed its client command `number`.
fn executes<M: AnyStateMachine>(
    state: &mut ReplicatedState<M>,
    slot: Slot,
    number: u32,
    value: &Value,
) -> Result<bool, ReplayError> {
    let resolved = state.parts.on_value(value);
    let batch = resolved.as_deref().unwrap_or(&value.bytes[..]);
    let cut = cut_batch(batch, number).filter(|_| value.kind == ValueKind::Commands);
    let Cut { session, sequence, .. } = cut.ok_or(ReplayError::NoSuchCommand { slot, number })?;

    let mut watch = Watch { session, sequence, is_executed: false };
    let value = Value::new(ValueKind::Commands, BytesMut::from(batch).freeze());
    let applied = state.apply(slot, &value, &mut watch);
    applied.map_err(|source| ReplayError::StateMachine { slot, source })?;
    Ok(watch.is_executed)
}

/// Watches for the execution of one command.
struct Watch {
    session: u64,
    sequence: u64,
    is_executed: bool,
}

impl Outcomes for Watch {
    fn on_applied(&mut self, commands: &AppliedCommands<'_>) {
        let sequences = commands.first..commands.first + u64::from(commands.count);
        self.is_executed |= commands.session == self.session && sequences.contains(&self.sequence);
    }
}

/// A batch that is split at one of its client commands.
struct Cut<'a> {
    /// A batch with everything before the command.
    before: BytesMut,
    command: &'a [u8],
    session: u64,
    sequence: u64,
}

/// Splits a batch at its client command `number`, which starts at 1.
fn cut_batch(batch: &[u8], number: u32) -> Option<Cut<'_>> {
    let mut count = number.checked_sub(1)?;
    let mut rest = batch.get(BATCH_HEADER_BYTES..)?;
    loop {
        let earlier_groups = &batch[..batch.len() - rest.len()];
        let Group { header, commands } = take_group(&mut rest)?;
        if header.session == CONTROL_SESSION {
            continue;
        }
        if count >= header.count {
            count -= header.count;
            continue;
        }

        let mut later = commands;
        for _ in 0..count {
            take_item(&mut later)?;
        }
        let kept = &commands[..commands.len() - later.len()];
        let mut before = BytesMut::from(earlier_groups);
        if count > 0 {
            GroupHeader { count, length: kept.len() as u32, ..header }.encode(&mut before);
            before.extend_from_slice(kept);
        }
        let (session, sequence) = (header.session, header.first_sequence + u64::from(count));
        return Some(Cut { before, command: take_item(&mut later)?, session, sequence });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::state_machine::{Context, StateMachine};
    use quorate_consensus::batch::{SessionCommand, put_item};

    /// Builds a batch from these groups, each given as a session and its one-byte commands.
    fn batch(groups: &[(u64, &str)]) -> BytesMut {
        let mut batch = BytesMut::from(&7u64.to_le_bytes()[..]);
        for (session, commands) in groups {
            let count = commands.len() as u32;
            GroupHeader::new(*session, 1, count, 2 * count).encode(&mut batch);
            commands.bytes().for_each(|command| put_item(&mut batch, &[command]));
        }
        batch
    }

    #[test]
    fn a_batch_is_cut_before_any_client_command() {
        fn cut_batch(batch: &[u8], number: u32) -> Option<(BytesMut, &[u8])> {
            super::cut_batch(batch, number).map(|cut| (cut.before, cut.command))
        }
        let control = (CONTROL_SESSION, "x");
        let whole = batch(&[(5, "ab"), control, (6, "cde")]);
        assert_eq!(cut_batch(&whole, 1), Some((batch(&[]), &b"a"[..])));
        assert_eq!(cut_batch(&whole, 3), Some((batch(&[(5, "ab"), control]), &b"c"[..])));
        let before = batch(&[(5, "ab"), control, (6, "cd")]);
        assert_eq!(cut_batch(&whole, 5), Some((before, &b"e"[..])));
        assert_eq!([0, 6].map(|number| cut_batch(&whole, number)), [None, None]);
    }

    struct Silent;

    impl StateMachine for Silent {
        fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}
        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

        fn checkpoint(&self, _: u32) -> Option<crate::CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn only_the_copy_of_a_command_that_takes_effect_counts_as_executed() {
        let mut state = ReplicatedState::new(Box::new(Silent), Default::default());
        let value = Value::new(ValueKind::Commands, batch(&[(5, "ab")]).freeze());
        assert!(!executes(&mut state, Slot(1), 2, &value).unwrap(), "its session is not open");
        state.sessions.control(Slot(2), SessionCommand::Open { session: 5, owner: 0, idle_ms: 0 });
        assert!(executes(&mut state, Slot(3), 2, &value).unwrap());
        assert!(!executes(&mut state, Slot(4), 2, &value).unwrap(), "a duplicate");
    }
}
