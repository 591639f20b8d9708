//! The interface for clients in the same process.

use crate::client::commands::{Commands, LENGTH_BYTES_MAX};
use crate::client::operations::Operation;
use crate::client::outcome::{Committed, Failure, GroupOutcome, Reason};
use crate::client::pending::{Pending, PendingReplies, ReplySender};
use crate::client::request::Caller;
use crate::client::request::{Body, Consistency, Proposal, Queries, Request, Shared, Terms};
use crate::client::subscription::Subscription;
use crate::client::view::{Reader, View};
use crate::clock;
use crate::options::nanos;
use crate::status::metrics::Page;
use crate::status::{Availability, CheckpointTaken, Status};
use bytes::{Bytes, BytesMut};
use quorate_consensus::{Ballot, Change, NodeId, Slot, batch};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// Sends requests to the local replica. Clones share the replica. All methods may be called from
/// any thread, inside or outside an async runtime.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(super) terms: Terms,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { terms: Terms::new(shared.request_timeout), shared }
    }

    /// A handle whose requests have this timeout instead of
    /// [`crate::NodeOptions::request_timeout`]. It is as cheap as a clone, so each request can have
    /// its own: `handle.with_timeout(left).propose(command)`.
    ///
    /// The timeout counts from when the replica's thread takes the request, and is checked every
    /// 20 ms.
    ///
    /// Some operations take longer as the state grows: [`ready`](Self::ready),
    /// [`checkpoint`](Self::checkpoint), [`backup`](Self::backup), and waiting for a new member to
    /// catch up. They ignore the default timeout, but honour one that is set here.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            terms: Terms { timeout: nanos(timeout), is_explicit: true, ..self.terms },
            ..self.clone()
        }
    }

    /// A handle for requests on behalf of clients that can turn to another replica, as those of a
    /// network service can. It differs in two ways:
    ///
    /// * While this replica is [unavailable](Availability::Unavailable), a request that has not
    ///   left it is rejected after 200 ms, and does not wait for its timeout.
    /// * Dropping the [`Pending`] of a command gives it up, as its timeout would. With other
    ///   handles such a command still takes effect.
    #[must_use]
    pub fn for_relay(&self) -> Self {
        Self { terms: Terms { is_relayed: true, ..self.terms }, ..self.clone() }
    }

    /// Every request of a handle takes this way.
    #[inline]
    pub(super) fn submit<T>(&self, body: impl FnOnce(ReplySender<T>) -> Body) -> Pending<T> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request { terms: self.terms, body: body(reply) });
        Pending::receiving(receiver)
    }

    pub(super) fn operate<T>(&self, ask: impl FnOnce(ReplySender<T>) -> Operation) -> Pending<T> {
        self.submit(|reply| Body::Operation(Box::new(ask(reply))))
    }

    /// Limits `wait` to this handle's explicit timeout. The replica's thread is the timer, since
    /// the caller may have no async runtime.
    pub(super) async fn within_timeout<T>(
        &self,
        wait: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut wait = pin!(wait);
        let mut timer = None;
        poll_fn(|context| match wait.as_mut().poll(context) {
            Poll::Pending if self.terms.is_explicit => {
                let start = || self.operate(|reply| Operation::AwaitTimeout { reply });
                let expired = Pin::new(timer.get_or_insert_with(start)).poll(context);
                expired.map(|outcome| outcome.and(Err(Failure::Rejected(Reason::TimedOut))))
            }
            outcome => outcome,
        })
        .await
    }

    pub(super) fn propose_under(
        &self,
        fence: Option<Ballot>,
        count: u32,
        commands: Commands,
    ) -> Pending {
        self.submit(|reply| {
            Body::Proposal(Proposal { count, commands, fence, caller: Caller::Handle(reply) })
        })
    }

    /// Proposes one command. Resolves to its reply after the command was persisted by a majority
    /// and applied here.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        if command.len() >= Commands::LARGE_BYTES && self.shared.buffer_pool.is_some() {
            return self.propose_with(command.len(), |place| place.copy_from_slice(command));
        }
        self.propose_items(1, Commands::single(command)).single()
    }

    /// As [`Handle::propose`], for a command of `length` bytes that `write` builds in place, before
    /// this returns. It must fill all of them: they may hold parts of earlier commands. It is not
    /// called if `length` exceeds [`Handle::command_bytes_max`]. If it panics, nothing is proposed.
    ///
    /// From [`Commands::LARGE_BYTES`] on, that place becomes the leader's log entry. With RDMA and
    /// `AdapterOptions::buffer_pool_bytes` it lies in registered memory, so that the card sends it
    /// to all followers without any copy. Both hold only at the leader: a follower copies the
    /// command in order to forward it.
    ///
    /// ```
    /// # fn store(replica: &quorate_replica::Handle, image: &std::fs::File) {
    /// use std::os::unix::fs::FileExt;
    ///
    /// let reply = replica.propose_with(1 << 20, |command| {
    ///     image.read_exact_at(command, 0).expect("the image is readable");
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn propose_with(&self, length: usize, write: impl FnOnce(&mut [u8])) -> Pending {
        // The limit is checked again with the length prefix. This check precedes the allocation.
        let limit = self.command_bytes_max();
        if length > limit {
            let (reply, receiver) = oneshot::channel();
            let _ = reply.send(Err(Failure::Rejected(Reason::TooLarge { length, limit })));
            return Pending::receiving(receiver);
        }

        let commands = Commands::build(length, self.shared.buffer_pool.as_ref(), write);
        self.propose_items(1, commands).single()
    }

    /// Proposes several commands as one request, which costs much less than one request each. They
    /// are applied in this order, in one slot, with no other command between them.
    /// [`Handle::command_bytes_max`] limits them together, and there must be at least one.
    ///
    /// Resolves to their replies. Once these exceed 16 MiB, or the
    /// [work](crate::StateMachine::last_work) of a batch is spent, the remaining commands are not
    /// executed and have no reply: propose them again.
    #[must_use]
    pub fn propose_all(
        &self,
        commands: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> PendingReplies {
        let mut count = 0;
        let items = Commands::encode(0, |out| {
            for command in commands {
                batch::put_item(out, command.as_ref());
                count += 1;
            }
        });
        PendingReplies(self.propose_items(count, items))
    }

    /// [`Handle::propose_all`] for a front end that frames its commands itself, without a copy.
    ///
    /// Proposes `count` commands, each an *item*: its length as LEB128, and its bytes. They are
    /// applied in this order, after everything that this handle and its clones proposed before.
    /// Resolves to one reply per command, again as items. Once these exceed 16 MiB, the remaining
    /// commands are not executed and have no reply: propose them again.
    #[must_use]
    pub fn propose_items(&self, count: u32, commands: impl Into<Commands>) -> Pending {
        self.propose_under(None, count, commands.into())
    }

    /// Proposes one whole command group (header and commands, see [`batch`]) of a session that the
    /// client numbers itself, and may continue at another replica. Commands to the control session
    /// open and close such sessions. Resolves when the group is applied here; a retry returns the
    /// first outcome.
    #[must_use]
    #[doc(hidden)]
    pub fn propose_group(&self, group: Bytes) -> Pending<GroupOutcome> {
        self.submit(|reply| Body::Group { bytes: group, reply })
    }

    /// Runs one query.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        self.query_items(1, item(query), consistency).single()
    }

    /// Runs `count` queries, each a length-prefixed item, on one state. Once the replies exceed
    /// 2 MiB, the remaining queries have none: repeat them.
    #[must_use]
    pub fn query_items(&self, count: u32, queries: Bytes, consistency: Consistency) -> Pending {
        self.submit(|reply| Body::Read {
            queries: Queries { count, items: queries, reply: Reader::Replies(reply) },
            consistency,
        })
    }

    /// A read barrier: resolves to an empty reply when this replica has applied everything that was
    /// acknowledged before the call.
    #[must_use]
    pub fn barrier(&self) -> Pending {
        self.query_items(0, Bytes::new(), Consistency::Linearizable)
    }

    /// Reads the commands and time stamps from slot `first` on, from about 1 MiB of this replica's
    /// log. If that slot is not applied yet, it waits for it; after the request timeout it resolves
    /// without commands. To follow the log, call it again with [`Committed::next`].
    ///
    /// Fails with [`crate::Reason::Trimmed`] if the slot is gone: see [`Handle::retain_log`].
    /// On a replica that is [unavailable](Availability::Unavailable), a read that finds nothing
    /// fails too, so that the reader does not mistake an outage for an idle cluster.
    #[must_use]
    pub fn read_log(&self, first: Slot) -> Pending<Committed> {
        self.operate(|reply| Operation::ReadLog { first, reply })
    }

    /// Keeps this replica's log from slot `first` on, until the next call or its stop, and up to
    /// [`crate::NodeOptions::retained_log_bytes_max`]. `None` ends that.
    ///
    /// A replica that has to fetch the state from a peer loses the slots before it. So does one
    /// whose storage is ahead of its commit slot after a crash, if no leader commits without it.
    pub fn retain_log(&self, first: Option<Slot>) {
        self.shared.retained_from.store(first.map_or(u64::MAX, |first| first.0), Ordering::Relaxed);
    }

    /// Takes a checkpoint now. Resolves when it is durable; at once if nothing was applied since
    /// the newest one. A durable state machine takes a snapshot instead, which must be read within
    /// 5 s.
    #[must_use]
    pub fn checkpoint(&self) -> Pending<CheckpointTaken> {
        self.operate(|reply| Operation::Checkpoint { reply })
    }

    /// Reads encoded blocks of the checkpoint at `slot`, from block number `first` on: up to 1 MiB,
    /// and nothing after the last one. All blocks together are a backup, which
    /// [`crate::restore`] turns into a new cluster.
    #[must_use]
    #[doc(hidden)]
    pub fn checkpoint_blocks(&self, slot: Slot, first: u64) -> Pending {
        self.operate(|reply| Operation::Blocks { slot, first, reply })
    }

    /// Replaces the state of a replica that has [diverged](Status::diverged) by a checkpoint of a
    /// peer. Resolves when the rebuild has begun; it is complete when the status no longer reports
    /// the divergence. Fails with [`crate::Reason::NotDiverged`] or
    /// [`crate::Reason::NoCheckpoints`].
    #[must_use]
    pub fn rebuild(&self) -> Pending<()> {
        self.operate(|reply| Operation::Rebuild { reply })
    }

    /// Sets replicated time back to the clocks of a majority, which ends
    /// [`crate::Problem::TimeAhead`]. Check first that those clocks are right. This replica must be
    /// leader. [`crate::StateMachine::set_time_back`] decides what happens to deadlines.
    ///
    /// Resolves when the leader has taken the request; [`Status::time_skew_ms`] shows the outcome.
    /// A change of the leader may lose it, and repeating it is harmless.
    #[must_use]
    pub fn reset_time(&self) -> Pending<()> {
        self.operate(|reply| Operation::ResetTime { reply })
    }

    /// Changes the membership of the cluster. This replica must be leader. Resolves to the slot of
    /// the new configuration once it is proposed. The change is complete
    /// when [`Status::configuration`] is finalized. Fails with [`crate::Reason::Members`].
    ///
    /// This is a single step, and does not notice a disk that hangs: see [`Handle::change_member`].
    #[must_use]
    pub fn change_members(&self, change: Change) -> Pending<Slot> {
        self.operate(|reply| Operation::Change { change, reply })
    }

    /// Transfers leadership to `to`, or to the most suitable replica. This replica must be leader.
    /// It serves commands until its successor has received all of its proposals; then commands wait
    /// some milliseconds for the election. Resolves to the new leader.
    #[must_use]
    pub fn transfer(&self, to: Option<NodeId>) -> Pending<NodeId> {
        self.operate(|reply| Operation::Transfer { to, reply })
    }

    /// Subscribes to the notifications from now on.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        Subscription(self.shared.notifications.subscribe())
    }

    /// Sets the application tag of this replica. Each other replica shows it in
    /// [`crate::PeerStatus`]. It travels with the next row; only the newest tag is kept.
    pub fn set_app_tag(&self, app_tag: u32) {
        self.shared.app_tag.store(app_tag, Ordering::Relaxed);
        self.shared.wake();
    }

    /// The newest slot that may be visible in replies from this replica. A client that continues at
    /// another replica passes it as [`Consistency::AtLeast`].
    #[must_use]
    pub fn applied_slot(&self) -> Slot {
        Slot(self.shared.applied.load(Ordering::Acquire))
    }

    /// Whether the replica's thread has ended.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.shared.stopped.load(Ordering::Acquire)
    }

    /// Resolves when the replica's thread has ended.
    pub async fn stopped(&self) {
        // Created before the check, so that no notification is missed.
        let notified = self.shared.on_stop.notified();
        if !self.is_stopped() {
            notified.await;
        }
    }

    /// Whether this replica can serve. Cheaper than [`Handle::status`].
    #[must_use]
    pub fn availability(&self) -> Availability {
        Availability::ALL[usize::from(self.shared.availability.load(Ordering::Relaxed))]
    }

    /// The time stamp that a batch would have got in the last turn of this replica. A client that
    /// numbers its commands derives their deadlines from it.
    #[must_use]
    #[doc(hidden)]
    pub fn stamp_ms(&self) -> u64 {
        self.shared.stamp_ms.load(Ordering::Relaxed)
    }

    /// Whether the state machine is running a query at this moment.
    #[must_use]
    #[doc(hidden)]
    pub fn is_querying(&self) -> bool {
        self.shared.is_querying.load(Ordering::Relaxed)
    }

    /// The known leader. Cheaper than [`Handle::status`].
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.shared.leader.load(Ordering::Relaxed))).filter(|node| node.0 != 0)
    }

    /// Maximum size of a submission: the cluster's limit, as far as this replica has applied the
    /// log. Each command counts with its length prefix, of up to four bytes.
    /// [`Handle::set_command_bytes_max`] changes the limit.
    #[inline]
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        self.shared.quota.command_bytes_max()
    }

    /// The status of the replica, at most about 50 ms old.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.status.get()
    }

    /// The metrics of the replica in the text format of Prometheus, for the `/metrics` endpoint of
    /// your service. [`crate::status::metrics::Page`] adds yours.
    #[must_use]
    pub fn metrics(&self) -> String {
        Page::new(&self.status()).into_text()
    }
}

