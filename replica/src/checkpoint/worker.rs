//! The steps of the checkpoint worker.

use super::image::{IMAGE_PIECE_BYTES, read_head, read_preamble};
use super::snapshot::OpenSnapshot;
use super::{Contents, Done, Head, Job, Preamble, Purpose, READER_TIMEOUT, Shared, Source};
use crate::checkpoint::view::Pieces;
use crate::client::outcome::{Failure, Reason};
use crate::state::durable::Snapshot;
use crate::state::guard::{discard, guard_io};
use crate::state::state_digests::StateSample;
use crate::state::state_machine::AnyStateMachine;
use crate::status::CheckpointTaken;
use bytes::{Bytes, BytesMut};
use quorate_consensus::checksum;
use quorate_consensus::{Ballot, Message, Nanos, NodeId, Slot};
use quorate_pmem_log::{
    BLOCK_BYTES, Checkpoint, CheckpointError, CheckpointId, CheckpointReceiver, CheckpointStore,
    CheckpointWriter, Finished,
};
use std::io::{self, BufReader};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of old checkpoints kept for readers: those that were read last.
const PINS_MAX: usize = 2;
/// Pause before a checkpoint is read again, if the process has no file descriptors or memory left.
const SHORTAGE_RETRY_DELAY: Duration = Duration::from_millis(100);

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
    /// Of the pieces so far.
    checksum: checksum::Stream,
}

