//! [`Shared`] holds the queue to the replica's thread, and what that thread publishes in return.

use crate::client::absences::SharedAbsences;
use crate::client::batches::{JOINING_BYTES_MAX, SharedBatches};
use crate::client::completion::Ticket;
use crate::client::health::SharedHealth;
use crate::client::mailbox::Mailbox;
use crate::client::notification::{NOTIFICATIONS_MAX, Notification};
use crate::client::outcome::{Failure, Reason};
use crate::client::quota::Quota;
use crate::client::request::{BatchKey, ReadKey, Request};
use crate::events::store::{Condition, EventStore};
use crate::options::{NodeOptions, nanos};
use crate::status::{Availability, Problem, SharedStatus, Status};
use crate::threads::Parking;
use bytes::Bytes;
use quorate_consensus::batch::CommandLimit;
use quorate_consensus::{Ballot, Nanos, NodeId, RoleName, Slot};
use quorate_transport::{BufferPool, Wake};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tokio::sync::{Notify, broadcast, watch};

/// The leadership state that the replica publishes to the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EpochState {
    None,
    Leading(Ballot),
    Stopped,
}

/// State that the replica's thread shares with its clients.
pub(crate) struct Shared {
    /// Commands from all threads, in order.
    pub(crate) batches: SharedBatches<BatchKey>,
    /// Queries from all threads. They have their own batches, so that neither closes the other's.
    pub(crate) reads: SharedBatches<ReadKey>,
    /// All other requests, in order.
    pub(crate) requests: Mailbox<Request>,
    pub(crate) quota: Quota,
    /// See [`crate::Internals`].
    pub(crate) shard: Option<u16>,
    pub(crate) contacts: Vec<NodeId>,
    /// [`NodeOptions::request_timeout`].
    pub(crate) request_timeout: Nanos,
    pub(crate) subscription_filter: Option<crate::SubscriptionFilter>,
    /// [`NodeOptions::election_timeout_min`].
    pub(crate) election_timeout: Nanos,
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
    pub(crate) events: Arc<EventStore>,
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
        events: Arc<EventStore>,
        options: &NodeOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            application,
            events,
            reads: SharedBatches::new(None, JOINING_BYTES_MAX),
            batches: SharedBatches::new(buffer_pool.clone(), options.unstable.batch_bytes_max),
            requests: Mailbox::default(),
            quota: Quota::new(options.unstable.requests_max, options.command_bytes_max),
            shard: options.internal.shard,
            contacts: options.internal.contacts.clone(),
            request_timeout: nanos(options.request_timeout),
            subscription_filter: options.internal.subscription_filter.clone(),
            election_timeout: nanos(options.election_timeout_min),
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

    /// Adds `request` to those for [`Shared::submit_all`], or replies with an error.
    #[inline]
    pub(crate) fn stage(&self, request: Request, staged: &mut Vec<Request>) {
        let is_stopping = self.stopping.load(Ordering::Acquire);
        match if is_stopping { Err(Reason::Stopped) } else { self.quota.reserve(&request.body) } {
            Ok(()) => staged.push(request),
            Err(reason) => request.body.fail(Failure::Rejected(reason)),
        }
    }

    /// Queues the `staged` requests, and wakes the replica's thread.
    #[inline]
    pub(crate) fn submit_all(&self, staged: &mut Vec<Request>) {
        if self.requests.post_all(staged) {
            self.on_queued();
        }
    }

    /// Calls `add` to queue one request with `length` bytes in a batch, and wakes the replica's
    /// thread. If the request is rejected, `add` is not called.
    #[inline]
    pub(crate) fn join(
        &self,
        length: usize,
        add: impl FnOnce(&Self) -> Ticket,
    ) -> Result<Ticket, Reason> {
        if self.stopping.load(Ordering::Acquire) {
            return Err(Reason::Stopped);
        }
        let reservation = self.quota.try_reserve(1, length)?;
        let ticket = add(self);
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
        !self.batches.is_empty() || !self.reads.is_empty() || !self.requests.is_empty()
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
        self.events.set_condition(Condition::Failed(Reason::Stopped));
        self.on_stop.notify_waiters();
        self.on_applied.notify_waiters();
        self.reject_queued();
        self.health.on_stopped();
    }

    /// Fails all queued requests after the replica's thread has exited.
    pub(crate) fn reject_queued(&self) {
        let (mut batches, mut reads, mut others) = Default::default();
        self.batches.take(&mut batches);
        self.reads.take(&mut reads);
        let reads = reads.into_iter().map(Request::from);
        self.requests.take(&mut others);
        for request in batches.into_iter().map(Request::from).chain(reads).chain(others) {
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