/// `bytes` as a length-prefixed item.
fn item(bytes: &[u8]) -> Bytes {
    let mut item = BytesMut::with_capacity(bytes.len() + LENGTH_BYTES_MAX);
    batch::put_item(&mut item, bytes);
    item.freeze()
}

/// Concurrent reads and watches.
impl Handle {
    /// Freezes the state for a read of any size and type on any thread.
    /// Commands continue while the caller reads. The view is as fresh as a query with this
    /// consistency, and fails as that would.
    ///
    /// `V` is the type that [`crate::StateMachine::view`] has boxed. If that method is missing or
    /// returns another type, the reason is [`Reason::QueryFailed`].
    ///
    /// A view keeps what later commands have replaced, in memory or on disk, until it is dropped.
    #[must_use]
    pub fn view<V: Send + 'static>(&self, consistency: Consistency) -> Pending<View<V>> {
        self.submit(|reply| {
            let reply = Reader::View(Box::new(reply));
            Body::Read { queries: Queries { count: 0, items: Bytes::new(), reply }, consistency }
        })
    }

    /// Resolves to the applied slot of this replica, as soon as that is above `slot`. Without an
    /// [explicit timeout](Handle::with_timeout) it waits indefinitely, and lets an idle replica
    /// sleep. A watch alternates between this and a [view](Handle::view).
    ///
    /// # Errors
    /// If the replica stops or becomes [unavailable](Availability::Unavailable), so that the caller
    /// does not mistake that for an idle cluster.
    pub async fn applied_after(&self, slot: Slot) -> Result<Slot, Failure> {
        self.within_timeout(self.wait_until_applied_after(slot)).await
    }

    async fn wait_until_applied_after(&self, slot: Slot) -> Result<Slot, Failure> {
        loop {
            // The replica stores the slot and then reads the flag. With the opposite order here, at
            // least one of the two sees the other's write. It clears the flag before it notifies,
            // and that reaches each future that exists by then, polled or not. So does its stop.
            let notified = self.shared.on_applied.notified();
            self.shared.is_applied_awaited.store(true, Ordering::SeqCst);
            let applied = Slot(self.shared.applied.load(Ordering::SeqCst));
            if applied > slot {
                return Ok(applied);
            }
            if self.is_stopped() {
                return Err(Failure::Rejected(Reason::Stopped));
            }
            if self.availability() == Availability::Unavailable {
                return Err(Failure::Rejected(Reason::Unavailable));
            }
            notified.await;
        }
    }

    /// Replicated time in milliseconds since 1970, as this replica continues it with its monotonic
    /// clock. `None` until the replica has joined its cluster. It is for display: only the time
    /// that a command gets is the same on all replicas.
    #[must_use]
    pub fn time_ms(&self) -> Option<u64> {
        let at_start_ms = self.shared.time_at_start_ms.load(Ordering::Relaxed);
        let elapsed = clock::elapsed(*self.shared.clock_start.get()?);
        (at_start_ms > 0).then_some(at_start_ms + elapsed.0 / 1_000_000)
    }
}
