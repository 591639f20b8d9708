//! The checkpoint worker's implementation of each job.

mod restore;

use super::image::{IMAGE_PIECE_BYTES, read_head};
use super::snapshot::OpenSnapshot;
use super::{Contents, Done, Head, Job, Preamble, Purpose, READER_TIMEOUT, Shared, Source};
use crate::checkpoint::view::{CheckpointView, Pieces};
use crate::client::outcome::{Failure, Reason};
use crate::state::callback::Callback;
use crate::state::durable::Snapshot;
use crate::state::guard::{discard, guard_io};
use crate::state::state_digests::StateSample;
use crate::status::CheckpointTaken;
use bytes::{Bytes, BytesMut};
use quorate_consensus::checksum;
use quorate_consensus::{Ballot, Message, Nanos, NodeId, Slot};
use quorate_pmem_log::{
    BLOCK_BYTES, Checkpoint, CheckpointError, CheckpointId, CheckpointReceiver, CheckpointStore,
    CheckpointWriter, Finished,
};
use std::io;
use std::sync::Arc;

/// The maximum number of old checkpoints kept for readers. The most recently read ones are kept.
const PINS_MAX: usize = 2;

/// A checkpoint that is being taken.
struct Taking {
    source: Source,
    writer: CheckpointWriter,
    /// The first slot of the log that remains usable.
    log_from: Slot,
}

/// A state whose digest is being computed.
struct Digesting {
    slot: Slot,
    format: u32,
    view: Pieces,
    /// The checksum of the pieces so far.
    checksum: checksum::Stream,
}

fn log_failed_digest(error: &io::Error) {
    tracing::error!(
        %error,
        "cannot compute a checksum of the state, so this check for divergence between the replicas \
         is skipped. If this keeps happening, check the state machine's checkpoint code"
    );
}

/// Protects the checkpoint that a peer or a backup last read from being removed for a while.
struct Pin {
    /// `None` for a backup.
    reader: Option<NodeId>,
    slot: Slot,
    read_at: Nanos,
}

pub(super) struct Worker {
    store: CheckpointStore,
    purpose: Purpose,
    snapshot: Option<OpenSnapshot>,
    shared: Arc<Shared>,
    taking: Option<Taking>,
    digesting: Option<Digesting>,
    receiving: Option<CheckpointReceiver>,
    /// At most one per peer, and one per checkpoint for backups.
    pins: Vec<Pin>,
    /// The newest time in a job.
    now: Nanos,
    piece: BytesMut,
    /// Used to alternate between jobs and the pieces of a view.
    job_was_last: bool,
}

impl Worker {
    pub(super) fn new(store: CheckpointStore, purpose: Purpose, shared: Arc<Shared>) -> Self {
        let worker = Self {
            store,
            purpose,
            snapshot: None,
            shared,
            taking: None,
            digesting: None,
            receiving: None,
            pins: Vec::new(),
            now: Nanos(0),
            piece: BytesMut::new(),
            job_was_last: false,
        };
        worker.publish_summary();
        worker
    }

    /// Does one piece of work. Returns the number of bytes moved.
    pub(super) fn step(&mut self) -> u64 {
        let job = if self.is_piece_next() { None } else { self.shared.queue().jobs.pop_front() };
        self.job_was_last = job.is_some();
        let moved = match job {
            Some(job) => self.run(job),
            // The digest goes first. It is not throttled, so its view is released soon.
            None if self.digesting.is_some() => {
                self.digest_piece();
                0
            }
            None => self.write_piece(),
        };
        self.publish_summary();
        moved
    }

    fn is_piece_next(&self) -> bool {
        self.has_view() && self.job_was_last
    }

