//! The worker's job that restores the state machine from a checkpoint.

use super::Worker;
use crate::checkpoint::{Done, Job, Preamble, Purpose, read_preamble};
use crate::identity::ApplicationMismatch;
use crate::state::guard::guard_io;
use crate::state::state_machine::AnyStateMachine;
use crate::state::version::UnsupportedVersion;
use quorate_consensus::Slot;
use quorate_pmem_log::{BLOCK_BYTES, Checkpoint, CheckpointError};
use std::io::{self, BufReader, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long to wait before retrying a checkpoint read if the process is out of file descriptors or
/// memory.
const SHORTAGE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Counts the bytes that are read, so that the replica can tell a slow restore from a hung one.
struct Counted<'a, R> {
    reader: R,
    bytes: &'a AtomicU64,
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(into)?;
        self.bytes.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }
}

impl Worker {
    /// Restores the state machine from the newest valid checkpoint that it accepts.
    pub(super) fn restore(
        &mut self,
        mut machine: Box<dyn AnyStateMachine>,
        at_least: Slot,
        is_fetched: bool,
    ) {
        if self.snapshot.is_some() {
            self.close_snapshot();
        }
        // The view would keep the old state in memory, and its digest would not match the new
        // state.
        self.digesting = None;
        let mut result = Ok(None);
        while let Some(checkpoint) = self.store.installed().last().copied()
            && checkpoint.id.slot >= at_least
        {
            let slot = checkpoint.id.slot;
            match self.verify(&checkpoint) {
                Ok(()) => {}
                Err(error @ CheckpointError::Full { .. }) => {
                    tracing::warn!(%error, "cannot read the checkpoint; retrying");
                    std::thread::sleep(SHORTAGE_RETRY_DELAY);
                    self.shared.queue().jobs.push_back(Job::Restore {
                        machine,
                        at_least,
                        is_fetched,
                    });
                    return;
                }
                Err(error) => {
                    tracing::error!(
                        %error,
                        "the checkpoint is corrupt or unreadable; trying an older one, if there is \
                         any. Check the disk"
                    );
                    self.store.mark_corrupt(slot);
                    continue;
                }
            }
            match guard_io(|| self.load(machine.as_mut(), &checkpoint)) {
                Ok(restored) => {
                    result = Ok(Some(restored));
                    break;
                }
                // An older checkpoint would only lead to the same version through the log.
                Err(error) if UnsupportedVersion::within(&error).is_some() => {
                    result = Err(error);
                    break;
                }
                // The checkpoint is intact, and a retry or the next start needs it.
                Err(error)
                    if is_fetched
                        || self.purpose == Purpose::Restarts
                        || error.get_ref().is_some_and(|it| it.is::<ApplicationMismatch>()) =>
                {
                    result = Err(io::Error::other(format!(
                        "cannot restore the checkpoint at slot {slot}: {error}"
                    )));
                    break;
                }
                Err(error) => {
                    tracing::error!(
                        %slot, %error,
                        "the state machine cannot restore this checkpoint; trying an older one, if \
                         there is any. Check that all replicas run compatible versions of the \
                         state machine"
                    );
                    self.store.mark_corrupt(slot);
                    result = Err(io::Error::other(format!(
                        "cannot restore the checkpoint at slot {slot}: {error}"
                    )));
                }
            }
        }
        self.shared.restored_bytes.store(0, Ordering::Relaxed);
        self.report(Done::Restored { machine, result: Box::new(result) });
    }

    fn verify(&self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        let mut reader = self.store.reader(checkpoint)?;
        while reader.skip_block()? {
            self.shared.restored_bytes.fetch_add(BLOCK_BYTES as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn load(
        &self,
        machine: &mut dyn AnyStateMachine,
        checkpoint: &Checkpoint,
    ) -> io::Result<Preamble> {
        let reader = self.store.reader(checkpoint).map_err(io::Error::other)?;
        let reader = Counted { reader, bytes: &self.shared.restored_bytes };
        let mut image = BufReader::with_capacity(64 << 10, reader);
        let preamble = read_preamble(&mut image)?;
        if preamble.head.id != checkpoint.id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the checkpoint is corrupt: its contents belong to another slot",
            ));
        }
        preamble.restore(machine, &mut image)?;
        Ok(preamble)
    }
}
