//! The checkpoint worker, which does all checkpoint I/O in the background.
//!
//! The replica's thread takes a view of the state between two commands and hands it to the worker,
//! which writes it to the checkpoint store. The worker also writes checkpoints that are fetched
//! from peers, reads blocks for peers, and restores the state machine. It owns the state machine
//! while a restore is running. It works in small steps ([`CheckpointSteps::step`]), either on a
//! thread that only exists while there is work, or under the control of a simulator.
//!
//! # Why a checkpoint is a shared view
//!
//! We have to write gigabytes of state to disk while the replica keeps voting and applying
//! commands. `StateMachine::checkpoint` therefore returns a view that shares its data with the live
//! state. Both `checkpoint` and `restore` are optional, but without them the log is never trimmed,
//! and the status says so.
//!
//! The worker pulls the view's data one piece at a time. Writing the whole state in a single call
//! would be simpler, but we could only throttle it by blocking, and the simulator could not stop it
//! halfway.
//!
//! We rejected these alternatives:
//!
//! * Forking the process, as Redis does, is not practical with threads and gigabytes of page
//!   tables.
//! * Copying the state under a lock would pause the replica.
//! * Keeping multiple versions of each key would slow down every read.
//! * Taking snapshots at the same slot on all replicas, as some Raft systems do, would make all
//!   replicas write at the same time.

mod image;
mod snapshot;
pub(crate) mod view;
mod worker;

use crate::budgets::Budgets;
use crate::checkpoint::view::CheckpointView;
use crate::client::deadlines::TimedReply;
use crate::client::outcome::{Failure, Reason};
use crate::state::callback::Callback;
use crate::state::durable::Snapshot;
use crate::state::state_digests::StateSample;
use crate::state::state_machine::AnyStateMachine;
use crate::status::CheckpointTaken;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_consensus::{Message, Nanos, NodeId, Slot};
use quorate_ffi::thread::{Background, spawn_background};
use quorate_pmem_log::{Checkpoint, CheckpointError, CheckpointId, CheckpointStore, ScrubPiece};
use quorate_transport::Wake;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub use image::IMAGE_PIECE_BYTES;
pub(crate) use image::{
    Contents, Head, Preamble, Source, StoredPosition, read_head, read_preamble,
};
pub(crate) use snapshot::OpenSnapshot;
use worker::Worker;

/// The maximum number of queued reads. Further reads are dropped, and the peers retry them.
const READS_MAX: usize = 16;

/// How long we keep a checkpoint after a peer last read from it, so that the peer does not have to
/// start over. We keep the log after that checkpoint for just as long if the peer makes no
/// progress.
pub(crate) const READER_TIMEOUT: Nanos = Nanos::from_millis(30_000);

/// A job for the worker. Jobs that may remove an old checkpoint include the current time, because a
/// checkpoint that a peer is fetching is kept for a while.
pub(crate) enum Job {
    /// Write a checkpoint. If `replaces_log` is set, the log up to its slot becomes unusable.
    Take { id: CheckpointId, source: Source, replaces_log: bool, now: Nanos },
    /// Compute the digest of the state after `slot`. This cancels any previous digest job, because
    /// the replicas only compare their newest digests, and each view keeps an old state in memory.
    Digest { slot: Slot, format: u32, view: CheckpointView },
    /// Write blocks that a peer sent. Once the checkpoint is complete, the log up to its slot
    /// becomes unusable. If `replaces_own` is set, so do this replica's other checkpoints. The
    /// peer's whole image has `count` blocks, and these start at block `first`.
    Write {
        id: CheckpointId,
        first: u64,
        count: u64,
        blocks: Bytes,
        replaces_own: bool,
        now: Nanos,
    },
    /// Serve this durable state machine snapshot to peers and backups.
    OpenSnapshot { preamble: Preamble, snapshot: Box<dyn Snapshot> },
    /// Drop the open snapshot.
    CloseSnapshot,
    /// Remove the checkpoints before the newest one, except those at these slots.
    RemoveOlder { except: Vec<Slot>, now: Nanos },
    /// Verify entries of the log.
    ScrubLog(ScrubPiece),
    /// Verify blocks of the checkpoint at `slot`, or of the next newer checkpoint if that one is
    /// gone.
    ScrubCheckpoint { slot: Slot, first: u64 },
    /// Read blocks for a peer, either from the checkpoint and block number in `want`, or from the
    /// newest checkpoint.
    Read {
        to: NodeId,
        cluster: u64,
        at_least: Slot,
        want: Option<(CheckpointId, u64)>,
        bytes_max: usize,
        now: Nanos,
    },
    /// Read blocks of the checkpoint at `slot` for a backup, starting at block number `first`.
    Export { slot: Slot, first: u64, reply: TimedReply, now: Nanos },
    /// Restore the state machine from the newest valid checkpoint at or above `at_least`. If
    /// `is_fetched` is set, a checkpoint that the state machine rejects is kept for a retry.
    Restore { machine: Box<dyn AnyStateMachine>, at_least: Slot, is_fetched: bool },
}

