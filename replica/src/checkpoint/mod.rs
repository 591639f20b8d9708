//! The checkpoint worker.
//!
//! The replica's thread takes a view of the state between two commands and hands it to the worker,
//! which writes it to the store. The worker also writes checkpoints that a peer sends, reads blocks
//! for peers, and restores the state machine, which it owns meanwhile. It works in small steps
//! ([`CheckpointSteps::step`]): on a thread that runs while there is work, or under the control of
//! a simulator.
//!
//! # Why a checkpoint is a shared view
//!
//! A state of gigabytes must be written to disk while the replica continues to vote and to apply
//! commands. `StateMachine::checkpoint` therefore returns a view that shares the state. It is
//! optional, like `restore`: without them the log is never trimmed, and the status reports that.
//!
//! The worker requests one piece after the other from the view. A method that writes the whole
//! state to a `Write` would be simpler to implement, but it could be throttled only by blocking,
//! and the simulator could not stop it in the middle.
//!
//! These alternatives were rejected:
//!
//! * A fork of the process, as in Redis, is not possible with threads and gigabytes of page tables.
//! * A copy under a lock pauses the replica.
//! * Versions per key slow down every read.
//! * With snapshots at the same slot on all replicas, as in some Raft systems, all replicas would
//!   write at the same time.

mod image;
mod snapshot;
pub(crate) mod view;
mod worker;

use crate::checkpoint::view::CheckpointView;
use crate::client::deadlines::TimedReply;
use crate::client::outcome::{Failure, Reason};
use crate::state::durable::Snapshot;
use crate::state::state_digests::StateSample;
use crate::state::state_machine::AnyStateMachine;
use crate::status::CheckpointTaken;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_consensus::{Message, Nanos, NodeId, Slot};
use quorate_ffi::thread::{Background, spawn_background};
use quorate_pmem_log::{
    Checkpoint, CheckpointError, CheckpointId, CheckpointStore, Maintenance, ScrubPiece,
};
use quorate_transport::Wake;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use image::IMAGE_PIECE_BYTES;
pub(crate) use image::{
    Contents, Head, Preamble, Source, StoredPosition, read_head, read_preamble,
};
pub(crate) use snapshot::OpenSnapshot;
use worker::Worker;

/// Maximum number of queued reads. Further ones are dropped; peers repeat them.
const READS_MAX: usize = 16;

/// Time for which a checkpoint is kept after a peer read from it: without it the peer would have to
/// start again. Also how long the log after it is kept for a peer that is out of contact.
pub(crate) const READER_TIMEOUT: Nanos = Nanos::from_millis(30_000);

/// Trimmed segments are removed at this multiple of the bandwidth limit, which must be faster than
/// a log can grow.
const REMOVAL_SPEEDUP: u64 = 64;

/// Work for the worker. Jobs that may remove an old checkpoint carry the time, since one that a
/// peer is fetching is kept for a while.
pub(crate) enum Job {
    /// Write a checkpoint. With `replaces_log` the log up to its slot becomes unusable.
    Take { id: CheckpointId, source: Source, replaces_log: bool, now: Nanos },
    /// Compute the digest of the state after `slot`. This ends the previous such job: the replicas
    /// compare their newest digests only, and each view keeps an old state in memory.
    Digest { slot: Slot, format: u32, view: CheckpointView },
    /// Write blocks that a peer sent. When the checkpoint is complete, the log up to its slot
    /// becomes unusable. With `replaces_own` the other checkpoints are not used again either.
    /// `count` is the number of blocks in the whole image at that peer.
    Write { id: CheckpointId, count: u64, blocks: Bytes, replaces_own: bool, now: Nanos },
    /// Serve this snapshot of a durable state machine to peers and backups.
    OpenSnapshot { preamble: Preamble, snapshot: Box<dyn Snapshot> },
    /// Drop that snapshot.
    CloseSnapshot,
    /// Remove the checkpoints before the newest one, except those at these slots.
    RemoveOlder { except: Vec<Slot>, now: Nanos },
    /// Verify entries of the log.
    ScrubLog(ScrubPiece),
    /// Verify blocks of the checkpoint at `slot` or, if that is gone, of the next newer one.
    ScrubCheckpoint { slot: Slot, first: u64 },
    /// Read blocks for a peer: of the checkpoint in `want`, from its block number on, or of the
    /// newest one.
    Read {
        to: NodeId,
        cluster: u64,
        at_least: Slot,
        want: Option<(CheckpointId, u64)>,
        bytes_max: usize,
        now: Nanos,
    },
    /// Read blocks of the checkpoint at `slot` for a backup, from block number `first` on.
    Export { slot: Slot, first: u64, reply: TimedReply, now: Nanos },
    /// Restore the state machine from the newest valid checkpoint at or above `at_least`.
    Restore { machine: Box<dyn AnyStateMachine>, at_least: Slot },
}

