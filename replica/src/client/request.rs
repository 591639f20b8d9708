//! The queue between clients of this process and the replica's thread.

use crate::client::commands::Commands;
use crate::client::leadership::EpochState;
use crate::client::operations::Init;
use crate::client::outcome::{Committed, Failure, GroupOutcome, Reason};
use crate::client::pending::ReplySender;
use crate::client::request_queue::RequestQueue;
use crate::client::session_proxy;
use crate::node::Goal;
use crate::options::NodeOptions;
use crate::status::CheckpointTaken;
use crate::status::Problem;
use crate::status::{SharedStatus, Status};
use crate::threads::Parking;
use bytes::Bytes;
use quorate_consensus::batch::{CommandLimit, GROUP_HEADER_BYTES, take_item};
use quorate_consensus::{Ballot, Change, Configuration, NodeId, RoleName, Slot};
use quorate_transport::Wake;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tokio::sync::{Notify, broadcast, watch};

/// Maximum number of payload bytes in the request queue.
pub const REQUEST_BYTES_MAX: usize = 512 << 20;

/// Capacity of a subscription. A subscriber that falls behind loses the oldest notifications and
/// receives their number.
pub(crate) const NOTIFICATIONS_MAX: usize = 256;

/// Freshness of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// Includes every write that was acknowledged before the read began. A quorum confirms the
    /// leader, unless it holds a lease.
    #[default]
    Linearizable,
    /// Includes this slot and all slots below it. Waits until this replica has applied the slot,
    /// without contact to the leader.
    AtLeast(Slot),
    /// Includes what this replica has applied. Never waits.
    Stale,
}

/// An event that may matter to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Notification {
    /// The subscriber was too slow, and lost this many notifications.
    Missed(u64),
    /// This replica became leader under this ballot.
    Leading(Ballot),
    /// This replica is no longer leader under this ballot.
    SteppedDown(Ballot),
    /// This replica follows the owner of this ballot.
    Following(Ballot),
    /// No leader is known.
    Leaderless,
    /// This leader transfers leadership to another replica.
    Transferring(NodeId),
    /// This replica learned a configuration.
    Configured {
        /// Configuration ID.
        id: u64,
        /// Whether it is the only configuration in force.
        finalized: bool,
    },
    /// The leadership transfer to this replica timed out; the sender is still leader.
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
    /// [`crate::Handle::command_bytes_max`] has changed to this value.
    CommandBytesMax(usize),
}

/// A client's request to the replica's thread.
#[derive(Debug)]
pub(crate) enum Request {
    Propose { count: u32, commands: Commands, reply: ReplySender },
    Fenced { ballot: Ballot, commands: Commands, reply: ReplySender },
    ReadLog { first: Slot, reply: ReplySender<Committed> },
    Read { count: u32, queries: Bytes, consistency: Consistency, reply: ReplySender },
    Group { bytes: Bytes, reply: ReplySender<GroupOutcome> },
    Init(Init),
    Checkpoint { reply: ReplySender<CheckpointTaken> },
    Rebuild { reply: ReplySender<()> },
    ResetTime { reply: ReplySender<()> },
    Blocks { slot: Slot, first: u64, reply: ReplySender },
    Transfer { to: Option<NodeId>, reply: ReplySender<NodeId> },
    Members { goal: Goal, reply: ReplySender<Configuration> },
    Limit { bytes: usize, reply: ReplySender<()> },
    Change { change: Change, reply: ReplySender<Slot> },
}

