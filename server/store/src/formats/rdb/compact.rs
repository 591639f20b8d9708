//! The encodings that RDB files use inside strings: listpack, ziplist, intset and LZF.
//!
//! Redis stores a small collection as a single string in one of these encodings. `decoder.rs` reads
//! all of them, while the encoder only needs listpacks, for streams. The input may come from a
//! client through `RESTORE`, so every reader returns `None` on malformed input.

use super::Reader;
use std::borrow::Cow;

/// The last byte of a listpack and of a ziplist.
const END: u8 = 255;
/// The size of the header of a long string in a listpack.
const LONG_HEADER_BYTES: usize = 5;

/// An element. Integers are formatted in decimal.
pub(super) type Text<'a> = Cow<'a, [u8]>;

/// Takes an element off the front of a list.
pub(super) type TakeElement = for<'a> fn(&mut &'a [u8]) -> Option<Text<'a>>;

fn take<'a>(input: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    input.split_off(..count)
}

fn take_byte(input: &mut &[u8]) -> Option<usize> {
    input.split_off_first().map(|byte| usize::from(*byte))
}

fn decimal(number: i64) -> Text<'static> {
    number.to_string().into_bytes().into()
}

/// Takes a signed little-endian integer of one to eight bytes.
fn take_integer(input: &mut &[u8], width: usize) -> Option<Text<'static>> {
    let mut bytes = [0; 8];
    bytes[8 - width..].copy_from_slice(take(input, width)?);
    Some(decimal(i64::from_le_bytes(bytes) >> (64 - 8 * width)))
}

/// Strips the header and the end marker from a list that starts with its length in bytes.
fn body(list: &[u8], header_bytes: usize) -> Option<&[u8]> {
    if u32::from_le_bytes(*list.first_chunk()?) as usize != list.len() {
        return None;
    }
    list.get(header_bytes..)?.strip_suffix(&[END])
}

/// Returns a listpack's elements, and a function that takes the next one.
pub(super) fn listpack(list: &[u8]) -> Option<(&[u8], TakeElement)> {
    Some((body(list, 6)?, take_from_listpack))
}

/// The same for a ziplist.
pub(super) fn ziplist(list: &[u8]) -> Option<(&[u8], TakeElement)> {
    Some((body(list, 10)?, take_from_ziplist))
}

/// The same for an intset.
pub(super) fn intset(set: &[u8]) -> Option<(&[u8], TakeElement)> {
    let (header, elements) = set.split_first_chunk::<8>()?;
    let [width, count] = [0, 1].map(|at| u32::from_le_bytes(header.as_chunks().0[at]) as usize);
    let take_element: TakeElement = match width {
        2 => |input| take_integer(input, 2),
        4 => |input| take_integer(input, 4),
        8 => |input| take_integer(input, 8),
        _ => return None,
    };
    (elements.len() == width * count).then_some((elements, take_element))
}

/// The size of the back-length field that follows each listpack element. The thresholds match Redis
/// 7.0, where all but the first are one less than a power of two.
fn back_length_bytes(length: usize) -> usize {
    1 + [128, 16_383, 2_097_151, 268_435_455].iter().filter(|limit| length >= **limit).count()
}

/// Whether the length is exactly at a threshold where Valkey 9 uses one byte less than Redis 7.0.
fn is_disputed(length: usize) -> bool {
    length > 128 && back_length_bytes(length - 1) < back_length_bytes(length)
}

/// Whether every server can read a listpack that holds this string.
pub(super) fn is_portable(text: &[u8]) -> bool {
    !is_disputed(LONG_HEADER_BYTES + text.len())
}

