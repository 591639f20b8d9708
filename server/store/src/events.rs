//! Events for the subscribers of a replica: published messages and changes of keys.
//!
//! Events are not part of the state. Each replica records those that its own clients subscribed to,
//! and its caller takes them after each command.

use crate::subscriptions::SubscriptionKind;
use bytes::Bytes;
use std::collections::VecDeque;

/// Maximum size of the events of one command.
pub(crate) const EVENT_BYTES_MAX: usize = 64 << 20;
/// What an event counts for besides its data.
const EVENT_OVERHEAD_BYTES: usize = 128;

/// What a command may make its watchers copy besides four times its own length, and how much of
/// that can be saved up. Otherwise one appended byte would cost every replica a copy of 8 MiB.
const COPY_BYTES_PER_COMMAND: usize = 64 << 10;
const COPY_BYTES_MAX: usize = 32 << 20;

/// What a command did, for subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named in the description of each variant")]
pub enum Event {
    /// `PUBLISH channel message`, or `SPUBLISH` for the kind of shard channels.
    Message { kind: SubscriptionKind, channel: Bytes, message: Bytes },
    /// A change of a key, with its name in Redis' keyspace notifications, such as `set`.
    Key { name: &'static str, database: u8, key: Bytes },
    /// A key has received elements for which a blocked client may wait.
    Ready { database: u8, key: Bytes },
    /// `QUORATE WATCH prefix`: the changes below this prefix follow.
    Watch { prefix: Bytes, revision: u64 },
    /// The changes below this prefix end.
    Unwatch { prefix: Bytes },
    /// A change below a watched prefix, in database 0.
    Change(Change),
}

/// The new value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The number of modifications of the store up to this one: the same on all replicas.
    pub revision: u64,
    /// The key. `None` after `FLUSHALL`, which removed all keys.
    pub key: Option<Bytes>,
    /// The value, or `None` if the key was removed. Empty for a collection.
    pub value: Option<Bytes>,
}

impl Change {
    /// The length of key and value.
    pub fn bytes(&self) -> usize {
        self.key.as_ref().map_or(0, Bytes::len) + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Event {
    /// What the event counts for in limits of memory.
    pub fn bytes(&self) -> usize {
        EVENT_OVERHEAD_BYTES
            + match self {
                Self::Message { channel, message, .. } => channel.len() + message.len(),
                Self::Key { key, .. } | Self::Ready { key, .. } => key.len(),
                Self::Watch { prefix, .. } | Self::Unwatch { prefix } => prefix.len(),
                Self::Change(change) => change.bytes(),
            }
    }
}

/// The kinds of events that a store records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// [`Event::Message`].
    pub messages: bool,
    /// [`Event::Key`].
    pub keys: bool,
    /// [`Event::Watch`] and [`Event::Change`].
    pub changes: bool,
    /// [`Event::Ready`].
    pub ready: bool,
}

/// More events than a command may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many events")]
pub struct TooManyEvents;

/// Events since the last call of [`Store::take_events`], and the selection of what is recorded.
#[derive(Debug, Default)]
pub(crate) struct Events {
    pub(crate) recorded: Recorded,
    /// Whether a change of a key may have to be recorded.
    pub(crate) has_observers: bool,
    /// Watched prefixes, the latest last.
    pub(crate) prefixes: VecDeque<Bytes>,
    /// The revision of the last recorded change of a key.
    pub(crate) revision: u64,
    pub(crate) list: Vec<Event>,
    pub(crate) bytes: usize,
    /// Bytes of watched values that were copied, less what commands have earned since.
    copied_bytes: usize,
}

impl Events {
    /// Extends the allowance for copies of watched values, for a command of this length.
    pub(crate) fn earn(&mut self, length: usize) {
        self.copied_bytes = self.copied_bytes.saturating_sub(COPY_BYTES_PER_COMMAND + 4 * length);
    }

    /// Whether a watched value of this length may be copied. If so, it is counted.
    pub(crate) fn affords_copy(&mut self, length: usize) -> bool {
        let is_affordable = self.copied_bytes < COPY_BYTES_MAX;
        self.copied_bytes += if is_affordable { length } else { 0 };
        is_affordable
    }

    /// Records an event. Beyond the limit, all events of the command are dropped and recording
    /// stops. `bytes` stays above the limit, by which `Store::take_events` detects the loss.
    pub(crate) fn push(&mut self, event: Event) {
        self.bytes += event.bytes();
        if self.bytes <= EVENT_BYTES_MAX {
            self.list.push(event);
        } else {
            self.list = Vec::new();
            self.recorded = Recorded::default();
            self.has_observers = false;
        }
    }

    /// The number and the size of the events so far.
    pub(crate) fn position(&self) -> (usize, usize) {
        (self.list.len(), self.bytes)
    }

    /// Drops the events behind a position. If there were too many, that remains so.
    pub(crate) fn truncate(&mut self, (len, bytes): (usize, usize)) {
        if self.bytes <= EVENT_BYTES_MAX {
            self.list.truncate(len);
            self.bytes = bytes;
        }
        // The revisions that were undone are used again.
        self.revision = 0;
    }

    pub(crate) fn update_observers(&mut self) {
        let Recorded { keys, changes, .. } = self.recorded;
        self.has_observers = keys || (changes && !self.prefixes.is_empty());
    }

    pub(crate) fn is_watched(&self, key: &[u8]) -> bool {
        self.recorded.changes && self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}
