//! Chunked buffers. Batches, replies and messages are slices of a shared chunk, so that they do not
//! need an allocation each.

use bytes::{Bytes, BytesMut};
use quorate_consensus::{Payload, Value};

/// Size of a chunk. A large value fits none with other bytes.
const CHUNK_BYTES: usize = Value::LARGE_BYTES;

/// Makes room for `needed` more bytes, by a new chunk if necessary. A larger buffer has at most
/// twice the size of its contents.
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

/// Takes the contents. Large ones take their buffer with them.
pub(crate) fn take(arena: &mut BytesMut) -> Bytes {
    let contents = if arena.len() < CHUNK_BYTES { arena.split() } else { std::mem::take(arena) };
    contents.freeze()
}

/// As [`take`], but short contents become an inline payload, and their place is used again.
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
