//! Gives every feature of every Rust interface the same shape.

use crate::machines::{EMIT, TOPIC, TypedEcho};
use anyhow::{Result, bail};
use quorate::events::Feed;
use quorate::typed::{TypedFeed, TypedPending};
use quorate::{Client, Consistency, Failure, Handle, Pending, Position, TypedClient};
use std::rc::Rc;
use std::time::Duration;

const SESSION: &str = "load";
const SESSION_TTL: Duration = Duration::from_secs(10);
const SPIN_LIMIT: Duration = Duration::from_millis(1);

/// How a caller waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    Blocking,
    Spinning,
    Async,
}

pub(crate) enum Call {
    Bytes(Pending),
    Typed(TypedPending<String>),
}

impl Call {
    /// Returns the size of the reply.
    pub(crate) async fn finish(self, style: Style) -> Result<usize, Failure> {
        Ok(match (self, style) {
            (Self::Bytes(call), Style::Blocking) => call.wait()?.len(),
            (Self::Bytes(call), Style::Spinning) => call.spin_wait(SPIN_LIMIT)?.len(),
            (Self::Bytes(call), Style::Async) => call.await?.len(),
            (Self::Typed(call), Style::Blocking) => call.wait()?.len(),
            (Self::Typed(call), Style::Spinning) => call.spin_wait(SPIN_LIMIT)?.len(),
            (Self::Typed(call), Style::Async) => call.await?.len(),
        })
    }
}

pub(crate) enum Events {
    Bytes(Feed),
    Typed(TypedFeed<String>),
}

impl Events {
    /// Returns the size of the next event.
    pub(crate) async fn next(&mut self, style: Style) -> Result<usize, Failure> {
        Ok(match (self, style) {
            (Self::Bytes(feed), Style::Async) => feed.next().await?.payload.len(),
            (Self::Bytes(feed), _) => feed.wait()?.payload.len(),
            (Self::Typed(feed), Style::Async) => feed.next().await?.payload.len(),
            (Self::Typed(feed), _) => feed.wait()?.payload.len(),
        })
    }
}

/// Starts one request.
pub(crate) type Request = Rc<dyn Fn() -> Call>;

#[derive(Clone)]
pub(crate) enum Endpoint {
    Local(Handle),
    Remote(Client),
}

pub(crate) struct Interface {
    pub(crate) endpoint: Endpoint,
    pub(crate) is_typed: bool,
}

impl Interface {
    /// Returns the request for a feature, and the feed that its events arrive on.
    pub(crate) fn prepare(&self, feature: &str, bytes: usize) -> Result<(Request, Option<Events>)> {
        let text = "x".repeat(bytes);
        Ok(match feature {
            "command" => (self.command(text), None),
            "linearizable" => (self.query(text, Consistency::Linearizable), None),
            "stale" => (self.query(text, Consistency::Stale), None),
            "session" => (self.session(text)?, None),
            "event" => (self.command(EMIT.repeat(bytes)), Some(self.subscribe()?)),
            _ => bail!("unknown feature '{feature}'"),
        })
    }

    fn typed(&self) -> Option<TypedClient<TypedEcho>> {
        self.is_typed.then(|| match self.endpoint.clone() {
            Endpoint::Local(handle) => handle.into(),
            Endpoint::Remote(client) => client.into(),
        })
    }

    fn command(&self, text: String) -> Request {
        match (self.typed(), self.endpoint.clone()) {
            (Some(typed), _) => Rc::new(move || Call::Typed(typed.execute(&text))),
            (_, Endpoint::Local(it)) => Rc::new(move || Call::Bytes(it.propose(text.as_bytes()))),
            (_, Endpoint::Remote(it)) => Rc::new(move || Call::Bytes(it.propose(text.as_bytes()))),
        }
    }

    fn query(&self, text: String, level: Consistency) -> Request {
        match (self.typed(), self.endpoint.clone()) {
            (Some(typed), _) => Rc::new(move || Call::Typed(typed.query(&text, level))),
            (_, Endpoint::Local(handle)) => {
                Rc::new(move || Call::Bytes(handle.query(text.as_bytes(), level)))
            }
            (_, Endpoint::Remote(client)) => {
                Rc::new(move || Call::Bytes(client.query(text.as_bytes(), level)))
            }
        }
    }

    fn session(&self, text: String) -> Result<Request> {
        let client = match (self.typed(), self.endpoint.clone()) {
            (Some(typed), _) => {
                let session = typed.open_session(SESSION, SESSION_TTL).wait()?;
                return Ok(Rc::new(move || Call::Typed(session.execute(&text))));
            }
            (_, Endpoint::Local(handle)) => Client::local(&handle)?,
            (_, Endpoint::Remote(client)) => client,
        };
        let session = client.open_session(SESSION, SESSION_TTL).wait()?;
        Ok(Rc::new(move || Call::Bytes(session.propose(text.as_bytes()))))
    }

    /// Subscribes to the events from now on.
    fn subscribe(&self) -> Result<Events> {
        let feed = match &self.endpoint {
            Endpoint::Local(handle) => {
                handle.barrier().wait()?;
                handle.subscribe_to(TOPIC, Position::after(handle.applied_slot()))
            }
            Endpoint::Remote(client) => {
                client.barrier().wait()?;
                client.subscribe_to(TOPIC, Position::after(client.applied_slot()))
            }
        };
        Ok(if self.is_typed { Events::Typed(feed.into()) } else { Events::Bytes(feed) })
    }
}
