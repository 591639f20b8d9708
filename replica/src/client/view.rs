//! Reads on the caller's thread, and what a watch waits for.

use crate::client::handle::Handle;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::{Pending, ReplySender};
use crate::client::request::{Body, Consistency, Queries};
use crate::clock;
use crate::state::extensions::{AnyView, Views};
use bytes::Bytes;
use quorate_consensus::Slot;
use std::sync::atomic::Ordering;

/// A frozen state, which commands neither change nor wait for: see [`Handle::view`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct View<V> {
    /// What [`Views::view`] has returned.
    pub state: V,
    /// The last slot that the state contains.
    pub slot: Slot,
    /// Replicated time when the view was taken, as a query would have got it.
    pub time_ms: u64,
    /// The total of [`crate::LogEvent::TimeSetBack`] up to this slot; usually 0.
    pub set_back_ms: u64,
}

impl Handle {
    /// Freezes the state of the state machine `M`, for a read of any size and type on any thread.
    /// Commands continue while the caller reads. The view is as fresh as a query with this
    /// consistency, and fails as that would.
    ///
    /// `M` is the type that implements [`Views`], also inside a `Typed` or a `Durable`. If the
    /// replica has no such views, the reason is [`Reason::QueryFailed`].
    ///
    /// A view keeps what later commands have replaced, in memory or on disk, until it is dropped.
    #[must_use]
    pub fn view<M: Views>(&self, consistency: Consistency) -> Pending<View<M::View>> {
        self.submit(|reply| {
            let reply = Reader::View(Box::new(reply));
            Body::Read { queries: Queries { count: 0, items: Bytes::new(), reply }, consistency }
        })
    }

    /// Resolves to the applied slot of this replica, as soon as that is above `slot`. It has no
    /// time limit, and does not keep an idle replica awake. A watch alternates between this and a
    /// [view](Handle::view).
    ///
    /// A replica that is cut off, or whose state machine has failed, applies nothing.
    /// [`Handle::availability`] distinguishes that from an idle cluster.
    ///
    /// # Errors
    /// If the replica stops.
    pub async fn applied_after(&self, slot: Slot) -> Result<Slot, Failure> {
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

/// The caller of a read.
pub(crate) enum Reader {
    /// It gets the replies to its queries.
    Replies(ReplySender),
    View(Box<dyn ViewSender>),
}

/// The channel for a view, without its type.
pub(crate) trait ViewSender: Send + Sync {
    fn is_gone(&self) -> bool;

    fn deliver(self: Box<Self>, outcome: Result<View<AnyView>, Failure>);
}

impl<V: Send + 'static> ViewSender for ReplySender<View<V>> {
    fn is_gone(&self) -> bool {
        self.is_closed()
    }

    fn deliver(self: Box<Self>, outcome: Result<View<AnyView>, Failure>) {
        let mismatch = |_| {
            let text = format!("the views of this replica are no `{}`", std::any::type_name::<V>());
            Failure::Rejected(Reason::QueryFailed(text))
        };
        let _ = self.send(outcome.and_then(|View { state, slot, time_ms, set_back_ms }| {
            Ok(View { state: *state.downcast().map_err(mismatch)?, slot, time_ms, set_back_ms })
        }));
    }
}

impl Reader {
    pub(crate) fn is_view(&self) -> bool {
        matches!(self, Self::View(_))
    }

    /// Whether the caller has dropped its [`Pending`].
    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Replies(sender) => sender.is_closed(),
            Self::View(sender) => sender.is_gone(),
        }
    }

    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Replies(sender) => drop(sender.send(Err(failure))),
            Self::View(sender) => sender.deliver(Err(failure)),
        }
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_view() { "View" } else { "Replies" })
    }
}
