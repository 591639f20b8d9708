//! The queue between this process's clients and the replica's thread.

use crate::client::absences::SharedAbsences;
use crate::client::batches::{CallerBatch, SharedBatches};
use crate::client::commands::Commands;
use crate::client::completion::{Completer, Framing, Ticket};
use crate::client::health::SharedHealth;
use crate::client::operations::Operation;
use crate::client::outcome::{Failure, GroupOutcome, Reason};
use crate::client::pending::ReplySender;
use crate::client::view::Reader;
use crate::options::{NodeOptions, nanos};
use crate::status::{Availability, Problem, SharedStatus, Status};
use crate::threads::Parking;
use bytes::Bytes;
use crossbeam_queue::SegQueue;
use quorate_consensus::batch::{CommandLimit, GROUP_HEADER_BYTES, take_item};
use quorate_consensus::{Ballot, Nanos, NodeId, RoleName, Slot};
use quorate_transport::{BufferPool, Wake};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{
    AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering,
};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, broadcast, watch};

/// Maximum number of payload bytes in the request queue.
pub const REQUEST_BYTES_MAX: usize = 512 << 20;

/// A subscription's capacity. A subscriber that falls further behind loses the oldest
/// notifications, and is told how many.
pub(crate) const NOTIFICATIONS_MAX: usize = 256;

/// How fresh the result of a read must be.
///
/// All reads run on the replica's thread, and none of them is written to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began. This takes one round trip
    /// to confirm the leader with a quorum, unless the leader holds a lease.
    #[default]
    Linearizable,
    /// The read sees this slot and all earlier ones. It waits until this replica has applied the
    /// slot, without contacting the leader.
    AtLeast(Slot),
    /// The read sees whatever this replica has applied so far, and never waits for it to catch up.
    Stale,
}

/// An event that may matter to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Notification {
    /// The subscriber was too slow and missed this many notifications.
    Missed(u64),
    /// This replica became leader under this ballot.
    Leading(Ballot),
    /// This replica is no longer leader under this ballot.
    SteppedDown(Ballot),
    /// This replica now follows the leader with this ballot.
    Following(Ballot),
    /// No leader is known.
    Leaderless,
    /// This replica is transferring its leadership to the given replica.
    Transferring(NodeId),
    /// This replica learned of a new configuration.
    Configured {
        /// Configuration ID.
        id: u64,
        /// Whether it is the only configuration in force.
        finalized: bool,
    },
    /// The leadership transfer to the given replica timed out, and this replica is still the
    /// leader.
    TransferFailed(NodeId),
    /// This replica took a checkpoint at this slot, and it is durable.
    CheckpointTaken(Slot),
    /// A checkpoint failed. The replica keeps the earlier ones and retries; see
    /// [`crate::CheckpointStatus::error`].
    CheckpointFailed,
    /// A checkpoint at this slot was fetched from a peer, and it is durable.
    CheckpointReceived(Slot),
    /// The state machine was restored from a checkpoint at this slot. Data that the application
    /// derived from earlier states may be outdated.
    Restored(Slot),
    /// A peer has announced a new client address: see [`crate::Status::client_addresses`].
    ClientAddresses,
    /// [`crate::Handle::command_bytes_max`] has changed to this value.
    CommandBytesMax(usize),
    /// [`crate::Handle::availability`] has changed to this value.
    Availability(Availability),
}

/// A request from a client to the replica's thread.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) terms: Terms,
    pub(crate) body: Body,
}

/// How long a caller is willing to wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Terms {
    /// When the replica's thread picked up the request. The timeout starts then.
    pub(crate) arrived_at: Nanos,
    pub(crate) timeout: Nanos,
    /// How much of the time since then does not count, because a long command was running (rule
    /// S17) or the timeout was renewed.
    pub(crate) paused: Nanos,
    /// By how much a sent command's timeout may still be renewed (rule S15).
    pub(crate) renewable_ms: u32,
    /// See [`crate::Handle::for_relay`].
    pub(crate) is_relayed: bool,
    /// Whether the caller has chosen the timeout with [`crate::Handle::with_timeout`].
    pub(crate) is_explicit: bool,
}