    pub(super) fn next_callback(&self) -> Option<Callback> {
        let queue = self.shared.queue();
        let job = if self.is_piece_next() { None } else { queue.jobs.front() };
        match job {
            None if !self.has_view() => None,
            None if self.purpose == Purpose::Restarts => Some(Callback::Sync),
            None => Some(Callback::Serialize),
            Some(Job::OpenSnapshot { .. }) => Some(Callback::Files),
            Some(Job::Read { .. } | Job::Export { .. }) if self.snapshot.is_some() => {
                Some(Callback::ReadFile)
            }
            Some(Job::Restore { .. }) => Some(Callback::Restore),
            Some(_) => None,
        }
    }

    pub(super) fn read_heads(&self) -> Vec<Head> {
        let read = |found| read_head(&mut self.store.reader(found).ok()?).ok();
        self.store.installed().iter().filter_map(read).collect()
    }

    fn has_view(&self) -> bool {
        self.taking.is_some() || self.digesting.is_some()
    }

    fn begin_digest(&mut self, slot: Slot, format: u32, mut view: CheckpointView) {
        self.digesting = None;
        match view.own_digest() {
            Some(Ok((format, digest))) => {
                self.report(Done::Digested(StateSample { slot, format, digest }));
            }
            Some(Err(error)) => log_failed_digest(&error),
            None => {
                // Use a new seed each time, so that a collision cannot hide a difference
                // permanently.
                let checksum = checksum::Stream::new(quorate_consensus::prng::mix(slot.0));
                self.digesting =
                    Some(Digesting { slot, format, view: Pieces::new(view), checksum });
            }
        }
    }

    /// Adds the next piece of a view to its digest.
    fn digest_piece(&mut self) {
        let Some(mut digesting) = self.digesting.take() else { return };
        self.piece.clear();
        let more = match digesting.view.next(&mut self.piece) {
            Ok(more) => more,
            Err(error) => return log_failed_digest(&error),
        };

        digesting.checksum.update(&self.piece);
        if more {
            self.digesting = Some(digesting);
        } else {
            let Digesting { slot, format, checksum, .. } = digesting;
            self.report(Done::Digested(StateSample { slot, format, digest: checksum.finish() }));
        }
    }

    fn run(&mut self, job: Job) -> u64 {
        match job {
            Job::Take { id, source, replaces_log, now } => {
                let log_from = if replaces_log { id.slot.next() } else { Slot::ZERO };
                self.now = self.now.max(now);
                self.set_receiver_aside();
                self.make_room();
                match self.store.create(id) {
                    Ok(writer) => self.taking = Some(Taking { source, writer, log_from }),
                    Err(error) => self.report(Done::Taken(Err(error))),
                }
                0
            }
            Job::RemoveOlder { mut except, now } => {
                self.now = self.now.max(now);
                except.extend(self.pinned());
                if let Err(error) = self.store.remove_older(&except) {
                    tracing::debug!(%error, "cannot remove an old checkpoint; retrying later");
                }
                0
            }
            Job::Digest { slot, format, view } => {
                self.begin_digest(slot, format, view);
                0
            }
            Job::ScrubLog(piece) => {
                self.report(Done::ScrubbedLog(piece.verify()));
                0
            }
            Job::ScrubCheckpoint { slot, first } => {
                self.scrub(slot, first);
                0
            }
            Job::Write { id, first, count, blocks, replaces_own, now } => {
                self.now = self.now.max(now);
                let result = self.receive(id, first, count, &blocks, replaces_own);
                let next = self.receiving.as_ref().map_or(0, CheckpointReceiver::next);
                self.report(Done::Written { id, next, result });
                blocks.len() as u64
            }
            Job::OpenSnapshot { preamble, snapshot } => {
                let opened = self.open_snapshot(preamble, snapshot);
                self.report(Done::SnapshotOpened(opened));
                0
            }
            Job::CloseSnapshot => {
                self.close_snapshot();
                0
            }
            Job::Read { to, at_least, want, bytes_max, .. }
                if self.purpose == Purpose::Restarts =>
            {
                self.read_snapshot(to, at_least, want, bytes_max)
            }
            Job::Read { to, cluster, at_least, want, bytes_max, now } => {
                self.now = self.now.max(now);
                self.read(to, cluster, at_least, want, bytes_max)
            }
            Job::Export { slot, first, reply, now } => {
                self.now = self.now.max(now);
                let blocks = self.export(slot, first);
                let moved = blocks.as_ref().map_or(0, Bytes::len) as u64;
                self.shared.queue().reads -= 1;
                // If it was corrupt, the next checkpoint request must see that.
                self.publish_summary();
                reply.send(blocks);
                moved
            }
            Job::Restore { machine, at_least, is_fetched } => {
                self.restore(machine, at_least, is_fetched);
                0
            }
        }
    }

