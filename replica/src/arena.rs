//! Chunked buffers. Replies and messages are slices of a shared chunk, so they don't each
//! need an allocation.

use bytes::{Bytes, BytesMut};
use quorate_consensus::{Payload, Value};

/// The size of a chunk, chosen so that a large value never shares one with other data.
const CHUNK_BYTES: usize = Value::LARGE_BYTES;

/// Reserves space for `needed` more bytes, starting a new chunk if necessary. A buffer that is
/// larger than a chunk is at most twice the size of its contents.
#[inline]
pub(crate) fn reserve(arena: &mut BytesMut, needed: usize) {
    if arena.capacity() - arena.len() < needed {
        grow(arena, needed);
    }
}

#[cold]
fn grow(arena: &mut BytesMut, needed: usize) {
    let used = arena.len();
    let capacity = (used + needed).max(2 * used).max(CHUNK_BYTES);
    if capacity > CHUNK_BYTES || !arena.try_reclaim(capacity - used) {
        let before = std::mem::replace(arena, BytesMut::with_capacity(capacity));
        arena.extend_from_slice(&before);
    }
}

/// Takes the arena's contents. If they are large, they take the whole buffer with them.
pub(crate) fn take(arena: &mut BytesMut) -> Bytes {
    let contents = if arena.len() < CHUNK_BYTES { arena.split() } else { std::mem::take(arena) };
    contents.freeze()
}

/// Like [`take`], but short contents are copied into an inline payload, and their space is reused.
#[inline]
pub(crate) fn take_payload<const INLINE: usize>(arena: &mut BytesMut) -> Payload<INLINE> {
    if arena.len() > INLINE {
        return take(arena).into();
    }
    let payload = Payload::inline_with(arena.len(), |place| place.copy_from_slice(arena));
    arena.clear();
    payload
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_contents_have_a_buffer_of_their_own() {
        let mut arena = BytesMut::new();
        let lengths: [&[usize]; 6] = [
            &[8, 100],
            &[8, 16 * CHUNK_BYTES],
            &[8, CHUNK_BYTES],
            &[CHUNK_BYTES, 1],
            &[CHUNK_BYTES / 2, CHUNK_BYTES / 2],
            &[CHUNK_BYTES / 3; 20],
        ];
        for pieces in lengths {
            for length in pieces {
                reserve(&mut arena, *length);
                assert!(arena.capacity() - arena.len() >= *length);
                arena.resize(arena.len() + length, 7);
            }

            let contents = take(&mut arena);
            assert_eq!(contents.len(), pieces.iter().sum::<usize>());
            if contents.len() >= Value::LARGE_BYTES {
                let buffer = contents.try_into_mut().expect("no other reference");
                assert!(buffer.capacity() <= 2 * buffer.len(), "{pieces:?}");
            }
        }
    }
}
