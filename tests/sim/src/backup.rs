//! The simulated operator takes backups while faults are active, using the same requests as
//! `Handle::backup`.

use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::Slot;
use quorate_pmem_log::{BLOCK_BYTES, BlockStream};
use quorate_replica::PortRequests;
use quorate_replica::{CheckpointTaken, Failure, Handle, Pending};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// How often a backup in progress is polled, and the mean time between backups.
const POLL_NANOS: u64 = 2 * MS;
const INTERVAL_NANOS: u64 = 500 * MS;

/// A complete backup.
#[derive(Clone)]
pub(crate) struct Backup {
    pub(crate) slot: Slot,
    pub(crate) file: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Backups {
    /// The newest complete backup.
    pub(crate) newest: Option<Backup>,
    /// The replica that is being backed up, and the highest slot of a write that was acknowledged
    /// before that began.
    download: Option<(usize, u64, Download)>,
}

/// A backup in progress.
pub(crate) struct Download {
    handle: Handle,
    backup: Backup,
    awaited: Awaited,
}

enum Awaited {
    Barrier(Pending),
    Checkpoint(Pending<CheckpointTaken>),
    Blocks(Pending),
}

impl Download {
    pub(crate) fn begin(handle: Handle) -> Self {
        let backup = Backup { slot: Slot::ZERO, file: Vec::new() };
        Self { awaited: Awaited::Barrier(handle.barrier()), handle, backup }
    }

    /// Takes an answer and sends the next request. Ready after the last block.
    pub(crate) fn poll(&mut self) -> Poll<Result<(), Failure>> {
        let context = &mut Context::from_waker(Waker::noop());
        let Backup { slot, file } = &mut self.backup;
        match &mut self.awaited {
            Awaited::Barrier(pending) => {
                std::task::ready!(Pin::new(pending).poll(context))?;
                self.awaited = Awaited::Checkpoint(self.handle.checkpoint());
                return Poll::Pending;
            }
            Awaited::Checkpoint(pending) => {
                *slot = std::task::ready!(Pin::new(pending).poll(context))?.slot;
            }
            Awaited::Blocks(pending) => {
                let blocks = std::task::ready!(Pin::new(pending).poll(context))?;
                if blocks.is_empty() {
                    return Poll::Ready(Ok(()));
                }
                file.extend_from_slice(&blocks);
            }
        }
        let next = file.len().div_ceil(BLOCK_BYTES) as u64;
        self.awaited = Awaited::Blocks(self.handle.checkpoint_blocks(*slot, next));
        Poll::Pending
    }

    /// The backup, if it is complete.
    pub(crate) fn finish(self) -> Option<Backup> {
        let image = BlockStream::new(&self.backup.file[..]);
        image.and_then(|mut image| io::copy(&mut image, &mut io::sink())).ok()?;
        Some(self.backup)
    }
}

impl World {
    /// Begins a backup at a random replica, or continues it. One that fails is abandoned.
    pub(crate) fn continue_backup(&mut self) {
        if !self.core.is_empty() {
            return;
        }
        let mut wait = self.random.exponential(INTERVAL_NANOS);
        let download = self.backups.download.take().or_else(|| self.begin_backup());
        if let Some((node, acknowledged, mut download)) = download {
            match download.poll() {
                Poll::Pending => {
                    self.wake(node);
                    self.backups.download = Some((node, acknowledged, download));
                    wait = POLL_NANOS;
                }
                Poll::Ready(Ok(())) => self.finish_backup(node, acknowledged, download),
                Poll::Ready(Err(_)) => {}
            }
        }
        self.queue.schedule(self.now + wait, WorldEvent::Backup);
    }

    fn begin_backup(&mut self) -> Option<(usize, u64, Download)> {
        let node = self.random.below(self.shape.nodes as u64) as usize;
        let replica = &self.replicas[node];
        let handle = replica.process.as_ref().filter(|_| !replica.is_copy)?.handle.clone();
        let ledger = self.ledger.lock();
        let slots = self.clients.acknowledged.iter().filter_map(|it| ledger.applied.get(it));
        Some((node, slots.max().copied().unwrap_or(0), Download::begin(handle)))
    }

    fn finish_backup(&mut self, node: usize, acknowledged: u64, download: Download) {
        let Some(backup) = download.finish() else { return };
        let slot = backup.slot;
        self.log(|| format!("the operator has a backup of slot {slot} from replica {}", node + 1));
        if slot.0 < acknowledged {
            self.fail(format!(
                "backup: the backup ends at slot {slot}, but slot {acknowledged} was acknowledged \
                 before it began"
            ));
        }
        self.backups.newest = Some(backup);
    }
}