/// Result of a [`Job`].
pub(crate) enum Done {
    /// A checkpoint was taken, or failed.
    Taken(Result<Checkpoint, CheckpointError>),
    /// The digest of a state was computed.
    Digested(StateSample),
    /// Blocks were written. The result contains the checkpoint if it is complete, else `next` is
    /// the next block.
    Written { id: CheckpointId, next: u64, result: Result<Option<Checkpoint>, CheckpointError> },
    /// The snapshot is served, with this number of blocks, or has failed.
    SnapshotOpened(io::Result<(CheckpointTaken, u64)>),
    /// The snapshot is dropped.
    SnapshotClosed,
    /// Entries were verified: the result of [`ScrubPiece::verify`].
    ScrubbedLog(Result<Slot, Slot>),
    /// Blocks were verified. `next` is the slot and the block at which the scrub continues, if any.
    ScrubbedCheckpoint { next: Option<(Slot, u64)>, is_damaged: bool },
    /// The reply to a peer.
    Blocks { to: NodeId, message: Message },
    /// The state machine, restored or unchanged.
    Restored { machine: Box<dyn AnyStateMachine>, result: io::Result<Option<Preamble>> },
}

/// What the stored checkpoints of a replica are for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Restarts, peers and backups.
    All,
    /// Peers and backups: no restart reads a volatile log (rule K8).
    OnDemand,
    /// Restarts: peers and backups get the snapshot of a durable state machine (rule K13).
    Restarts,
}

/// Contents of the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// Valid checkpoints, the oldest first.
    pub(crate) installed: Vec<Checkpoint>,
    /// Number of damaged checkpoints.
    pub(crate) bad: usize,
    /// An incomplete checkpoint of a peer, and its next block.
    pub(crate) partial: Option<(CheckpointId, u64)>,
    /// Size so far of the checkpoint that is being taken.
    pub(crate) taken_bytes: u64,
}

/// Jobs, results, and the state of the worker's thread.
#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    done: VecDeque<Done>,
    /// Reads for peers and backups without a sent reply.
    reads: usize,
    /// A view is being read, for a checkpoint or a digest: there is work without a job.
    has_view: bool,
    summary: Summary,
    /// Bandwidth limit in bytes per second, if the worker has a thread; 0 for no limit.
    drive: Option<u64>,
    /// Maintenance of the log: creates the next segment, and removes trimmed ones.
    maintenance: Option<Maintenance>,
    running: bool,
    /// See [`CheckpointSteps::hurry`].
    is_hurried: bool,
    thread: Option<Background>,
    stop: bool,
}

impl Queue {
    /// Whether the thread has work.
    fn is_due(&self) -> bool {
        let maintenance = self.maintenance.as_ref().is_some_and(Maintenance::is_due);
        !self.jobs.is_empty() || self.has_view || maintenance
    }
}

struct Shared {
    queue: Mutex<Queue>,
    /// Whether the queue has results, so that most turns need no lock. Written under the lock.
    has_results: AtomicBool,
    stopped: Condvar,
    wake: Arc<dyn Wake>,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn report(&self, done: Done) {
        let mut queue = self.queue();
        queue.done.push_back(done);
        self.has_results.store(true, Ordering::Release);
        drop(queue);
        self.wake.wake();
    }
}

/// The checkpoint worker of one replica.
#[derive(Clone)]
pub struct CheckpointSteps {
    shared: Arc<Shared>,
    worker: Arc<Mutex<Worker>>,
}

impl std::fmt::Debug for CheckpointSteps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CheckpointSteps")
    }
}

impl CheckpointSteps {
    /// Also returns the head of the newest readable checkpoint.
    pub(crate) fn new(
        store: CheckpointStore,
        purpose: Purpose,
        wake: Arc<dyn Wake>,
    ) -> (Self, Option<Head>) {
        let read = |found| read_head(&mut store.reader(found).ok()?).ok();
        let head = store.installed().iter().rev().find_map(read);

        let (queue, has_results) = Default::default();
        let shared = Arc::new(Shared { queue, has_results, stopped: Condvar::new(), wake });
        let worker = Worker::new(store, purpose, Arc::clone(&shared));
        (Self { shared, worker: Arc::new(Mutex::new(worker)) }, head)
    }

    /// Reads the heads of all readable checkpoints. This blocks, so it is only for startup.
    pub(crate) fn read_heads(&self) -> Vec<Head> {
        self.worker.lock().read_heads()
    }

