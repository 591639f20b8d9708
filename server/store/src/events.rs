//! Events for a replica's subscribers, namely published messages and key changes.
//!
//! Events are not part of the replicated state. Each replica only records the events that its own
//! clients have subscribed to, and the store's caller collects them after each command.

use crate::subscriptions::SubscriptionKind;
use bytes::Bytes;

/// Maximum size of the events of one command.
pub(crate) const EVENT_BYTES_MAX: usize = 64 << 20;
/// The per-event overhead that we count in addition to the data.
const EVENT_OVERHEAD_BYTES: usize = 128;

/// Something that a command did and that subscribers may want to know about.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named in the description of each variant")]
pub enum Event {
    /// `PUBLISH channel message`, or `SPUBLISH` if `kind` is a shard channel.
    Message { kind: SubscriptionKind, channel: Bytes, message: Bytes },
    /// A key changed. `name` is the event's name in Redis' keyspace notifications, such as `set`.
    Key { name: &'static str, database: u8, key: Bytes },
    /// A key received elements that a blocked client may be waiting for. At most `count` blocked
    /// pops can succeed as a result.
    Ready { database: u8, key: Bytes, count: usize },
    /// A database was flushed, including any streams whose consumer groups have blocked clients.
    Flushed,
}

impl Event {
    /// The event's size for the purpose of memory limits.
    pub fn bytes(&self) -> usize {
        EVENT_OVERHEAD_BYTES
            + match self {
                Self::Message { channel, message, .. } => channel.len() + message.len(),
                Self::Key { key, .. } | Self::Ready { key, .. } => key.len(),
                Self::Flushed => 0,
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
    /// [`Event::Ready`] and [`Event::Flushed`].
    pub ready: bool,
}

/// A command produced more events than can be buffered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a command produced more pub/sub events than can be buffered, so they were dropped. Publish \
     less data, or change fewer keys, in one command or transaction"
)]
pub struct TooManyEvents;

/// The events since the last call to [`Store::take_events`], and which kinds of events to record.
#[derive(Debug, Default)]
pub(crate) struct Events {
    pub(crate) recorded: Recorded,
    pub(crate) list: Vec<Event>,
    pub(crate) bytes: usize,
}

impl Events {
    /// Records an event. If that exceeds the limit, all of the command's events are dropped and
    /// recording stops. `bytes` then stays above the limit, which is how `Store::take_events`
    /// detects the loss.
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

    /// Drops the events after a position. If the limit was already exceeded, it stays exceeded.
    pub(crate) fn truncate(&mut self, (len, bytes): (usize, usize)) {
        if self.bytes <= EVENT_BYTES_MAX {
            self.list.truncate(len);
            self.bytes = bytes;
        }
    }
}
