//! The state machine, which connects the book to sessions, timers and events.

use crate::book::Book;
use crate::messages::{Command, DROP_COPY, Event, Fill, Party, Record, Reply, Why, fills_topic};
use quorate::session::{Ended, SessionInfo};
use quorate::{TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::RangeInclusive;

type Context = TypedContext<Exchange>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Exchange {
    pub book: Book,
}

/// A client chooses its session's name, but the principal comes from its verified certificate.
fn gateway_of(session: &SessionInfo) -> Option<u16> {
    let principal = session.principal().filter(|principal| *principal == session.name())?;
    principal.strip_prefix("gateway-")?.parse().ok()
}

fn publish(context: &Context, event: Event) {
    let time_ns = context.time_ns();
    context.emit(DROP_COPY, &Record { time_ns, event });
    if let Event::Traded { maker, taker, price, quantity } = event {
        for Party { order, gateway } in [maker, taker] {
            context.emit(&fills_topic(gateway), &Fill { order, price, quantity, time_ns });
        }
    }
}

impl TypedStateMachine for Exchange {
    type Command = Command;
    type Reply = Reply;
    type Query = ();
    /// The number of resting orders.
    type Answer = usize;

    const APPLICATION_NAME: Option<&str> = Some("exchange");
    const VERSIONS: RangeInclusive<u32> = 1..=if cfg!(feature = "v2") { 2 } else { 1 };

    fn apply(&mut self, context: &Context, command: Command) -> Reply {
        let Some(session) = context.session() else { return Reply::NotAGateway };
        let Some(gateway) = gateway_of(&session) else { return Reply::NotAGateway };
        let report = |event| publish(context, event);
        match command {
            Command::Place(order) => {
                let id = self.book.place(order, gateway, session.id(), context.time_ms, report);
                Reply::Placed(id)
            }
            Command::Cancel(id) if self.book.owner(id) == Some(gateway) => {
                self.book.cancel(id, Why::Requested, report);
                Reply::Cancelled
            }
            Command::Cancel(_) => Reply::UnknownOrder,
        }
    }

    fn query(&self, _: &Context, (): ()) -> usize {
        self.book.len()
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        if gateway_of(session).is_none() {
            context.end_session(session.name());
        }
        Ok(())
    }

    /// Cancel on disconnect: the gateway has logged off, died, or been replaced.
    fn session_ended(&mut self, _: &Context, session: &SessionInfo, _: Ended) -> io::Result<()> {
        self.book.disconnect(session.id());
        Ok(())
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.book.next_sweep_ms()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.book.sweep(context.time_ms, |event| publish(context, event));
        Ok(())
    }

    #[cfg(feature = "v2")]
    fn version_of(command: &Command) -> u32 {
        use crate::messages::Lifetime::FillOrKill;
        if matches!(command, Command::Place(order) if order.lifetime == FillOrKill) { 2 } else { 1 }
    }
}
