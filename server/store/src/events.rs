//! Events for the subscribers of a replica: published messages and changes of keys.
//!
//! Events are not part of the state. Each replica records those that its own clients subscribed to,
//! and its caller takes them after each command.

use crate::subscriptions::SubscriptionKind;
use bytes::Bytes;

/// Maximum size of the events of one command.
pub(crate) const EVENT_BYTES_MAX: usize = 64 << 20;
/// What an event counts for besides its data.
const EVENT_OVERHEAD_BYTES: usize = 128;

/// What a command did, for subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named in the description of each variant")]
pub enum Event {
    /// `PUBLISH channel message`, or `SPUBLISH` for the kind of shard channels.
    Message { kind: SubscriptionKind, channel: Bytes, message: Bytes },
    /// A change of a key, with its name in Redis' keyspace notifications, such as `set`.
    Key { name: &'static str, database: u8, key: Bytes },
    /// A key has received elements for which a blocked client may wait.
    /// At most `count` blocked pops can succeed because of it.
    Ready { database: u8, key: Bytes, count: usize },
}

impl Event {
    /// What the event counts for in limits of memory.
    pub fn bytes(&self) -> usize {
        EVENT_OVERHEAD_BYTES
            + match self {
                Self::Message { channel, message, .. } => channel.len() + message.len(),
                Self::Key { key, .. } | Self::Ready { key, .. } => key.len(),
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
    pub(crate) list: Vec<Event>,
    pub(crate) bytes: usize,
}

impl Events {
    /// Records an event. Beyond the limit, all events of the command are dropped and recording
    /// stops. `bytes` stays above the limit, by which `Store::take_events` detects the loss.
    pub(crate) fn push(&mut self, event: Event) {
        self.bytes += event.bytes();
        if self.bytes <= EVENT_BYTES_MAX {
            self.list.push(event);
        } else {
            self.list = Vec::new();
            self.recorded = Recorded::default();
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
    }
}
