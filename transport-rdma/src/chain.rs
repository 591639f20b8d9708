//! Turns queued writes into a chain of work requests that can be posted with one doorbell.
//!
//! A queued write is a list of pieces, and may need more than one request. See `staging.rs` for the
//! memory that the requests are sent from.

use crate::regions::Grant;
use crate::send_queue::{SendQueue, Write};
use crate::staging::{CHUNK_BYTES, Holdings, Staged, Staging};
use crate::wakeup::WAKEUP_IMMEDIATE;
use bytes::Bytes;
use quorate_ffi::verbs::{Chain, Poster, Remote, Sink, Source};
use quorate_transport::RegionId;
use std::collections::vec_deque;

/// Maximum number of pieces (scatter/gather entries) per request. Some devices allow fewer.
pub(crate) const PIECES_MAX: usize = 16;
/// Once a request reaches this length, no more pieces are added to it.
const REQUEST_BYTES: usize = 1 << 20;
/// In a long chain, one in this many requests is signaled.
const SIGNAL_EVERY: usize = 64;

/// Purpose of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A write of queued data that is sent inline.
    Inline,
    /// A write of queued data from registered memory, either staging memory or the buffer pool.
    Staged,
    /// A write or send whose only purpose is to wake the peer.
    WakeUp,
    /// A write of our state to the peer's mailbox.
    State {
        /// Whether this end may block.
        may_block: bool,
    },
    /// A read of the peer's pulse.
    PulseRead,
    /// On iWARP, a read whose completion proves that the earlier writes reached the peer's memory.
    PlacementRead,
}

/// A request in a chain that has not been posted yet.
#[derive(Debug)]
pub(crate) struct Planned {
    pub(crate) kind: Kind,
    pub(crate) bytes: usize,
    /// The queued write that this request completes.
    pub(crate) number: Option<u64>,
    /// How many entries the request has in the link's [`Holdings`].
    pub(crate) held: usize,
    /// Whether it consumes a receive, which wakes the peer.
    pub(crate) wakes: bool,
}

impl Planned {
    const fn control(kind: Kind) -> Self {
        Self { kind, bytes: 0, number: None, held: 0, wakes: false }
    }
}

/// A chain under construction, with a record of each request.
#[derive(Debug)]
pub(crate) struct ChainBuilder<'p, 'd> {
    chain: Chain<'p, 'd>,
    planned: &'p mut Vec<Planned>,
    next_id: u64,
    /// Whether writes within a long chain are signaled.
    signals_writes: bool,
}

impl<'p, 'd> ChainBuilder<'p, 'd> {
    /// Starts a chain whose first request gets the ID `first_id`.
    pub(crate) fn new(
        poster: &'p mut Poster,
        planned: &'p mut Vec<Planned>,
        first_id: u64,
        signals_writes: bool,
    ) -> Self {
        planned.clear();
        Self { chain: poster.begin(), planned, next_id: first_id, signals_writes }
    }

    pub(crate) const fn len(&self) -> usize {
        self.planned.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.planned.is_empty()
    }

    /// Adds a short control write, either inline or from `source`.
    pub(crate) fn write_control(
        &mut self,
        kind: Kind,
        to: Remote,
        data: &'d [u8],
        source: Option<Source>,
    ) {
        match source {
            None => self.chain.write_inline(self.next_id, to, [data], None),
            Some(source) => self.chain.write(self.next_id, to, &[source], None),
        }
        self.record(Planned::control(kind));
    }

    pub(crate) fn read(&mut self, kind: Kind, from: Remote, into: Sink<'_>) {
        self.chain.read(self.next_id, from, into);
        self.record(Planned::control(kind));
    }

    /// Wakes the peer with a send, because many iWARP devices don't support write with immediate.
    pub(crate) fn send_wakeup(&mut self, source: Source) {
        self.chain.send(self.next_id, source);
        self.record(Planned { wakes: true, ..Planned::control(Kind::WakeUp) });
    }

    /// Makes the last write wake the peer.
    pub(crate) fn wake_with_last(&mut self) {
        if let Some(last) = self.planned.last_mut() {
            self.chain.set_immediate_last(WAKEUP_IMMEDIATE);
            last.wakes = true;
        }
    }

    /// Marks the last request as signaled and returns the chain.
    pub(crate) fn finish(mut self) -> Chain<'p, 'd> {
        self.chain.signal_last();
        self.chain
    }

    fn record(&mut self, planned: Planned) {
        self.planned.push(planned);
        self.next_id += 1;
    }

    fn record_data(&mut self, planned: Planned) {
        // Signal long writes, so that their staging memory is freed while the next one is being
        // sent.
        let is_long = planned.bytes >= CHUNK_BYTES;
        self.record(planned);
        if self.signals_writes && (is_long || self.chain.len().is_multiple_of(SIGNAL_EVERY)) {
            self.chain.signal_last();
        }
    }
}

/// Turns queued writes into requests.
#[derive(Debug)]
pub(crate) struct Planner<'a> {
    pub(crate) grants: &'a [Grant],
    pub(crate) staging: &'a mut Staging,
    pub(crate) holdings: &'a mut Holdings,
    /// Number of links that share the staging memory.
    pub(crate) links: usize,
    /// Scratch space that is reused for every request.
    pub(crate) sources: &'a mut Vec<Source>,
    /// Maximum number of requests in the chain.
    pub(crate) requests_max: usize,
    /// Maximum length of a request.
    pub(crate) request_bytes_max: usize,
    /// Maximum length of inline data.
    pub(crate) inline_bytes_max: usize,
    /// Maximum number of pieces per request.
    pub(crate) pieces_max: usize,
}