/// What a request asks for.
#[derive(Debug)]
pub(crate) enum Body {
    /// Commands to which this replica assigns sequence numbers.
    Proposal(Proposal),
    /// One group, with its header, whose sequence numbers a remote client has assigned.
    Group {
        bytes: Bytes,
        reply: ReplySender<GroupOutcome>,
    },
    Read {
        queries: Queries,
        consistency: Consistency,
    },
    /// Boxed, so that the rare requests do not enlarge the others.
    Operation(Box<Operation>),
}

/// Commands from this process: either one from each of several callers, or any number from one.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) count: u32,
    pub(crate) commands: Commands,
    /// If set, the commands may only take effect under this leadership (rule S11).
    pub(crate) fence: Option<Ballot>,
    pub(crate) caller: Caller,
}

/// What the commands of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchKey {
    pub(crate) terms: Terms,
    /// See [`Proposal::fence`].
    pub(crate) fence: Option<Ballot>,
}

impl From<CallerBatch<BatchKey, Completer>> for Request {
    #[inline]
    fn from(
        CallerBatch { key, count, commands, callers }: CallerBatch<BatchKey, Completer>,
    ) -> Self {
        let caller = Caller::Handle(callers);
        let proposal = Proposal { count, commands, fence: key.fence, caller };
        Self { terms: key.terms, body: Body::Proposal(proposal) }
    }
}

impl Request {
    /// See [`Proposal::for_each_caller`].
    pub(crate) fn for_each_caller(self, mut take: impl FnMut(Self)) {
        let Self { terms, body } = self;
        match body {
            Body::Proposal(all) => {
                all.for_each_caller(|single| take(Self { terms, body: Body::Proposal(single) }));
            }
            body => take(Self { terms, body }),
        }
    }

    /// See [`Commands::detach`].
    pub(crate) fn detach(&mut self) {
        if let Body::Proposal(proposal) = &mut self.body {
            proposal.commands.detach();
        }
    }
}

impl Proposal {
    /// Whether it has several callers, and can therefore be split.
    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        self.caller.count() > 1
    }

    /// Removes the first `count` commands of a shared proposal, and returns them with their
    /// callers.
    pub(crate) fn split_to(&mut self, count: u32) -> Self {
        debug_assert!(0 < count && count < self.caller.count());
        let mut rest = &self.commands[..];
        for _ in 0..count {
            take_item(&mut rest);
        }
        let commands = self.commands.split_to(self.commands.len() - rest.len());
        self.count -= count;
        Self { count, commands, fence: self.fence, caller: self.caller.split_to(count) }
    }

    /// Splits it into one proposal per caller, in order, for when their commands may end
    /// differently.
    pub(crate) fn for_each_caller(mut self, mut take: impl FnMut(Self)) {
        while self.is_shared() {
            take(self.split_to(1));
        }
        take(self);
    }
}

/// Queries that run against the same state. A read barrier or a view has no queries.
#[derive(Debug)]
pub(crate) struct Queries {
    pub(crate) count: u32,
    pub(crate) items: Bytes,
    pub(crate) reply: Reader,
}

impl Queries {
    /// The number of reads to count. A view counts as 1, and a read barrier as 0.
    pub(crate) fn reads(&self) -> u64 {
        u64::from(self.count) + u64::from(self.reply.is_view())
    }
}

/// Where the outcome of a proposal goes.
#[derive(Debug)]
pub(crate) enum Caller {
    Handle(Completer),
    Local(LocalIds),
}

/// The IDs that a front end has given to the commands of a proposal.
#[derive(Debug)]
pub(crate) struct LocalIds {
    /// Separate from the rest, so that a lone command needs no allocation.
    pub(crate) first: u64,
    pub(crate) rest: VecDeque<u64>,
    pub(crate) framing: Framing,
}

