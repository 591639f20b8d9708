//! The RESP reply encoder.
//!
//! Callers say what kind of reply they have, such as a map or a nil, and the writer picks the right
//! RESP2 or RESP3 encoding. Status and error replies end at the first newline, but they may quote
//! client input. We therefore replace any newlines in them, or the client would read the rest as
//! another reply.

use super::large_values::LARGE_BYTES;
use bytes::{BufMut, BytesMut};
use core::fmt::NumBuffer;
use quorate_store::Token;

/// The RESP version of a connection (`HELLO`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the initial version of a connection.
    #[default]
    Resp2,
    /// RESP3, which adds nulls, maps, sets and verbatim strings.
    Resp3,
}

/// Appends encoded replies to a buffer.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    protocol: Protocol,
}

impl<'a> Writer<'a> {
    /// Creates a writer that appends to `out`.
    pub fn new(out: &'a mut BytesMut, protocol: Protocol) -> Writer<'a> {
        Writer { out, protocol }
    }

    /// `+OK`.
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a status reply. Newlines in the text become spaces.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// Writes an error reply. `text` includes the error code. Newlines in it become spaces.
    pub fn error(&mut self, text: &str) {
        self.line(b'-', text.as_bytes());
    }

    /// An integer.
    pub fn int(&mut self, value: i64) {
        self.number(b':', value);
    }

    /// A byte string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.number(b'$', bytes.len() as i64);
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes human-readable text as a verbatim string, which RESP3 clients print unescaped.
    pub fn verbatim(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => {
                self.number(b'=', text.len() as i64 + 4);
                self.out.extend_from_slice(b"txt:");
                self.out.extend_from_slice(text.as_bytes());
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// The header of an array, followed by `length` replies.
    pub fn array(&mut self, length: usize) {
        self.number(b'*', length as i64);
    }

    /// The header of a map, followed by `length` pairs of key and value. An array in RESP2.
    pub fn map(&mut self, length: usize) {
        match self.protocol {
            Protocol::Resp2 => self.number(b'*', 2 * length as i64),
            Protocol::Resp3 => self.number(b'%', length as i64),
        }
    }

    /// The header of a set, followed by `length` replies. An array in RESP2.
    pub fn set(&mut self, length: usize) {
        let mark = if self.protocol == Protocol::Resp3 { b'~' } else { b'*' };
        self.number(mark, length as i64);
    }

    /// The header of a push message with `length` elements. An array in RESP2.
    pub fn push(&mut self, length: usize) {
        let mark = if self.protocol == Protocol::Resp3 { b'>' } else { b'*' };
        self.number(mark, length as i64);
    }

    /// The null value.
    pub fn nil(&mut self) {
        self.null(b"$-1\r\n");
    }

    /// The null array.
    pub fn nil_array(&mut self) {
        self.null(b"*-1\r\n");
    }

    /// Writes one token of a store reply.
    #[inline(always)]
    pub fn token(&mut self, token: Token<'_>) {
        let is_resp3 = self.protocol == Protocol::Resp3;
        match token {
            Token::Nil => self.nil(),
            Token::Ok => self.ok(),
            Token::Simple(text) => self.line(b'+', text),
            Token::Int(value) => self.int(value),
            Token::Bulk(bytes) => self.bulk(bytes),
            Token::Error(text) | Token::HardLimit(text) => self.line(b'-', text),
            Token::Array(length) => self.array(usize::try_from(length).unwrap_or(usize::MAX)),
            Token::NilArray => self.nil_array(),
            Token::Double(text) if is_resp3 => self.line(b',', text),
            Token::Double(text) => self.bulk(text),
            Token::Map(length) => self.map(length as usize),
            Token::Set(length) => self.set(length as usize),
            Token::Pairs(length) => self.array(length as usize * if is_resp3 { 1 } else { 2 }),
            Token::Groups(length) if is_resp3 => self.map(length as usize),
            Token::Groups(length) => self.array(length as usize),
            Token::Pair if is_resp3 => self.array(2),
            Token::Group if !is_resp3 => self.array(2),
            Token::Pair | Token::Group | Token::Unchanged => {}
            Token::Boolean(flag) if is_resp3 => self.line(b'#', if flag { b"t" } else { b"f" }),
            Token::BigNumber(text) if is_resp3 => self.line(b'(', text),
            Token::Verbatim(text) if is_resp3 => {
                self.number(b'=', text.len() as i64);
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
            Token::Boolean(_) | Token::BigNumber(_) | Token::Verbatim(_) => self.simplified(token),
            // The connection resubmits postponed commands, so this should be unreachable.
            Token::Postponed => self.error(
                "ERR internal error: the command was postponed but not retried. Please report \
                 this bug",
            ),
        }
    }

    /// Writes a whole store reply. If it is malformed, writes an error and returns `false`.
    pub fn reply(&mut self, reply: &[u8]) -> bool {
        self.reply_with(reply, BytesMut::extend_from_slice)
    }

    /// Like [`Writer::reply`], but calls `put_large` in place of copying a large value.
    pub(crate) fn reply_with(
        &mut self,
        reply: &[u8],
        mut put_large: impl FnMut(&mut BytesMut, &[u8]),
    ) -> bool {
        let start = self.out.len();
        let mut rest = reply;
        while !rest.is_empty() {
            match Token::take(&mut rest) {
                Some(Token::Bulk(bytes)) if bytes.len() < LARGE_BYTES => self.bulk(bytes),
                Some(Token::Bulk(bytes)) => {
                    self.number(b'$', bytes.len() as i64);
                    put_large(self.out, bytes);
                    self.out.extend_from_slice(b"\r\n");
                }
                Some(token) => self.token(token),
                None => {
                    self.out.truncate(start);
                    self.error(
                        "ERR internal error: the store returned a malformed reply. Please report \
                         this bug",
                    );
                    return false;
                }
            }
        }
        true
    }

    #[cold]
    fn simplified(&mut self, token: Token<'_>) {
        self.token(token.simplified());
    }

    fn null(&mut self, resp2: &[u8]) {
        self.out.extend_from_slice(if self.protocol == Protocol::Resp3 { b"_\r\n" } else { resp2 });
    }

    fn line(&mut self, mark: u8, text: &[u8]) {
        self.out.put_u8(mark);
        self.out.extend(text.iter().map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }));
        self.out.extend_from_slice(b"\r\n");
    }

    #[inline]
    fn number(&mut self, mark: u8, value: i64) {
        // Most lengths have one or two digits, and a copy of a constant size needs no call.
        let digit = |value: i64| b'0' + value as u8;
        match value {
            0..10 => self.out.extend_from_slice(&[mark, digit(value), b'\r', b'\n']),
            10..100 => {
                let line = [mark, digit(value / 10), digit(value % 10), b'\r', b'\n'];
                self.out.extend_from_slice(&line);
            }
            _ => self.long_number(mark, value),
        }
    }

    fn long_number(&mut self, mark: u8, value: i64) {
        self.out.extend_from_slice(&[mark]);
        self.out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(protocol: Protocol, write: impl FnOnce(&mut Writer<'_>)) -> String {
        let mut out = BytesMut::new();
        write(&mut Writer::new(&mut out, protocol));
        String::from_utf8(out.to_vec()).expect("text")
    }

    #[test]
    fn protocols_differ_in_nulls_maps_and_verbatim_strings() {
        let all = |w: &mut Writer<'_>| {
            w.nil();
            w.nil_array();
            w.map(1);
            w.set(2);
            w.verbatim("hi");
        };
        assert_eq!(write(Protocol::Resp2, all), "$-1\r\n*-1\r\n*2\r\n*2\r\n$2\r\nhi\r\n");
        assert_eq!(write(Protocol::Resp3, all), "_\r\n_\r\n%1\r\n~2\r\n=6\r\ntxt:hi\r\n");
    }

    #[test]
    fn smallest_and_largest_numbers_are_encoded() {
        let ends = |w: &mut Writer<'_>| [0, i64::MIN, i64::MAX, -1].map(|v| w.int(v));
        let text = write(Protocol::Resp2, |w| {
            ends(w);
        });
        assert_eq!(text, ":0\r\n:-9223372036854775808\r\n:9223372036854775807\r\n:-1\r\n");
    }

    #[test]
    fn line_ends_in_an_error_become_spaces() {
        let text = write(Protocol::Resp2, |w| w.error("ERR a\r\n+OK"));
        assert_eq!(text, "-ERR a  +OK\r\n");
    }

    #[test]
    fn malformed_reply_becomes_one_error() {
        let text = write(Protocol::Resp2, |w| assert!(!w.reply(&[6, 2, 1, 99])));
        assert_eq!(
            text,
            "-ERR internal error: the store returned a malformed reply. Please report this bug\r\n"
        );
    }
}
