//! The queue of a connection's writes that have not been posted yet.

use bytes::Bytes;
use quorate_transport::RegionId;
use std::collections::VecDeque;

/// Maximum number of queued bytes per channel. Further writes fail with
/// [`quorate_transport::PostError::Full`].
pub const SEND_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of queued pieces per channel. Further writes fail with
/// [`quorate_transport::PostError::Full`].
pub const SEND_QUEUE_PIECES_MAX: usize = 1 << 16;

/// A queued write, or the part of it that is not posted yet.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) region: RegionId,
    pub(crate) offset: u64,
    /// Remaining bytes.
    pub(crate) length: usize,
    /// Remaining pieces, at the front of the queue of pieces.
    pub(crate) pieces: usize,
    /// How many bytes of the first remaining piece have already been posted.
    pub(crate) done: usize,
    pub(crate) number: u64,
}

/// Queued writes in order. Their pieces share one queue, so that a write needs no allocation.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    pub(crate) writes: VecDeque<Write>,
    pub(crate) pieces: VecDeque<Bytes>,
    bytes: usize,
}

impl SendQueue {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether a write of `bytes` bytes in `pieces` pieces can be queued, given the bytes in
    /// flight.
    pub(crate) fn has_capacity(&self, bytes: usize, pieces: usize, in_flight: usize) -> bool {
        self.bytes + in_flight + bytes <= SEND_QUEUE_BYTES_MAX
            && self.pieces.len() + pieces <= SEND_QUEUE_PIECES_MAX
            && self.writes.len() < SEND_QUEUE_PIECES_MAX
    }

    pub(crate) fn push(&mut self, region: RegionId, offset: u64, pieces: &[Bytes], number: u64) {
        let filled = pieces.iter().filter(|piece| !piece.is_empty());
        let before = self.pieces.len();
        self.pieces.extend(filled.cloned());
        let count = self.pieces.len() - before;
        let length = pieces.iter().map(Bytes::len).sum();

        self.bytes += length;
        self.writes.push_back(Write { region, offset, length, pieces: count, done: 0, number });
    }

    /// Removes the first `length` bytes of the front write, which were posted.
    pub(crate) fn advance(&mut self, mut length: usize) {
        self.bytes -= length;
        let Some(write) = self.writes.front_mut() else { return };
        write.length -= length;
        write.offset = write.offset.wrapping_add(length as u64);

        while write.pieces > 0
            && let Some(front) = self.pieces.front()
        {
            let left = front.len() - write.done;
            if length < left {
                write.done += length;
                return;
            }
            length -= left;
            write.done = 0;
            write.pieces -= 1;
            self.pieces.pop_front();
        }
        self.writes.pop_front();
    }
}