/// Result of a [`Job`].
pub(crate) enum Done {
    /// A checkpoint was taken, or failed.
    Taken(Result<Checkpoint, CheckpointError>),
    /// The checkpoint in progress was abandoned in favor of a peer's.
    Superseded,
    /// The digest of a state was computed.
    Digested(StateSample),
    /// Blocks were written. The result contains the checkpoint if it is now complete. Otherwise
    /// `next` is the next block needed.
    Written { id: CheckpointId, next: u64, result: Result<Option<Checkpoint>, CheckpointError> },
    /// The snapshot is now being served and has this many blocks, or it failed to open.
    SnapshotOpened(io::Result<(CheckpointTaken, u64)>),
    /// The snapshot was dropped.
    SnapshotClosed,
    /// Entries were verified: the result of [`ScrubPiece::verify`].
    ScrubbedLog(Result<Slot, Slot>),
    /// Blocks were verified. `next` is the slot and the block at which the scrub continues, if any.
    ScrubbedCheckpoint { next: Option<(Slot, u64)>, is_corrupt: bool },
    /// The reply to a peer.
    Blocks { to: NodeId, message: Message },
    /// The state machine, restored or unchanged.
    Restored { machine: Box<dyn AnyStateMachine>, result: Box<io::Result<Option<Preamble>>> },
}

/// What a replica's stored checkpoints are used for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Restarts, peers and backups.
    All,
    /// Only peers and backups, because a restart never reads a volatile log (rule K8).
    OnDemand,
    /// Only restarts, because peers and backups get the durable state machine's snapshot instead
    /// (rule K13).
    Restarts,
}

/// Contents of the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// Valid checkpoints, the oldest first.
    pub(crate) installed: Vec<Checkpoint>,
    /// The number of corrupt checkpoints.
    pub(crate) bad: usize,
    /// A partly fetched checkpoint, and the next block that it needs.
    pub(crate) partial: Option<(CheckpointId, u64)>,
    /// The current size of the checkpoint that is being taken.
    pub(crate) taken_bytes: u64,
}

/// Jobs, results, and the state of the worker's thread.
#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    done: VecDeque<Done>,
    /// Reads for peers and backups that have not been answered yet.
    reads: usize,
    /// Whether a view is being read for a checkpoint or a digest, in which case there is work even
    /// without a job.
    has_view: bool,
    summary: Summary,
    /// Bandwidth limit in bytes per second, if the worker has a thread; 0 for no limit.
    drive: Option<u64>,
    /// The host, if other workers share that limit.
    budgets: Option<Arc<Budgets>>,
    /// See [`CheckpointSteps::set_unthrottled`].
    is_unthrottled: bool,
    running: bool,
    /// See [`CheckpointSteps::hurry`].
    is_hurried: bool,
    thread: Option<Background>,
    stop: bool,
}

impl Queue {
    /// Whether the thread has work.
    fn is_due(&self) -> bool {
        !self.jobs.is_empty() || self.has_view
    }
}

