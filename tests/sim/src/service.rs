//! Simulates a storage service built on the replicas. The state machine keeps its state on its own
//! disk, leaders propose through a `Leadership`, and each process tails its log.

use crate::machine::{Command, Ledger, SimMachine};
use crate::process::{Process, Replica};
use crate::random::mix;
use bytes::BytesMut;
use parking_lot::Mutex;
use quorate_consensus::session::{Ended, SessionInfo};
use quorate_consensus::{Ballot, Slot};
use quorate_replica::{
    AnyView, Committed, Context, DurableStateMachine, Failure, Leadership, Pending, Reason,
    ReceivedFiles, Snapshot, SnapshotFile, StateMachine, Syncer,
};
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The last commit of a state machine.
#[derive(Clone, Default)]
pub(crate) struct Stored {
    position: Vec<u8>,
    image: Vec<u8>,
    /// The last commit that was synced, if that is an earlier one.
    synced: Option<Box<Stored>>,
}

/// The disk of a state machine.
pub(crate) type Storage = Arc<Mutex<Option<Stored>>>;

/// A power failure loses the commits that were not synced.
pub(crate) fn lose_unsynced(storage: &Storage) {
    let mut storage = storage.lock();
    if let Some(synced) = storage.as_mut().and_then(|stored| stored.synced.take()) {
        *storage = Some(*synced);
    }
}

/// An error of a [`Storage`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum StorageError {
    #[default]
    None,
    /// This many calls succeed before it.
    After(u64),
    Returned,
}

/// Makes a [`SimMachine`] durable. Its changes stay in memory until `commit`.
pub(crate) struct OnDisk {
    machine: SimMachine,
    storage: Storage,
    error: Arc<Mutex<StorageError>>,
    /// The process number, which makes this process's snapshots differ from all others.
    epoch: u64,
    /// Shared with the snapshot.
    frozen: Arc<()>,
}

impl OnDisk {
    pub(crate) fn new(machine: SimMachine, replica: &Replica, epoch: u64) -> Self {
        let storage = Arc::clone(&replica.storage);
        let error = Arc::clone(&replica.storage_error);
        Self { machine, storage, error, epoch, frozen: Arc::default() }
    }

    /// Counts one storage access, and fails if an injected error is due.
    fn access(&self) -> io::Result<()> {
        let mut error = self.error.lock();
        match *error {
            StorageError::After(0) => {
                *error = StorageError::Returned;
                return Err(io::ErrorKind::StorageFull.into());
            }
            StorageError::After(calls) => *error = StorageError::After(calls - 1),
            StorageError::None | StorageError::Returned => {}
        }
        Ok(())
    }

    fn check_no_snapshot(&self) {
        assert_eq!(Arc::strong_count(&self.frozen), 1, "K13: the last snapshot still exists");
    }

    fn image(&self) -> Vec<u8> {
        self.machine.checkpoint(1).map(crate::serialize).unwrap_or_default()
    }
}

struct Frozen {
    stored: Stored,
    epoch: u64,
    _frozen: Arc<()>,
}

impl Snapshot for Frozen {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        let Stored { position, image, .. } = self.stored.clone();
        let padding = vec![self.epoch as u8; mix(self.epoch) as usize % 4 * 50_000];
        let files = [("padding", padding), ("position", position), ("image", image)];
        Ok(files.map(|(name, bytes)| SnapshotFile::new(name, Cursor::new(bytes))).into())
    }
}

impl DurableStateMachine for OnDisk {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(Stored { position, image, .. }) = self.storage.lock().clone() else {
            return Ok(None);
        };
        self.machine.restore(&mut &image[..], 1)?;
        Ok(Some(position))
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        if !self.machine.is_recording(context.slot.0) {
            // No client may get this reply.
            self.access().inspect_err(|_| reply.extend_from_slice(b"failed"))?;
        }
        self.machine.apply(context, command, reply);
        Ok(())
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.access().inspect_err(|_| {
            reply.extend_from_slice(b"failed");
            // The replica must continue without a restart (rule R15).
            *self.error.lock() = StorageError::None;
        })?;
        self.machine.query(context, query, reply);
        Ok(())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        self.access()?;
        // Half of the processes leave the sync to the replica (rule K12).
        let before = self.storage.lock().take().filter(|_| mix(self.epoch).is_multiple_of(2));
        let synced = before.map(|mut it| it.synced.take().unwrap_or_else(|| Box::new(it)));
        *self.storage.lock() =
            Some(Stored { position: position.to_vec(), image: self.image(), synced });
        self.access()
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.check_no_snapshot();
        let stored = self.storage.lock().clone().ok_or(io::ErrorKind::NotFound)?;
        assert!(stored.image == self.image(), "K13: a snapshot with an open transaction");
        Ok(Box::new(Frozen { stored, epoch: self.epoch, _frozen: Arc::clone(&self.frozen) }))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        self.check_no_snapshot();
        let mut stored = Stored::default();
        while let Some(name) = files.next_file()? {
            match &*name {
                "position" => files.read_to_end(&mut stored.position)?,
                "image" => files.read_to_end(&mut stored.image)?,
                _ => 0,
            };
        }
        self.access()?;
        *self.storage.lock() = Some(stored);
        self.access()
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.machine.versions()
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.machine.next_deadline_ms()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.machine.advance(context)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.machine.set_time_back(by_ms)
    }

    fn syncer(&self) -> Option<Syncer> {
        let storage = Arc::clone(&self.storage);
        Some(Arc::new(move || {
            storage.lock().iter_mut().for_each(|stored| stored.synced = None);
            Ok(())
        }))
    }

    fn view(&self) -> io::Result<AnyView> {
        let is_committed = self.storage.lock().as_ref().is_none_or(|it| it.image == self.image());
        if !is_committed {
            // A panic would only fail this read.
            self.machine.ledger.lock().fail("R16: a view with an open transaction".into());
        }
        self.machine.view()
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.machine.end_batch(context)
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        self.machine.session_opened(context, session)
    }

    fn session_ended(&mut self, context: &Context, it: &SessionInfo, why: Ended) -> io::Result<()> {
        self.machine.session_ended(context, it, why)
    }

    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        self.machine.enter_new_cluster(context)
    }
}

