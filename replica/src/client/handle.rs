//! [`Handle`], the interface for clients in the replica's own process.

use crate::client::batches::JOINING_BYTES_MAX;
use crate::client::commands::{Commands, item_bytes};
use crate::client::consistency::Consistency;
use crate::client::operations::Operation;
use crate::client::outcome::{Committed, Failure, Reason};
use crate::client::pending::{Pending, PendingReplies, ReplySender};
use crate::client::request::{BatchKey, Body, Queries, ReadKey, Request, Terms};
use crate::client::shared::Shared;
use crate::client::subscription::Subscription;
use crate::client::view::{Reader, View};
use crate::clock;
use crate::events::feed::Feed;
use crate::events::position::Position;
use crate::events::store::LocalSource;
use crate::options::nanos;
use crate::status::Copies;
use crate::status::{Availability, CheckpointTaken};
use bytes::Bytes;
use quorate_consensus::{Ballot, Change, NodeId, Slot, batch};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// Sends commands, queries and admin requests to the local replica.
///
/// Clones of a handle refer to the same replica. You can call its methods from any thread, inside
/// or outside an async runtime. Most of them return a [`Pending`], which you can await or block on.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(super) terms: Terms,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { terms: Terms::new(shared.request_timeout), shared }
    }

    /// Returns a handle whose requests use this timeout instead of
    /// [`crate::NodeOptions::request_timeout`]. This is as cheap as a clone, so each request can
    /// have its own timeout: `handle.with_timeout(left).propose(command)`.
    ///
    /// The timeout is rounded up to whole milliseconds. It starts when the replica's thread picks
    /// up the request, and is checked every 20 ms.
    ///
    /// Some operations take longer as the state grows: [`ready`](Self::ready),
    /// [`checkpoint`](Self::checkpoint), [`backup`](Self::backup), and waiting for a new member to
    /// catch up. They ignore the default timeout, but do honour one that you set here.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { terms: self.terms.with_timeout(timeout), ..self.clone() }
    }

    /// Returns a handle for relaying requests from clients that could fail over to another replica,
    /// such as the clients of a network service. It differs from a normal handle in two ways:
    ///
    /// * While this replica is [unavailable](Availability::Unavailable), a request that has not
    ///   been sent to the leader yet is rejected after 200 ms instead of waiting for its timeout.
    /// * Dropping a command's [`Pending`] abandons the command, as if it had timed out. With a
    ///   normal handle, the command would still take effect.
    #[must_use]
    pub fn for_relay(&self) -> Self {
        Self { terms: Terms { is_relayed: true, ..self.terms }, ..self.clone() }
    }

    /// Like [`for_relay`](Self::for_relay), but a command that has been sent waits for its outcome
    /// for up to `total`. Its timeout is renewed for as long as its [`Pending`] exists, and it
    /// still takes effect at most once. This suits protocols whose clients cannot retry safely.
    #[must_use]
    pub fn for_patient_relay(&self, total: Duration) -> Self {
        let renewable = nanos(total).since(self.terms.timeout);
        let renewable_ms = u32::try_from(renewable.0 / 1_000_000).unwrap_or(u32::MAX);
        Self { terms: Terms { is_relayed: true, renewable_ms, ..self.terms }, ..self.clone() }
    }

    /// All of a handle's requests go through here, except for its own commands.
    #[inline]
    pub(super) fn submit<T>(&self, body: impl FnOnce(ReplySender<T>) -> Body) -> Pending<T> {
        let (reply, receiver) = oneshot::channel();
        let mut staged = Vec::with_capacity(1);
        self.shared.stage(Request { terms: self.terms, body: body(reply) }, &mut staged);
        self.shared.submit_all(&mut staged);
        Pending::receiving(receiver)
    }

    pub(super) fn operate<T>(&self, ask: impl FnOnce(ReplySender<T>) -> Operation) -> Pending<T> {
        self.submit(|reply| Body::Operation(Box::new(ask(reply))))
    }

    /// Limits `wait` to this handle's explicit timeout. The replica's thread acts as the timer,
    /// because the caller may not have an async runtime.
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

    #[inline]
    fn batch_key(&self, fence: Option<Ballot>) -> BatchKey {
        BatchKey { terms: self.terms, fence }
    }

    /// Proposes one command, and resolves to its reply as an item.
    #[inline]
    pub(super) fn propose_under(&self, fence: Option<Ballot>, command: &[u8]) -> Pending {
        let key = self.batch_key(fence);
        let length = item_bytes(command.len());
        Pending::batched(self.shared.join(length, |to| to.batches.append(key, command)))
    }

    /// Proposes one command. Resolves to its reply once a majority has persisted the command and
    /// this replica has applied it.
    ///
    /// The command is copied into the batch that the replica will send next, so commands that are
    /// proposed at about the same time share most of their cost.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.propose_under(None, command).single()
    }

    /// Like [`Handle::propose`], but lets `write` build a command of `length` bytes directly in the
    /// batch. On an RDMA leader, the NIC then sends those very bytes to all followers.
    ///
    /// `write` runs before this method returns, and gets a buffer of zeros. It is not called if the
    /// command is rejected at once, for example because `length` exceeds
    /// [`Handle::command_bytes_max`]. If it panics, nothing is proposed. Other callers don't wait
    /// for a slow `write`.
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
        // Check before allocating. The limit is checked again later, including the length prefix.
        let limit = self.command_bytes_max();
        if length > limit {
            return Pending::batched(Err(Reason::TooLarge { length, limit }));
        }

        let key = self.batch_key(None);
        let write = |command: &mut [u8]| {
            // The buffer may have held other callers' commands.
            command.fill(0);
            write(command);
        };
        let add = |to: &Shared| to.batches.append_with(key, length, write);
        Pending::batched(self.shared.join(item_bytes(length), add)).single()
    }

    /// Proposes several commands as one request, which costs the caller less than one request per
    /// command. They are applied in order, in a single slot, with no other command in between.
    /// There must be at least one command, and [`Handle::command_bytes_max`] limits their total
    /// size.
    ///
    /// Resolves to their replies. If the replies exceed 16 MiB, the remaining commands are not
    /// executed and get no reply. Propose those again.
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

    /// Like [`Handle::propose_all`], but avoids a copy for front ends that do their own framing.
    ///
    /// Proposes `count` commands, each encoded as an item: its length in LEB128, followed by its
    /// bytes. They are applied in order, after everything that this handle and its clones have
    /// proposed before. Resolves to one reply per command, also encoded as items. If the replies
    /// exceed 16 MiB, the remaining commands are not executed and get no reply. Propose those
    /// again.
    #[must_use]
    pub fn propose_items(&self, count: u32, commands: impl Into<Commands>) -> Pending {
        let commands = commands.into();
        if let Some(command) = commands.only_command(count)
            && command.len() <= JOINING_BYTES_MAX
        {
            return self.propose_under(None, command);
        }
        let key = self.batch_key(None);
        let length = commands.len();
        Pending::batched(self.shared.join(length, |to| to.batches.push(key, count, commands)))
    }

    /// Runs one read-only query with the given consistency, and resolves to its reply. Like
    /// commands, queries that arrive at about the same time share most of their cost.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        let key = ReadKey { terms: self.terms, consistency, are_separate: true };
        let length = item_bytes(query.len());
        Pending::batched(self.shared.join(length, |to| to.reads.append(key, query))).single()
    }

    /// Runs `count` queries, each a length-prefixed item, against the same state. If the replies
    /// exceed 2 MiB, the remaining queries get no reply, and you need to send them again.
    #[must_use]
    pub fn query_items(&self, count: u32, queries: Bytes, consistency: Consistency) -> Pending {
        let key = ReadKey { terms: self.terms, consistency, are_separate: count == 1 };
        let length = queries.len();
        Pending::batched(self.shared.join(length, |to| to.reads.push(key, count, queries.into())))
    }

    /// Like [`Handle::query_items`], but a single query shares a batch with those of other callers.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn query_copied_items(
        &self,
        count: u32,
        items: &[u8],
        consistency: Consistency,
    ) -> Pending {
        let mut rest = items;
        let Some(query) = batch::take_item(&mut rest).filter(|_| count == 1 && rest.is_empty())
        else {
            return self.query_items(count, Bytes::copy_from_slice(items), consistency);
        };
        let key = ReadKey { terms: self.terms, consistency, are_separate: true };
        Pending::batched(self.shared.join(items.len(), |to| to.reads.append(key, query)))
    }

    /// A read barrier. Resolves to an empty reply once this replica has applied every write that
    /// was acknowledged before the call.
    #[must_use]
    pub fn barrier(&self) -> Pending {
        self.query_items(0, Bytes::new(), Consistency::Linearizable)
    }

    /// Reads commands and timestamps from this replica's log, starting at slot `first` and covering
    /// about 1 MiB. If that slot has not been applied yet, the call waits for it, and resolves with
    /// no commands after the request timeout. To follow the log, call this again with
    /// [`Committed::next`].
    ///
    /// Fails with [`crate::Reason::Trimmed`] if the slot is no longer in the log; see
    /// [`Handle::retain_log`]. If the replica is [unavailable](Availability::Unavailable), a read
    /// that finds nothing also fails, so that you don't mistake an outage for an idle cluster.
    #[must_use]
    pub fn read_log(&self, first: Slot) -> Pending<Committed> {
        self.operate(|reply| Operation::ReadLog { first, reply })
    }

    /// Keeps this replica's log from slot `first` on, up to a size of
    /// [`crate::NodeOptions::retained_log_bytes_max`]. The setting lasts until the next call or
    /// until the replica stops. Pass `None` to release the log.
    ///
    /// Earlier slots can still be lost in two cases: when the replica has to fetch the state from a
    /// peer, and when its storage is ahead of its commit slot after a crash and no leader can
    /// commit without it.
    pub fn retain_log(&self, first: Option<Slot>) {
        self.shared.retained_from.store(first.map_or(u64::MAX, |first| first.0), Ordering::Relaxed);
    }

    /// Takes a checkpoint now, and resolves when it is durable. Resolves immediately if nothing has
    /// been applied since the newest checkpoint. A durable state machine takes a snapshot instead,
    /// which you must start reading within 5 s.
    #[must_use]
    pub fn checkpoint(&self) -> Pending<CheckpointTaken> {
        self.operate(|reply| Operation::Checkpoint { reply })
    }

    /// Replaces the state of a [diverged](crate::Status::diverged) replica with a peer's
    /// checkpoint. Resolves when the rebuild has started. It is complete when the status no longer
    /// reports the divergence. Fails with [`crate::Reason::NotDiverged`] or
    /// [`crate::Reason::NoCheckpoints`].
    #[must_use]
    pub fn rebuild(&self) -> Pending<()> {
        self.operate(|reply| Operation::Rebuild { reply })
    }

    /// Sets replicated time back to the majority's clocks, which clears
    /// [`crate::Problem::TimeAhead`]. Make sure that those clocks are correct first. This replica
    /// must be the leader. [`crate::StateMachine::set_time_back`] decides what happens to
    /// deadlines.
    ///
    /// Resolves when the leader has accepted the request; check
    /// [`crate::Status::time_skew_ms`] for the result. The request can be lost in a leader change,
    /// but it is safe to retry.
    #[must_use]
    pub fn reset_time(&self) -> Pending<()> {
        self.operate(|reply| Operation::ResetTime { reply })
    }

    /// Proposes a single membership change. This replica must be the leader. Resolves to the new
    /// configuration's slot as soon as it is proposed. The change is complete when
    /// [`crate::Status::configuration`] is finalized. Fails with [`crate::Reason::Members`].
    ///
    /// This is a low-level step that does not check for stalled disks. You usually want
    /// [`Handle::change_member`] instead.
    #[must_use]
    pub fn change_members(&self, change: Change) -> Pending<Slot> {
        self.operate(|reply| Operation::Change { change, reply })
    }

    /// Transfers leadership to `to`, or to the most suitable replica if `to` is `None`, and
    /// resolves to the new leader. This replica must be the leader. It keeps serving commands until
    /// its successor has received all of its proposals. After that, commands wait a few
    /// milliseconds for the election.
    ///
    /// A replica that is down, or reports a fault such as a hung state machine or a deleted data
    /// directory, is never chosen. If `to` is one, the call fails with
    /// [`crate::Reason::NotTransferred`].
    #[must_use]
    pub fn transfer(&self, to: Option<NodeId>) -> Pending<NodeId> {
        self.operate(|reply| Operation::Transfer { to, reply })
    }

    /// Subscribes to all future [notifications](Subscription).
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        Subscription(self.shared.notifications.subscribe())
    }

    /// Sets this replica's application tag, which the other replicas show in [`crate::PeerStatus`].
    /// It needs no quorum, so replicas can use it to compare a hash of their local settings. The
    /// tag is sent with the next heartbeat, and only the newest value is kept. Its two lowest bits
    /// are dropped, because the replica uses them to report its health.
    pub fn set_app_tag(&self, app_tag: u32) {
        self.shared.app_tag.store(app_tag, Ordering::Relaxed);
        self.shared.wake();
    }

    /// The newest slot that may be visible in this replica's replies. A client that switches to
    /// another replica can pass it as [`Consistency::AtLeast`] to avoid reading older data.
    #[must_use]
    pub fn applied_slot(&self) -> Slot {
        Slot(self.shared.applied.load(Ordering::Acquire))
    }

    /// Waits until `slot` is durable in the logs of at least the `wanted` replicas, and returns
    /// those that have it. Pass [`Copies::default`] to count them at once.
    ///
    /// An acknowledged command is already on a majority, so you only need this for more than that.
    /// Only connected members count, learners too. A follower hears from the other followers once
    /// per heartbeat. There is no timeout, so drop the result to give up.
    #[must_use]
    pub fn copies(&self, slot: Slot, wanted: Copies) -> Pending<Copies> {
        self.operate(|reply| Operation::Copies { slot, wanted, reply })
    }

    /// Whether the replica has stopped.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.shared.stopped.load(Ordering::Acquire)
    }

    /// Waits until the replica has stopped.
    pub async fn stopped(&self) {
        // Create this before the check, so that we cannot miss a notification.
        let notified = self.shared.on_stop.notified();
        if !self.is_stopped() {
            notified.await;
        }
    }

    /// Whether this replica can currently serve requests. Cheaper than [`Handle::status`].
    #[must_use]
    pub fn availability(&self) -> Availability {
        Availability::ALL[usize::from(self.shared.availability.load(Ordering::Acquire))]
    }

    /// The current leader, if this replica knows one. Cheaper than [`Handle::status`].
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.shared.leader.load(Ordering::Relaxed))).filter(|node| node.0 != 0)
    }

    /// The maximum size of a submission. This is the cluster-wide limit as of this replica's
    /// applied slot, and [`Handle::set_command_bytes_max`] changes it. Each command's length
    /// prefix, which takes up to four bytes, counts toward the limit.
    #[inline]
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        self.shared.quota.command_bytes_max()
    }
}

