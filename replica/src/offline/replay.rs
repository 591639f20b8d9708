//! Offline replay: the state of a data directory as of any committed slot.
//!
//! A replay does what a restart does (rule K7): it restores the newest valid checkpoint at or below
//! the slot and applies the log. It changes nothing in the directory, and fails while a replica
//! runs there.

use crate::checkpoint::read_preamble;
use crate::state::replicated_state::{AppliedCommands, Outcomes, ReplicatedState, is_supported};
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::{BootstrapRecord, NodeId, PROTOCOL_NEWEST, Slot, ValueKind};
use quorate_pmem_log::{Checkpoint, CheckpointStore, LogError, LogReader, OpenError};
use std::io::{self, BufReader};
use std::path::Path;

/// Payload bytes per read of the log.
const READ_BYTES: usize = 4 << 20;

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A slot is unreadable.
    #[error("the replay stopped: {0}")]
    Log(#[from] LogError),
    /// The checkpoint store is unreadable.
    #[error("the checkpoints beside the log cannot be read: {0}")]
    Checkpoints(#[source] io::Error),
    /// The slot activates a newer protocol version.
    #[error(
        "slot {0} activates a protocol version that this program does not support: replay with a \
         newer program, or up to the previous slot"
    )]
    Protocol(Slot),
    /// The replica was never a member of a cluster.
    #[error("this replica has not been part of a cluster yet: there is nothing to replay")]
    NotBootstrapped,
    /// The state machine returned an error.
    #[error("the state machine failed at slot {slot}: {source}")]
    StateMachine {
        /// The slot that was being applied.
        slot: Slot,
        /// The state machine's error.
        source: io::Error,
    },
    /// The state machine is a [`crate::Durable`].
    #[error("a durable state machine cannot be replayed: open its storage instead")]
    Durable,
    /// The bootstrap record is unreadable.
    #[error("the bootstrap record cannot be read: replay with the version that wrote it")]
    BootstrapRecord,
    /// The slot is above the newest one that is known to be chosen.
    #[error(
        "slot {asked} is not known to be chosen here: the newest such slot is {chosen}. Values are \
         accepted up to slot {accepted}, but others may have been chosen. Replay to {chosen}, or \
         use the directory of a replica with a higher commit slot"
    )]
    NotChosen {
        /// The requested slot.
        asked: Slot,
        /// Newest slot that is known to be chosen.
        chosen: Slot,
        /// Newest slot with an accepted value.
        accepted: Slot,
    },
    /// A slot below the requested one is missing.
    #[error(
        "slot {asked} cannot be reached: slot {missing} is neither in the log nor in a checkpoint \
         at or below slot {asked} ({why}). Reachable slots: {reachable}"
    )]
    Missing {
        /// The requested slot.
        asked: Slot,
        /// First missing slot.
        missing: Slot,
        /// Why it is missing.
        why: &'static str,
        /// Slots that a replay can reach.
        reachable: String,
    },
    /// No slot was requested, and the log may have lost its newest committed slots.
    #[error(
        "the end of the log may be lost, and committed slots with it: use the directory of another \
         replica, or name the slot to replay to. Reachable slots: {reachable}"
    )]
    EndLost {
        /// Slots that a replay can reach.
        reachable: String,
    },
    /// The state machine rejected a valid checkpoint.
    #[error("the state machine rejects the checkpoint at slot {slot}: {source}")]
    Restore {
        /// Slot of the checkpoint.
        slot: Slot,
        /// Error of the state machine.
        source: io::Error,
    },
}

/// A replayed slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Replayed {
    /// The slot.
    pub slot: Slot,
    /// Kind of its value.
    pub kind: ValueKind,
    /// Commands applied for the first time.
    pub commands: u64,
    /// [`crate::Status::digest`] after this slot.
    pub digest: u64,
}

/// The replicated state of a stopped replica.
pub struct Replay<M: AnyStateMachine> {
    log: LogReader,
    cluster: u64,
    /// Newest slot that is known to be chosen.
    chosen: Slot,
    /// Last slot to replay.
    to: Slot,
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
    /// First slot of the log that may be used.
    first: Slot,
    /// Newest slot that is known to be chosen, whether or not a replay can reach it.
    chosen: Slot,
    log: &'a LogReader,
}