impl Planner<'_> {
    /// Adds queued writes until the chain or the staging memory is full. If a write has no grant,
    /// it and all later writes have to wait, and this returns that write's region.
    pub(crate) fn add_writes<'d>(
        &mut self,
        sends: &'d SendQueue,
        batch: &mut ChainBuilder<'_, 'd>,
    ) -> Option<RegionId> {
        let mut first_piece = 0;
        for write in &sends.writes {
            let grant = Grant::find(self.grants, write.region);
            let Some(grant) = grant else { return Some(write.region) };
            let pieces = sends.pieces.range(first_piece..first_piece + write.pieces);
            first_piece += write.pieces;

            let to = grant.at(write.offset);
            let fits = if write.length <= self.inline_bytes_max && write.pieces <= self.pieces_max {
                self.add_inline(write, pieces, to, batch)
            } else {
                self.add_staged(write, pieces, to, batch)
            };
            if !fits {
                break;
            }
        }
        None
    }

    /// Returns `false` if the chain is full.
    fn add_inline<'d>(
        &self,
        write: &Write,
        pieces: vec_deque::Iter<'d, Bytes>,
        to: Remote,
        batch: &mut ChainBuilder<'_, 'd>,
    ) -> bool {
        if batch.len() >= self.requests_max {
            return false;
        }

        let posted = std::iter::once(write.done).chain(std::iter::repeat(0));
        let data = pieces.zip(posted).map(|(piece, posted)| &piece[posted..]);
        batch.chain.write_inline(batch.next_id, to, data, None);
        let bytes = write.length;
        let number = Some(write.number);
        batch.record_data(Planned { kind: Kind::Inline, bytes, number, held: 0, wakes: false });
        true
    }

    /// Returns `false` if the chain or the staging memory is full. In that case, part of the write
    /// may already have been added.
    fn add_staged<'d>(
        &mut self,
        write: &Write,
        pieces: vec_deque::Iter<'d, Bytes>,
        to: Remote,
        batch: &mut ChainBuilder<'_, 'd>,
    ) -> bool {
        let mut cursor = Cursor { pieces, piece: None, done: write.done };
        let mut added = 0;
        while added < write.length {
            if batch.len() >= self.requests_max {
                return false;
            }
            let Some((bytes, held)) = self.stage_request(&mut cursor) else { return false };

            let to = Remote { address: to.address.wrapping_add(added as u64), key: to.key };
            batch.chain.write(batch.next_id, to, self.sources, None);
            added += bytes;
            let number = (added == write.length).then_some(write.number);
            batch.record_data(Planned { kind: Kind::Staged, bytes, number, held, wakes: false });
        }
        true
    }

    /// Copies the next request's data into staging memory, unless it is already in the buffer pool,
    /// and describes it in `sources`. Returns the request's length and the number of pieces it adds
    /// to the holdings, or `None` if no memory is free.
    fn stage_request(&mut self, cursor: &mut Cursor<'_>) -> Option<(usize, usize)> {
        self.sources.clear();
        self.staging.align();
        let mut bytes = 0;
        let mut held = 0;
        let mut last: Option<Staged> = None;
        // End requests on a part boundary, unless the device's limit is smaller than one part.
        while bytes < self.request_bytes_max.min(REQUEST_BYTES) {
            let Some(piece) = cursor.piece() else { break };
            let limit = self.request_bytes_max - bytes;

            let rest = &piece[cursor.done..];
            let part = &rest[..rest.len().min(limit).min(REQUEST_BYTES)];
            if let Some(source) = self.staging.pooled(part) {
                if self.sources.len() == self.pieces_max {
                    break;
                }
                self.holdings.hold_pooled(piece);
                held += 1;
                self.sources.push(source);
                last = None;
                bytes += part.len();
                cursor.advance(part.len());
                continue;
            }

            if !self.holdings.is_below_share(self.links) {
                break;
            }
            let Some(staged) = self.staging.stage(piece, cursor.done, limit) else { break };

            // We only learn whether a part needs another source after copying it. If this request
            // has no source left, the next request stages the same part again. `Staging::stage`
            // then returns the existing copy, unless the part is too short for its copies to be
            // cached.
            match &mut last {
                // Adjacent pieces become one source.
                Some(last) if last.precedes(&staged) => {
                    last.length += staged.length;
                    self.sources.pop();
                    self.sources.push(self.staging.source(last));
                }
                _ if self.sources.len() == self.pieces_max => break,
                _ => {
                    self.holdings.hold(staged.chunk, self.staging);
                    held += 1;
                    self.sources.push(self.staging.source(&staged));
                    last = Some(staged);
                }
            }
            bytes += staged.length;
            cursor.advance(staged.length);
        }
        (bytes > 0).then_some((bytes, held))
    }
}

/// A position in the data of a large write.
struct Cursor<'d> {
    pieces: vec_deque::Iter<'d, Bytes>,
    piece: Option<&'d Bytes>,
    /// How many bytes of `piece` have been staged.
    done: usize,
}

impl<'d> Cursor<'d> {
    /// The current piece, or `None` at the end.
    fn piece(&mut self) -> Option<&'d Bytes> {
        if self.piece.is_none() {
            self.piece = self.pieces.next();
        }
        self.piece
    }

    fn advance(&mut self, bytes: usize) {
        self.done += bytes;
        if self.piece.is_some_and(|piece| piece.len() == self.done) {
            (self.piece, self.done) = (None, 0);
        }
    }
}
