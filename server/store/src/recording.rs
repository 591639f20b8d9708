//! How the store records the events of `events.rs` while it applies commands.
//!
//! Commands call `notify` and its relatives after each change. Without subscribers that costs one
//! test of a flag. The front end selects the events before each command and takes them after it
//! (`Publisher::observe`). The selection differs between replicas, so nothing here may affect a
//! reply, the state or the count of work.

use crate::events::{Change, EVENT_BYTES_MAX, Event, Recorded, TooManyEvents};
use crate::store::Store;
use crate::subscriptions::SubscriptionKind;
use bytes::Bytes;

/// Maximum number of prefixes with recorded changes. Each write compares its key with them.
const PREFIXES_MAX: usize = 256;

impl Store {
    /// Selects what the next commands record. A new store records nothing.
    pub fn record(&mut self, kinds: Recorded) {
        if self.events.recorded != kinds {
            self.events.recorded = kinds;
            self.events.update_observers();
        }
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
        if self.events.has_observers {
            self.push_key_event(name, key);
        }
    }

    /// Records that a collection has received elements.
    pub(crate) fn notify_ready(&mut self, key: &[u8]) {
        if self.events.recorded.ready {
            let key = Bytes::copy_from_slice(key);
            self.events.push(Event::Ready { database: self.selected, key });
        }
    }

    /// Records the change of a deadline (0 for none). One in the past has removed the key.
    #[inline]
    pub(crate) fn notify_deadline(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.has_observers {
            self.push_deadline(key, deadline_ms);
        }
    }

    /// Records that a write has replaced an entry with this deadline (0 for none), if the entry had
    /// expired.
    #[inline]
    pub(crate) fn notify_replaced(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.has_observers {
            self.push_replaced(key, deadline_ms);
        }
    }

    fn push_name(&mut self, name: &'static str, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        self.events.push(Event::Key { name, database: self.selected, key });
    }

    #[cold]
    fn push_key_event(&mut self, name: &'static str, key: &[u8]) {
        if self.events.recorded.keys {
            self.push_name(name, key);
        }
        let changes_value = !matches!(name, "expire" | "persist");
        if changes_value && self.selected == 0 && self.events.is_watched(key) {
            // One modification can have two names: `set` and `del` for a deadline in the past.
            let revision = self.modifications;
            if std::mem::replace(&mut self.events.revision, revision) == revision {
                return;
            }
            if !self.events.affords_copy(self.value(key).map_or(0, <[u8]>::len)) {
                return self.end_watches_of(key);
            }
            let value = self.entry(key).map(|entry| entry.string().unwrap_or_default());
            let value = value.map(Bytes::copy_from_slice);
            let key = Some(Bytes::copy_from_slice(key));
            self.events.push(Event::Change(Change { revision, key, value }));
        }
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

    #[cold]
    fn push_replaced(&mut self, key: &[u8], deadline_ms: u64) {
        if self.events.recorded.keys && self.is_past(deadline_ms) {
            self.push_name("expired", key);
        }
    }

    /// Records that all keys of database 0 were removed.
    pub(crate) fn notify_flush(&mut self) {
        if self.events.recorded.changes && !self.events.prefixes.is_empty() {
            let change = Change { revision: self.modifications, key: None, value: None };
            self.events.push(Event::Change(change));
        }
    }

    /// Ends the changes below all watched prefixes.
    pub(crate) fn end_watches(&mut self) {
        for prefix in std::mem::take(&mut self.events.prefixes) {
            self.events.push(Event::Unwatch { prefix });
        }
        self.events.update_observers();
    }

    /// Ends the changes below the prefixes of a key. Their watchers get an error.
    fn end_watches_of(&mut self, key: &[u8]) {
        for prefix in std::mem::take(&mut self.events.prefixes) {
            match key.starts_with(&prefix) {
                true => self.events.push(Event::Unwatch { prefix }),
                false => self.events.prefixes.push_back(prefix),
            }
        }
        self.events.update_observers();
    }

    /// `PUBLISH` and `SPUBLISH`.
    pub(crate) fn publish(&mut self, kind: SubscriptionKind, channel: &[u8], message: &[u8]) {
        if self.events.recorded.messages {
            let channel = Bytes::copy_from_slice(channel);
            let message = Bytes::copy_from_slice(message);
            self.events.push(Event::Message { kind, channel, message });
        }
    }

    /// `QUORATE WATCH`: records the changes below a prefix from now on. No command ends a watch, so
    /// beyond `PREFIXES_MAX` the prefix that was requested least recently is dropped.
    pub(crate) fn watch_prefix(&mut self, prefix: &[u8]) {
        if !self.events.recorded.changes {
            return;
        }
        let prefix = Bytes::copy_from_slice(prefix);
        self.events.prefixes.retain(|known| *known != prefix);
        self.events.prefixes.push_back(prefix.clone());
        if self.events.prefixes.len() > PREFIXES_MAX
            && let Some(prefix) = self.events.prefixes.pop_front()
        {
            self.events.push(Event::Unwatch { prefix });
        }
        self.events.push(Event::Watch { prefix, revision: self.modifications });
        self.events.update_observers();
    }
}