impl Caller {
    /// The number of requests that wait for this outcome.
    #[inline]
    pub(crate) fn count(&self) -> u32 {
        match self {
            Self::Handle(completer) => completer.callers(),
            Self::Local(ids) => 1 + ids.rest.len() as u32,
        }
    }

    /// Whether all of them have dropped their [`crate::Pending`].
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Self::Handle(completer) if completer.gone() == completer.callers())
    }

    /// Whether some of them have dropped their [`crate::Pending`], but not all.
    pub(crate) fn is_partly_gone(&self) -> bool {
        matches!(self, Self::Handle(it) if (1..it.callers()).contains(&it.gone()))
    }

    fn split_to(&mut self, count: u32) -> Self {
        match self {
            Self::Handle(completer) => Self::Handle(completer.split_to(count)),
            Self::Local(ids) => {
                let rest = ids.rest.drain(..count as usize - 1).collect();
                let next = ids.rest.pop_front().expect("a split leaves at least one caller");
                let first = std::mem::replace(&mut ids.first, next);
                Self::Local(LocalIds { first, rest, framing: ids.framing })
            }
        }
    }
}

/// The leadership state that the replica publishes to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EpochState {
    None,
    Leading(Ballot),
    Stopped,
}

impl Terms {
    pub(crate) fn new(timeout: Nanos) -> Self {
        Self {
            arrived_at: Nanos(0),
            timeout,
            paused: Nanos(0),
            renewable_ms: 0,
            is_relayed: false,
            is_explicit: false,
        }
    }

    /// Sets an explicit timeout. Only commands with equal terms share a batch, so we round it up to
    /// whole milliseconds for callers that compute it from a deadline.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = nanos(timeout).0.checked_next_multiple_of(1_000_000).unwrap_or(u64::MAX);
        Self { timeout: Nanos(timeout), is_explicit: true, ..self }
    }

    /// The deadline for an operation that takes longer as the state grows. Only an explicit timeout
    /// applies, because the default one would pass in testing and then fail in production.
    pub(crate) fn long_deadline(&self) -> Nanos {
        if self.is_explicit { self.deadline() } else { Nanos(u64::MAX) }
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Nanos {
        self.arrived_at + self.timeout + self.paused
    }

    pub(crate) fn pause(&mut self, time: Nanos) {
        self.paused = self.paused + time;
    }

    /// Moves an expired deadline by one timeout, as far as that is allowed. Copies expire at the
    /// deadline, so short steps keep them from outliving a caller that leaves.
    pub(crate) fn renew(&mut self, now: Nanos) {
        while self.renewable_ms > 0 && now >= self.deadline() {
            let step_ms = (self.timeout.0 / 1_000_000).clamp(1, self.renewable_ms.into());
            self.renewable_ms -= step_ms as u32;
            self.pause(Nanos::from_millis(step_ms));
        }
    }
}

impl Body {
    /// Payload bytes.
    #[inline]
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::Proposal(proposal) => proposal.commands.len(),
            Self::Group { bytes, .. } => bytes.len().saturating_sub(GROUP_HEADER_BYTES),
            Self::Read { queries, .. } => queries.items.len(),
            Self::Operation(_) => 0,
        }
    }

    /// The number of requests that it stands for.
    #[inline]
    pub(crate) fn requests(&self) -> u32 {
        if let Self::Proposal(proposal) = self { proposal.caller.count() } else { 1 }
    }

    /// Whether the caller has dropped its [`crate::Pending`].
    pub(crate) fn is_abandoned(&self) -> bool {
        match self {
            Self::Proposal(proposal) => proposal.caller.is_gone(),
            Self::Group { reply, .. } => reply.is_closed(),
            Self::Read { queries, .. } => queries.reply.is_closed(),
            Self::Operation(operation) => {
                matches!(&**operation, Operation::Ready { reply } if reply.is_closed())
            }
        }
    }

    /// Replies with an error. As with every reply, the client may already be gone.
    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Proposal(Proposal { caller: Caller::Local(_), .. }) => {}
            Self::Proposal(Proposal { caller: Caller::Handle(completer), .. }) => {
                completer.fail(failure);
            }
            Self::Read { queries, .. } => queries.reply.fail(failure),
            Self::Group { reply, .. } => drop(reply.send(Err(failure))),
            Self::Operation(operation) => operation.fail(failure),
        }
    }
}

