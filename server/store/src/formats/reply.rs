//! The encoding of replies, independent of the client protocol.
//!
//! A reply is a flat sequence of [`Token`]s: an array is a header with its length, followed by its
//! elements. A front end can therefore translate it token by token.

use crate::formats::frame::{
    SLACK_BYTES, put_bytes, put_signed, put_varint, take_byte, take_bytes, take_signed, take_varint,
};
use bytes::BytesMut;

const NIL: u8 = 0;
const OK: u8 = 1;
const SIMPLE: u8 = 2;
const INT: u8 = 3;
const BULK: u8 = 4;
const ERROR: u8 = 5;
const ARRAY: u8 = 6;
const NIL_ARRAY: u8 = 7;
const DOUBLE: u8 = 8;
const MAP: u8 = 9;
const SET: u8 = 10;
const PAIRS: u8 = 11;
const PAIR: u8 = 12;
const GROUPS: u8 = 13;
const GROUP: u8 = 14;
const HARD_LIMIT: u8 = 15;
const POSTPONED: u8 = 16;
const BOOLEAN: u8 = 17;
const BIG_NUMBER: u8 = 18;
const VERBATIM: u8 = 19;
const UNCHANGED: u8 = 20;

/// One token of a reply: a tag byte and its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token<'a> {
    /// No value: the key is absent, or a condition does not hold.
    Nil,
    /// Success.
    Ok,
    /// A short status without line breaks.
    Simple(&'a [u8]),
    /// An integer.
    Int(i64),
    /// A byte string.
    Bulk(&'a [u8]),
    /// An error: an upper-case prefix such as `ERR`, a space and the text.
    Error(&'a [u8]),
    /// An array header with the number of elements, which follow.
    Array(u64),
    /// The null array, for example when a transaction's watched key was modified or a blocking pop
    /// found no element.
    NilArray,
    /// A floating-point number as text.
    Double(&'a [u8]),
    /// The header of a map with this number of keys, each followed by its value.
    Map(u64),
    /// The header of a set with the number of elements.
    Set(u64),
    /// The header of this number of [`Token::Pair`]s: a flat array in RESP2, a nested one in RESP3.
    Pairs(u64),
    /// The header of two elements.
    Pair,
    /// The header of this number of [`Token::Group`]s: a nested array in RESP2, a map in RESP3.
    Groups(u64),
    /// The header of a name and its value.
    Group,
    /// Like [`Token::Error`], but for a command that exceeded a hard limit on time or memory. The
    /// command had no effect, and retrying it would fail again.
    HardLimit(&'a [u8]),
    /// This command and the later ones in its request were not executed, and must be resubmitted.
    /// Clients never see this token.
    Postponed,
    /// A boolean. This token and the next two only occur in a script's reply, and not in the log of
    /// application version 1.
    Boolean(bool),
    /// An integer of any size as text.
    BigNumber(&'a [u8]),
    /// A format of three letters, a colon, and a text.
    Verbatim(&'a [u8]),
    /// The header of the reply to a script in the log that has changed nothing, from application
    /// version 4 on. Clients never see this token.
    Unchanged,
}

impl<'a> Token<'a> {
    /// Appends the encoding.
    // The variant is usually known, which leaves one arm.
    #[inline(always)]
    pub fn encode(&self, out: &mut BytesMut) {
        match *self {
            Token::Nil => out.extend_from_slice(&[NIL]),
            Token::Ok => out.extend_from_slice(&[OK]),
            Token::Simple(text) => put_tagged(out, SIMPLE, text),
            Token::Int(value) => {
                out.extend_from_slice(&[INT]);
                put_signed(out, value);
            }
            Token::Bulk(bytes) => put_tagged(out, BULK, bytes),
            Token::Error(text) => put_tagged(out, ERROR, text),
            Token::HardLimit(text) => put_tagged(out, HARD_LIMIT, text),
            Token::Postponed => out.extend_from_slice(&[POSTPONED]),
            Token::Array(length) => put_header(out, ARRAY, length),
            Token::Double(text) => put_tagged(out, DOUBLE, text),
            Token::Map(length) => put_header(out, MAP, length),
            Token::Set(length) => put_header(out, SET, length),
            Token::Pairs(length) => put_header(out, PAIRS, length),
            Token::Pair => out.extend_from_slice(&[PAIR]),
            Token::Groups(length) => put_header(out, GROUPS, length),
            Token::Group => out.extend_from_slice(&[GROUP]),
            Token::NilArray => out.extend_from_slice(&[NIL_ARRAY]),
            Token::Boolean(flag) => out.extend_from_slice(&[BOOLEAN, flag.into()]),
            Token::BigNumber(text) => put_tagged(out, BIG_NUMBER, text),
            Token::Verbatim(text) => put_tagged(out, VERBATIM, text),
            Token::Unchanged => out.extend_from_slice(&[UNCHANGED]),
        }
    }

    /// Replaces a type that only RESP3 has with the one that a RESP2 client gets, unless it is a
    /// header or a floating-point number.
    #[must_use]
    pub fn simplified(self) -> Self {
        match self {
            Token::Boolean(flag) => Token::Int(flag.into()),
            Token::BigNumber(text) => Token::Bulk(text),
            Token::Verbatim(text) => Token::Bulk(text.get("txt:".len()..).unwrap_or_default()),
            other => other,
        }
    }

    /// Takes one token off the front of `input`. `None` if it is malformed.
    // The caller usually matches the result, and the two matches then become one.
    #[inline(always)]
    pub fn take(input: &mut &'a [u8]) -> Option<Token<'a>> {
        Some(match take_byte(input)? {
            NIL => Token::Nil,
            OK => Token::Ok,
            SIMPLE => Token::Simple(take_bytes(input)?),
            INT => Token::Int(take_signed(input)?),
            BULK => Token::Bulk(take_bytes(input)?),
            ERROR => Token::Error(take_bytes(input)?),
            ARRAY => Token::Array(take_varint(input)?),
            NIL_ARRAY => Token::NilArray,
            DOUBLE => Token::Double(take_bytes(input)?),
            MAP => Token::Map(take_varint(input)?),
            SET => Token::Set(take_varint(input)?),
            PAIRS => Token::Pairs(take_varint(input)?),
            PAIR => Token::Pair,
            GROUPS => Token::Groups(take_varint(input)?),
            GROUP => Token::Group,
            HARD_LIMIT => Token::HardLimit(take_bytes(input)?),
            POSTPONED => Token::Postponed,
            BOOLEAN => Token::Boolean(take_byte(input)? != 0),
            BIG_NUMBER => Token::BigNumber(take_bytes(input)?),
            VERBATIM => Token::Verbatim(take_bytes(input)?),
            UNCHANGED => Token::Unchanged,
            _ => return None,
        })
    }

    /// The number of replies that follow as the elements of this one.
    pub fn elements(&self) -> u64 {
        match *self {
            Token::Array(length) | Token::Set(length) => length,
            Token::Pairs(length) | Token::Groups(length) => length,
            Token::Map(length) => length.saturating_mul(2),
            Token::Pair | Token::Group => 2,
            Token::Unchanged => 1,
            _ => 0,
        }
    }
}

/// Takes one reply off the front of `input`, with all elements of its arrays. `None` if it is
/// malformed.
pub fn take_reply<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *input;
    let mut rest = whole;
    let mut pending = 1u64;
    while pending > 0 {
        pending = (pending - 1).checked_add(Token::take(&mut rest)?.elements())?;
    }

    *input = rest;
    Some(&whole[..whole.len() - rest.len()])
}

fn put_header(out: &mut BytesMut, tag: u8, length: u64) {
    out.extend_from_slice(&[tag]);
    put_varint(out, length);
}

#[inline]
fn put_tagged(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    if let Ok(length @ ..0x80) = u8::try_from(bytes.len()) {
        out.extend_from_slice(&[tag, length]);
        out.extend_from_slice(bytes);
    } else {
        put_long(out, tag, bytes);
    }
}

fn put_long(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    // A buffer that grows by itself also copies its unused capacity.
    let needed = bytes.len() + SLACK_BYTES;
    if needed > out.capacity() - out.len() {
        let larger = BytesMut::with_capacity(out.len() + needed.max(out.len()));
        let before = std::mem::replace(out, larger);
        out.extend_from_slice(&before);
    }
    out.extend_from_slice(&[tag]);
    put_bytes(out, bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn nested_reply_is_taken_as_one() {
        let mut out = BytesMut::new();
        for token in
            [Token::Array(2), Token::Array(1), Token::Bulk(b"x"), Token::Int(-5), Token::Ok]
        {
            token.encode(&mut out);
        }
        let mut input = &out[..];
        let first = take_reply(&mut input).expect("well formed");
        assert_eq!(first.len(), out.len() - 1);
        assert_eq!(Token::take(&mut input), Some(Token::Ok));
        assert!(input.is_empty());
    }

    #[test]
    fn array_with_missing_elements_is_rejected() {
        let mut out = BytesMut::new();
        Token::Array(u64::MAX).encode(&mut out);
        Token::Nil.encode(&mut out);
        assert_eq!(take_reply(&mut &out[..]), None);
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_rejected(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let mut input = &bytes[..];
            while take_reply(&mut input).is_some() && !input.is_empty() {}
        }
    }
}
