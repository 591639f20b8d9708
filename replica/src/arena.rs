//! Chunked buffers. Replies and messages are slices of a shared chunk, so they don't each
//! need an allocation.

use bytes::{Buf, Bytes, BytesMut};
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

/// Appends a length-prefixed item whose contents `write` appends.
pub(crate) fn put_item_with<R>(arena: &mut BytesMut, write: impl FnOnce(&mut BytesMut) -> R) -> R {
    // The width of the prefix is only known afterwards. The first item can skip what it doesn't
    // need. A later one has to move, so we guess the width of the lengths from 16 KiB to 2 MiB.
    let start = arena.len();
    let guess = if start == 0 { 5 } else { 3 };
    arena.extend_from_slice(&[0; 5]);
    arena.truncate(start + guess);
    let capacity = arena.capacity();
    let returned = write(arena);

    let length = arena.len() - start - guess;
    let width = (length | 1).ilog2() as usize / 7 + 1;
    if start == 0 && width <= guess {
        arena.advance(guess - width);
    } else if width != guess {
        arena.resize(start + width.max(guess) + length, 0);
        arena.copy_within(start + guess..start + guess + length, start + width);
        arena.truncate(start + width + length);
    }
    for (index, byte) in arena[start..start + width].iter_mut().enumerate() {
        let more = if index + 1 < width { 0x80 } else { 0 };
        *byte = (length >> (7 * index)) as u8 & 0x7f | more;
    }

    // `write` may have built long contents and then replaced them. Short items would keep that
    // buffer alive.
    if arena.capacity() > capacity.max(CHUNK_BYTES).max(4 * arena.len()) {
        *arena = BytesMut::from(&arena[..]);
    }
    returned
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
    fn items_written_in_place_have_the_usual_encoding() {
        let lengths = [0, 1, 127, 128, (1 << 14) - 1, 1 << 14, (1 << 21) - 1, 1 << 21];
        for length in lengths {
            let item = (0..=250).collect::<Vec<u8>>().repeat(length / 250 + 1);
            let (mut arena, mut expected) = (BytesMut::new(), BytesMut::new());
            for _ in 0..2 {
                put_item_with(&mut arena, |out| out.extend_from_slice(&item[..length]));
                quorate_consensus::batch::put_item(&mut expected, &item[..length]);
            }
            assert!(arena == expected, "{length} bytes");
        }
    }

    #[test]
    fn short_item_keeps_no_large_buffer() {
        let mut arena = BytesMut::new();
        put_item_with(&mut arena, |out| out.reserve(16 * CHUNK_BYTES));
        assert!(arena.capacity() <= CHUNK_BYTES);
    }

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