/// Limits the requests that are waiting, first in the [`Shared`] queue and then in the inbox.
#[derive(Debug)]
pub(crate) struct Quota {
    /// The number of requests and their total size, in one word so that one atomic operation
    /// updates both. See [`usage`].
    used: AtomicU64,
    requests_max: u64,
    /// The cluster's limit as of the applied slot, or the limit from the options until the cluster
    /// has one.
    command_bytes_max: AtomicUsize,
    refused: AtomicU64,
}

const USAGE_BYTES_BITS: u32 = 40;

#[inline]
fn usage(requests: u32, bytes: usize) -> u64 {
    (u64::from(requests) << USAGE_BYTES_BITS) + bytes as u64
}

/// Quota that is released again unless its request is queued, for example after a panic.
struct Reservation<'a>(&'a Quota, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Quota {
    pub(crate) fn new(requests_max: usize, command_bytes_max: usize) -> Self {
        Self {
            used: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            requests_max: requests_max.clamp(1, 1 << 23) as u64,
            command_bytes_max: AtomicUsize::new(command_bytes_max),
        }
    }

    #[inline]
    pub(crate) fn command_bytes_max(&self) -> usize {
        self.command_bytes_max.load(Ordering::Relaxed)
    }

    /// Counts the requests in `body` as waiting, or rejects them all if that would exceed a limit.
    #[inline]
    pub(crate) fn reserve(&self, body: &Body) -> Result<(), Reason> {
        self.try_reserve(body.requests(), body.length()).map(std::mem::forget)
    }

    #[inline]
    fn try_reserve(&self, requests: u32, length: usize) -> Result<Reservation<'_>, Reason> {
        let limit = self.command_bytes_max();
        if length > limit {
            return Err(Reason::TooLarge { length, limit });
        }
        let added = usage(requests, length);
        let used = self.used.fetch_add(added, Ordering::Relaxed) + added;
        let reservation = Reservation(self, added);
        let (requests, bytes) = (used >> USAGE_BYTES_BITS, used % (1 << USAGE_BYTES_BITS));
        if requests > self.requests_max || bytes > REQUEST_BYTES_MAX as u64 {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return Err(Reason::Busy);
        }
        Ok(reservation)
    }

    /// Releases the quota of requests that are no longer waiting.
    #[inline]
    pub(crate) fn release(&self, body: &Body) {
        self.used.fetch_sub(usage(body.requests(), body.length()), Ordering::Relaxed);
    }

    /// How many requests did not fit since startup.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// The number of waiting requests.
    pub(crate) fn requests(&self) -> usize {
        (self.used.load(Ordering::Relaxed) >> USAGE_BYTES_BITS) as usize
    }
}

