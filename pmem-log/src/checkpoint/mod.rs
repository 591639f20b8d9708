//! Checkpoints: immutable images of the state machine, stored beside the log.
//!
//! An image is written as a sequence of blocks of [`BLOCK_BYTES`], each with a header and two
//! checksums. The size of an area is fixed, and the size of the image is not known at the
//! beginning. So the blocks are stored in areas that grow from one block to 64 MiB.
//!
//! When all blocks are durable, a *certificate* is written under a temporary name, persisted and
//! renamed. The rename installs the checkpoint. After a crash there is either a certificate, and
//! all blocks are durable, or none. Then the blocks are an incomplete checkpoint, which
//! [`CheckpointStore::receive`] can continue.
//!
//! Reads verify each block. If a checkpoint is damaged, the caller uses the previous one. After a
//! failed sync the state of the blocks is unknown, so the whole checkpoint is discarded.
//!
//! `pmem-log/checkpoint-format.md` describes the format.
//!
//! # Why beside the log, and with a certificate
//!
//! Checkpoints use the medium of the log, so that one directory, one lock, one durability setting
//! and one crash explorer cover both. The certificate is a separate, small file so that the blocks
//! never have to move. It also states from which slot on the log is valid (rule K4).

mod block;
mod encoder;
mod legacy;
mod parts;
mod reader;
mod stream;
mod writer;

use crate::error::is_shortage;
use crate::medium::Medium;
use block::Certificate;
use parts::{certificate_name, remove_parts};
use quorate_consensus::Slot;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub use block::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES};
pub use encoder::BlockEncoder;
pub use parts::checkpoint_disk_bytes_max;
pub use reader::CheckpointReader;
pub use stream::{BlockSink, BlockStream};
pub use writer::{CheckpointReceiver, CheckpointWriter, Finished};

pub(crate) use parts::is_checkpoint;

/// The identity of a checkpoint. Checkpoints with the same ID have the same state on every replica,
/// but their bytes may differ.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CheckpointId {
    /// The last slot that is applied in the image.
    pub slot: Slot,
    /// The digest of all commands up to that slot.
    pub digest: u64,
    /// The cluster.
    pub cluster: u64,
}

/// An installed checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The checkpoint's ID.
    pub id: CheckpointId,
    /// The number of blocks, at least one.
    pub blocks: u64,
    /// The size of the image.
    pub bytes: u64,
    /// The chained checksum of all its blocks.
    pub checksum: u64,
    /// The first slot whose log entry this replica may use. Below it, a checkpoint from a peer
    /// replaced the log: an accepted entry there may not be the chosen one. 0 if no checkpoint was
    /// received.
    pub log_from: Slot,
}

/// An error of a checkpoint operation.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// A shortage of disk space, file descriptors or memory. Retry later.
    #[error("a checkpoint must wait: {what}")]
    Full {
        /// The system's error.
        what: Arc<str>,
    },
    /// A write or a sync failed. This checkpoint is lost; earlier ones are not affected.
    #[error("a checkpoint could not be written: {what}")]
    Failed {
        /// The system's error.
        what: Arc<str>,
    },
    /// A stored or received block is not valid.
    #[error("the checkpoint at slot {slot} is damaged in block {block}: {what}")]
    Damaged {
        /// The checkpoint's slot.
        slot: Slot,
        /// The block's index.
        block: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// Received blocks are intact, but belong to another image of the same state.
    #[error("the checkpoint at slot {slot} has other bytes at this source")]
    OtherImage {
        /// The checkpoint's slot.
        slot: Slot,
    },
    /// A read failed.
    #[error("the checkpoint at slot {slot} cannot be read: {what}")]
    Unreadable {
        /// The checkpoint's slot.
        slot: Slot,
        /// The system's error.
        what: Arc<str>,
    },
}

impl CheckpointError {
    fn of_write(error: &io::Error) -> Self {
        let what = error.to_string().into();
        if is_shortage(error) { Self::Full { what } } else { Self::Failed { what } }
    }

    fn of_sync(error: &io::Error) -> Self {
        Self::Failed { what: error.to_string().into() }
    }

