//! Checkpoints are immutable images of the state machine, stored next to the log.
//!
//! An image is written as a sequence of [`BLOCK_BYTES`]-sized blocks, each with a header and two
//! checksums. The storage backend's files, called areas, have a fixed size, but we don't know the
//! image's size in advance. The blocks are therefore spread over several areas, which grow from one
//! block to 64 MiB.
//!
//! Once all blocks are durable, we write a small certificate file under a temporary name, persist
//! it and rename it. That rename installs the checkpoint. After a crash, a certificate proves that
//! all blocks are durable. Blocks without a certificate are an incomplete checkpoint, which
//! [`CheckpointStore::receive`] can resume.
//!
//! Every block is verified when it is read. If a checkpoint is corrupt, the caller falls back to
//! the previous one. If a sync fails, the state of the blocks is unknown, so the whole checkpoint
//! is discarded.
//!
//! `pmem-log/checkpoint-format.md` describes the format.
//!
//! # Design notes
//!
//! Checkpoints use the same storage backend as the log, so both share one directory, one lock, one
//! durability setting and one crash-testing tool. The certificate is a separate file so that the
//! blocks never have to move. It also records the first slot from which the log is valid (rule K4).

mod block;
mod encoder;
mod legacy;
mod parts;
mod reader;
mod replaced;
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
pub use replaced::REPLACED_BACKUP;
pub use stream::{BlockSink, BlockStream};
pub use writer::{CheckpointReceiver, CheckpointWriter, Finished};

pub(crate) use parts::is_checkpoint;

/// Identifies a checkpoint. Checkpoints with the same ID hold the same state on every replica, but
/// their bytes may differ.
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
    /// The first slot whose log entry this replica may use, or 0 if it has never received a
    /// checkpoint. Below this slot, a peer's checkpoint has replaced the log, so an accepted entry
    /// there may differ from the chosen value.
    pub log_from: Slot,
}