    /// Writes the next piece of the checkpoint in progress.
    fn write_piece(&mut self) -> u64 {
        let Some(mut taking) = self.taking.take() else { return 0 };
        self.piece.clear();
        let mut made = Ok(true);
        while matches!(made, Ok(true)) && self.piece.len() < IMAGE_PIECE_BYTES {
            made = taking.source.next(&mut self.piece);
        }
        let more = match made {
            Ok(more) => more,
            Err(error) => {
                taking.writer.abandon();
                let what = error.to_string().into();
                self.report(Done::Taken(Err(CheckpointError::Failed { what })));
                return 0;
            }
        };

        match taking.writer.write(&self.piece) {
            Ok(()) if more => self.taking = Some(taking),
            Ok(()) => {
                let log_from = taking.log_from;
                let finished = taking.writer.finish();
                let taken = finished.and_then(|finished| self.install(finished, log_from));
                self.report(Done::Taken(taken));
            }
            Err(error) => {
                taking.writer.abandon();
                self.report(Done::Taken(Err(error)));
            }
        }
        self.piece.len() as u64
    }

    /// Makes a complete checkpoint valid. The log is usable from `log_from` on.
    fn install(
        &mut self,
        finished: Finished,
        log_from: Slot,
    ) -> Result<Checkpoint, CheckpointError> {
        let installed = self.store.install(finished, log_from)?;
        if self.purpose == Purpose::Restarts {
            self.discard_files_below(installed.id.slot);
        }
        let pinned = self.pinned();
        if let Err(error) = self.store.prune(&pinned) {
            tracing::warn!(%error, "cannot remove an old checkpoint; retrying later");
        }
        Ok(installed)
    }

    /// Lets the next pruning remove received files, since each is a full copy of the state (rule
    /// K13).
    fn discard_files_below(&mut self, slot: Slot) {
        for older in self.store.installed().to_vec() {
            let head = self.store.reader(&older).ok().and_then(|mut it| read_head(&mut it).ok());
            if older.id.slot < slot && head.is_some_and(|head| head.contents == Contents::Files) {
                self.store.mark_corrupt(older.id.slot);
            }
        }
    }

    /// Removes in-memory checkpoints before the next one is written, since each is a full copy of
    /// the state.
    fn make_room(&mut self) {
        let pinned = self.pinned();
        if self.purpose == Purpose::OnDemand
            && let Err(error) = self.store.remove_unpinned(&pinned)
        {
            tracing::warn!(%error, "cannot remove an old checkpoint; retrying later");
        }
    }