/// Concurrent reads and watches.
impl Handle {
    /// Takes a read-only snapshot of the state, which you can read on any thread for as long as you
    /// like while commands continue. The view is as fresh as a query with the same consistency, and
    /// can fail for the same reasons.
    ///
    /// `V` is the type that [`crate::StateMachine::view`] boxes. If that method is not implemented
    /// or returns another type, this fails with [`Reason::QueryFailed`].
    ///
    /// Until you drop it, a view holds on to data that later commands have replaced, in memory or
    /// on disk.
    #[must_use]
    pub fn view<V: Send + 'static>(&self, consistency: Consistency) -> Pending<View<V>> {
        self.submit(|reply| Body::Read {
            queries: Queries::none(Reader::View(Box::new(reply))),
            consistency,
        })
    }

    /// Subscribes to the [events](crate::Context::emit) of `topic` that follow the position
    /// `after`.
    ///
    /// Pass [`Position::START`] for all events, or a position that you have stored. For the events
    /// from now on, wait for a [barrier](Handle::barrier), and pass [`Position::after`] with the
    /// [applied slot](Handle::applied_slot).
    #[must_use]
    pub fn subscribe_to(&self, topic: &str, after: Position) -> Feed {
        Feed::new(LocalSource::new(Arc::clone(&self.shared.events), topic, after), after)
    }

    /// Waits until this replica has applied a slot after `slot`, and returns its applied slot. To
    /// watch for changes, alternate between this method and [`Handle::view`]. Without an [explicit
    /// timeout](Handle::with_timeout) it waits indefinitely, and does not keep an idle replica
    /// awake.
    ///
    /// # Errors
    /// Fails if the replica stops or becomes [unavailable](Availability::Unavailable), so that you
    /// don't mistake an outage for an idle cluster.
    pub async fn applied_after(&self, slot: Slot) -> Result<Slot, Failure> {
        self.within_timeout(self.wait_until_applied_after(slot)).await
    }

    async fn wait_until_applied_after(&self, slot: Slot) -> Result<Slot, Failure> {
        loop {
            // The replica stores the slot and then reads the flag. We do the opposite here, so at
            // least one side sees the other's write. The replica clears the flag before it
            // notifies, and the notification reaches every future that exists by then, polled or
            // not. The same holds when it stops.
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
                // A replica that is shutting down becomes unavailable before it counts as stopped.
                let is_stopping = self.shared.stopping.load(Ordering::Acquire);
                let reason = if is_stopping { Reason::Stopped } else { Reason::Unavailable };
                return Err(Failure::Rejected(reason));
            }
            notified.await;
        }
    }

    /// This replica's estimate of replicated time, in milliseconds since 1970, or `None` until it
    /// has joined its cluster. The estimate is extrapolated with the local monotonic clock, so use
    /// it only for display. Only the time that is passed to a command is the same on all replicas.
    #[must_use]
    pub fn time_ms(&self) -> Option<u64> {
        let at_start_ms = self.shared.time_at_start_ms.load(Ordering::Relaxed);
        let elapsed = clock::elapsed(*self.shared.clock_start.get()?);
        (at_start_ms > 0).then_some(at_start_ms + elapsed.0 / 1_000_000)
    }
}
