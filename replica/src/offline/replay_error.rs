//! The errors of an offline replay.

use super::recovery::RecoverError;
use crate::node::NodeError;
use quorate_consensus::Slot;
use quorate_pmem_log::{LogError, OpenError};
use std::io;
use std::ops::RangeInclusive;

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directories cannot be merged.
    #[error(transparent)]
    Merge(RecoverError),
    /// A slot is unreadable.
    #[error(
        "the replay stopped: {0}. Replay to an earlier slot, or use another replica's directory"
    )]
    Log(#[from] LogError),
    /// The checkpoint store is unreadable.
    #[error(
        "cannot read the checkpoints in the data directory: {0}. Check the disk and the file \
         permissions"
    )]
    Checkpoints(#[source] io::Error),
    /// The slot activates a newer protocol version.
    #[error(
        "slot {0} activates a protocol version that this binary does not support; use a newer \
         binary, or replay only up to the previous slot"
    )]
    Protocol(Slot),
    /// The replica was never a member of a cluster.
    #[error(
        "there is nothing to replay: this replica has never been part of a cluster; check the \
         path, or use another replica's directory"
    )]
    NotBootstrapped,
    /// The state machine returned an error.
    #[error(
        "the state machine failed at slot {slot}: {source}. Replay to an earlier slot to see the \
         state before the failure"
    )]
    StateMachine {
        /// The slot that was being applied.
        slot: Slot,
        /// The state machine's error.
        source: io::Error,
    },
    /// The directory belongs to another application, or to a release with incompatible types.
    #[error(transparent)]
    Application(NodeError),
    /// The state machine is a [`crate::Durable`].
    #[error("a durable state machine cannot be replayed; open its storage directly instead")]
    Durable,
    /// The bootstrap record is unreadable.
    #[error(
        "cannot read the cluster's identity (the bootstrap record) in the data directory; replay \
         with the version that wrote this directory"
    )]
    BootstrapRecord,
    /// The slot is above the newest one that is known to be chosen.
    #[error(
        "slot {asked} is not known to be committed in this directory, whose commit slot is \
         {chosen} and whose log ends at slot {accepted}. Replay to slot {chosen}, or use the \
         directory of a replica with a higher commit slot"
    )]
    NotChosen {
        /// The requested slot.
        asked: Slot,
        /// Newest slot that is known to be chosen.
        chosen: Slot,
        /// Newest slot with an accepted value.
        accepted: Slot,
    },
    /// The log has been trimmed, and there is no intact checkpoint at or below the requested slot
    /// that the rest of the log continues from.
    #[error(
        "cannot replay to slot {asked}: this replica's history no longer covers that slot. Choose \
         another slot, use another replica's directory, or restore a backup. Reachable slots: \
         {reachable}"
    )]
    Trimmed {
        /// The requested slot.
        asked: Slot,
        /// The slots that a replay can reach.
        reachable: String,
    },
    /// [`crate::Replay::step_through`] needs a slot's commands and a state from before them.
    #[error(
        "cannot step through slot {asked}, because this directory retains {}. Choose other slots, \
         or use another replica's directory. The `history` option makes a replica keep older ones",
        describe(retained)
    )]
    NotRetained {
        /// The first requested slot.
        asked: Slot,
        /// The slots that you can step through. It may be empty.
        retained: RangeInclusive<Slot>,
    },
    /// The log is corrupt or ends at or below the requested slot.
    #[error(
        "cannot replay to slot {asked}: the log is corrupt at slot {missing}, or ends before it. \
         Choose another slot, or use another replica's directory. Reachable slots: {reachable}"
    )]
    Missing {
        /// The requested slot.
        asked: Slot,
        /// First missing slot.
        missing: Slot,
        /// The slots that a replay can reach.
        reachable: String,
    },
    /// The requested time is before the oldest checkpoint, and the log has been trimmed.
    #[error(
        "the log does not go back to that time; choose a later one. Reachable slots: {reachable}"
    )]
    TooEarly {
        /// The slots that a replay can reach.
        reachable: String,
    },
    /// The slot has fewer commands than [`crate::Target::Before`] assumes.
    #[error(
        "slot {slot} has no command number {number}. Look up the command's position in the log; \
         commands are numbered from 1 within each slot"
    )]
    NoSuchCommand {
        /// The requested slot.
        slot: Slot,
        /// The requested command.
        number: u32,
    },
    /// No slot was requested, and the log may have lost its newest committed slots.
    #[error(
        "the end of the log may have been lost, including committed slots. Use another replica's \
         directory, or specify the slot to replay to. Reachable slots: {reachable}"
    )]
    EndLost {
        /// The slots that a replay can reach.
        reachable: String,
    },
    /// The command of [`crate::Target::Before`] did not take effect at that position.
    #[error(
        "the command at {slot}.{number} was logged but not executed at that position, because it \
         was postponed or is a retry. Run `quorate log inspect` to find the command's other \
         position, and use that one"
    )]
    NotExecuted {
        /// The requested slot.
        slot: Slot,
        /// The requested command.
        number: u32,
    },
    /// The requested time is before the cluster's first write.
    #[error(
        "that time is before the first write to this cluster: choose a later time, and check its \
         time zone"
    )]
    BeforeFirstWrite,
    /// An export could lack acknowledged writes. See [`crate::Replay::may_lose`].
    #[error(
        "nothing was exported, because the other replicas may have acknowledged writes after slot \
         {applied}, where this log ends. Stop the replicas and merge their directories, until you \
         have at least half of the voters. If those are lost, set `accept_loss`"
    )]
    MayLose {
        /// The last slot that was replayed.
        applied: Slot,
    },
    /// The backup could not be written.
    #[error("cannot write {path}: {source}")]
    Export {
        /// The backup file.
        path: std::path::PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The state machine rejected a valid checkpoint.
    #[error("the state machine cannot restore the checkpoint at slot {slot}: {source}")]
    Restore {
        /// The checkpoint's slot.
        slot: Slot,
        /// The state machine's error.
        source: io::Error,
    },
}

fn describe(slots: &RangeInclusive<Slot>) -> String {
    match slots.is_empty() {
        true => format!("no commands, only the state at slot {}", slots.end()),
        false => format!("the commands of slots {} to {}", slots.start(), slots.end()),
    }
}