/// State that the replica's thread shares with its clients.
pub(crate) struct Shared {
    /// Commands from all threads, in order.
    pub(crate) batches: SharedBatches<BatchKey>,
    /// All other requests, in order. A fixed array for the default limit would use 10 MiB per
    /// shard, whereas this queue allocates one block per 31 requests.
    pub(crate) requests: SegQueue<Request>,
    pub(crate) quota: Quota,
    /// [`NodeOptions::request_timeout`].
    pub(crate) request_timeout: Nanos,
    pub(crate) parking: Parking,
    pub(crate) stopping: AtomicBool,
    pub(crate) stopped: AtomicBool,
    /// Notifies all waiters when `stopped` is set.
    pub(crate) on_stop: Notify,
    /// Newest slot whose replies clients may have seen.
    pub(crate) applied: AtomicU64,
    /// Notifies the callers of [`crate::Handle::applied_after`]. Notifying takes a lock, so a flag
    /// lets us skip it while nobody is waiting.
    pub(crate) on_applied: Notify,
    pub(crate) is_applied_awaited: AtomicBool,
    /// The state machine's time minus the time since `clock_start`, or 0 if unknown.
    pub(crate) time_at_start_ms: AtomicU64,
    /// The timestamp that a batch would have received in the last event loop iteration.
    pub(crate) stamp_ms: AtomicU64,
    /// Whether the state machine is running queries.
    pub(crate) is_querying: AtomicBool,
    /// An [`Availability`].
    pub(crate) availability: AtomicU8,
    pub(crate) absences: SharedAbsences,
    /// The application tag in this replica's rows.
    pub(crate) app_tag: AtomicU32,
    /// Replica ID of the known leader; 0 if there is none.
    pub(crate) leader: AtomicU16,
    /// Whether the application has asked for a [`crate::Leadership`].
    pub(crate) wants_epochs: AtomicBool,
    pub(crate) epoch: watch::Sender<EpochState>,
    /// The first slot that the application retains, or the maximum value if it retains none.
    pub(crate) retained_from: AtomicU64,
    pub(crate) notifications: broadcast::Sender<Notification>,
    pub(crate) status: SharedStatus,
    pub(crate) health: SharedHealth,
    /// The start of the driver thread's monotonic clock, if there is such a thread.
    pub(crate) clock_start: OnceLock<Instant>,
    pub(crate) waker: Arc<dyn Wake>,
    /// See [`quorate_transport::Transport::buffer_pool`].
    pub(crate) buffer_pool: Option<Arc<BufferPool>>,
    /// See [`crate::Handle::application`].
    pub(crate) application: Bytes,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("queued", &self.quota.requests()).finish_non_exhaustive()
    }
}

impl Wake for Shared {
    fn wake(&self) {
        Self::wake(self);
    }
}