    /// Writes blocks that a peer sent. Returns the checkpoint if it is complete.
    fn receive(
        &mut self,
        id: CheckpointId,
        first: u64,
        count: u64,
        blocks: &[u8],
        replaces_own: bool,
    ) -> Result<Option<Checkpoint>, CheckpointError> {
        if self.receiving.as_ref().is_none_or(|receiver| receiver.id() != id) {
            if replaces_own {
                self.give_up_own();
            }
            if self.purpose == Purpose::Restarts
                && self.store.installed().iter().any(|marker| marker.id.slot == id.slot)
            {
                self.store.mark_corrupt(id.slot);
            }
            self.start_receiving(id)?;
        }
        let Some(receiver) = &mut self.receiving else { return Ok(None) };
        // A transfer that cannot finish would take the log's disk space for nothing.
        if receiver.next() == 0 {
            self.store.check_space(count)?;
        }

        // If we crashed between the last block and the certificate, we already have all blocks, and
        // no source will send another one.
        let taken = match receiver.is_whole() {
            true => Ok(()),
            false if receiver.next() >= count => Err(CheckpointError::OtherImage { slot: id.slot }),
            // These were requested before the transfer started over.
            false if first > receiver.next() => Ok(()),
            false => receiver.take(blocks),
        };
        if let Err(error) = taken {
            // Rule K6: if the image is different, the transfer starts over.
            if (receiver.is_poisoned() || matches!(error, CheckpointError::OtherImage { .. }))
                && let Some(receiver) = self.receiving.take()
            {
                receiver.abandon();
            }
            return Err(error);
        }
        if !receiver.is_whole() {
            return Ok(None);
        }

        // The log may contain other values up to this slot, even for slots that are known to be
        // chosen, because the records with the chosen values may not be durable yet.
        let Some(receiver) = self.receiving.take() else { return Ok(None) };
        self.install(receiver.finish()?, id.slot.next()).map(Some)
    }

    /// Stops using this replica's checkpoints. The newest is kept as a backup, because the minority
    /// may have been right.
    fn give_up_own(&mut self) {
        let own = self.store.installed().to_vec();
        if let Some(newest) = own.last().filter(|_| self.purpose == Purpose::All)
            && let Err(error) = self.store.keep_as_backup(newest)
        {
            tracing::warn!(%error, "cannot keep a copy of the checkpoint that is being replaced");
        }
        own.iter().for_each(|own| self.store.mark_corrupt(own.id.slot));
    }

    /// Abandons any checkpoints in progress in order to receive a peer's.
    fn start_receiving(&mut self, id: CheckpointId) -> Result<(), CheckpointError> {
        if let Some(other) = self.receiving.take() {
            other.abandon();
        }
        if let Some(taking) = self.taking.take() {
            taking.writer.abandon();
            self.report(Done::Superseded);
        }
        self.make_room();
        self.receiving = Some(self.store.receive(id)?);
        Ok(())
    }

    fn set_receiver_aside(&mut self) {
        if let Some(receiver) = self.receiving.take() {
            self.store.set_aside(&receiver);
        }
    }

    /// Reads blocks for a peer and replies. A checkpoint that turns out to be corrupt is not used
    /// again.
    fn read(
        &mut self,
        to: NodeId,
        cluster: u64,
        at_least: Slot,
        want: Option<(CheckpointId, u64)>,
        bytes_max: usize,
    ) -> u64 {
        if want.is_none() {
            self.pins.retain(|pin| pin.reader != Some(to));
        }

        while let Some((checkpoint, first)) = self.choose(cluster, at_least, want) {
            let slot = checkpoint.id.slot;
            match self.store.blocks(&checkpoint, first, bytes_max) {
                Ok(bytes) => {
                    self.pin(Some(to), slot);
                    return self.send_blocks(to, checkpoint.id, checkpoint.blocks, first, bytes);
                }
                // The peer asks again.
                Err(error @ CheckpointError::Full { .. }) => {
                    tracing::warn!(
                        %error,
                        "cannot read a checkpoint for a peer; the peer will retry"
                    );
                    break;
                }
                Err(error) => {
                    tracing::error!(
                        %error,
                        "a checkpoint is corrupt or unreadable, and will not be used again; check \
                         the disk"
                    );
                    self.store.mark_corrupt(slot);
                }
            }
        }

        self.send_no_blocks(to)
    }