fn take_from_listpack<'a>(input: &mut &'a [u8]) -> Option<Text<'a>> {
    let before = input.len();
    let text = match take_byte(input)? {
        first @ ..0x80 => decimal(first as i64),
        first @ ..0xc0 => take(input, first & 0x3f)?.into(),
        // A signed integer of 13 bits.
        first @ ..0xe0 => decimal(((first << 8 | take_byte(input)?) as i64) << 51 >> 51),
        first @ ..0xf0 => {
            let length = (first & 0x0f) << 8 | take_byte(input)?;
            take(input, length)?.into()
        }
        0xf0 => {
            let length = u32::from_le_bytes(take(input, 4)?.try_into().ok()?);
            take(input, length as usize)?.into()
        }
        first @ ..0xf4 => take_integer(input, first - 0xef)?,
        0xf4 => take_integer(input, 8)?,
        _ => return None,
    };
    // Skip the back-length. The shorter form of a disputed one starts with 0x7f.
    let length = before - input.len();
    let width = back_length_bytes(length);
    let is_short = is_disputed(length) && *input.first()? == 0x7f;
    take(input, width - usize::from(is_short))?;
    Some(text)
}

fn take_from_ziplist<'a>(input: &mut &'a [u8]) -> Option<Text<'a>> {
    // The previous element's length.
    if take_byte(input)? == 254 {
        take(input, 4)?;
    }
    let length = match take_byte(input)? {
        first @ ..0x40 => first,
        first @ ..0x80 => (first & 0x3f) << 8 | take_byte(input)?,
        0x80 => u32::from_be_bytes(take(input, 4)?.try_into().ok()?) as usize,
        0xc0 => return take_integer(input, 2),
        0xd0 => return take_integer(input, 4),
        0xe0 => return take_integer(input, 8),
        0xf0 => return take_integer(input, 3),
        0xfe => return take_integer(input, 1),
        first @ 0xf1..=0xfd => return Some(decimal(first as i64 - 0xf1)),
        _ => return None,
    };
    take(input, length).map(Into::into)
}

/// Builds a listpack.
pub(super) struct Listpack {
    reader: Reader,
    elements: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(super) fn new(reader: Reader) -> Self {
        Self { reader, elements: Vec::new(), count: 0 }
    }

    pub(super) fn push_integer(&mut self, number: u64) {
        match number {
            ..0x80 => self.push(&[number as u8], &[]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn push_string(&mut self, text: &[u8]) {
        match text.len() {
            length @ ..0x40 => self.push(&[0x80 | length as u8], text),
            length => self.push(&[&[0xf0], &(length as u32).to_le_bytes()[..]].concat(), text),
        }
    }

    fn push(&mut self, header: &[u8], data: &[u8]) {
        self.elements.extend_from_slice(header);
        self.elements.extend_from_slice(data);
        self.count += 1;

        // Each byte holds seven bits. A set high bit means that the number continues to the left.
        let length = header.len() + data.len();
        let is_short = self.reader == Reader::Valkey9 && is_disputed(length);
        let width = back_length_bytes(length) - usize::from(is_short);
        for index in 0..width {
            let bits = (length >> (7 * (width - 1 - index))) as u8 & 0x7f;
            self.elements.push(if index == 0 { bits } else { bits | 0x80 });
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let length = (self.elements.len() as u32 + 7).to_le_bytes();
        // The count saturates at its maximum value.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX).to_le_bytes();
        [&length[..], &count, &self.elements, &[END]].concat()
    }
}

/// Decompresses LZF into exactly `length` bytes. The only crate for this is deprecated.
pub(super) fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while output.len() < length {
        let control = take_byte(&mut input)?;
        let count = match control >> 5 {
            0 => {
                output.extend_from_slice(take(&mut input, control + 1)?);
                continue;
            }
            7 => 9 + take_byte(&mut input)?,
            count => 2 + count,
        };
        let distance = ((control & 0x1f) << 8 | take_byte(&mut input)?) + 1;
        let start = output.len().checked_sub(distance)?;
        // The copy may overlap its own result.
        for at in start..start + count {
            output.push(output[at]);
        }
    }
    (output.len() == length && input.is_empty()).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_of_16383_bytes_has_either_back_length() {
        for back_length in [&[0x00, 0xff, 0xff][..], &[0x7f, 0xff]] {
            let bytes =
                [&[0xf0, 0xfa, 0x3f, 0, 0][..], &[b'a'; 16_378], back_length, &[7, 1]].concat();
            let input = &mut &bytes[..];
            assert_eq!(take_from_listpack(input).map(|text| text.len()), Some(16_378));
            assert_eq!(take_from_listpack(input).as_deref(), Some(&b"7"[..]));
        }
    }
}
