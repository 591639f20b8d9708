//! [`Step`], one call to the state machine, as [`Replay::step_through`](super::Replay) shows it.

use crate::events::encoding::pairs;
use crate::events::position::{Place, Position};
use crate::events::store::EventStore;
use crate::state::call::Call;
use crate::state::replicated_state::{AppliedCommands, Outcomes};
use crate::state::scope;
use crate::state::state_machine::Context;
use quorate_consensus::Slot;
use quorate_consensus::session::SessionInfo;

/// A call to the state machine that has just returned.
#[derive(Debug)]
#[non_exhaustive]
pub struct Step<'a, M> {
    /// The slot that caused it.
    pub slot: Slot,
    /// Whether the directory shows that this slot was committed. The newest slots of a log lack
    /// that evidence, and the cluster may have replaced them.
    pub is_committed: bool,
    /// Its [`Context::time_ns`].
    pub time_ns: u64,
    /// The method and its arguments, and a command's reply.
    pub call: Call<'a>,
    /// The named session that has sent the command, or that was opened or has ended.
    pub session: Option<&'a SessionInfo>,
    /// The events that this call has emitted.
    pub events: &'a [Emitted<'a>],
    /// The state machine, just after the call.
    pub machine: &'a M,
}

/// An event of a [`Step`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Emitted<'a> {
    /// The position that subscribers got with it.
    pub position: Position,
    /// Its topic.
    pub topic: &'a str,
    /// Its payload.
    pub payload: &'a [u8],
}

pub(super) type OnStep<'a, M> = dyn FnMut(&Step<'_, M>) + 'a;

/// Follows the application of one slot.
pub(super) struct SlotObserver<'a, 'b, M> {
    /// The number of commands that were applied for the first time.
    pub(super) commands: u64,
    on_step: Option<&'a mut OnStep<'b, M>>,
    store: &'a EventStore,
    is_committed: bool,
    /// The number and the encoded size of the events that earlier steps have shown.
    shown_events: u32,
    shown_bytes: usize,
}

impl<'a, 'b, M> SlotObserver<'a, 'b, M> {
    pub(super) fn new(
        on_step: Option<&'a mut OnStep<'b, M>>,
        store: &'a EventStore,
        is_committed: bool,
    ) -> Self {
        Self { commands: 0, on_step, store, is_committed, shown_events: 0, shown_bytes: 0 }
    }
}

impl<M> Outcomes<M> for SlotObserver<'_, '_, M> {
    fn on_applied(&mut self, commands: &AppliedCommands<'_>) {
        self.commands += u64::from(commands.count);
    }

    fn on_call(&mut self, machine: &M, context: &Context, call: Call<'_>) {
        let Some(on_step) = &mut self.on_step else { return };
        let (slot, time_ns, era) = (context.slot, context.time_ns(), self.store.era());
        scope::suspend(|sender, emitted| {
            let events = pairs(&emitted[self.shown_bytes..]).zip(self.shown_events..);
            let events: Vec<_> = events
                .map(|((topic, payload), index)| Emitted {
                    position: Position { place: Place(slot, index), era },
                    topic: str::from_utf8(topic).expect("`emit` takes text"),
                    payload,
                })
                .collect();
            self.shown_events += events.len() as u32;
            self.shown_bytes = emitted.len();

            let session = match call {
                Call::SessionOpened(session) | Call::SessionEnded(session, _) => Some(session),
                _ => sender,
            };
            let (is_committed, events) = (self.is_committed, &events[..]);
            on_step(&Step { slot, is_committed, time_ns, call, session, events, machine });
        });
    }
}