    /// Whether [`CheckpointSteps::step`] has work.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let queue = self.shared.queue();
        !queue.jobs.is_empty() || queue.has_view
    }

    /// Does one piece of work: writes or reads some blocks, or restores a state machine. Returns
    /// the number of bytes moved.
    pub fn step(&self) -> u64 {
        self.worker.lock().step()
    }

    /// Gives the worker a thread while it has work, with a bandwidth limit; 0 for no limit.
    pub(crate) fn drive(&self, bytes_per_second: u64) {
        let mut queue = self.shared.queue();
        queue.drive = Some(bytes_per_second);
        self.run_if_due(&mut queue);
    }

    /// Lifts the bandwidth limit until the thread has no more work.
    pub(crate) fn hurry(&self) {
        let mut queue = self.shared.queue();
        queue.is_hurried = queue.running;
        self.shared.stopped.notify_all();
    }

    /// Adds the maintenance of the log to the work of the thread.
    pub(crate) fn set_maintenance(&self, maintenance: Maintenance) {
        let mut queue = self.shared.queue();
        queue.maintenance = Some(maintenance);
        self.run_if_due(&mut queue);
    }

    /// Starts the thread if there is work.
    pub(crate) fn wake(&self) {
        self.run_if_due(&mut self.shared.queue());
    }

    /// Ends the thread after the current step, which may be a long call of the state machine.
    /// Unfinished work remains as after a crash.
    pub(crate) fn stop(&self) {
        let mut queue = self.shared.queue();
        queue.stop = true;
        queue.maintenance = None;
        self.shared.stopped.notify_all();
    }

    /// Stops the thread and waits for its end, which releases the files of the store.
    pub(crate) fn join(&self) {
        self.stop();
        let thread = self.shared.queue().thread.take();
        if let Some(thread) = thread {
            // The panic hook has reported a panic of the thread.
            thread.join();
        }
    }

    fn run_if_due(&self, queue: &mut Queue) {
        if queue.running || queue.stop || !queue.is_due() {
            return;
        }
        let Some(bytes_per_second) = queue.drive else { return };

        let steps = self.clone();
        match spawn_background("quorate-checkpoint", move || steps.run(bytes_per_second)) {
            Ok(thread) => {
                queue.running = true;
                queue.thread = Some(thread);
            }
            // The next job tries again.
            Err(error) => tracing::error!(%error, "no thread for checkpoints"),
        }
    }

    fn run(&self, bytes_per_second: u64) {
        loop {
            let maintenance = self.shared.queue().maintenance.clone();
            maintenance.as_ref().map(Maintenance::prepare);
            let removed = maintenance.as_ref().and_then(Maintenance::remove_one).unwrap_or(0);
            let moved = self.step() + removed / REMOVAL_SPEEDUP;

            let mut queue = self.shared.queue();
            if bytes_per_second > 0 && moved > 0 && !queue.stop {
                let nanos = moved.saturating_mul(1_000_000_000) / bytes_per_second;
                let pause = Duration::from_nanos(nanos);
                let stopped = &self.shared.stopped;
                let may_pause = |queue: &mut Queue| !queue.stop && !queue.is_hurried;
                stopped.wait_while_for(&mut queue, may_pause, pause);
            }
            if queue.stop || !queue.is_due() {
                queue.running = false;
                queue.is_hurried = false;
                return;
            }
        }
    }

    /// Queues a job. Returns false if it was dropped: reads and removals are limited. The window of
    /// a transfer limits its writes, and the replica has at most one other job of each kind.
    pub(crate) fn submit(&self, job: Job) -> bool {
        let mut queue = self.shared.queue();
        let is_removal = |job: &Job| matches!(job, Job::RemoveOlder { .. });
        if is_removal(&job) && queue.jobs.iter().any(is_removal) {
            return false;
        }
        if matches!(job, Job::Read { .. } | Job::Export { .. }) {
            if queue.reads >= READS_MAX {
                if let Job::Export { reply, .. } = job {
                    reply.send(Err(Failure::Rejected(Reason::Busy)));
                }
                return false;
            }
            queue.reads += 1;
        }
        if matches!(job, Job::Digest { .. }) {
            queue.jobs.retain(|queued| !matches!(queued, Job::Digest { .. }));
        }
        queue.jobs.push_back(job);
        self.run_if_due(&mut queue);
        true
    }

    /// The next result.
    pub(crate) fn poll(&self) -> Option<Done> {
        if !self.has_results() {
            return None;
        }

        let mut queue = self.shared.queue();
        let done = queue.done.pop_front();
        self.shared.has_results.store(!queue.done.is_empty(), Ordering::Release);
        if let Some(Done::Blocks { .. }) = done {
            queue.reads -= 1;
        }
        done
    }

    /// Whether [`CheckpointSteps::poll`] returns something. Needs no lock.
    pub(crate) fn has_results(&self) -> bool {
        self.shared.has_results.load(Ordering::Acquire)
    }

    pub(crate) fn summary(&self) -> Summary {
        self.shared.queue().summary.clone()
    }
}