impl<'a> Contents<'a> {
    fn of(store: &CheckpointStore, log: &'a LogReader) -> Self {
        let is_valid = |found: &&Checkpoint| store.verify(found).is_ok();
        let checkpoints = store.installed().iter().filter(is_valid).copied().collect();
        let recovered = log.recovered();
        let first = store.log_from().max(recovered.valid_from).max(recovered.first_slot);

        // A checkpoint covers only chosen slots, and only a checkpoint removes slots from the log.
        // That evidence remains when the checkpoint is damaged or gone.
        let covered = store.installed().last().map_or(Slot::ZERO, |newest| newest.id.slot);
        let chosen =
            recovered.commit_slot.min(recovered.last_slot).max(covered).max(first.previous());
        Self { checkpoints, first, chosen, log }
    }

    /// The last slot that a replay reaches from the checkpoint at `from`. As at a restart, damage
    /// that this checkpoint covers does not matter.
    fn last_reachable(&self, from: Slot) -> Slot {
        if from.next() < self.first {
            return from;
        }
        let recovered = self.log.recovered();
        let last = recovered.commit_slot.min(recovered.last_slot).max(from);
        self.log.first_damaged_above(from).map_or(last, |damaged| last.min(damaged.previous()))
    }

    /// Checks that the log reaches from the checkpoint at `from` to `to`.
    fn check_reachable(&self, from: Slot, to: Slot) -> Result<(), ReplayError> {
        if to > self.chosen {
            let accepted = self.log.recovered().last_slot.max(self.chosen);
            return Err(ReplayError::NotChosen { asked: to, chosen: self.chosen, accepted });
        }
        let missing = self.last_reachable(from).next();
        if to < missing {
            return Ok(());
        }

        let why = match missing < self.first {
            true => "the log was trimmed, or a checkpoint replaced it",
            false => "the log is damaged there, or ends before it",
        };
        Err(ReplayError::Missing { asked: to, missing, why, reachable: self.reachable() })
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
    /// Opens the log in `directory` for a replay to slot `to`, by default the newest one that is
    /// known to be chosen. `machine` must be empty and configured like that of the replica.
    ///
    /// # Errors
    /// [`ReplayError`]. Damage on the way to that slot is an error also without `to`, since an
    /// earlier state could be taken for the whole one.
    pub fn open(directory: &Path, mut machine: M, to: Option<Slot>) -> Result<Self, ReplayError> {
        if machine.as_durable().is_some() {
            return Err(ReplayError::Durable);
        }
        let log = LogReader::open(directory)?;
        let recovered = log.recovered();
        let record =
            recovered.identity.bootstrap_record.as_ref().ok_or(ReplayError::NotBootstrapped)?;
        let record = BootstrapRecord::decode(record).ok_or(ReplayError::BootstrapRecord)?;

        let store = log.checkpoints().map_err(ReplayError::Checkpoints)?;
        let contents = Contents::of(&store, &log);
        let chosen = contents.chosen;
        if to.is_none() && (recovered.end_lost || recovered.lost_by_reboot) {
            return Err(ReplayError::EndLost { reachable: contents.reachable() });
        }
        let to = to.unwrap_or(chosen);
        let start = contents.checkpoints.iter().rfind(|found| found.id.slot <= to).copied();
        let from = start.map_or(Slot::ZERO, |found| found.id.slot);
        contents.check_reachable(from, to)?;

        let state = ReplicatedState::new(Box::new(machine));
        let cluster = record.cluster;
        let mut replay = Self { log, cluster, chosen, to, from, applied: from, state };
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
        Ok(())
    }

    /// Applies the log up to the requested slot. Calls `each` after every slot.
    ///
    /// # Errors
    /// [`ReplayError::Log`].
    pub fn run(&mut self, each: &mut dyn FnMut(&Replayed)) -> Result<(), ReplayError> {
        let mut entries = Vec::new();
        while self.applied < self.to {
            let first = self.applied.next();
            self.log.read(first, READ_BYTES, &mut entries)?;
            if entries.first().is_none_or(|entry| entry.slot != first) {
                let what = "it is not in the log";
                return Err(LogError::Damaged { slot: first, what }.into());
            }

            let to = self.to;
            for entry in entries.drain(..).take_while(|entry| entry.slot <= to) {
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
        Ok(())
    }

    /// Replica ID of the directory.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.log.recovered().identity.node
    }

    /// Cluster ID of the directory.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Slot of the checkpoint that the replay started from; 0 without one.
    #[must_use]
    pub fn from(&self) -> Slot {
        self.from
    }

    /// Commit slot of the directory.
    #[must_use]
    pub fn chosen(&self) -> Slot {
        self.chosen
    }

    /// Newest slot with an accepted value. Above [`Replay::chosen`], other values may have been
    /// chosen.
    #[must_use]
    pub fn accepted(&self) -> Slot {
        self.log.recovered().last_slot.max(self.chosen)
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
