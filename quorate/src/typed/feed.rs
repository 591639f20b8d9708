//! [`TypedFeed`], which decodes the events of a topic.

use super::decode_all;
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
/// They also fail with [`Reason::Undecodable`] if an event is not an `E`, for example because it is
/// from a newer release. The feed then stays before that event.
#[derive(Debug)]
pub struct TypedFeed<E> {
    feed: Feed,
    /// The position before the event that could not be decoded.
    stuck_at: Option<Position>,
    event: PhantomData<fn() -> E>,
}

impl<E> From<Feed> for TypedFeed<E> {
    fn from(feed: Feed) -> Self {
        Self { feed, stuck_at: None, event: PhantomData }
    }
}

impl<E: DeserializeOwned> TypedFeed<E> {
    /// See [`Feed::position`].
    #[must_use]
    pub fn position(&self) -> Position {
        self.stuck_at.unwrap_or(self.feed.position())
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
        if self.stuck_at.is_none() {
            let before = self.feed.position();
            let Some(event) = next(&mut self.feed)? else { return Ok(None) };
            if let Ok(payload) = decode_all(&event.payload) {
                return Ok(Some(TypedEvent { position: event.position, payload }));
            }
            self.stuck_at = Some(before);
        }
        Err(Failure::Rejected(Reason::Undecodable))
    }
}