impl Shared {
    pub(crate) fn new(
        waker: Arc<dyn Wake>,
        buffer_pool: Option<Arc<BufferPool>>,
        status: Status,
        application: Bytes,
        directory: Option<PathBuf>,
        options: &NodeOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            application,
            batches: SharedBatches::new(buffer_pool.clone(), options.unstable.batch_bytes_max),
            requests: SegQueue::new(),
            quota: Quota::new(options.unstable.requests_max, options.command_bytes_max),
            request_timeout: nanos(options.request_timeout),
            parking: Parking::default(),
            stopping: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            on_stop: Notify::new(),
            applied: AtomicU64::new(0),
            on_applied: Notify::new(),
            is_applied_awaited: AtomicBool::new(false),
            time_at_start_ms: AtomicU64::new(0),
            stamp_ms: AtomicU64::new(0),
            is_querying: AtomicBool::new(false),
            availability: AtomicU8::new(Availability::Starting as u8),
            absences: SharedAbsences::default(),
            app_tag: AtomicU32::new(0),
            leader: AtomicU16::new(0),
            wants_epochs: AtomicBool::new(false),
            epoch: watch::Sender::new(EpochState::None),
            retained_from: AtomicU64::new(options.retain_log_from.map_or(u64::MAX, |it| it.0)),
            notifications: broadcast::Sender::new(NOTIFICATIONS_MAX),
            status: SharedStatus::new(status),
            health: SharedHealth::new(directory),
            clock_start: OnceLock::new(),
            waker,
            buffer_pool,
        })
    }

    /// Makes the applied slot known to the clients.
    #[inline]
    pub(crate) fn publish_applied(&self, slot: Slot) {
        self.applied.store(slot.0, Ordering::SeqCst);
        if self.is_applied_awaited.load(Ordering::SeqCst) {
            self.is_applied_awaited.store(false, Ordering::SeqCst);
            self.on_applied.notify_waiters();
        }
    }

    /// Publishes the replicated state's command size limit to the clients.
    #[inline]
    pub(crate) fn publish_limit(&self, limit: CommandLimit) {
        let bytes = limit.bytes as usize;
        if limit.number > 0 && bytes != self.quota.command_bytes_max() {
            let before = self.quota.command_bytes_max.swap(bytes, Ordering::Relaxed);
            tracing::info!(bytes, before, "adopted the cluster's command size limit");
            self.notify(Notification::CommandBytesMax(bytes));
        }
    }

    /// Publishes a change in availability to the clients.
    pub(crate) fn publish_availability(&self, availability: Availability) {
        if self.availability.swap(availability as u8, Ordering::Release) != availability as u8 {
            self.notify(Notification::Availability(availability));
            self.on_applied.notify_waiters();
        }
    }

    /// Queues a request and wakes the replica's thread, or replies with an error.
    pub(crate) fn submit(&self, request: Request) {
        if self.stopping.load(Ordering::Acquire) {
            return request.body.fail(Failure::Rejected(Reason::Stopped));
        }
        if let Err(reason) = self.quota.reserve(&request.body) {
            return request.body.fail(Failure::Rejected(reason));
        }
        self.requests.push(request);
        self.on_queued();
    }

    /// Calls `add` to queue one request with `length` bytes of commands, and wakes the replica's
    /// thread. If the request is rejected, `add` is not called.
    #[inline]
    pub(crate) fn propose(
        &self,
        length: usize,
        add: impl FnOnce(&SharedBatches<BatchKey>) -> Ticket,
    ) -> Result<Ticket, Reason> {
        if self.stopping.load(Ordering::Acquire) {
            return Err(Reason::Stopped);
        }
        let reservation = self.quota.try_reserve(1, length)?;
        let ticket = add(&self.batches);
        std::mem::forget(reservation);
        self.on_queued();
        Ok(ticket)
    }

    #[inline]
    fn on_queued(&self) {
        self.wake();
        // The thread may have exited since we checked that it was not stopping.
        if self.stopped.load(Ordering::Acquire) {
            self.reject_queued();
        }
    }

    /// Whether there are requests that the replica's thread has not taken yet.
    #[inline]
    pub(crate) fn has_requests(&self) -> bool {
        !self.batches.is_empty() || !self.requests.is_empty()
    }

    /// Asks the replica to stop.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Called when the replica has stopped. Fails its queued requests and updates its status.
    pub(crate) fn on_stopped(&self) {
        let was_stopped = self.stopping.swap(true, Ordering::AcqRel);
        let problem = if was_stopped { Problem::Stopped } else { Problem::Panicked };
        let (before, at) = self.status.get();
        self.status.set(at, move || Status {
            role: RoleName::Follower,
            leader: None,
            votes: false,
            holds_lease: false,
            problem: Some(problem),
            availability: Availability::Unavailable,
            ..before
        });
        self.publish_availability(Availability::Unavailable);
        self.stopped.store(true, Ordering::Release);
        self.epoch.send_replace(EpochState::Stopped);
        self.on_stop.notify_waiters();
        self.on_applied.notify_waiters();
        self.reject_queued();
        self.health.on_stopped();
    }

    /// Fails all queued requests after the replica's thread has exited.
    pub(crate) fn reject_queued(&self) {
        let mut batches = VecDeque::new();
        self.batches.take(&mut batches);
        let others = std::iter::from_fn(|| self.requests.pop());
        for request in batches.into_iter().map(Request::from).chain(others) {
            request.body.fail(Failure::Rejected(Reason::Stopped));
        }
    }

    /// Wakes the replica's thread if it is blocked.
    #[inline]
    pub(crate) fn wake(&self) {
        if self.parking.needs_wake() {
            self.waker.wake();
        }
    }

    /// Sends a notification to all subscribers; there may be none.
    pub(crate) fn notify(&self, notification: Notification) {
        let _ = self.notifications.send(notification);
    }
}
