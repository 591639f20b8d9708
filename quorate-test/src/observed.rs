//! [`Observed`], which is what a test's invariants see.

use crate::history::{Call, Recorder};
use quorate::session::SessionInfo;
use quorate::{Bytes, BytesMut, Context, Typed, TypedStateMachine};
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;

/// See [`Simulation::invariant`](crate::Simulation::invariant).
pub(crate) type Invariant = Arc<dyn Fn(&Observed<'_>) + Send + Sync>;

/// All events so far, by topic.
pub(crate) type Topics = BTreeMap<String, Vec<Bytes>>;

/// The state machine after a slot, with its sessions and events. See
/// [`Simulation::invariant`](crate::Simulation::invariant).
pub struct Observed<'a> {
    pub(crate) machine: RefCell<&'a mut dyn Recorder>,
    pub(crate) context: Context,
    pub(crate) sessions: Vec<SessionInfo>,
    pub(crate) topics: &'a Topics,
}

impl Observed<'_> {
    /// A copy of the typed state machine. For any other, use [`Observed::query`].
    ///
    /// # Panics
    /// Panics if the state machine is not an `M`.
    #[must_use]
    pub fn state<M: TypedStateMachine>(&self) -> M {
        let machine = self.machine.borrow();
        let typed = machine.in_memory().and_then(|it| it.downcast_ref::<Typed<M>>());
        typed.unwrap_or_else(|| panic!("the state is not a `{}`", type_name::<M>())).state().clone()
    }

    /// The state machine's answer to a query in bytes.
    ///
    /// # Panics
    /// Panics if the query does.
    #[must_use]
    pub fn query(&self, query: &[u8]) -> BytesMut {
        let answer = self.machine.borrow_mut().call(&self.context, &Call::Query(query.into()));
        answer.unwrap_or_else(|problem| panic!("{problem}"))
    }

    /// The sessions that are open, in the order of their names. This includes those whose client
    /// has died but which have not expired yet, and those that the state machine keeps.
    #[must_use]
    pub fn sessions(&self) -> &[SessionInfo] {
        &self.sessions
    }

    /// Everything that a subscriber of `topic` has received since the start, in order.
    #[must_use]
    pub fn events(&self, topic: &str) -> &[Bytes] {
        self.topics.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Like [`Observed::events`], for the events of a typed state machine.
    ///
    /// # Panics
    /// Panics if an event is not an `E`.
    #[must_use]
    pub fn typed_events<E: DeserializeOwned>(&self, topic: &str) -> Vec<E> {
        let decode = |event: &Bytes| {
            quorate::typed::decode(event)
                .unwrap_or_else(|error| panic!("an event of \"{topic}\": {error}"))
        };
        self.events(topic).iter().map(decode).collect()
    }
}

impl Debug for Observed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observed").field("slot", &self.context.slot).finish_non_exhaustive()
    }
}