/// The checkpoint that a peer or a backup read last. It is not removed for a while.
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
    /// Jobs and pieces of a view alternate.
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
        let is_piece_next = self.has_view() && self.job_was_last;
        let job = if is_piece_next { None } else { self.shared.queue().jobs.pop_front() };
        self.job_was_last = job.is_some();
        let moved = match job {
            Some(job) => self.run(job),
            // The digest goes first: no bandwidth limit delays it, so its view is soon released.
            None if self.digesting.is_some() => {
                self.digest_piece();
                0
            }
            None => self.write_piece(),
        };
        self.publish_summary();
        moved
    }

    pub(super) fn read_heads(&self) -> Vec<Head> {
        let read = |found| read_head(&mut self.store.reader(found).ok()?).ok();
        self.store.installed().iter().filter_map(read).collect()
    }

    fn has_view(&self) -> bool {
        self.taking.is_some() || self.digesting.is_some()
    }

    /// Adds the next piece of a view to its digest.
    fn digest_piece(&mut self) {
        let Some(mut digesting) = self.digesting.take() else { return };
        self.piece.clear();
        let more = match digesting.view.next(&mut self.piece) {
            Ok(more) => more,
            Err(error) => return tracing::error!(%error, "the state cannot be compared"),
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
                    tracing::debug!(%error, "an old checkpoint cannot be removed; retrying later");
                }
                0
            }
            Job::Digest { slot, format, view } => {
                // With a new seed each time, a collision does not hide a difference for good.
                let checksum = checksum::Stream::new(quorate_consensus::prng::mix(slot.0));
                self.digesting =
                    Some(Digesting { slot, format, view: Pieces::new(view), checksum });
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
            Job::Write { id, count, blocks, replaces_own, now } => {
                self.now = self.now.max(now);
                let result = self.receive(id, count, &blocks, replaces_own);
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
                // If it was damaged, the next request for a checkpoint must see that.
                self.publish_summary();
                reply.send(blocks);
                moved
            }
            Job::Restore { machine, at_least } => {
                self.restore(machine, at_least);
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
            tracing::warn!(%error, "an old checkpoint cannot be removed; retrying later");
        }
        Ok(installed)
    }

    /// Lets the next pruning remove received files: each is a copy of the state (rule K13).
    fn discard_files_below(&mut self, slot: Slot) {
        for older in self.store.installed().to_vec() {
            let head = self.store.reader(&older).ok().and_then(|mut it| read_head(&mut it).ok());
            if older.id.slot < slot && head.is_some_and(|head| head.contents == Contents::Files) {
                self.store.mark_damaged(older.id.slot);
            }
        }
    }

    /// Removes checkpoints in memory before the next one is written: each is a copy of the state.
    fn make_room(&mut self) {
        let pinned = self.pinned();
        if self.purpose == Purpose::OnDemand
            && let Err(error) = self.store.remove_unpinned(&pinned)
        {
            tracing::warn!(%error, "an old checkpoint cannot be removed; retrying later");
        }
    }

    /// Writes blocks that a peer sent. Returns the checkpoint if it is complete.
    fn receive(
        &mut self,
        id: CheckpointId,
        count: u64,
        blocks: &[u8],
        replaces_own: bool,
    ) -> Result<Option<Checkpoint>, CheckpointError> {
        if self.receiving.as_ref().is_none_or(|receiver| receiver.id() != id) {
            if replaces_own {
                let own: Vec<Slot> = self.store.installed().iter().map(|own| own.id.slot).collect();
                own.into_iter().for_each(|slot| self.store.mark_damaged(slot));
            }
            if self.purpose == Purpose::Restarts
                && self.store.installed().iter().any(|marker| marker.id.slot == id.slot)
            {
                self.store.mark_damaged(id.slot);
            }
            self.start_receiving(id)?;
        }
        let Some(receiver) = &mut self.receiving else { return Ok(None) };

        // After a crash between the last block and the certificate, all blocks are here already,
        // and no source has another one.
        let taken = match receiver.is_whole() {
            true => Ok(()),
            false if receiver.next() >= count => Err(CheckpointError::OtherImage { slot: id.slot }),
            false => receiver.take(blocks),
        };
        if let Err(error) = taken {
            // Rule K6: the transfer of another image starts again.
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

        // The log may contain other values up to this slot, also for slots that are known to be
        // chosen: the records with the chosen values need not be durable yet.
        let Some(receiver) = self.receiving.take() else { return Ok(None) };
        self.install(receiver.finish()?, id.slot.next()).map(Some)
    }

    /// Abandons the checkpoints in progress for that of a peer.
    fn start_receiving(&mut self, id: CheckpointId) -> Result<(), CheckpointError> {
        if let Some(other) = self.receiving.take() {
            other.abandon();
        }
        if let Some(taking) = self.taking.take() {
            taking.writer.abandon();
            let what = "a peer's checkpoint is received instead".into();
            self.report(Done::Taken(Err(CheckpointError::Failed { what })));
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

    /// Reads blocks for a peer and replies. A checkpoint that turns out to be damaged is not used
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
                    tracing::warn!(%error, "cannot read a checkpoint for a peer");
                    break;
                }
                Err(error) => {
                    tracing::error!(%error, "damaged checkpoint; not using it again");
                    self.store.mark_damaged(slot);
                }
            }
        }

        self.send_no_blocks(to)
    }

    /// The same for the snapshot of a durable state machine.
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

    /// Replies with `bytes`, the blocks from `first` on of an image that has `blocks`.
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
            return Err(io::Error::other("it was not read for too long, and is gone"));
        };
        let blocks = guard_io(|| open.blocks(first, bytes_max));
        if let Err(error) = &blocks {
            tracing::error!(%error, "the snapshot of the state machine cannot be read");
            self.close_snapshot();
        }
        blocks
    }

    fn close_snapshot(&mut self) {
        discard(self.snapshot.take());
        self.report(Done::SnapshotClosed);
    }

    /// Verifies blocks of the oldest checkpoint from `slot` on.
    fn scrub(&mut self, slot: Slot, first: u64) {
        let found = self.store.installed().iter().find(|found| found.id.slot >= slot).copied();
        let Some(found) = found else {
            return self.report(Done::ScrubbedCheckpoint { next: None, is_damaged: false });
        };
        let first = if found.id.slot == slot { first } else { 0 };
        let slot = found.id.slot;

        let mut is_damaged = false;
        let end = match self.store.blocks(&found, first, IMAGE_PIECE_BYTES) {
            Ok(bytes) => first + bytes.len().div_ceil(BLOCK_BYTES).max(1) as u64,
            // The next pass reads it again.
            Err(CheckpointError::Full { .. }) => found.blocks,
            Err(error) => {
                tracing::error!(%error, "the scrub found a damaged checkpoint; taking another one");
                self.store.mark_damaged(slot);
                is_damaged = true;
                found.blocks
            }
        };
        let next = Some(if end < found.blocks { (slot, end) } else { (slot.next(), 0) });
        self.report(Done::ScrubbedCheckpoint { next, is_damaged });
    }

    /// Reads blocks for a backup; none after the last one.
    fn export(&mut self, slot: Slot, first: u64) -> Result<Bytes, Failure> {
        let unreadable = |what: String| Failure::Rejected(Reason::CheckpointUnreadable(what));
        if self.purpose == Purpose::Restarts {
            let blocks = self.snapshot_blocks(slot, first, IMAGE_PIECE_BYTES);
            return blocks.map(Bytes::from).map_err(|error| unreadable(error.to_string()));
        }
        let found = self.store.installed().iter().find(|found| found.id.slot == slot).copied();
        let found = found.ok_or_else(|| unreadable("a newer one replaced it".into()))?;
        if first >= found.blocks {
            // The backup is complete, and the disk may need the space of its checkpoint.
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
                tracing::error!(%error, "a backup found a damaged checkpoint; taking another one");
                self.store.mark_damaged(slot);
                Err(unreadable(format!("{error}. A new one replaces it: repeat the backup")))
            }
        }
    }

    /// The checkpoint that a peer should get, and its first block: the one it requested if it still
    /// exists, else the newest of this cluster.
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
        // A peer reads one checkpoint. Backups cannot be told apart, and may read several.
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

    /// Restores the state machine from the newest checkpoint that is valid and that it accepts.
    fn restore(&mut self, mut machine: Box<dyn AnyStateMachine>, at_least: Slot) {
        if self.snapshot.is_some() {
            self.close_snapshot();
        }
        // The view would keep the old state in memory, and its digest is not that of the new one.
        self.digesting = None;
        let mut result = Ok(None);
        while let Some(checkpoint) = self.store.installed().last().copied()
            && checkpoint.id.slot >= at_least
        {
            let slot = checkpoint.id.slot;
            match self.store.verify(&checkpoint) {
                Ok(()) => {}
                Err(error @ CheckpointError::Full { .. }) => {
                    tracing::warn!(%error, "cannot read the checkpoint; trying again");
                    std::thread::sleep(SHORTAGE_RETRY_DELAY);
                    self.shared.queue().jobs.push_back(Job::Restore { machine, at_least });
                    return;
                }
                Err(error) => {
                    tracing::error!(%error, "damaged checkpoint; trying the previous one");
                    self.store.mark_damaged(slot);
                    continue;
                }
            }
            match guard_io(|| self.load(machine.as_mut(), &checkpoint)) {
                Ok(restored) => {
                    result = Ok(Some(restored));
                    break;
                }
                // The checkpoint is intact, and the next start needs it.
                Err(error) if self.purpose == Purpose::Restarts => {
                    result =
                        Err(io::Error::other(format!("the checkpoint at slot {slot}: {error}")));
                    break;
                }
                Err(error) => {
                    tracing::error!(%slot, %error, "the state machine rejects a checkpoint");
                    self.store.mark_damaged(slot);
                    result =
                        Err(io::Error::other(format!("the checkpoint at slot {slot}: {error}")));
                }
            }
        }
        self.report(Done::Restored { machine, result });
    }

    fn load(
        &self,
        machine: &mut dyn AnyStateMachine,
        checkpoint: &Checkpoint,
    ) -> io::Result<Preamble> {
        let reader = self.store.reader(checkpoint).map_err(io::Error::other)?;
        let mut image = BufReader::with_capacity(64 << 10, reader);
        let preamble = read_preamble(&mut image)?;
        if preamble.head.id != checkpoint.id {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it belongs to another slot"));
        }
        preamble.restore(machine, &mut image)?;
        Ok(preamble)
    }

    /// Publishes a result, after the new contents of the store.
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
        summary.bad = self.store.damaged().len();
        summary.partial = receiving.or(self.store.partial());
        summary.taken_bytes = self.taking.as_ref().map_or(0, |taking| taking.writer.bytes());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::checkpoint::CheckpointSteps;
    use quorate_consensus::{Configuration, Configurations, Incarnation, Member};
    use quorate_pmem_log::MappedMedium;
    use quorate_transport::Wake;

    struct NoWake;

    impl Wake for NoWake {
        fn wake(&self) {}
    }

    fn id(slot: u64) -> CheckpointId {
        CheckpointId { slot: Slot(slot), digest: slot, cluster: 7 }
    }

    fn source(slot: u64) -> Source {
        let voter = |node| Member { node: NodeId(node), incarnation: Incarnation(9) };
        let voters = Configuration::of_voters(1, (1..=3).map(voter).collect());
        Source::new(
            Preamble::empty(id(slot), Configurations::new(voters)),
            crate::CheckpointView::EMPTY,
        )
    }

    /// A worker whose jobs return the slots of the installed checkpoints.
    struct Rig(CheckpointSteps);

    impl Rig {
        fn new(keep: usize, purpose: Purpose) -> Self {
            let store = CheckpointStore::open(Arc::new(MappedMedium::memory()), keep).unwrap();
            Self(CheckpointSteps::new(store, purpose, Arc::new(NoWake)).0)
        }

        fn installed(&self) -> Vec<u64> {
            self.0.summary().installed.iter().map(|found| found.id.slot.0).collect()
        }

        fn begin(&self, job: Job) -> Vec<u64> {
            assert!(self.0.submit(job));
            self.0.step();
            self.installed()
        }

        fn finish(&self) -> Vec<u64> {
            while self.0.is_due() {
                self.0.step();
            }
            while self.0.poll().is_some() {}
            self.installed()
        }

        fn begin_taking(&self, slot: u64, now_ms: u64) -> Vec<u64> {
            let now = Nanos::from_millis(now_ms);
            self.begin(Job::Take { id: id(slot), source: source(slot), replaces_log: false, now })
        }

        fn take(&self, slot: u64, now_ms: u64) -> Vec<u64> {
            self.begin_taking(slot, now_ms);
            self.finish()
        }

        /// Peer `node` requests the newest checkpoint, if that has reached slot `at_least`.
        fn read(&self, node: u16, at_least: u64, now_ms: u64) {
            let to = NodeId(node);
            let at_least = Slot(at_least);
            let now = Nanos::from_millis(now_ms);
            self.begin(Job::Read { to, cluster: 7, at_least, want: None, bytes_max: 1 << 20, now });
            self.finish();
        }
    }

    #[test]
    fn a_checkpoint_in_transfer_is_kept_for_30_seconds() {
        let rig = Rig::new(2, Purpose::All);
        rig.take(10, 1_000);
        rig.read(2, 10, 2_000);
        rig.take(20, 3_000);
        assert_eq!(rig.take(30, 4_000), [10, 20, 30]);
        assert_eq!(rig.take(40, 33_000), [30, 40]);

        // Each peer keeps one.
        for (node, slot) in [(3, 50), (2, 60), (2, 70)] {
            rig.take(slot, 34_000);
            rig.read(node, slot, 34_000);
        }
        rig.take(80, 34_000);
        assert_eq!(rig.take(90, 34_000), [50, 70, 80, 90]);

        // Only the two that were read last are kept.
        rig.read(4, 90, 34_000);
        rig.take(100, 34_000);
        assert_eq!(rig.take(110, 34_000), [70, 90, 100, 110]);
    }

    // Rule K8.
    #[test]
    fn a_checkpoint_in_memory_is_removed_before_the_next_one_unless_it_is_being_read() {
        let rig = Rig::new(1, Purpose::OnDemand);
        rig.take(10, 1_000);
        rig.read(2, 10, 1_000);
        assert_eq!(rig.take(20, 1_000), [10, 20]);

        // The peer has restored the first one, and is too far behind again.
        rig.read(2, 30, 1_000);
        assert!(rig.begin_taking(30, 1_000).is_empty());
        assert_eq!(rig.finish(), [30]);

        let blocks = Bytes::new();
        let now = Nanos(0);
        assert!(
            rig.begin(Job::Write { id: id(40), count: 1, blocks, replaces_own: false, now })
                .is_empty()
        );
    }

    // Rule K6.
    #[test]
    fn a_received_checkpoint_without_a_certificate_is_installed_after_a_crash() {
        let memory = || Arc::new(MappedMedium::memory());
        let store =
            |medium: &Arc<MappedMedium>| CheckpointStore::open(Arc::clone(medium) as _, 2).unwrap();
        let mut source = store(&memory());
        let mut writer = source.create(id(12)).unwrap();
        writer.write(&[7; 1000]).unwrap();
        let checkpoint = source.install(writer.finish().unwrap(), Slot(1)).unwrap();
        let blocks = source.blocks(&checkpoint, 0, usize::MAX).unwrap();

        // The receiver crashes before it writes the certificate.
        let here = memory();
        store(&here).receive(id(12)).unwrap().take(&blocks).unwrap();
        let (steps, _) = CheckpointSteps::new(store(&here), Purpose::All, Arc::new(NoWake));
        let begun = steps.summary().partial;
        assert_eq!(begun, Some((id(12), checkpoint.blocks)), "all blocks are here");

        // The source has no further block, and starts again.
        let now = Nanos::from_millis(1);
        steps.submit(Job::Write {
            id: id(12),
            count: 1,
            blocks: blocks.into(),
            replaces_own: false,
            now,
        });
        steps.step();
        let Some(Done::Written { result, .. }) = steps.poll() else { panic!("nothing was done") };
        assert_eq!(result.unwrap().map(|installed| installed.id), Some(id(12)));
        assert_eq!(steps.summary().installed.len(), 1);
    }
}
