//! [`Commands`], the payload of a proposal.
//!
//! Commands are written behind some headroom, where the leader later puts the batch headers. Their
//! buffer then becomes the log entry without a copy.
//!
//! A large entry is shared by the consensus core's window of recent entries, the state machine, and
//! the log if it is kept in memory. A reference keeps the whole buffer alive, so a large entry's
//! buffer is at most twice the size of its contents.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::Value;
use quorate_consensus::batch::{BATCH_HEADER_BYTES, GROUP_HEADER_BYTES, take_item};
use quorate_transport::Buffer;
use std::ops::Deref;

/// The headers of a batch with one group.
pub(crate) const HEADROOM_BYTES: usize = BATCH_HEADER_BYTES + GROUP_HEADER_BYTES;

/// The size of the item for a command of `length` bytes.
#[inline]
pub(crate) fn item_bytes(length: usize) -> usize {
    length + (length | 1).ilog2() as usize / 7 + 1
}

/// Writes `length` in LEB128 at the start of `item`, and returns the rest of it.
#[inline]
fn put_prefix(item: &mut [u8], mut length: usize) -> &mut [u8] {
    let mut at = 0;
    while length >= 0x80 {
        item[at] = length as u8 | 0x80;
        length >>= 7;
        at += 1;
    }
    item[at] = length as u8;
    &mut item[at + 1..]
}

/// Commands for [`crate::Handle::propose_items`], each a length-prefixed item.
#[derive(Debug)]
pub struct Commands {
    storage: Storage,
    /// Bytes before the first item: [`HEADROOM_BYTES`] or 0.
    headroom: usize,
}

#[derive(Debug)]
enum Storage {
    /// We only turn this into `Bytes` once the headers are written, because `Bytes` over foreign
    /// memory can never become mutable again.
    Writable(Buffer),
    Shared(Bytes),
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
        let headroom = if buffer.len() < HEADROOM_BYTES { 0 } else { HEADROOM_BYTES };
        Self { headroom, storage: Storage::Shared(buffer.freeze()) }
    }

    /// Builds one command of `length` bytes at the end of `buffer`, by calling `write`. The buffer
    /// must fit the command's item exactly, either with or without headroom.
    #[inline]
    pub(crate) fn write(mut buffer: Buffer, length: usize, write: impl FnOnce(&mut [u8])) -> Self {
        let headroom = buffer.len() - item_bytes(length);
        debug_assert!(headroom == 0 || headroom == HEADROOM_BYTES);
        write(put_prefix(&mut buffer[headroom..], length));
        Self { storage: Storage::Writable(buffer), headroom }
    }

    /// Adds a copy of `command` by growing into `space`. See [`Commands::can_grow_into`].
    #[inline]
    pub(crate) fn append(&mut self, command: &[u8], space: &mut Buffer) {
        let bytes = item_bytes(command.len());
        put_prefix(&mut space[..bytes], command.len()).copy_from_slice(command);
        let has_grown = match &mut self.storage {
            Storage::Writable(own) => own.absorb(space, bytes),
            Storage::Shared(_) => false,
        };
        assert!(has_grown, "the space follows these commands");
    }

    /// The command, if `count` is 1 and these are exactly one item.
    #[inline]
    pub(crate) fn only_command(&self, count: u32) -> Option<&[u8]> {
        let mut rest = &self[..];
        let command = take_item(&mut rest)?;
        (count == 1 && rest.is_empty()).then_some(command)
    }

    /// Whether these commands can become a log entry that continues in `space`.
    #[inline]
    pub(crate) fn can_grow_into(&self, space: &Buffer) -> bool {
        self.headroom > 0 && matches!(&self.storage, Storage::Writable(it) if it.precedes(space))
    }

    /// Takes over `next`'s items if they directly follow these in memory. Returns whether they do.
    #[inline]
    pub(crate) fn absorb(&mut self, next: &mut Self) -> bool {
        match (&mut self.storage, &mut next.storage) {
            (Storage::Writable(own), Storage::Writable(its)) => {
                next.headroom == 0 && own.absorb(its, its.len())
            }
            _ => false,
        }
    }

    /// Removes the items in the first `length` bytes, and returns them along with the headroom.
    pub(crate) fn split_to(&mut self, length: usize) -> Self {
        let headroom = std::mem::take(&mut self.headroom);
        let storage = match &mut self.storage {
            Storage::Writable(buffer) => Storage::Writable(buffer.split_to(headroom + length)),
            Storage::Shared(bytes) => Storage::Shared(bytes.split_to(headroom + length)),
        };
        Self { storage, headroom }
    }

    /// Moves the items out of the chunk that they share with their neighbours. Commands that
    /// outlive their neighbours would otherwise keep far more memory alive than they account for.
    pub(crate) fn detach(&mut self) {
        if matches!(self.storage, Storage::Writable(_)) && self.len() < Self::LARGE_BYTES {
            *self = Bytes::copy_from_slice(self).into();
        }
    }

    /// The items alone, without their neighbours' chunk.
    pub(crate) fn into_bytes(self) -> Bytes {
        match self.storage {
            Storage::Shared(bytes) => bytes.slice(self.headroom..),
            Storage::Writable(_) => Bytes::copy_from_slice(&self),
        }
    }

    /// Writes `headers` in front of the items and returns both. Returns `None` if the items have to
    /// be copied instead, because they have no headroom, their buffer is too large to keep, or an
    /// earlier batch still uses it.
    pub(crate) fn prepend_headers(&mut self, headers: &[u8; HEADROOM_BYTES]) -> Option<Bytes> {
        let is_reusable = match &self.storage {
            Storage::Writable(_) => true,
            Storage::Shared(bytes) => bytes.len() >= Self::LARGE_BYTES && bytes.is_unique(),
        };
        if self.headroom == 0 || !is_reusable {
            return None;
        }

        let storage = std::mem::replace(&mut self.storage, Storage::Shared(Bytes::new()));
        let (batch, is_compact) = match storage {
            Storage::Writable(mut buffer) => {
                buffer[..HEADROOM_BYTES].copy_from_slice(headers);
                (Bytes::from_owner(buffer), true)
            }
            Storage::Shared(bytes) => {
                let mut buffer = BytesMut::from(bytes);
                buffer[..HEADROOM_BYTES].copy_from_slice(headers);
                let is_compact = buffer.capacity() <= 2 * buffer.len();
                (buffer.freeze(), is_compact)
            }
        };
        self.storage = Storage::Shared(batch.clone());
        is_compact.then_some(batch)
    }
}

impl From<Bytes> for Commands {
    fn from(bytes: Bytes) -> Self {
        Self { storage: Storage::Shared(bytes), headroom: 0 }
    }
}

impl Deref for Commands {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        match &self.storage {
            Storage::Writable(buffer) => &buffer[self.headroom..],
            Storage::Shared(bytes) => &bytes[self.headroom..],
        }
    }
}
