//! Removal of the commands in one slot, on which a state machine panics at every start.

use crate::offline::recovery::{RecoverError, Writer, open_log};
use quorate_consensus::{Entry, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{LogReader, MediumKind, Record};
use std::path::{Path, PathBuf};

/// A slot that can be skipped. Planning changes nothing.
#[derive(Debug)]
pub struct Skip {
    directory: PathBuf,
    medium: MediumKind,
    node: NodeId,
    commit_slot: Slot,
    entry: Entry,
}

impl Skip {
    /// Plans to skip `slot` in the log of a stopped replica.
    ///
    /// # Errors
    /// [`RecoverError`], also if the log or the newest checkpoint leaves nothing to skip.
    pub fn plan(directory: &Path, slot: Slot) -> Result<Self, RecoverError> {
        let unfit = |what: String| RecoverError::Unfit { directory: directory.to_owned(), what };
        let log = LogReader::open(directory)?;
        let checkpoints = log.checkpoints().map_err(|source| {
            let directory = directory.to_owned();
            RecoverError::Checkpoints { directory, source }
        })?;
        let newest = checkpoints.installed().last().map_or(Slot::ZERO, |newest| newest.id.slot);
        if slot <= newest {
            return Err(unfit(format!(
                "its checkpoint at slot {newest} includes slot {slot}: the command was executed, \
                 and a start does not repeat it"
            )));
        }

        let mut found = Vec::new();
        log.read(slot, 1, &mut found).map_err(|source| {
            let directory = directory.to_owned();
            RecoverError::Log { directory, source }
        })?;
        let entry = found.into_iter().next().filter(|entry| entry.slot == slot);
        let entry = entry.ok_or_else(|| unfit(format!("its log does not contain slot {slot}")))?;
        if entry.value.kind != ValueKind::Commands {
            return Err(unfit(format!("slot {slot} contains no commands, or was skipped")));
        }
        let recovered = log.recovered();
        Ok(Self {
            directory: directory.to_owned(),
            medium: log.kind(),
            node: recovered.identity.node,
            commit_slot: recovered.commit_slot,
            entry,
        })
    }

    /// The replica of the directory.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Payload bytes of the slot.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.entry.value.bytes.len()
    }

    /// Replaces the commands by an empty entry. Durable when this returns.
    ///
    /// All replicas must be stopped, and all that have the slot must skip it: otherwise their
    /// states diverge.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub fn carry_out(self) -> Result<(), RecoverError> {
        let mut writer = Writer::open(&self.directory, self.medium, self.node, open_log)?;
        let skipped = Entry { value: Value::noop(), ..self.entry };
        writer.append(&Record::Entry(skipped), self.commit_slot)?;
        writer.sync()?;
        writer.close()
    }
}
