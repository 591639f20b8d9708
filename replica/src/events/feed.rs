//! [`Feed`], the subscriber's end of a topic.

use super::encoding::{Record, last_place, take_record};
use super::position::{Place, Position};
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::{block_on, refuse_runtime};
use crate::state::guard;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

/// An event that the state machine has [emitted](crate::Context::emit).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Event {
    /// Subscribe after this position to get the events that follow this one.
    pub position: Position,
    /// What the state machine has emitted.
    pub payload: Bytes,
}

/// Consecutive events of a topic, still encoded. A page without any says that the topic has none
/// up to its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventPage {
    pub(super) runs: VecDeque<Bytes>,
    pub(super) last: Position,
}

impl EventPage {
    pub(super) fn empty(last: Position) -> Self {
        Self { runs: VecDeque::new(), last }
    }

    /// Where a subscriber at `before` is once it has taken the whole page.
    #[must_use]
    pub fn end(&self, before: Position) -> Position {
        Position { place: self.last.place.max(before.place), era: self.last.era }
    }

    /// The size of the encoded events.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.runs.iter().map(Bytes::len).sum()
    }

    /// The encoded events, which follow the [header](EventPage::encode_header).
    pub fn runs(&self) -> impl Iterator<Item = &Bytes> {
        self.runs.iter()
    }

    /// Appends the era, and the place unless there are events.
    pub fn encode_header(&self, out: &mut BytesMut) {
        out.put_u64_le(self.last.era);
        if self.runs.is_empty() {
            self.last.place.put(out);
        }
    }

    /// Decodes a header and the runs after it.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        let era = bytes.try_get_u64_le().ok()?;
        let mut rest = &bytes[..];
        let place = Place::take(&mut rest)?;
        if rest.is_empty() {
            return Some(Self::empty(Position { place, era }));
        }
        let last = Position { place: last_place(&bytes)?, era };
        Some(Self { runs: [bytes].into(), last })
    }

    #[inline]
    fn pop(&mut self, last_outline: &mut Vec<u8>) -> Option<Event> {
        let records = self.runs.front_mut()?;
        let mut rest = &records[..];
        let Record { place, payload, outline } = take_record(&mut rest)?;
        outline.clone_into(last_outline);
        let (payload, left) = (records.slice_ref(payload), rest.len());
        records.advance(records.len() - left);
        self.runs.pop_front_if(|records| records.is_empty());
        Some(Event { position: Position { place, era: self.last.era }, payload })
    }
}

/// Where a [`Feed`] gets its events: the replica in this process, or a client's connection.
pub trait EventSource: Debug + Send + Sync {
    /// Resolves to the events that follow those of the last call.
    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<EventPage, Failure>>;
}

/// Receives each event of one topic exactly once and in order. Created by `subscribe_to`, on a
/// [`Handle`](crate::Handle::subscribe_to) or a `Client`.
///
/// A feed waits through elections and outages, and a client's feed moves to another replica when
/// its client does. The cluster never waits for a feed. If you fall so far behind that your next
/// event is no longer retained, the feed fails with [`Reason::EventsTrimmed`]. It never skips
/// events, so that error stays until you subscribe again.
#[derive(Debug)]
pub struct Feed {
    source: Box<dyn EventSource>,
    page: Option<EventPage>,
    position: Position,
    outline: Vec<u8>,
}

impl Feed {
    #[doc(hidden)]
    pub fn new(source: impl EventSource + 'static, after: Position) -> Self {
        Self { source: Box::new(source), page: None, position: after, outline: Vec::new() }
    }

    /// The outline of the last event's type, which is empty unless that event is typed.
    #[doc(hidden)]
    #[must_use]
    pub fn outline(&self) -> &[u8] {
        &self.outline
    }

    /// The position to resume after: that of the last event that this feed has returned, or a later
    /// one with no event in between.
    ///
    /// Store this rather than a [`Position::after`], which cannot notice a restore. The feed adds
    /// what that takes when you wait for an event, as soon as it has reached a replica.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Waits for the next event. Works with any async runtime, and no event is lost if you drop the
    /// future.
    ///
    /// # Errors
    /// [`Reason::EventsTrimmed`], [`Reason::EventsUndone`] and [`Reason::ForeignPosition`] mean
    /// that the feed cannot go on from its position. A handle's feed also fails if its replica has
    /// stopped or failed, and a client's feed if the client is closed.
    pub async fn next(&mut self) -> Result<Event, Failure> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Polls for the next event, for example to implement a `Stream`.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, Failure>> {
        loop {
            if let Some(event) = self.page.as_mut().and_then(|page| page.pop(&mut self.outline)) {
                self.position = event.position;
                return Poll::Ready(Ok(event));
            }
            let page = ready!(self.source.poll_page(context))?;
            if page.runs.is_empty() {
                self.position = page.end(self.position);
            }
            self.page = Some(page);
        }
    }

    /// Returns the next event if it has arrived. Use this to handle events in batches.
    ///
    /// # Errors
    /// Same as [`Feed::next`].
    pub fn try_next(&mut self) -> Result<Option<Event>, Failure> {
        match self.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(event) => event.map(Some),
            Poll::Pending => Ok(None),
        }
    }

    /// Blocks the current thread until the next event arrives.
    ///
    /// # Errors
    /// Same as [`Feed::next`].
    ///
    /// # Panics
    /// Panics inside an async runtime, like all blocking calls.
    pub fn wait(&mut self) -> Result<Event, Failure> {
        loop {
            if let Some(event) = self.wait_timeout(Duration::MAX)? {
                return Ok(event);
            }
        }
    }

    /// Like [`Feed::wait`], but returns `None` after `timeout`.
    ///
    /// # Errors
    /// Same as [`Feed::next`].
    ///
    /// # Panics
    /// Same as [`Feed::wait`].
    pub fn wait_timeout(&mut self, timeout: Duration) -> Result<Option<Event>, Failure> {
        if let Some(event) = self.try_next()? {
            return Ok(Some(event));
        }
        if !guard::may_block() {
            return Err(Failure::Rejected(Reason::InsideStateMachine));
        }
        refuse_runtime();
        let deadline = Instant::now().checked_add(timeout);
        block_on(deadline, |context| self.poll_next(context)).transpose()
    }
}
