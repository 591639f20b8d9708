//! The large values in a connection's output, which are sent by reference.
//!
//! The output buffer holds the encoded replies without these values. Each value remains a slice of
//! the backend's replies, and a vectored write sends it at its place among the buffer's bytes.
//!
//! Such a slice keeps its whole allocation alive, which may include other connections' replies and
//! is not counted as this connection's memory. Values that are not sent soon are therefore copied.

use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::io::IoSlice;

/// Shorter values are copied, which costs less than keeping their replies alive.
pub(crate) const LARGE_BYTES: usize = 32 << 10;

#[derive(Debug)]
struct Value {
    /// The position of the buffer's byte that follows this value. There always is one.
    position: usize,
    /// The part that has not been sent yet.
    bytes: Bytes,
    /// The length that it had when it was added or copied.
    held_bytes: usize,
    is_shared: bool,
}

#[derive(Debug, Default)]
pub(crate) struct LargeValues {
    values: VecDeque<Value>,
    /// The position of the buffer's first byte.
    start: usize,
    unsent_bytes: usize,
    held_bytes: usize,
}

impl LargeValues {
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Adds a value at this offset in the buffer.
    pub(crate) fn push(&mut self, offset: usize, bytes: Bytes) {
        let (position, held_bytes) = (self.start + offset, bytes.len());
        self.held_bytes += held_bytes;
        self.unsent_bytes += held_bytes;
        self.values.push_back(Value { position, bytes, held_bytes, is_shared: true });
    }

    /// Whether any value is still a slice of the backend's replies.
    pub(crate) fn has_shared(&self) -> bool {
        self.values.back().is_some_and(|value| value.is_shared)
    }

    /// Gives each value an allocation of its own.
    pub(crate) fn unshare(&mut self) {
        for value in self.values.iter_mut().rev().take_while(|value| value.is_shared) {
            value.bytes = Bytes::copy_from_slice(&value.bytes);
            value.is_shared = false;
            self.held_bytes -= value.held_bytes - value.bytes.len();
            value.held_bytes = value.bytes.len();
        }
    }

    /// Drops the values that the buffer loses when it is truncated to `length`.
    pub(crate) fn truncate(&mut self, length: usize) {
        while let Some(value) = self.values.pop_back_if(|it| it.position >= self.start + length) {
            self.unsent_bytes -= value.bytes.len();
            self.held_bytes -= value.held_bytes;
        }
    }

    /// The parts of the output in order, from `buffer` and from the values in turn.
    pub(crate) fn interleave<'a>(&'a self, buffer: &'a [u8]) -> impl Iterator<Item = IoSlice<'a>> {
        let offsets = self.values.iter().map(|value| value.position - self.start);
        let ranges = [0].into_iter().chain(offsets.clone()).zip(offsets.chain([buffer.len()]));
        let values = self.values.iter().map(|value| &value.bytes[..]).chain([&[][..]]);
        let parts = ranges.zip(values).flat_map(|((from, to), value)| [&buffer[from..to], value]);
        parts.filter(|part| !part.is_empty()).map(IoSlice::new)
    }

    /// Notes that `count` bytes of the output were sent. Returns how many were from the buffer.
    pub(crate) fn advance(&mut self, mut count: usize) -> usize {
        let start = self.start;
        while let Some(value) = self.values.front_mut()
            && count > value.position - self.start
        {
            count -= value.position - self.start;
            self.start = value.position;
            let sent = count.min(value.bytes.len());
            value.bytes.advance(sent);
            self.unsent_bytes -= sent;
            count -= sent;
            if value.bytes.is_empty() {
                self.held_bytes -= value.held_bytes;
                self.values.pop_front();
                self.values.shrink_to(4 * self.values.len() + 4);
            }
        }
        self.start += count;
        self.start - start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values_of(replies: &Bytes) -> LargeValues {
        let mut values = LargeValues::default();
        values.push(1, replies.slice(..3));
        values.push(3, replies.slice(4..));
        values
    }

    #[test]
    fn partial_writes_send_everything_in_order() {
        for step in 1..=10 {
            let mut values = values_of(&Bytes::from_static(b"one two"));
            let (mut buffer, mut sent) = (&b"<><>"[..], Vec::new());
            while !buffer.is_empty() {
                let parts: Vec<u8> = values.interleave(buffer).flat_map(|it| it.to_vec()).collect();
                assert_eq!(parts.len(), buffer.len() + values.unsent_bytes());
                let count = step.min(parts.len());
                sent.extend_from_slice(&parts[..count]);
                buffer = &buffer[values.advance(count)..];
            }
            assert_eq!((&sent[..], values.held_bytes()), (&b"<one><two>"[..], 0));
        }
    }

    #[test]
    fn unshared_values_release_the_replies() {
        let replies = Bytes::from(b"one two".to_vec());
        let mut values = values_of(&replies);
        values.advance(2);
        assert!(values.has_shared() && !replies.is_unique());
        values.unshare();
        assert!(!values.has_shared() && replies.is_unique());
        assert_eq!((values.held_bytes(), values.unsent_bytes()), (5, 5));
        values.truncate(1);
        assert_eq!((values.held_bytes(), values.unsent_bytes()), (2, 2));
    }
}
