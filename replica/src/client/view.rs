//! [`View`], a snapshot of the state that the caller reads on its own thread.

use crate::client::completion::Completer;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::port_client::PortReply;
use crate::state::guard::discard;
use crate::state::state_machine::AnyView;
use quorate_consensus::Slot;

/// A read-only snapshot of the state. Commands do not change it or wait for it. See
/// [`crate::Handle::view`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct View<V> {
    /// The value that [`crate::StateMachine::view`] returned.
    pub state: V,
    /// The last slot that the state includes.
    pub slot: Slot,
    /// Replicated time when the view was taken, as a query would have seen it.
    pub time_ms: u64,
    /// The total of [`crate::LogEvent::TimeSetBack`] up to this slot; usually 0.
    pub set_back_ms: u64,
}

/// The caller of a read.
pub(crate) enum Reader {
    /// Callers that expect replies to their queries.
    Replies(Completer),
    /// A remote client, which sends again whatever gets no reply.
    Port(PortReply),
    /// The replica's own read barrier.
    Barrier(ReplySender),
    View(Box<dyn ViewSender>),
}

/// A type-erased channel for a view.
pub(crate) trait ViewSender: Send + Sync {
    fn is_gone(&self) -> bool;

    fn deliver(self: Box<Self>, outcome: Result<View<AnyView>, Failure>);
}

impl<V: Send + 'static> ViewSender for ReplySender<View<V>> {
    fn is_gone(&self) -> bool {
        self.is_closed()
    }

    fn deliver(self: Box<Self>, outcome: Result<View<AnyView>, Failure>) {
        let mismatch = |state: AnyView| {
            // The caller must get its reply even if the view's destructor panics.
            discard(state);
            let text = format!(
                "`StateMachine::view` did not return a `{}`; ask for the type that it boxes",
                std::any::type_name::<V>()
            );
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

    /// The number of callers.
    pub(crate) fn count(&self) -> u32 {
        if let Self::Replies(callers) = self { callers.callers() } else { 1 }
    }

    /// Whether any caller has dropped its [`crate::Pending`].
    pub(crate) fn has_gone(&self) -> bool {
        matches!(self, Self::Replies(callers) if callers.gone() > 0) || self.is_closed()
    }

    /// Whether all callers have.
    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Replies(callers) => callers.gone() == callers.callers(),
            Self::Port(reply) => reply.is_closed(),
            Self::Barrier(sender) => sender.is_closed(),
            Self::View(sender) => sender.is_gone(),
        }
    }

    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Replies(callers) => callers.fail(failure),
            Self::Port(reply) => reply.send(Err(failure)),
            Self::Barrier(sender) => drop(sender.send(Err(failure))),
            Self::View(sender) => sender.deliver(Err(failure)),
        }
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_view() { "View" } else { "Replies" })
    }
}
