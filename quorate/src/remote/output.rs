//! [`Output`], the bytes that a replica has yet to send to one client.
//!
//! Long replies and events are sent by reference. Replies and events have separate budgets, so
//! subscribers that stop reading don't hold up anyone's replies.

use super::wire::{REPLIES_HEADER_BYTES, ReplicaMessage};
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_consensus::ReplyPayload;
use quorate_replica::EventPage;
use std::collections::{HashMap, VecDeque};
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Limits on unsent reply bytes, per connection and for the whole port.
pub(super) const CONNECTION_REPLY_BYTES_MAX: usize = 16 << 20;
const PORT_REPLY_BYTES_MAX: usize = 128 << 20;
/// The limit on the long events that a port is sending. Each counts once for all its subscribers.
const PORT_EVENT_BYTES_MAX: usize = 64 << 20;
/// Anything shorter is copied. Such replies are always sent, unless their own connection is full.
const SHORT_BYTES: usize = 16 << 10;
/// A larger buffer is freed once it is empty.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The unsent bytes of all of a port's connections.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    reply_bytes: AtomicUsize,
    event_bytes: AtomicUsize,
    /// For the address at which each long run of events ends: its size and its number of senders.
    events: Mutex<HashMap<usize, (usize, usize)>>,
}

impl Backlog {
    /// Whether the long events that are being sent have used up their budget.
    pub(super) fn has_many_events(&self) -> bool {
        self.event_bytes.load(Relaxed) >= PORT_EVENT_BYTES_MAX
    }

    fn hold(&self, events: &Bytes) {
        let mut held = self.events.lock();
        let (bytes, senders) = held.entry(end_of(events)).or_insert((events.len(), 0));
        *senders += 1;
        if *senders == 1 {
            self.event_bytes.fetch_add(*bytes, Relaxed);
        }
    }

    fn release(&self, events: &Bytes) {
        let mut held = self.events.lock();
        let Some((bytes, senders)) = held.get_mut(&end_of(events)) else { return };
        *senders -= 1;
        if *senders == 0 {
            self.event_bytes.fetch_sub(*bytes, Relaxed);
            held.remove(&end_of(events));
        }
    }
}

fn end_of(bytes: &[u8]) -> usize {
    bytes.as_ptr_range().end.addr()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Replies,
    CopiedEvents,
    SharedEvents,
}

#[derive(Debug)]
pub(super) struct Output {
    backlog: Arc<Backlog>,
    /// What precedes `tail`.
    pieces: VecDeque<(Kind, Bytes)>,
    tail: BytesMut,
    /// The size of the replies and of the events in `pieces`.
    reply_bytes: usize,
    event_bytes: usize,
    /// How much of the port's budget for replies this connection has taken.
    charged: usize,
}

impl Output {
    pub(super) fn new(backlog: Arc<Backlog>) -> Self {
        let (pieces, tail) = Default::default();
        Self { backlog, pieces, tail, reply_bytes: 0, event_bytes: 0, charged: 0 }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tail.is_empty() && self.pieces.is_empty()
    }

    /// The size of the unsent replies.
    #[inline]
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply_bytes + self.tail.len()
    }

    /// Whether replies of `length` bytes fit within the limits.
    #[inline]
    pub(super) fn has_room_for_replies(&self, length: usize) -> bool {
        let own = self.reply_bytes();
        let others = || self.backlog.reply_bytes.load(Relaxed) - self.charged;
        own < CONNECTION_REPLY_BYTES_MAX
            && (own + length <= SHORT_BYTES || own + others() < PORT_REPLY_BYTES_MAX)
    }

    /// Whether to take more events out of the replica's store.
    pub(super) fn has_room_for_events(&self) -> bool {
        self.event_bytes + self.reply_bytes() < SHORT_BYTES
    }

    /// Whether `page` is within the port's budget.
    pub(super) fn may_share(&self, page: &EventPage) -> bool {
        !self.backlog.has_many_events() || page.runs().all(|run| run.len() < SHORT_BYTES)
    }

    /// Whether it holds long events that others are waiting to replace.
    pub(super) fn is_in_the_way(&self) -> bool {
        self.backlog.has_many_events() && self.pieces.iter().any(|it| it.0 == Kind::SharedEvents)
    }

    pub(super) fn push(&mut self, message: &ReplicaMessage) {
        message.encode(&mut self.tail);
    }

    #[inline]
    pub(super) fn push_replies(
        &mut self,
        header: &[u8; REPLIES_HEADER_BYTES],
        items: ReplyPayload,
    ) {
        self.tail.extend_from_slice(header);
        if items.len() < SHORT_BYTES {
            return self.tail.extend_from_slice(&items);
        }
        self.seal(Kind::Replies);
        self.push_piece(Kind::Replies, items.into());
    }

    pub(super) fn push_events(&mut self, id: u64, page: &EventPage) {
        self.seal(Kind::Replies);
        ReplicaMessage::encode_events_header(&mut self.tail, id, page);
        for run in page.runs() {
            if run.len() < SHORT_BYTES {
                self.tail.extend_from_slice(run);
            } else {
                self.seal(Kind::CopiedEvents);
                self.backlog.hold(run);
                self.push_piece(Kind::SharedEvents, run.clone());
            }
        }
        self.seal(Kind::CopiedEvents);
    }

    fn seal(&mut self, kind: Kind) {
        if !self.tail.is_empty() {
            let piece = self.tail.split().freeze();
            self.push_piece(kind, piece);
        }
    }

    fn push_piece(&mut self, kind: Kind, bytes: Bytes) {
        *self.bytes_of(kind) += bytes.len();
        self.pieces.push_back((kind, bytes));
    }

    fn bytes_of(&mut self, kind: Kind) -> &mut usize {
        if kind == Kind::Replies { &mut self.reply_bytes } else { &mut self.event_bytes }
    }

    /// The first bytes to send, if they are all in one piece.
    #[inline]
    pub(super) fn contiguous(&self) -> Option<&[u8]> {
        self.pieces.is_empty().then_some(&self.tail)
    }

    /// The bytes to send, in order.
    pub(super) fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        let pieces = self.pieces.iter().map(|(_, bytes)| &bytes[..]);
        pieces.chain([&self.tail[..]]).map(IoSlice::new)
    }

    /// The first `count` bytes have been sent.
    #[inline]
    pub(super) fn advance(&mut self, mut count: usize) {
        while count > 0
            && let Some((kind, mut bytes)) = self.pieces.pop_front()
        {
            let sent = count.min(bytes.len());
            count -= sent;
            *self.bytes_of(kind) -= sent;
            if sent < bytes.len() {
                bytes.advance(sent);
                self.pieces.push_front((kind, bytes));
            } else if kind == Kind::SharedEvents {
                self.backlog.release(&bytes);
            }
        }
        if count < self.tail.len() {
            self.tail.advance(count);
            return;
        }
        self.tail.clear();
        if self.tail.try_reclaim(KEPT_BYTES_MAX + 1) {
            self.tail = BytesMut::new();
        }
    }

    /// Charges the port for the replies that have to wait.
    #[inline]
    pub(super) fn charge(&mut self) {
        let bytes = self.reply_bytes();
        if bytes != self.charged {
            self.backlog.reply_bytes.fetch_add(bytes, Relaxed);
            self.backlog
                .reply_bytes
                .fetch_sub(std::mem::replace(&mut self.charged, bytes), Relaxed);
        }
    }

    /// Discards everything.
    pub(super) fn clear(&mut self) {
        self.advance(self.reply_bytes() + self.event_bytes);
        self.charge();
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        self.clear();
    }
}
