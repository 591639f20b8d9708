//! [`Commands`], the payload of a proposal.
//!
//! # Large values
//!
//! For large values, copying takes most of the CPU time. Without sharing, the leader would copy a
//! value four times: into a command, a batch, the log and the store. A large command is therefore
//! encoded with headroom for the batch headers, and its buffer becomes the log entry. That buffer
//! is then shared by the consensus core's window of recent entries, the state machine, and the log
//! if it is kept in memory. A reference keeps the whole buffer alive, so we only share buffers that
//! are at most twice the size of their contents.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::batch::{BATCH_HEADER_BYTES, GROUP_HEADER_BYTES, put_item, put_varint};
use quorate_consensus::{Payload, Value};
use quorate_transport::{Buffer, BufferPool};
use std::ops::Deref;
use std::sync::Arc;

/// The maximum size of an item's length prefix.
pub(crate) const LENGTH_BYTES_MAX: usize = 5;
/// The headers of a batch with one group.
const HEADROOM_BYTES: usize = BATCH_HEADER_BYTES + GROUP_HEADER_BYTES;

/// Commands for [`crate::Handle::propose_items`], each a length-prefixed item.
///
/// The replica copies them into a batch, unless they are large and come from [`Commands::encode`]
/// or [`crate::Handle::propose_with`].
#[derive(Debug)]
#[doc(hidden)]
pub struct Commands {
    buffer: Payload,
    /// A buffer from the transport's pool, used instead of `buffer` until the headers are written.
    /// We only turn it into a payload then, because `Bytes` over foreign memory can never become
    /// mutable again.
    pooled: Option<Box<Buffer>>,
    /// Bytes before the first item.
    headroom: usize,
}

impl Commands {
    /// The size from which the buffer of [`Commands::encode`] becomes the leader's log entry
    /// without being copied.
    pub const LARGE_BYTES: usize = Value::LARGE_BYTES;

    /// Builds commands from the items that `write` appends to a buffer. `capacity` is their
    /// expected total length. The buffer starts with headroom for the batch headers.
    pub fn encode(capacity: usize, write: impl FnOnce(&mut BytesMut)) -> Self {
        let mut buffer = BytesMut::with_capacity(HEADROOM_BYTES + capacity);
        buffer.put_bytes(0, HEADROOM_BYTES);
        write(&mut buffer);
        Self {
            headroom: HEADROOM_BYTES.min(buffer.len()),
            buffer: buffer.freeze().into(),
            pooled: None,
        }
    }

    /// Builds one command of `length` bytes, which `write` fills in. A large command is built in
    /// `pool` if there is space.
    pub(crate) fn build(
        length: usize,
        pool: Option<&Arc<BufferPool>>,
        write: impl FnOnce(&mut [u8]),
    ) -> Self {
        let mut prefix = BytesMut::new();
        put_varint(&mut prefix, length as u64);
        let item_bytes = prefix.len() + length;
        let fill = |item: &mut [u8]| {
            item[..prefix.len()].copy_from_slice(&prefix);
            write(&mut item[prefix.len()..]);
        };

        let pool = pool.filter(|_| item_bytes >= Self::LARGE_BYTES);
        if let Some(mut pooled) = pool.and_then(|pool| pool.allocate(HEADROOM_BYTES + item_bytes)) {
            fill(&mut pooled[HEADROOM_BYTES..]);
            let pooled = Some(Box::new(pooled));
            return Self { buffer: Payload::default(), pooled, headroom: HEADROOM_BYTES };
        }
        Self::encode(item_bytes, |out| {
            out.put_bytes(0, item_bytes);
            fill(&mut out[HEADROOM_BYTES..]);
        })
    }

    /// One command. A short one needs no allocation.
    #[inline]
    pub(crate) fn single(command: &[u8]) -> Self {
        if command.len() >= <Payload>::INLINE_BYTES_MAX {
            // With spare capacity, freezing the buffer would allocate a second time.
            let prefix_bytes = (command.len() | 1).ilog2() as usize / 7 + 1;
            return Self::encode(prefix_bytes + command.len(), |out| put_item(out, command));
        }
        let buffer = Payload::inline_with(1 + command.len(), |item| {
            // A length below 128 is one byte.
            item[0] = command.len() as u8;
            item[1..].copy_from_slice(command);
        });
        Self { buffer, pooled: None, headroom: 0 }
    }

    /// Whether [`Commands::prepend_headers`] may succeed.
    #[inline]
    pub(crate) fn is_large(&self) -> bool {
        self.headroom > 0 && self.len() >= Self::LARGE_BYTES
    }

    /// Writes `headers` in front of the items and returns both. Returns `None` if the items have to
    /// be copied instead, because they are small, their buffer is too large to keep, or an earlier
    /// batch still uses it.
    pub(crate) fn prepend_headers(&mut self, headers: impl FnOnce() -> BytesMut) -> Option<Bytes> {
        if let Some(mut pooled) = self.pooled.take() {
            pooled[..HEADROOM_BYTES].copy_from_slice(&headers());
            self.buffer = Bytes::from_owner(*pooled).into();
            return self.buffer.as_shared().cloned();
        }
        if !self.is_large() || !self.buffer.as_shared()?.is_unique() {
            return None;
        }

        let mut buffer = BytesMut::from(Bytes::from(std::mem::take(&mut self.buffer)));
        // A reference keeps the whole buffer alive, so it may be at most twice its contents.
        let is_compact = buffer.capacity() <= 2 * buffer.len();
        buffer[..HEADROOM_BYTES].copy_from_slice(&headers());
        self.buffer = buffer.freeze().into();
        if is_compact { self.buffer.as_shared().cloned() } else { None }
    }
}

impl From<Bytes> for Commands {
    fn from(buffer: Bytes) -> Self {
        Self { buffer: buffer.into(), pooled: None, headroom: 0 }
    }
}

impl Deref for Commands {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.pooled {
            None => &self.buffer[self.headroom..],
            Some(pooled) => &pooled[self.headroom..],
        }
    }
}
