//! The interface for clients in the same process.

use crate::client::commands::{Commands, LENGTH_BYTES_MAX};
use crate::client::outcome::{Committed, GroupOutcome};
use crate::client::pending::Pending;
use crate::client::request::{Consistency, Request, Shared};
use crate::client::subscription::Subscription;
use crate::status::metrics::Page;
use crate::status::{CheckpointTaken, Status};
use bytes::{Bytes, BytesMut};
use quorate_consensus::{Change, NodeId, Slot, batch};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Sends requests to the local replica. Clones share the replica. All methods may be called from
/// any thread, inside or outside an async runtime.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
}

impl Handle {
    /// Proposes one command. Resolves to its reply after the command was persisted by a majority
    /// and applied here.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.propose_items(1, Commands::single(command)).single()
    }

    /// Proposes `count` commands, each a length-prefixed item (see [`batch::put_item`]). They are
    /// applied in this order, after everything that this handle and its clones proposed before.
    /// Resolves to one reply per command, again as items. Once these exceed 16 MiB, the remaining
    /// commands are not executed and have no reply: propose them again.
    #[must_use]
    #[doc(hidden)]
    pub fn propose_items(&self, count: u32, commands: impl Into<Commands>) -> Pending {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Propose { count, commands: commands.into(), reply });
        Pending::receiving(receiver)
    }

    /// Proposes one whole command group (header and commands, see [`batch`]) of a session that the
    /// client numbers itself, and may continue at another replica. Commands to the control session
    /// open and close such sessions. Resolves when the group is applied here; a retry returns the
    /// first outcome.
    #[must_use]
    #[doc(hidden)]
    pub fn propose_group(&self, group: Bytes) -> Pending<GroupOutcome> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Group { bytes: group, reply });
        Pending::receiving(receiver)
    }

    /// Runs one query.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        self.query_items(1, item(query), consistency).single()
    }

    /// Runs `count` queries, each a length-prefixed item, on one state. Once the replies exceed
    /// 2 MiB, the remaining queries have none: repeat them.
    #[must_use]
    #[doc(hidden)]
    pub fn query_items(&self, count: u32, queries: Bytes, consistency: Consistency) -> Pending {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Read { count, queries, consistency, reply });
        Pending::receiving(receiver)
    }

    /// Resolves to an empty reply when this replica has applied everything that was acknowledged
    /// before the call.
    #[must_use]
    pub fn barrier(&self) -> Pending {
        self.query_items(0, Bytes::new(), Consistency::Linearizable)
    }

    /// Reads the commands that took effect from slot `first` on, from about 1 MiB of this replica's
    /// log. If that slot is not applied yet, it waits for it; after the request timeout it resolves
    /// without commands. To follow the log, call it again with [`Committed::next`].
    ///
    /// Fails with [`crate::Reason::Trimmed`] if the slot is gone: see [`Handle::retain_log`].
    #[must_use]
    pub fn read_log(&self, first: Slot) -> Pending<Committed> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::ReadLog { first, reply });
        Pending::receiving(receiver)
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
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Checkpoint { reply });
        Pending::receiving(receiver)
    }

    /// Reads encoded blocks of the checkpoint at `slot`, from block number `first` on: up to 1 MiB,
    /// and nothing after the last one. All blocks together are a backup, which
    /// [`crate::restore`] turns into a new cluster.
    #[must_use]
    #[doc(hidden)]
    pub fn checkpoint_blocks(&self, slot: Slot, first: u64) -> Pending {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Blocks { slot, first, reply });
        Pending::receiving(receiver)
    }

    /// Replaces the state of a replica that has [diverged](Status::diverged) by a checkpoint of a
    /// peer. Resolves when the rebuild has begun; it is complete when the status no longer reports
    /// the divergence. Fails with [`crate::Reason::NotDiverged`] or
    /// [`crate::Reason::NoCheckpoints`].
    #[must_use]
    pub fn rebuild(&self) -> Pending<()> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Rebuild { reply });
        Pending::receiving(receiver)
    }

    /// Sets replicated time back to the clocks of a majority, which ends
    /// [`crate::Problem::TimeAhead`]. Check first that those clocks are right. This replica must be
    /// leader. [`crate::StateMachine::set_time_back`] decides what happens to deadlines.
    ///
    /// Resolves when the leader has taken the request; [`Status::time_skew_ms`] shows the outcome.
    /// A change of the leader may lose it, and repeating it is harmless.
    #[must_use]
    pub fn reset_time(&self) -> Pending<()> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::ResetTime { reply });
        Pending::receiving(receiver)
    }

    /// Changes the membership of the cluster. This replica must be leader. Resolves to the slot of
    /// the new configuration once it is proposed. The change is complete
    /// when [`Status::configuration`] is finalized. Fails with [`crate::Reason::Members`].
    #[must_use]
    pub fn change_members(&self, change: Change) -> Pending<Slot> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Change { change, reply });
        Pending::receiving(receiver)
    }

    /// Transfers leadership to `to`, or to the most suitable replica. This replica must be leader.
    /// It serves commands until its successor has received all of its proposals; then commands wait
    /// some milliseconds for the election. Resolves to the new leader.
    #[must_use]
    pub fn transfer(&self, to: Option<NodeId>) -> Pending<NodeId> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Transfer { to, reply });
        Pending::receiving(receiver)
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

    /// The known leader. Cheaper than [`Handle::status`].
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.shared.leader.load(Ordering::Relaxed))).filter(|node| node.0 != 0)
    }

    /// Maximum size of a submission: the cluster's limit, as far as this replica has applied the
    /// log. [`Handle::set_command_bytes_max`] changes it.
    #[inline]
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        self.shared.command_bytes_max()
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