    fn of_read(slot: Slot, error: &io::Error) -> Self {
        let what = error.to_string().into();
        if is_shortage(error) { Self::Full { what } } else { Self::Unreadable { slot, what } }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    ReadOnly,
    ReadWrite,
}

/// The checkpoints of one replica, for use by one thread.
#[derive(Debug)]
pub struct CheckpointStore {
    medium: Arc<dyn Medium>,
    /// The number of checkpoints to keep.
    keep: usize,
    /// Usable checkpoints, in order of their slots.
    installed: Vec<Checkpoint>,
    /// Checkpoints with a damaged certificate or block, until they are pruned.
    damaged: Vec<Slot>,
    /// An incomplete checkpoint, and the number of its valid blocks.
    partial: Option<(CheckpointId, u64)>,
    log_from: Slot,
}

impl CheckpointStore {
    /// Finds the checkpoints on a medium. `keep` is the number of checkpoints to keep, at least
    /// one. Files that belong to no checkpoint are removed.
    ///
    /// # Errors
    /// If the medium fails.
    pub fn open(medium: Arc<dyn Medium>, keep: usize) -> io::Result<Self> {
        Self::find(medium, keep, Access::ReadWrite)
    }

    /// Finds the checkpoints on a medium without changing it.
    pub(crate) fn open_read_only(medium: Arc<dyn Medium>) -> io::Result<Self> {
        Self::find(medium, usize::MAX, Access::ReadOnly)
    }

    fn find(medium: Arc<dyn Medium>, keep: usize, access: Access) -> io::Result<Self> {
        let mut store = Self {
            medium,
            keep: keep.max(1),
            installed: Vec::new(),
            damaged: Vec::new(),
            partial: None,
            log_from: Slot::ZERO,
        };

        let names = store.medium.names()?;
        let mut slots: BTreeMap<Slot, bool> = BTreeMap::new();
        for name in &names {
            match parts::parse(name) {
                Some(parts::Name::Certificate(slot)) => *slots.entry(slot).or_default() = true,
                Some(parts::Name::Part(slot, _)) => {
                    slots.entry(slot).or_default();
                }
                Some(parts::Name::Unfinished) if access == Access::ReadWrite => {
                    store.medium.remove(name)?;
                }
                Some(parts::Name::Unfinished) | None => {}
            }
        }

        for (slot, certified) in slots {
            if certified {
                store.add_certified(slot, access);
            } else if access == Access::ReadWrite {
                store.add_partial(slot)?;
            }
        }

        Ok(store)
    }

    /// Adds a checkpoint that has a certificate.
    fn add_certified(&mut self, slot: Slot, access: Access) {
        match self.read_certificate(slot) {
            Ok(checkpoint) => {
                self.log_from = self.log_from.max(checkpoint.log_from);
                self.installed.push(checkpoint);
            }
            // A running replica has removed it since the directory was listed.
            Err(error) if access == Access::ReadOnly && error.kind() == io::ErrorKind::NotFound => {
            }
            Err(error) => {
                // The lost certificate may be that of a received checkpoint. Assume so: then the
                // log must not be used below it.
                self.log_from = self.log_from.max(slot.next());
                tracing::error!(%slot, %error, "the certificate of a checkpoint is damaged");
                self.damaged.push(slot);
            }
        }
    }

    /// Adds a checkpoint without a certificate, and removes an older one.
    fn add_partial(&mut self, slot: Slot) -> io::Result<()> {
        if let Some((older, _)) = self.partial.take() {
            remove_parts(self.medium.as_ref(), older.slot)?;
        }
        match reader::partial(&self.medium, slot)? {
            Some(found) => self.partial = Some(found),
            None => remove_parts(self.medium.as_ref(), slot)?,
        }
        Ok(())
    }

