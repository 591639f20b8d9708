//! [`TypedFeed`], which decodes the events of a topic.

use super::message::Reader;
use crate::events::{Event, Feed};
use crate::{Failure, Position, Reason};
use serde::de::DeserializeOwned;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::task::{Context, Poll};
use std::time::Duration;

/// A decoded event.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TypedEvent<E> {
    /// Subscribe after this position to get the events that follow this one.
    pub position: Position,
    /// What the state machine has emitted.
    pub payload: E,
}

/// A [`Feed`] of events of the type `E`. Its methods work and fail like those of a `Feed`.
///
/// They also fail with [`Reason::WrongType`] if an event is not an `E`, for example because it is
/// from a newer release. The feed then stays before that event.
#[derive(Debug)]
pub struct TypedFeed<E> {
    feed: Feed,
    reader: Option<Reader>,
    /// The position before the event that could not be decoded, and the reason.
    stuck: Option<(Position, String)>,
    event: PhantomData<fn() -> E>,
}

impl<E> From<Feed> for TypedFeed<E> {
    fn from(feed: Feed) -> Self {
        Self { feed, reader: None, stuck: None, event: PhantomData }
    }
}

impl<E: DeserializeOwned> TypedFeed<E> {
    /// See [`Feed::position`].
    #[must_use]
    pub fn position(&self) -> Position {
        self.stuck.as_ref().map_or(self.feed.position(), |(before, _)| *before)
    }

    /// See [`Feed::next`].
    pub async fn next(&mut self) -> Result<TypedEvent<E>, Failure> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// See [`Feed::poll_next`].
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<TypedEvent<E>, Failure>> {
        let poll = |feed: &mut Feed| match feed.poll_next(context) {
            Poll::Ready(event) => event.map(Some),
            Poll::Pending => Ok(None),
        };
        self.take(poll).transpose().map_or(Poll::Pending, Poll::Ready)
    }

    /// See [`Feed::try_next`].
    pub fn try_next(&mut self) -> Result<Option<TypedEvent<E>>, Failure> {
        self.take(Feed::try_next)
    }

    /// See [`Feed::wait`].
    pub fn wait(&mut self) -> Result<TypedEvent<E>, Failure> {
        let event = self.take(|feed| feed.wait().map(Some))?;
        Ok(event.expect("`wait` returns an event"))
    }

    /// See [`Feed::wait_timeout`].
    pub fn wait_timeout(&mut self, timeout: Duration) -> Result<Option<TypedEvent<E>>, Failure> {
        self.take(|feed| feed.wait_timeout(timeout))
    }

    fn take(
        &mut self,
        next: impl FnOnce(&mut Feed) -> Result<Option<Event>, Failure>,
    ) -> Result<Option<TypedEvent<E>>, Failure> {
        if let Some((_, text)) = &self.stuck {
            return Err(Failure::Rejected(Reason::WrongType(text.clone())));
        }
        let before = self.feed.position();
        let Some(Event { position, payload, .. }) = next(&mut self.feed)? else { return Ok(None) };
        let reader = self.reader.get_or_insert_with(Reader::new::<E>);
        match reader.read_event(&payload, self.feed.outline()) {
            Ok(payload) => Ok(Some(TypedEvent { position, payload })),
            Err(cause) => {
                let text = format!(
                    "cannot read the event at {position} as `{}`. Subscribe with the type that it \
                     was emitted as, or after that position, and give a renamed field or variant \
                     `#[serde(alias)]`. Cause: {cause}",
                    std::any::type_name::<E>()
                );
                self.stuck = Some((before, text.clone()));
                Err(Failure::Rejected(Reason::WrongType(text)))
            }
        }
    }
}
