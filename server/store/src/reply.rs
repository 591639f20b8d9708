//! The encoding of replies, independent of the client protocol.
//!
//! A reply is a flat sequence of [`Token`]s: an array is a header with its length, followed by its
//! elements. A front end can therefore translate it token by token.

use crate::frame::{
    put_bytes, put_signed, put_varint, take_byte, take_bytes, take_signed, take_varint,
};
use bytes::{BufMut, BytesMut};

const NIL: u8 = 0;
const OK: u8 = 1;
const SIMPLE: u8 = 2;
const INT: u8 = 3;
const BULK: u8 = 4;
const ERROR: u8 = 5;
const ARRAY: u8 = 6;
const NIL_ARRAY: u8 = 7;

pub(crate) const REPLY_TOO_LONG: &str = "ERR the reply exceeds the limit of the server";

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
    /// No array: a watched key of the transaction was modified.
    NilArray,
}

impl<'a> Token<'a> {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        match *self {
            Token::Nil => out.put_u8(NIL),
            Token::Ok => out.put_u8(OK),
            Token::Simple(text) => put_tagged(out, SIMPLE, text),
            Token::Int(value) => {
                out.put_u8(INT);
                put_signed(out, value);
            }
            Token::Bulk(bytes) => put_tagged(out, BULK, bytes),
            Token::Error(text) => put_tagged(out, ERROR, text),
            Token::Array(length) => {
                out.put_u8(ARRAY);
                put_varint(out, length);
            }
            Token::NilArray => out.put_u8(NIL_ARRAY),
        }
    }

    /// Takes one token off the front of `input`. `None` if it is malformed.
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
            _ => return None,
        })
    }
}

/// Takes one reply off the front of `input`, with all elements of its arrays. `None` if it is
/// malformed.
pub fn take_reply<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *input;
    let mut rest = whole;
    let mut pending = 1u64;
    while pending > 0 {
        pending -= 1;
        if let Token::Array(length) = Token::take(&mut rest)? {
            pending = pending.checked_add(length)?;
        }
    }

    *input = rest;
    Some(&whole[..whole.len() - rest.len()])
}

fn put_tagged(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    out.put_u8(tag);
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
