//! [`BatchBuffer`], in which groups of commands are gathered into a log entry or a message.

use bytes::Bytes;
use quorate_consensus::{Payload, Value};
use quorate_transport::{Buffer, BufferPool};
use std::sync::Arc;

/// The size of a chunk, chosen so that a large value never shares one with other data.
const CHUNK_BYTES: usize = Value::LARGE_BYTES;

/// A growable buffer whose successive contents are slices of a chunk from the buffer pool.
#[derive(Debug, Default)]
pub(crate) struct BatchBuffer {
    /// The contents, followed by the unused rest of the chunk.
    space: Buffer,
    length: usize,
    pool: Option<Arc<BufferPool>>,
}

impl BatchBuffer {
    pub(crate) fn new(pool: Option<Arc<BufferPool>>) -> Self {
        Self { pool, ..Self::default() }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.length
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Appends `pieces`.
    #[inline(always)]
    pub(crate) fn put<const N: usize>(&mut self, pieces: [&[u8]; N]) {
        let needed = self.length + pieces.iter().map(|piece| piece.len()).sum::<usize>();
        if needed > self.space.len() {
            self.grow(needed);
        }
        for piece in pieces {
            self.space[self.length..][..piece.len()].copy_from_slice(piece);
            self.length += piece.len();
        }
    }

    /// Moves the contents to a new chunk, or to a buffer of at most twice `needed` bytes.
    #[cold]
    fn grow(&mut self, needed: usize) {
        let capacity = needed.max(2 * self.length).max(CHUNK_BYTES);
        // A state machine may keep a large value indefinitely, which must not pin the pool.
        let pool = if capacity > CHUNK_BYTES { None } else { self.pool.as_ref() };
        let before = std::mem::replace(&mut self.space, Buffer::new(capacity, pool));
        self.space[..self.length].copy_from_slice(&before[..self.length]);
    }

    /// Takes the contents. If they are large, they take the whole buffer with them.
    pub(crate) fn take(&mut self) -> Bytes {
        let contents = self.space.split_to(std::mem::take(&mut self.length));
        if contents.len() >= CHUNK_BYTES {
            self.space = Buffer::default();
        }
        Bytes::from_owner(contents)
    }

    /// Like [`BatchBuffer::take`], but short contents are copied into an inline payload, and their
    /// space is reused.
    #[inline]
    pub(crate) fn take_payload(&mut self) -> Payload {
        if self.length > <Payload>::INLINE_BYTES_MAX {
            return self.take().into();
        }
        Payload::copy_from_slice(&self.space[..std::mem::take(&mut self.length)])
    }
}
