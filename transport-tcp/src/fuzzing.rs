//! Entry points that let fuzz targets reach the code that parses bytes from the network.

use crate::Statistics;
use crate::receiver::{ReceiveContext, Receiver, printable};
use crate::wire::{HELLO_BYTES, Hello};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::region::RegionTable;
use quorate_transport::{Channel, Event};
use std::io::{self, IoSliceMut, Read};

/// A stream that returns its bytes in pieces, cycling through the given lengths. It returns
/// `WouldBlock` between pieces.
#[derive(Debug)]
pub struct Pieces<'a> {
    bytes: &'a [u8],
    lengths: &'a [usize],
    next: usize,
    pause: bool,
}

impl<'a> Pieces<'a> {
    /// Splits `bytes` into pieces of the given `lengths`, which must not be 0. If `lengths` is
    /// empty, there is a single piece.
    #[must_use]
    pub const fn new(bytes: &'a [u8], lengths: &'a [usize]) -> Self {
        Self { bytes, lengths, next: 0, pause: false }
    }
}

impl Read for Pieces<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_vectored(&mut [IoSliceMut::new(buffer)])
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.pause = !self.pause;
        if self.pause || self.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let wanted = self.lengths.get(self.next).copied().unwrap_or(usize::MAX);
        self.next = (self.next + 1) % self.lengths.len().max(1);
        let (piece, _) = self.bytes.split_at(self.bytes.len().min(wanted));

        let mut taken = 0;
        for buffer in buffers {
            let length = buffer.len().min(piece.len() - taken);
            buffer[..length].copy_from_slice(&piece[taken..taken + length]);
            taken += length;
        }
        self.bytes = &self.bytes[taken..];
        Ok(taken)
    }
}

/// Receives all of `stream` as one epoch of a channel. Returns the numbers of the last visible
/// write and the last acknowledgement.
///
/// # Errors
/// Returns the reason why the connection would be closed.
pub fn receive(
    (peer, channel, epoch): (NodeId, Channel, Incarnation),
    mut stream: Pieces<'_>,
    regions: &mut RegionTable,
    events: &mut Vec<Event>,
) -> Result<(u64, u64), String> {
    let mut receiver = Receiver::new(peer, channel, epoch);
    let mut statistics = Statistics::default();
    let mut side_messages = Vec::new();

    while !stream.bytes.is_empty() || receiver.holds_write {
        let mut context = ReceiveContext {
            regions,
            events,
            statistics: &mut statistics,
            side_messages: &mut side_messages,
            sent: u64::MAX / 2,
        };
        let received = receiver.receive(&mut stream, false, &mut context);
        received.map_err(|error| error.to_string())?;
    }
    Ok((receiver.applied(), receiver.acknowledged()))
}

/// Decodes a greeting and the reason after it. Returns the greeting encoded again, and the reason
/// as it would be logged.
pub fn greeting(
    bytes: &[u8; HELLO_BYTES],
    reason: &[u8],
) -> (Result<[u8; HELLO_BYTES], String>, String) {
    let hello = Hello::decode(bytes).map_err(|error| error.to_string());
    (hello.map(|hello| hello.encode()), printable(reason))
}