/// An error from a checkpoint operation.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// Disk space, file descriptors or memory ran out. Retry later.
    #[error("not enough disk space, memory or file descriptors for a checkpoint: {what}")]
    Full {
        /// The underlying OS error.
        what: Arc<str>,
    },
    /// A write or a sync failed. This checkpoint is lost; earlier ones are not affected.
    #[error("cannot write the checkpoint: {what}")]
    Failed {
        /// The underlying OS error.
        what: Arc<str>,
    },
    /// A stored or received block is not valid.
    #[error("the checkpoint at slot {slot} is corrupt in block {block}: {what}")]
    Corrupt {
        /// The checkpoint's slot.
        slot: Slot,
        /// The block's index.
        block: u64,
        /// What is wrong with the block.
        what: &'static str,
    },
    /// The received blocks are intact, but belong to a different image of the same state.
    #[error(
        "this peer's copy of the checkpoint at slot {slot} is encoded differently from the blocks \
         received so far"
    )]
    OtherImage {
        /// The checkpoint's slot.
        slot: Slot,
    },
    /// A read failed.
    #[error("cannot read the checkpoint at slot {slot}: {what}")]
    Unreadable {
        /// The checkpoint's slot.
        slot: Slot,
        /// The underlying OS error.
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

/// Stores one replica's checkpoints. It is meant to be used from a single thread.
#[derive(Debug)]
pub struct CheckpointStore {
    medium: Arc<dyn Medium>,
    /// The number of checkpoints to keep.
    keep: usize,
    /// Usable checkpoints, in order of their slots.
    installed: Vec<Checkpoint>,
    /// Checkpoints with a corrupt certificate or block that have not been pruned yet.
    corrupted: Vec<Slot>,
    /// An incomplete checkpoint, and the number of its valid blocks.
    partial: Option<(CheckpointId, u64)>,
    log_from: Slot,
}

impl CheckpointStore {
    /// Finds the checkpoints on a medium. `keep` is the number of checkpoints to keep, at least
    /// one. Files that belong to no checkpoint are removed.
    ///
    /// # Errors
    /// If the medium fails, or a checkpoint cannot be opened for lack of permissions or resources.
    pub fn open(medium: Arc<dyn Medium>, keep: usize) -> io::Result<Self> {
        Self::find(medium, keep, Access::ReadWrite)
    }

    /// Finds the checkpoints on a medium without changing it.
    ///
    /// # Errors
    /// Same as [`CheckpointStore::open`].
    pub fn open_read_only(medium: Arc<dyn Medium>) -> io::Result<Self> {
        Self::find(medium, usize::MAX, Access::ReadOnly)
    }

    fn find(medium: Arc<dyn Medium>, keep: usize, access: Access) -> io::Result<Self> {
        let mut store = Self {
            medium,
            keep: keep.max(1),
            installed: Vec::new(),
            corrupted: Vec::new(),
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
                store.add_certified(slot, access)?;
            } else if access == Access::ReadWrite {
                store.add_partial(slot)?;
            }
        }

        Ok(store)
    }

    /// Adds a checkpoint that has a certificate.
    fn add_certified(&mut self, slot: Slot, access: Access) -> io::Result<()> {
        match self.read_certificate(slot) {
            Ok(checkpoint) => {
                self.log_from = self.log_from.max(checkpoint.log_from);
                self.installed.push(checkpoint);
            }
            // A running replica has removed it since the directory was listed.
            Err(error) if access == Access::ReadOnly && error.kind() == io::ErrorKind::NotFound => {
            }
            // These errors say nothing about the file. If we treated it as corrupt, we would stop
            // using the log below it, and later delete an intact checkpoint.
            Err(error)
                if is_shortage(&error) || error.kind() == io::ErrorKind::PermissionDenied =>
            {
                let path = self.medium.path(&certificate_name(slot));
                return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            }
            Err(error) => {
                // The lost certificate may have belonged to a checkpoint from a peer. To be safe we
                // assume it did, and stop using the log below it.
                self.log_from = self.log_from.max(slot.next());
                tracing::error!(
                    %slot,
                    %error,
                    "the file that marks a checkpoint as complete (its certificate) is corrupt or \
                     unreadable, so that checkpoint will not be used. Check the disk"
                );
                self.corrupted.push(slot);
            }
        }
        Ok(())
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

    /// The slots of corrupt checkpoints that have not been pruned yet.
    #[must_use]
    pub fn corrupted(&self) -> &[Slot] {
        &self.corrupted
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

    /// Starts receiving a checkpoint from a peer, or resumes an incomplete one.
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

    /// Checks that the disk has space for a checkpoint with `blocks` blocks, as far as is known.
    ///
    /// # Errors
    /// [`CheckpointError::Full`], with the sizes.
    pub fn check_space(&self, blocks: u64) -> Result<(), CheckpointError> {
        let needed = blocks.saturating_mul(BLOCK_BYTES as u64);
        let Some(free) = self.medium.free_bytes().filter(|free| *free < needed) else {
            return Ok(());
        };
        let what = format!(
            "the peer's snapshot needs {} MiB in the data directory, but only {} MiB are free",
            needed.div_ceil(1 << 20),
            free >> 20
        );
        Err(CheckpointError::Full { what: what.into() })
    }

    /// Removes a corrupt checkpoint at `slot`. A usable checkpoint is never overwritten.
    fn clear(&mut self, slot: Slot) -> Result<(), CheckpointError> {
        if self.installed.iter().any(|installed| installed.id.slot == slot) {
            return Err(CheckpointError::Failed {
                what: "a checkpoint for this slot already exists".into(),
            });
        }
        self.remove(slot).map_err(|error| CheckpointError::of_write(&error))?;
        self.corrupted.retain(|corrupted| *corrupted != slot);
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
    /// `log_from` must no longer be used.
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
            // The blocks are useless without a certificate. Any leftovers are removed on the next
            // open.
            let _ = remove_parts(medium, slot);
            return Err(error);
        }

        self.log_from = log_from;
        self.corrupted.retain(|corrupted| *corrupted != slot);
        self.installed.retain(|installed| installed.id.slot != slot);
        self.installed.push(checkpoint);
        self.installed.sort_by_key(|installed| installed.id.slot);
        Ok(checkpoint)
    }

    /// Marks a checkpoint as corrupt, so that it is not used again.
    pub fn mark_corrupt(&mut self, slot: Slot) {
        self.installed.retain(|installed| installed.id.slot != slot);
        if !self.corrupted.contains(&slot) {
            self.corrupted.push(slot);
        }
    }

    /// Removes corrupt checkpoints and the oldest ones beyond the number to keep, except for those
    /// in `pinned`. The certificate is removed first, so a crash leaves an incomplete checkpoint.
    ///
    /// # Errors
    /// Fails if the medium does. The next call retries.
    pub fn prune(&mut self, pinned: &[Slot]) -> io::Result<()> {
        if self.installed.is_empty() {
            // There is no usable checkpoint, so keep the corrupt ones for analysis.
            return Ok(());
        }

        while let Some(slot) = self.corrupted.last().copied() {
            self.remove(slot)?;
            self.corrupted.pop();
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

    /// Removes all usable checkpoints except those in `pinned`. This loses the trimmed slots, so
    /// use it only for a log that is never read after a restart.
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
    /// [`CheckpointError::Corrupt`], [`CheckpointError::Unreadable`] or [`CheckpointError::Full`].
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        self.reader(checkpoint)?.skip_to_end()
    }

    /// Reads and verifies encoded blocks to send to a peer, starting at block `first`. Returns up
    /// to `bytes_max` bytes, but always at least one block.
    ///
    /// # Errors
    /// [`CheckpointError::Corrupt`], [`CheckpointError::Unreadable`] or [`CheckpointError::Full`].
    pub fn blocks(
        &self,
        checkpoint: &Checkpoint,
        first: u64,
        bytes_max: usize,
    ) -> Result<Vec<u8>, CheckpointError> {
        reader::blocks(&self.medium, checkpoint, first, bytes_max)
    }
}