impl Request {
    /// Payload bytes.
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::Propose { commands, .. } | Self::Fenced { commands, .. } => commands.len(),
            Self::Read { queries, .. } => queries.len(),
            Self::Group { bytes, .. } => bytes.len().saturating_sub(GROUP_HEADER_BYTES),
            Self::Checkpoint { .. }
            | Self::ReadLog { .. }
            | Self::Blocks { .. }
            | Self::Init(_)
            | Self::Rebuild { .. }
            | Self::ResetTime { .. }
            | Self::Transfer { .. }
            | Self::Members { .. }
            | Self::Limit { .. }
            | Self::Change { .. } => 0,
        }
    }

    /// Whether the request concerns leadership or membership, and not the state machine.
    pub(crate) fn is_for_leader(&self) -> bool {
        matches!(self, Self::Transfer { .. } | Self::Change { .. })
    }

    /// Whether the payload consists of whole items, or of one whole group.
    pub(crate) fn is_well_formed(&self) -> bool {
        match self {
            Self::Propose { count, commands, .. } => has_items(commands, *count),
            // A read without queries is a barrier.
            Self::Read { count: 0, queries, .. } => queries.is_empty(),
            Self::Read { count, queries, .. } => has_items(queries, *count),
            Self::Group { bytes, .. } => session_proxy::parse(bytes).is_some(),
            Self::Checkpoint { .. }
            | Self::Fenced { .. }
            | Self::ReadLog { .. }
            | Self::Blocks { .. }
            | Self::Init(_)
            | Self::Rebuild { .. }
            | Self::ResetTime { .. }
            | Self::Transfer { .. }
            | Self::Members { .. }
            | Self::Limit { .. }
            | Self::Change { .. } => true,
        }
    }

    /// Replies with an error. The client may be gone, here as in all replies.
    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Propose { reply, .. }
            | Self::Fenced { reply, .. }
            | Self::Read { reply, .. }
            | Self::Blocks { reply, .. } => drop(reply.send(Err(failure))),
            Self::Group { reply, .. } => drop(reply.send(Err(failure))),
            Self::ReadLog { reply, .. } => drop(reply.send(Err(failure))),
            Self::Checkpoint { reply } => drop(reply.send(Err(failure))),
            Self::Init(init) => init.reply(Err(failure)),
            Self::Rebuild { reply } | Self::ResetTime { reply } | Self::Limit { reply, .. } => {
                drop(reply.send(Err(failure)))
            }
            Self::Transfer { reply, .. } => drop(reply.send(Err(failure))),
            Self::Members { reply, .. } => drop(reply.send(Err(failure))),
            Self::Change { reply, .. } => drop(reply.send(Err(failure))),
        }
    }
}

/// Whether `items` consists of exactly `count` items, at least one.
pub(crate) fn has_items(items: &[u8], count: u32) -> bool {
    let mut rest = items;
    for _ in 0..count {
        if take_item(&mut rest).is_none() {
            return false;
        }
    }
    count > 0 && rest.is_empty()
}

/// State that the replica's thread shares with its clients.
pub(crate) struct Shared {
    pub(crate) requests: RequestQueue,
    /// Payload bytes in `requests` and in the inbox.
    pub(crate) request_bytes: AtomicUsize,
    pub(crate) parking: Parking,
    pub(crate) stopping: AtomicBool,
    pub(crate) stopped: AtomicBool,
    /// Notifies all waiters when `stopped` is set.
    pub(crate) on_stop: Notify,
    /// Newest slot whose replies clients may have seen.
    pub(crate) applied: AtomicU64,
    /// Application tag in the rows of this replica.
    pub(crate) app_tag: AtomicU32,
    /// Replica ID of the known leader; 0 if there is none.
    pub(crate) leader: AtomicU16,
    /// Whether the application has asked for a [`crate::Leadership`].
    pub(crate) wants_epochs: AtomicBool,
    pub(crate) epoch: watch::Sender<EpochState>,
    /// The first slot that the application retains; the maximum for none.
    pub(crate) retained_from: AtomicU64,
    pub(crate) notifications: broadcast::Sender<Notification>,
    pub(crate) status: SharedStatus,
    /// Start of the monotonic clock of the thread that drives the replica, if there is one.
    pub(crate) clock_start: OnceLock<Instant>,
    pub(crate) waker: Arc<dyn Wake>,
    /// The cluster's limit as of the applied slot; until there is one, that of the options.
    command_bytes_max: AtomicUsize,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("queued", &self.requests.len()).finish_non_exhaustive()
    }
}

