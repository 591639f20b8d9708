//! [`Commands`]: the payload of a proposal.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::Value;
use quorate_consensus::batch::{BATCH_HEADER_BYTES, GROUP_HEADER_BYTES};
use std::ops::Deref;

/// The headers of a batch with one group.
const HEADROOM_BYTES: usize = BATCH_HEADER_BYTES + GROUP_HEADER_BYTES;

/// Commands for [`crate::Handle::propose_items`], each a length-prefixed item.
///
/// The replica copies them into a batch, unless they are large and come from [`Commands::encode`].
#[derive(Debug)]
pub struct Commands {
    buffer: Bytes,
    /// Bytes before the first item.
    headroom: usize,
}

impl Commands {
    /// Length from which the buffer of [`Commands::encode`] becomes the leader's log entry.
    pub const LARGE_BYTES: usize = Value::LARGE_BYTES;

    /// The items that `write` appends to a buffer, behind room for the headers of a batch.
    /// `capacity` is their expected length.
    pub fn encode(capacity: usize, write: impl FnOnce(&mut BytesMut)) -> Self {
        let mut buffer = BytesMut::with_capacity(HEADROOM_BYTES + capacity);
        buffer.put_bytes(0, HEADROOM_BYTES);
        write(&mut buffer);
        Self { headroom: HEADROOM_BYTES.min(buffer.len()), buffer: buffer.freeze() }
    }

    /// Writes `headers` before the items, and returns both. `None` if the items must be copied:
    /// they are small, their buffer is too large to keep, or an earlier batch still uses it.
    pub(crate) fn prepend_headers(&mut self, headers: impl FnOnce() -> BytesMut) -> Option<Bytes> {
        if self.headroom == 0 || self.len() < Self::LARGE_BYTES || !self.buffer.is_unique() {
            return None;
        }

        let mut buffer = BytesMut::from(std::mem::take(&mut self.buffer));
        let is_compact = buffer.capacity() <= 2 * buffer.len();
        buffer[..HEADROOM_BYTES].copy_from_slice(&headers());
        self.buffer = buffer.freeze();
        is_compact.then(|| self.buffer.clone())
    }
}

impl From<Bytes> for Commands {
    fn from(buffer: Bytes) -> Self {
        Self { buffer, headroom: 0 }
    }
}

impl Deref for Commands {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buffer[self.headroom..]
    }
}