/// What the clients of a run know about leaderships.
#[derive(Default)]
pub(crate) struct Epochs {
    /// By replica: the newest leadership of its process, which may have ended.
    pub(crate) held: BTreeMap<usize, Leadership>,
    /// By number: the leadership under which a command was proposed.
    pub(crate) fenced: BTreeMap<u32, Ballot>,
    /// By leadership: a slot at or above its barrier.
    barriers: BTreeMap<Ballot, Slot>,
}

impl Epochs {
    /// Checks rule S11. Returns the number of commands of leaderships that took effect.
    pub(crate) fn check(&self, ledger: &Ledger) -> Result<u64, String> {
        let mut count = 0;
        for (number, ballot) in &self.fenced {
            let Some(slot) = ledger.applied.get(number) else { continue };
            count += 1;
            let mut later = self.barriers.iter().filter(|(other, _)| *other > ballot);
            if let Some((other, _)) = later.find(|(_, barrier)| barrier.0 < *slot) {
                return Err(format!(
                    "S11: command {number} of epoch {ballot} took effect in slot {slot}, after the \
                     barrier of {other}"
                ));
            }
        }
        Ok(count)
    }
}

/// Follows the log of one process.
#[derive(Default)]
pub(crate) struct LogFollower {
    next: Slot,
    pending: Option<Pending<Committed>>,
}

impl LogFollower {
    /// Checks rule S12 for a read that has completed. Returns the number of its commands.
    fn poll(&mut self, ledger: &Ledger) -> Result<u64, String> {
        let Some(pending) = &mut self.pending else { return Ok(0) };
        let mut context = std::task::Context::from_waker(Waker::noop());
        let Poll::Ready(outcome) = Pin::new(pending).poll(&mut context) else { return Ok(0) };
        self.pending = None;

        let committed = match outcome {
            Ok(committed) => committed,
            Err(Failure::Rejected(Reason::Trimmed { first })) => {
                self.next = first;
                return Ok(0);
            }
            Err(_) => return Ok(0),
        };
        let number = |bytes: &[u8]| Command::decode(bytes).map_or(0, |command| command.number);
        let commands = committed.commands();
        let read: Vec<_> = commands.map(|(slot, bytes)| (slot.0, number(bytes))).collect();
        let applied: Vec<_> = ledger.commands_in(self.next.0..committed.next.0).collect();
        if read != applied {
            return Err(format!("S12: the log shows {read:?}, but {applied:?} took effect"));
        }
        self.next = committed.next;
        Ok(read.len() as u64)
    }
}

impl Process {
    /// Acts as the service after a turn of replica `node`. Returns the number of commands that it
    /// has read from the log.
    pub(crate) fn poll_service(
        &mut self,
        node: usize,
        epochs: &mut Epochs,
        ledger: &Ledger,
    ) -> Result<u64, String> {
        let Some(core) = self.node.core() else { return Ok(0) };
        if let Some(leadership) = self.handle.try_leadership() {
            epochs.held.insert(node, leadership);
        }
        if let Some(ballot) = core.leader_ballot()
            && core.is_leader()
            && core.has_committed_barrier()
        {
            epochs.barriers.entry(ballot).or_insert(core.commit_slot());
        }

        let follower = &mut self.log_follower;
        let checked = follower.poll(ledger);
        // A read that always waited would keep the replica awake, and hide a missing wake-up.
        let lag = core.applied_slot().0.saturating_sub(follower.next.0);
        if follower.pending.is_none() && lag > mix(self.epoch) % 60 {
            follower.pending = Some(self.handle.read_log(follower.next));
        }
        checked
    }
}
