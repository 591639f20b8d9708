//! Varints and length-prefixed frames, from which all binary encodings are built.
//!
//! A varint is the LEB128 encoding of a `u64`: seven bits per byte, least significant first. A
//! frame is a varint length and that many bytes. The `take_*` functions consume the front of the
//! input and return `None` if it is truncated or overlong.

use bytes::{BufMut, BytesMut};

/// The longest varint.
const MAX_VARINT_BYTES: usize = 10;
/// Extra space in a frame for a command's lengths and options.
pub(crate) const SLACK_BYTES: usize = 64;

/// Appends a varint.
#[inline]
pub fn put_varint(out: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        out.extend_from_slice(&[(value as u8) | 0x80]);
        value >>= 7;
    }
    out.extend_from_slice(&[value as u8]);
}

/// Appends a signed value in zigzag encoding, which keeps small negative numbers short.
pub fn put_signed(out: &mut BytesMut, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)) as u64);
}

/// Appends a frame.
#[inline]
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends a frame whose content `write` appends.
///
/// Contents below 128 bytes, the common case, are written in place. Longer contents are shifted to
/// make space for the longer length prefix.
pub fn put_framed(out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    put_framed_at_least(out, 0, write);
}

/// Like [`put_framed`], for content that is known to be at least `bytes_min` long. If it is only
/// slightly longer, it is usually written in place and `out` grows at most once.
///
/// # Panics
/// Panics if the content is shorter than `bytes_min`.
pub(crate) fn put_framed_at_least(
    out: &mut BytesMut,
    bytes_min: usize,
    write: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    let reserved = varint_width(bytes_min as u64);
    out.reserve(bytes_min + SLACK_BYTES);
    out.put_bytes(0, reserved);
    write(out);

    let length = out.len() - start - reserved;
    assert!(length >= bytes_min, "a frame is shorter than announced");
    let width = varint_width(length as u64);
    if width > reserved {
        out.put_bytes(0, width - reserved);
        out.copy_within(start + reserved..start + reserved + length, start + width);
    }

    let mut rest = length as u64;
    for byte in &mut out[start..start + width - 1] {
        *byte = (rest as u8) | 0x80;
        rest >>= 7;
    }
    out[start + width - 1] = rest as u8;
}

/// Takes a varint.
#[inline]
pub fn take_varint(input: &mut &[u8]) -> Option<u64> {
    // Nearly every length and code of a command fits one byte.
    if let [byte @ ..0x80, rest @ ..] = *input {
        *input = rest;
        return Some(u64::from(*byte));
    }
    take_long_varint(input)
}

fn take_long_varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for (index, &byte) in input.iter().take(MAX_VARINT_BYTES).enumerate() {
        let bits = u64::from(byte & 0x7f);
        // The tenth byte holds only the highest bit.
        if index == MAX_VARINT_BYTES - 1 && bits > 1 {
            return None;
        }
        value |= bits << (7 * index);
        if byte & 0x80 == 0 {
            *input = &input[index + 1..];
            return Some(value);
        }
    }
    None
}

/// Takes a signed value.
pub fn take_signed(input: &mut &[u8]) -> Option<i64> {
    let raw = take_varint(input)?;
    Some(((raw >> 1) as i64) ^ -((raw & 1) as i64))
}

/// Takes one byte.
#[inline]
pub fn take_byte(input: &mut &[u8]) -> Option<u8> {
    let (&first, rest) = input.split_first()?;
    *input = rest;
    Some(first)
}

/// Takes a frame and returns its content.
#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = *input;
    let length = usize::try_from(take_varint(&mut rest)?).ok()?;
    let (bytes, rest) = rest.split_at_checked(length)?;
    *input = rest;
    Some(bytes)
}

/// The contents of consecutive frames, up to the first one that is truncated.
pub fn frames(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take_bytes(&mut input))
}

#[inline]
fn varint_width(value: u64) -> usize {
    let bits = (64 - value.leading_zeros()).max(1) as usize;
    bits.div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn truncated_and_overlong_varints_are_rejected() {
        assert_eq!(take_varint(&mut &[0x80u8, 0x80][..]), None);
        assert_eq!(take_varint(&mut &[0xffu8; 10][..]), None);
        assert_eq!(take_bytes(&mut &[5u8, 1, 2][..]), None);
        let mut largest = BytesMut::new();
        put_varint(&mut largest, u64::MAX);
        assert_eq!(take_varint(&mut &largest[..]), Some(u64::MAX));
    }

    proptest! {
        #[test]
        fn encoded_values_are_decoded(
            value: u64,
            signed: i64,
            body in proptest::collection::vec(any::<u8>(), 0..20_000),
        ) {
            let mut out = BytesMut::new();
            put_varint(&mut out, value);
            put_signed(&mut out, signed);
            put_framed(&mut out, |out| out.put_slice(&body));
            put_framed_at_least(&mut out, body.len() / 2, |out| out.put_slice(&body));
            put_bytes(&mut out, &body);

            let mut input = &out[..];
            prop_assert_eq!(take_varint(&mut input), Some(value));
            prop_assert_eq!(take_signed(&mut input), Some(signed));
            for _ in 0..3 {
                prop_assert_eq!(take_bytes(&mut input), Some(&body[..]));
            }
            prop_assert!(input.is_empty());
        }
    }
}