    /// Reads blocks of a durable state machine's snapshot for a peer, and replies.
    fn read_snapshot(
        &mut self,
        to: NodeId,
        at_least: Slot,
        want: Option<(CheckpointId, u64)>,
        bytes_max: usize,
    ) -> u64 {
        let Some(OpenSnapshot { encoder, .. }) = &self.snapshot else {
            return self.send_no_blocks(to);
        };
        let id = encoder.id();
        let count = encoder.count();
        let first = match want {
            Some((wanted, first)) if wanted == id && first < count => first,
            _ if id.slot >= at_least => 0,
            _ => return self.send_no_blocks(to),
        };
        match self.snapshot_blocks(id.slot, first, bytes_max) {
            Ok(bytes) => self.send_blocks(to, id, count, first, bytes),
            Err(_) => self.send_no_blocks(to),
        }
    }

    /// Replies with `bytes`, which are the blocks starting at `first` of an image with `blocks`
    /// blocks.
    fn send_blocks(
        &self,
        to: NodeId,
        CheckpointId { slot, digest, .. }: CheckpointId,
        blocks: u64,
        first: u64,
        bytes: Vec<u8>,
    ) -> u64 {
        let moved = bytes.len() as u64;
        // The replica adds its ballot.
        let ballot = Ballot::ZERO;
        let bytes = bytes.into();
        let message = Message::SnapshotReply { slot, digest, blocks, first, ballot, bytes };
        self.report(Done::Blocks { to, message });
        moved
    }

    fn send_no_blocks(&self, to: NodeId) -> u64 {
        let none = CheckpointId { slot: Slot::ZERO, digest: 0, cluster: 0 };
        self.send_blocks(to, none, 0, 0, Vec::new())
    }

    fn open_snapshot(
        &mut self,
        preamble: Preamble,
        snapshot: Box<dyn Snapshot>,
    ) -> io::Result<(CheckpointTaken, u64)> {
        let open = guard_io(|| OpenSnapshot::open(preamble, snapshot))?;
        let encoder = &self.snapshot.insert(open).encoder;
        Ok((CheckpointTaken { slot: encoder.id().slot, bytes: encoder.bytes() }, encoder.count()))
    }

    /// Blocks of the snapshot at `slot`. A snapshot that cannot be read is not used again.
    fn snapshot_blocks(&mut self, slot: Slot, first: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        let Some(open) = self.snapshot.as_mut().filter(|open| open.encoder.id().slot == slot)
        else {
            return Err(io::Error::other(
                "the state machine's snapshot is no longer available, usually because it was not \
                 read for too long; retry the backup",
            ));
        };
        let blocks = guard_io(|| open.blocks(first, bytes_max));
        if let Err(error) = &blocks {
            tracing::error!(%error, "cannot read the state machine's snapshot; check its storage");
            self.close_snapshot();
        }
        blocks.map_err(|error| {
            io::Error::other(format!(
                "cannot read the state machine's snapshot: {error}. Check its storage, then retry \
                 the backup"
            ))
        })
    }

    fn close_snapshot(&mut self) {
        discard(self.snapshot.take());
        self.report(Done::SnapshotClosed);
    }

    /// Verifies blocks of the oldest checkpoint from `slot` on.
    fn scrub(&mut self, slot: Slot, first: u64) {
        let found = self.store.installed().iter().find(|found| found.id.slot >= slot).copied();
        let Some(found) = found else {
            return self.report(Done::ScrubbedCheckpoint { next: None, is_corrupt: false });
        };
        let first = if found.id.slot == slot { first } else { 0 };
        let slot = found.id.slot;

        let mut is_corrupt = false;
        let end = match self.store.blocks(&found, first, IMAGE_PIECE_BYTES) {
            Ok(bytes) => first + bytes.len().div_ceil(BLOCK_BYTES).max(1) as u64,
            // The next pass reads it again.
            Err(CheckpointError::Full { .. }) => found.blocks,
            Err(error) => {
                tracing::error!(
                    %error,
                    "the background integrity check (scrub) found a corrupt or unreadable \
                     checkpoint; taking a new one. Check the disk"
                );
                self.store.mark_corrupt(slot);
                is_corrupt = true;
                found.blocks
            }
        };
        let next = Some(if end < found.blocks { (slot, end) } else { (slot.next(), 0) });
        self.report(Done::ScrubbedCheckpoint { next, is_corrupt });
    }

