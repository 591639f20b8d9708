//! Turns the store's changes into etcd's events, and emits those of each new revision.

use crate::proto::event::EventType;
use crate::proto::{Event, KeyValue, WatchResponse};
use crate::store::{Change, Store};
use prost::Message;
use quorate::Context;

/// The topic with one `WatchResponse` for each revision.
pub(crate) const REVISIONS: &str = "revisions";
/// A larger revision is emitted without its changes, and watches read those from the history. One
/// small request can delete every key, and its event would copy all their values.
const REVISION_BYTES_MAX: usize = 1 << 20;

impl Store {
    pub(crate) fn emit_revision(&self, context: &Context) {
        let mut bytes = 0;
        let events = self.changes_from(self.revision).map(|change| {
            let event = self.event(change);
            bytes += event.encoded_len();
            (bytes <= REVISION_BYTES_MAX).then_some(event)
        });
        let events = events.collect::<Option<_>>().unwrap_or_default();
        let revision = WatchResponse { header: self.header(), events, ..Default::default() };
        context.emit(REVISIONS, &revision.encode_to_vec());
    }

    /// The event for a watcher that has no filters and asks for previous values.
    pub(crate) fn event(&self, change: &Change) -> Event {
        let kind = if change.is_deletion() { EventType::Delete } else { EventType::Put };
        let has_previous = change.new.mod_revision > self.compacted;
        Event {
            r#type: kind.into(),
            kv: Some(KeyValue::clone(&change.new)),
            prev_kv: self.previous(change).filter(|_| has_previous).cloned(),
        }
    }

    /// Returns the key as it was before `change`'s revision. Nested transactions can change a key
    /// twice within one revision.
    fn previous<'a>(&'a self, change: &'a Change) -> Option<&'a KeyValue> {
        let old = change.old.as_deref()?;
        if old.mod_revision < change.new.mod_revision {
            return Some(old);
        }
        self.changes_from(old.mod_revision).find(|it| it.new.key == old.key)?.old.as_deref()
    }
}