impl Wake for Shared {
    fn wake(&self) {
        Self::wake(self);
    }
}

impl Shared {
    pub(crate) fn new(waker: Arc<dyn Wake>, status: Status, options: &NodeOptions) -> Arc<Self> {
        Arc::new(Self {
            requests: RequestQueue::new(options.requests_max),
            request_bytes: AtomicUsize::new(0),
            parking: Parking::default(),
            stopping: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            on_stop: Notify::new(),
            applied: AtomicU64::new(0),
            app_tag: AtomicU32::new(0),
            leader: AtomicU16::new(0),
            wants_epochs: AtomicBool::new(false),
            epoch: watch::Sender::new(EpochState::None),
            retained_from: AtomicU64::new(options.retain_log_from.map_or(u64::MAX, |it| it.0)),
            notifications: broadcast::Sender::new(NOTIFICATIONS_MAX),
            status: SharedStatus::new(status),
            clock_start: OnceLock::new(),
            waker,
            command_bytes_max: AtomicUsize::new(options.command_bytes_max),
        })
    }

    #[inline]
    pub(crate) fn command_bytes_max(&self) -> usize {
        self.command_bytes_max.load(Ordering::Relaxed)
    }

    /// Makes the limit in the replicated state that of the clients.
    #[inline]
    pub(crate) fn publish_limit(&self, limit: CommandLimit) {
        let bytes = limit.bytes as usize;
        if limit.number > 0 && bytes != self.command_bytes_max() {
            let before = self.command_bytes_max.swap(bytes, Ordering::Relaxed);
            tracing::info!(
                bytes,
                before,
                "this replica takes over the cluster's limit on commands"
            );
            self.notify(Notification::CommandBytesMax(bytes));
        }
    }

    /// Queues a request and wakes the replica's thread, or replies with an error.
    pub(crate) fn submit(&self, request: Request) {
        let length = request.length();
        let limit = self.command_bytes_max();
        if length > limit {
            return request.fail(Failure::Rejected(Reason::TooLarge { length, limit }));
        }
        if self.stopping.load(Ordering::Acquire) {
            return request.fail(Failure::Rejected(Reason::Stopped));
        }

        let queued = self.request_bytes.fetch_add(length, Ordering::Relaxed);
        if queued + length > REQUEST_BYTES_MAX {
            self.request_bytes.fetch_sub(length, Ordering::Relaxed);
            return request.fail(Failure::Rejected(Reason::Busy));
        }
        if let Err(request) = self.requests.push(request) {
            self.request_bytes.fetch_sub(length, Ordering::Relaxed);
            return request.fail(Failure::Rejected(Reason::Busy));
        }
        self.wake();

        // The thread may have ended between the check above and the push.
        if self.stopped.load(Ordering::Acquire) {
            self.reject_queued();
        }
    }

    /// Requests the end of the replica.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// The replica has ended: fails its queued requests and corrects its status.
    pub(crate) fn on_stopped(&self) {
        let was_stopped = self.stopping.swap(true, Ordering::AcqRel);
        let problem = if was_stopped { Problem::Stopped } else { Problem::Panicked };
        let before = self.status.get();
        self.status.set(Status {
            role: RoleName::Follower,
            leader: None,
            votes: false,
            holds_lease: false,
            problem: Some(problem),
            ..before
        });
        self.stopped.store(true, Ordering::Release);
        self.epoch.send_replace(EpochState::Stopped);
        self.on_stop.notify_waiters();
        self.reject_queued();
    }

    /// Fails all queued requests after the replica's thread ended.
    pub(crate) fn reject_queued(&self) {
        while let Some(request) = self.requests.pop() {
            request.fail(Failure::Rejected(Reason::Stopped));
        }
    }

    /// Wakes the replica's thread if it is blocked.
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
