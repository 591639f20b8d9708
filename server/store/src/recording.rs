//! How the store records the events of `events.rs` while it applies commands.
//!
//! Commands call `notify` and its relatives after each change. Without subscribers that costs one
//! test of a flag. The front end selects the events before each command and takes them after it
//! (`Publisher::observe`). The selection differs between replicas, so nothing here may affect a
//! reply, the state or the count of work.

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
    /// If there were too many.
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

    /// Records the change of a deadline (0 for none). One in the past has removed the key.
    #[inline]
    pub(crate) fn notify_deadline(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.recorded.keys {
            self.push_deadline(key, deadline_ms);
        }
    }

    /// Records that a write has replaced an entry with this deadline (0 for none), if the entry had
    /// expired.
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