    fn read_certificate(&self, slot: Slot) -> io::Result<Checkpoint> {
        let area = self.medium.open(&certificate_name(slot))?;
        let mut bytes = [0; block::CERTIFICATE_BYTES];
        reader::read_with_retry(area.as_ref(), 0, &mut bytes)?;
        Certificate::decode(&bytes)
            .filter(|checkpoint| checkpoint.id.slot == slot)
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Usable checkpoints, in order of their slots.
    #[must_use]
    pub fn installed(&self) -> &[Checkpoint] {
        &self.installed
    }

    /// The first slot whose log entry may be used. See [`Checkpoint::log_from`].
    #[must_use]
    pub fn log_from(&self) -> Slot {
        self.log_from
    }

    /// Slots of damaged checkpoints that are not pruned yet.
    #[must_use]
    pub fn damaged(&self) -> &[Slot] {
        &self.damaged
    }

    /// The ID of an incomplete checkpoint, and the number of its valid blocks.
    #[must_use]
    pub fn partial(&self) -> Option<(CheckpointId, u64)> {
        self.partial
    }

    /// Starts a new checkpoint. An incomplete one is removed.
    ///
    /// # Errors
    /// [`CheckpointError::Full`] or [`CheckpointError::Failed`].
    pub fn create(&mut self, id: CheckpointId) -> Result<CheckpointWriter, CheckpointError> {
        self.forget_partial()?;
        self.clear(id.slot)?;
        Ok(CheckpointWriter::new(Arc::clone(&self.medium), id))
    }

    /// Starts to receive a checkpoint from a peer, or resumes an incomplete one.
    ///
    /// # Errors
    /// [`CheckpointError::Full`] or [`CheckpointError::Failed`].
    pub fn receive(&mut self, id: CheckpointId) -> Result<CheckpointReceiver, CheckpointError> {
        let medium = Arc::clone(&self.medium);
        if let Some((partial, blocks)) = self.partial
            && partial == id
        {
            let resumed = CheckpointReceiver::resume(&medium, id, blocks);
            self.partial = None;
            if let Ok(receiver) = resumed {
                return Ok(receiver);
            }
        }
        self.forget_partial()?;
        self.clear(id.slot)?;
        Ok(CheckpointReceiver::new(medium, id))
    }

    /// Removes a damaged checkpoint at `slot`. A usable one is never overwritten.
    fn clear(&mut self, slot: Slot) -> Result<(), CheckpointError> {
        if self.installed.iter().any(|installed| installed.id.slot == slot) {
            return Err(CheckpointError::Failed {
                what: "a checkpoint of this slot exists already".into(),
            });
        }
        self.remove(slot).map_err(|error| CheckpointError::of_write(&error))?;
        self.damaged.retain(|damaged| *damaged != slot);
        Ok(())
    }

    /// Keeps the blocks of an interrupted receiver, so that [`CheckpointStore::receive`] can
    /// resume.
    pub fn set_aside(&mut self, receiver: &CheckpointReceiver) {
        if receiver.next() > 0 && !receiver.is_poisoned() {
            self.partial = Some((receiver.id(), receiver.next()));
        }
    }

    fn forget_partial(&mut self) -> Result<(), CheckpointError> {
        let Some((partial, _)) = self.partial.take() else { return Ok(()) };
        remove_parts(self.medium.as_ref(), partial.slot)
            .map_err(|error| CheckpointError::of_write(&error))
    }

    /// Installs a complete checkpoint. It is durable when this returns. Log entries below
    /// `log_from` must not be used any longer.
    ///
    /// # Errors
    /// [`CheckpointError::Full`] or [`CheckpointError::Failed`]: the checkpoint is not installed.
    pub fn install(
        &mut self,
        finished: Finished,
        log_from: Slot,
    ) -> Result<Checkpoint, CheckpointError> {
        let log_from = self.log_from.max(log_from);
        let checkpoint = Checkpoint { log_from, ..finished.checkpoint };
        let slot = checkpoint.id.slot;
        let medium = self.medium.as_ref();
        let certified = || -> Result<(), CheckpointError> {
            let bytes = Certificate::encode(&checkpoint);
            let area = medium
                .create(parts::UNFINISHED, parts::CERTIFICATE_AREA_BYTES)
                .map_err(|error| CheckpointError::of_write(&error))?;
            area.write(0, &bytes).map_err(|error| CheckpointError::of_write(&error))?;
            area.persist(0, bytes.len() as u64)
                .and_then(|()| medium.rename(parts::UNFINISHED, &certificate_name(slot)))
                .map_err(|error| CheckpointError::of_sync(&error))
        };

        if let Err(error) = certified() {
            // Without a certificate the blocks are useless. The next opening removes the rest.
            let _ = remove_parts(medium, slot);
            return Err(error);
        }

        self.log_from = log_from;
        self.damaged.retain(|damaged| *damaged != slot);
        self.installed.retain(|installed| installed.id.slot != slot);
        self.installed.push(checkpoint);
        self.installed.sort_by_key(|installed| installed.id.slot);
        Ok(checkpoint)
    }

    /// Marks a checkpoint as damaged, so that it is not used again.
    pub fn mark_damaged(&mut self, slot: Slot) {
        self.installed.retain(|installed| installed.id.slot != slot);
        if !self.damaged.contains(&slot) {
            self.damaged.push(slot);
        }
    }

    /// Removes damaged checkpoints, and the oldest ones beyond the number to keep, except those in
    /// `pinned`. The certificate is removed first: after a crash the checkpoint is incomplete.
    ///
    /// # Errors
    /// If the medium fails. The next call retries.
    pub fn prune(&mut self, pinned: &[Slot]) -> io::Result<()> {
        if self.installed.is_empty() {
            // Keep the damaged checkpoints for analysis: there are no others.
            return Ok(());
        }

        while let Some(slot) = self.damaged.last().copied() {
            self.remove(slot)?;
            self.damaged.pop();
        }

        self.remove_oldest(self.installed.len().saturating_sub(self.keep), pinned)
    }

    /// Removes all usable checkpoints except the newest one and those in `pinned`.
    ///
    /// # Errors
    /// If the medium fails.
    pub fn remove_older(&mut self, pinned: &[Slot]) -> io::Result<()> {
        self.remove_oldest(self.installed.len().saturating_sub(1), pinned)
    }

    /// Removes all usable checkpoints except those in `pinned`. Only for a log that no restart
    /// reads: the trimmed slots are lost.
    ///
    /// # Errors
    /// If the medium fails.
    pub fn remove_unpinned(&mut self, pinned: &[Slot]) -> io::Result<()> {
        self.remove_oldest(self.installed.len(), pinned)
    }

    fn remove_oldest(&mut self, count: usize, pinned: &[Slot]) -> io::Result<()> {
        let gone: Vec<Slot> = self.installed[..count]
            .iter()
            .map(|installed| installed.id.slot)
            .filter(|slot| !pinned.contains(slot))
            .collect();

        for slot in gone {
            self.remove(slot)?;
            self.installed.retain(|installed| installed.id.slot != slot);
        }

        Ok(())
    }

    fn remove(&self, slot: Slot) -> io::Result<()> {
        match self.medium.remove(&certificate_name(slot)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        remove_parts(self.medium.as_ref(), slot)
    }

    /// Opens a checkpoint's image for reading. Each block is verified when it is read.
    ///
    /// # Errors
    /// [`CheckpointError::Unreadable`].
    pub fn reader(&self, checkpoint: &Checkpoint) -> Result<CheckpointReader, CheckpointError> {
        CheckpointReader::new(Arc::clone(&self.medium), *checkpoint)
    }

    /// Reads and verifies every block of a checkpoint.
    ///
    /// # Errors
    /// [`CheckpointError::Damaged`], [`CheckpointError::Unreadable`] or [`CheckpointError::Full`].
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        self.reader(checkpoint)?.skip_to_end()
    }

    /// Reads encoded blocks from block `first` on, for a peer: at least one, and at most
    /// `bytes_max` bytes. Each block is verified.
    ///
    /// # Errors
    /// [`CheckpointError::Damaged`], [`CheckpointError::Unreadable`] or [`CheckpointError::Full`].
    pub fn blocks(
        &self,
        checkpoint: &Checkpoint,
        first: u64,
        bytes_max: usize,
    ) -> Result<Vec<u8>, CheckpointError> {
        reader::blocks(&self.medium, checkpoint, first, bytes_max)
    }
}