    /// Reads blocks for a backup. The result is empty after the last block.
    fn export(&mut self, slot: Slot, first: u64) -> Result<Bytes, Failure> {
        let unreadable = |what: String| Failure::Rejected(Reason::CheckpointUnreadable(what));
        if self.purpose == Purpose::Restarts {
            let blocks = self.snapshot_blocks(slot, first, IMAGE_PIECE_BYTES);
            return blocks.map(Bytes::from).map_err(|error| unreadable(error.to_string()));
        }
        let found = self.store.installed().iter().find(|found| found.id.slot == slot).copied();
        let found = found.ok_or_else(|| {
            unreadable("the checkpoint was replaced while being read; retry the backup".into())
        })?;
        if first >= found.blocks {
            // The backup is complete, and we may need its checkpoint's disk space.
            self.pins.retain(|pin| (pin.reader, pin.slot) != (None, slot));
            return Ok(Bytes::new());
        }

        match self.store.blocks(&found, first, IMAGE_PIECE_BYTES) {
            Ok(blocks) => {
                self.pin(None, slot);
                Ok(blocks.into())
            }
            Err(error @ CheckpointError::Full { .. }) => Err(unreadable(error.to_string())),
            Err(error) => {
                tracing::error!(
                    %error,
                    "a backup found a corrupt or unreadable checkpoint; taking a new one. Check \
                     the disk"
                );
                self.store.mark_corrupt(slot);
                Err(unreadable(format!(
                    "{error}. Check the replica's disk, then retry the backup, which will use a \
                     new checkpoint"
                )))
            }
        }
    }

    /// Chooses the checkpoint and first block to send to a peer: the requested checkpoint if it
    /// still exists, and otherwise this cluster's newest one.
    fn choose(
        &self,
        cluster: u64,
        at_least: Slot,
        want: Option<(CheckpointId, u64)>,
    ) -> Option<(Checkpoint, u64)> {
        let installed = self.store.installed();
        let wanted = want.and_then(|(id, first)| {
            let found = installed.iter().find(|found| found.id == id)?;
            (first < found.blocks).then_some((*found, first))
        });

        // Checkpoints from before a recovery belong to the lost cluster (rule N7).
        let newest = installed.iter().rfind(|found| found.id.cluster == cluster);
        let newest = newest.filter(|newest| newest.id.slot >= at_least);
        wanted.or(newest.map(|newest| (*newest, 0)))
    }

    fn pin(&mut self, reader: Option<NodeId>, slot: Slot) {
        // A peer reads one checkpoint at a time. We cannot tell backups apart, so they may read
        // several.
        self.pins.retain(|pin| pin.reader != reader || reader.is_none() && pin.slot != slot);
        self.pins.push(Pin { reader, slot, read_at: self.now });
    }

    /// The slots of the checkpoints that were read recently.
    fn pinned(&mut self) -> Vec<Slot> {
        self.pins.retain(|pin| self.now.since(pin.read_at) < READER_TIMEOUT);
        let mut slots = Vec::new();
        for pin in self.pins.iter().rev() {
            if slots.len() < PINS_MAX && !slots.contains(&pin.slot) {
                slots.push(pin.slot);
            }
        }
        slots
    }

    /// Publishes the store's new contents, and then the result.
    fn report(&self, done: Done) {
        self.publish_summary();
        self.shared.report(done);
    }

    fn publish_summary(&self) {
        let receiving = self.receiving.as_ref().map(|receiver| (receiver.id(), receiver.next()));
        let mut queue = self.shared.queue();
        queue.has_view = self.has_view();

        let summary = &mut queue.summary;
        summary.installed.clear();
        summary.installed.extend_from_slice(self.store.installed());
        summary.bad = self.store.corrupted().len();
        summary.partial = receiving.or(self.store.partial());
        summary.taken_bytes = self.taking.as_ref().map_or(0, |taking| taking.writer.bytes());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests;
