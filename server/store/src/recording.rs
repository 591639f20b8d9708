//! Records the events defined in `events.rs` while the store applies commands.
//!
//! Commands call `notify` or a similar method after each change. If there are no subscribers, that
//! only costs a flag check. The front end selects which events to record before each command and
//! collects them afterwards (see `Publisher::observe`). The selection differs between replicas, so
//! nothing in this module may affect a reply, the state or the work count.

use crate::events::{EVENT_BYTES_MAX, Event, Recorded, TooManyEvents};
use crate::store::Store;
use crate::subscriptions::SubscriptionKind;
use bytes::Bytes;

impl Store {
    /// Selects what the next commands record. A new store records nothing.
    pub fn record(&mut self, kinds: Recorded) {
        self.events.recorded = kinds;
    }

    /// Whether there are events for [`Store::take_events`].
    pub fn has_events(&self) -> bool {
        self.events.bytes > 0
    }

    /// Takes the recorded events, oldest first.
    ///
    /// # Errors
    /// Fails if there were too many events to buffer, in which case they are lost.
    pub fn take_events(&mut self) -> Result<Vec<Event>, TooManyEvents> {
        let list = std::mem::take(&mut self.events.list);
        match std::mem::take(&mut self.events.bytes) > EVENT_BYTES_MAX {
            true => Err(TooManyEvents),
            false => Ok(list),
        }
    }

    /// Records a change of a key, after it was made.
    #[inline]
    pub(crate) fn notify(&mut self, name: &'static str, key: &[u8]) {
        if self.events.recorded.keys {
            self.push_key_event(name, key);
        }
    }

    /// Records that a collection has received up to `count` elements.
    pub(crate) fn notify_ready(&mut self, key: &[u8], count: usize) {
        if self.events.recorded.ready {
            let key = Bytes::copy_from_slice(key);
            self.events.push(Event::Ready { database: self.selected, key, count });
        }
    }

    /// Records a deadline change, where 0 means no deadline. A deadline in the past means that the
    /// key was deleted.
    #[inline]
    pub(crate) fn notify_deadline(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.recorded.keys {
            self.push_deadline(key, deadline_ms);
        }
    }

    /// Records an expiry event if a write overwrote an entry whose deadline (0 for none) had
    /// already passed.
    #[inline]
    pub(crate) fn notify_replaced(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.recorded.keys && self.is_past(deadline_ms) {
            self.push_key_event("expired", key);
        }
    }

    #[cold]
    fn push_key_event(&mut self, name: &'static str, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        self.events.push(Event::Key { name, database: self.selected, key });
    }

    #[cold]
    fn push_deadline(&mut self, key: &[u8], deadline_ms: u64) {
        let name = match deadline_ms {
            0 => "persist",
            _ if self.is_past(deadline_ms) => "del",
            _ => "expire",
        };
        self.push_key_event(name, key);
    }

    /// `PUBLISH` and `SPUBLISH`.
    pub(crate) fn publish(&mut self, kind: SubscriptionKind, channel: &[u8], message: &[u8]) {
        if self.events.recorded.messages {
            let channel = Bytes::copy_from_slice(channel);
            let message = Bytes::copy_from_slice(message);
            self.events.push(Event::Message { kind, channel, message });
        }
    }
}
