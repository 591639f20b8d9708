//! Removes the commands in one slot. This is the way out when they make the state machine panic on
//! every start.

use crate::offline::recovery::{RecoverError, Writer, open_log};
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, CONTROL_SESSION, SessionCommand, take_group, take_item,
};
use quorate_consensus::{Entry, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{LogReader, Record, StorageBackend};
use std::path::{Path, PathBuf};

/// A plan to skip one slot. Planning does not modify the directory.
#[derive(Debug)]
pub struct Skip {
    directory: PathBuf,
    medium: StorageBackend,
    node: NodeId,
    commit_slot: Slot,
    entry: Entry,
}

impl Skip {
    /// Plans to skip `slot` in a stopped replica's log.
    ///
    /// # Errors
    /// See [`RecoverError`]. In particular, this fails if the log has no commands in that slot, or
    /// if the newest checkpoint already covers it.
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
                "there is nothing to skip: the checkpoint at slot {newest} already includes slot \
                 {slot}, so its commands were executed and will not run again at startup"
            )));
        }

        let mut found = Vec::new();
        log.read(slot, 1, &mut found).map_err(|source| {
            let directory = directory.to_owned();
            RecoverError::Log { directory, source }
        })?;
        let entry = found.into_iter().next().filter(|entry| entry.slot == slot);
        let entry = entry.ok_or_else(|| {
            unfit(format!("the log does not contain slot {slot}; check the slot number"))
        })?;
        if entry.value.kind != ValueKind::Commands || remainder(&entry.value) == entry.value {
            return Err(unfit(format!(
                "there is nothing to skip: slot {slot} contains no commands, or was already \
                 skipped"
            )));
        }
        let recovered = log.recovered();
        Ok(Self {
            directory: log.directory(),
            medium: log.kind(),
            node: recovered.identity.node,
            commit_slot: recovered.commit_slot,
            entry,
        })
    }

    /// The ID of the replica that the directory belongs to.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The size of the slot's payload in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.entry.value.bytes.len()
    }

    /// Removes the slot's commands and its timestamp. The change is durable when this returns.
    ///
    /// All replicas must be stopped, and every replica that has the slot must skip it, or their
    /// states will diverge.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn carry_out(self) -> Result<(), RecoverError> {
        let mut writer = Writer::open(&self.directory, self.medium, self.node, open_log)?;
        writer.forget_replies()?;
        let skipped = Entry { value: remainder(&self.entry.value), ..self.entry };
        writer.append(&Record::Entry(skipped), self.commit_slot)?;
        writer.sync()?;
        writer.close()
    }
}

/// What is left of a batch after skipping it: only the commands that open and close sessions. They
/// never reach the state machine, and every later command of a session depends on its opening.
fn remainder(batch: &Value) -> Value {
    let mut kept = vec![0; BATCH_HEADER_BYTES];
    let mut groups = batch.bytes.get(BATCH_HEADER_BYTES..).unwrap_or_default();
    while let Some(mut group) = take_group(&mut groups) {
        if group.header.session == CONTROL_SESSION {
            let items = std::iter::from_fn(|| take_item(&mut group.commands));
            for command in items.filter_map(SessionCommand::decode) {
                kept.extend_from_slice(&command.to_group());
            }
        }
    }
    if kept.len() == BATCH_HEADER_BYTES {
        return Value::noop();
    }
    Value::new(ValueKind::Commands, bytes::Bytes::from(kept))
}