struct Shared {
    queue: Mutex<Queue>,
    /// Whether the queue has results. This lets most iterations skip the lock. It is written under
    /// the lock.
    has_results: AtomicBool,
    /// See [`CheckpointSteps::restored_bytes`].
    restored_bytes: AtomicU64,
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
    /// Creates the worker. Also returns the head of the newest readable checkpoint.
    pub(crate) fn new(
        store: CheckpointStore,
        purpose: Purpose,
        wake: Arc<dyn Wake>,
    ) -> (Self, Option<Head>) {
        let read = |found| read_head(&mut store.reader(found).ok()?).ok();
        let head = store.installed().iter().rev().find_map(read);

        let (queue, has_results, restored_bytes, stopped) = Default::default();
        let shared = Arc::new(Shared { queue, has_results, restored_bytes, stopped, wake });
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
        self.shared.queue().is_due()
    }

    /// Does one piece of work: writes or reads some blocks, or restores a state machine. Returns
    /// the number of bytes moved.
    pub fn step(&self) -> u64 {
        self.worker.lock().step()
    }

    /// The callback that the next [`CheckpointSteps::step`] will call, for the simulator.
    #[must_use]
    pub fn next_callback(&self) -> Option<Callback> {
        self.worker.lock().next_callback()
    }

    /// How much the running restore has read, first to verify its checkpoint and then to load it.
    pub(crate) fn restored_bytes(&self) -> u64 {
        self.shared.restored_bytes.load(Ordering::Relaxed)
    }

    /// Runs the worker on a thread whenever it has work, with this bandwidth limit (0 for none).
    pub(crate) fn drive(&self, bytes_per_second: u64) {
        let mut queue = self.shared.queue();
        queue.drive = Some(bytes_per_second);
        self.run_if_due(&mut queue);
    }

    /// Makes the bandwidth limit apply to all workers with these `budgets` together.
    pub(crate) fn share(&self, budgets: &Arc<Budgets>) {
        self.shared.queue().budgets = Some(Arc::clone(budgets));
    }

    /// Lifts the bandwidth limit until the thread has no more work.
    pub(crate) fn hurry(&self) {
        let mut queue = self.shared.queue();
        queue.is_hurried = queue.running;
        self.shared.stopped.notify_all();
    }

    /// Lifts the bandwidth limit, or applies it again.
    pub(crate) fn set_unthrottled(&self, is_unthrottled: bool) {
        self.shared.queue().is_unthrottled = is_unthrottled;
        self.shared.stopped.notify_all();
    }

    /// Stops the thread after its current step, which may be a long call into the state machine.
    /// Unfinished work is left as it would be after a crash.
    pub(crate) fn stop(&self) {
        let mut queue = self.shared.queue();
        queue.stop = true;
        self.shared.stopped.notify_all();
    }

    /// Stops the thread and waits for it to exit, which releases the store's files.
    pub(crate) fn join(&self) {
        self.stop();
        let thread = self.shared.queue().thread.take();
        if let Some(thread) = thread {
            // If the thread panicked, the panic hook has already reported it.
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
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot start the checkpoint thread; retrying later. Check the process's \
                     thread and memory limits"
                )
            }
        }
    }

    fn run(&self, bytes_per_second: u64) {
        loop {
            let moved = self.step();

            let mut queue = self.shared.queue();
            let may_pause =
                |queue: &mut Queue| !queue.stop && !queue.is_hurried && !queue.is_unthrottled;
            if bytes_per_second > 0 && moved > 0 && may_pause(&mut queue) {
                let nanos = moved.saturating_mul(1_000_000_000) / bytes_per_second;
                let pause = Duration::from_nanos(nanos);
                let pause = queue.budgets.as_ref().map_or(pause, |host| host.queue_for(pause));
                self.shared.stopped.wait_while_for(&mut queue, may_pause, pause);
            }
            if queue.stop || !queue.is_due() {
                queue.running = false;
                queue.is_hurried = false;
                return;
            }
        }
    }

    /// Queues a job. Returns false if the job was dropped, which can happen to reads and removals.
    /// Writes are already limited by the transfer window, and the replica has at most one job of
    /// each other kind.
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
