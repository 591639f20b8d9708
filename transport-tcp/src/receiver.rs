//! The receiving side of a connection, which decodes frames and puts payloads into place.
//!
//! We only know where a payload belongs once we have its header. Whatever a read returns beyond the
//! current frame therefore goes to a staging buffer, and has to be copied from there. Reading far
//! ahead is right for short frames, because one system call fetches many of them. For long writes
//! it is better to read little more than the header, and let the next read deliver the payload
//! straight into its region.
//!
//! The *read-ahead* adapts to the traffic. A long write resets it to the minimum, and every other
//! frame increases it by its own length. A connection without long writes thus always uses the
//! whole staging buffer, and a burst of short frames after a long write doubles the size of each
//! read.

use crate::Statistics;
use crate::wire::{
    HEADER_BYTES, Header, HeaderError, Kind, REASON_BYTES_MAX, SIDE_MESSAGE_BYTES_MAX,
};
use bytes::{Bytes, BytesMut};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::codec::MESSAGE_BYTES_MAX;
use quorate_transport::region::{RegionTable, WriteRefused};
use quorate_transport::{Channel, Event, RegionId};
use std::io::{self, IoSliceMut, Read};

/// Size of the staging buffer, which lets one system call read many small frames.
const STAGING_BYTES: usize = 64 << 10;
/// Enough for the rows and acknowledgements between two long writes, and the second one's header.
const READ_AHEAD_BYTES_MIN: usize = 512;
/// A write of at least this length is worth a read of its own.
const LONG_WRITE_BYTES: usize = 4 << 10;
/// Approximate number of bytes that a poll reads from one connection, for fairness.
const READ_BYTES_PER_POLL: usize = 2 << 20;
const MESSAGE_CHUNK_BYTES: usize = 64 << 10;
/// Messages of at least this length get their own memory.
const OWN_MEMORY_BYTES: usize = MESSAGE_CHUNK_BYTES / 4;

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("the peer closed the connection. If it does not reconnect, check that it is running")]
    Closed,
    #[error("{}", crate::error::connection_lost(.0))]
    Broken(#[from] io::Error),
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    Refused(#[from] WriteRefused),
    #[error(
        "protocol violation: a frame of type {0:?} does not belong on this connection, which \
         indicates a faulty peer. Check that both replicas run compatible releases"
    )]
    WrongChannel(Kind),
    #[error(
        "protocol violation: the frame length is {length} bytes, but the limit is {limit}. Check \
         that both replicas run compatible releases"
    )]
    TooLong { length: usize, limit: usize },
    #[error(
        "protocol violation: expected frame {expected}, but received frame {got}, which indicates \
         a faulty peer or proxy. If this keeps happening, please report it"
    )]
    Sequence { got: u64, expected: u64 },
    #[error(
        "protocol violation: received an acknowledgement of write {ack}, but only {sent} were \
         sent, which indicates a faulty peer. If this keeps happening, please report it"
    )]
    InvalidAck { ack: u64, sent: u64 },
    #[error("closed by the peer: {0}")]
    Goodbye(String),
}

impl ReceiveError {
    /// Whether a frame has arrived with wrong bytes, so that its header or its decryption failed.
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            Self::Broken(error) => error.kind() == io::ErrorKind::InvalidData,
            _ => matches!(self, Self::Header(_)),
        }
    }

    /// Whether the peer violated the protocol, in which case we tell it why we are disconnecting.
    pub(crate) const fn is_protocol_violation(&self) -> bool {
        !matches!(self, Self::Closed | Self::Broken(_) | Self::Goodbye(_))
    }
}

/// The parts of the transport's state that a connection needs while receiving.
pub(crate) struct ReceiveContext<'a> {
    pub(crate) regions: &'a mut RegionTable,
    pub(crate) events: &'a mut Vec<Event>,
    pub(crate) statistics: &'a mut Statistics,
    /// Side messages, in the order of arrival.
    pub(crate) side_messages: &'a mut Vec<(NodeId, Bytes)>,
    /// Number of writes or messages sent on this channel.
    pub(crate) sent: u64,
}

#[derive(Debug)]
pub(crate) struct Receiver {
    peer: NodeId,
    channel: Channel,
    epoch: Incarnation,
    staging: Box<[u8]>,
    start: usize,
    end: usize,
    /// How many bytes beyond the current frame the next read asks for.
    read_ahead: usize,
    current: Option<Current>,
    /// Number of the last write or message that has started.
    number: u64,
    /// Number of the last write that is completely visible.
    applied: u64,
    /// The last acknowledgement of the peer.
    acknowledged: u64,
    /// Regions for which this poll has reported a write.
    hinted: Vec<RegionId>,
    /// Whether this poll has received a side message.
    had_side_message: bool,
    /// Whether we are holding back a write that follows a side message. It waits for the next poll,
    /// so that the caller can process the message first.
    pub(crate) holds_write: bool,
    arena: BytesMut,
}

/// The payload of an incomplete frame.
#[derive(Debug)]
enum Current {
    Write { region: RegionId, offset: u64, rest: usize },
    Message { bytes: BytesMut, filled: usize },
    Goodbye { bytes: BytesMut, filled: usize },
    SideMessage { bytes: BytesMut, filled: usize },
}

impl Receiver {
    pub(crate) fn new(peer: NodeId, channel: Channel, epoch: Incarnation) -> Self {
        Self {
            peer,
            channel,
            epoch,
            staging: vec![0; STAGING_BYTES].into_boxed_slice(),
            start: 0,
            end: 0,
            read_ahead: STAGING_BYTES,
            current: None,
            number: 0,
            applied: 0,
            acknowledged: 0,
            hinted: Vec::new(),
            had_side_message: false,
            holds_write: false,
            arena: BytesMut::new(),
        }
    }

    pub(crate) const fn applied(&self) -> u64 {
        self.applied
    }

    /// Whether a write or a message has only partly arrived.
    pub(crate) const fn is_inside_frame(&self) -> bool {
        self.current.is_some()
    }

    pub(crate) const fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Reads and processes the available data. Returns `true` if there may be more for the next
    /// poll.
    ///
    /// With `thorough`, this keeps reading until `WouldBlock`. That is needed if the stream may
    /// have been closed, or if it doesn't trigger a wake-up after a short read.
    pub(crate) fn receive(
        &mut self,
        stream: &mut impl Read,
        thorough: bool,
        context: &mut ReceiveContext<'_>,
    ) -> Result<bool, ReceiveError> {
        self.hinted.clear();
        self.had_side_message = false;
        if std::mem::take(&mut self.holds_write) {
            self.process(context)?;
        }

        let mut taken = 0;
        while taken < READ_BYTES_PER_POLL && !self.holds_write {
            let (length, asked) = match self.read(stream, context.regions) {
                Ok((0, _)) => return Err(ReceiveError::Closed),
                Ok(read) => read,
                Err(ReceiveError::Broken(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(false);
                }
                Err(ReceiveError::Broken(error)) if error.kind() == io::ErrorKind::Interrupted => {
                    continue;
                }
                Err(error) => return Err(error),
            };

            context.statistics.read_calls += 1;
            context.statistics.bytes_received += length as u64;
            taken += length;
            self.process(context)?;
            if length < asked && !thorough && !self.holds_write {
                // The socket is empty after a short read. New data causes an event.
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes one vectored read, which puts the rest of the current payload directly into its target
    /// and the read-ahead into the staging buffer. Returns the number of bytes received and
    /// requested.
    fn read(
        &mut self,
        stream: &mut impl Read,
        regions: &mut RegionTable,
    ) -> Result<(usize, usize), ReceiveError> {
        if self.start > 0 {
            self.staging.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }

        let staging = &mut self.staging[self.end..STAGING_BYTES.min(self.end + self.read_ahead)];
        let target = match &mut self.current {
            None => {
                let asked = staging.len();
                let length = stream.read(staging)?;
                self.end += length;
                return Ok((length, asked));
            }
            // Check access before every read, so that nothing lands after a fence.
            Some(Current::Write { region, offset, rest }) => {
                match regions.admit(self.peer, *region, *offset, *rest) {
                    // Lent memory has other writers, so we cannot borrow it mutably. Use the
                    // staging buffer.
                    Err(WriteRefused::Lent(_)) => &mut [],
                    admitted => admitted?,
                }
            }
            Some(
                Current::Message { bytes, filled }
                | Current::Goodbye { bytes, filled }
                | Current::SideMessage { bytes, filled },
            ) => &mut bytes[*filled..],
        };

        let rest = target.len();
        let asked = target.len() + staging.len();
        let length =
            stream.read_vectored(&mut [IoSliceMut::new(target), IoSliceMut::new(staging)])?;
        let direct = length.min(rest);
        self.end += length - direct;
        self.advance(direct);
        Ok((length, asked))
    }

    /// Records that `length` bytes of the current payload have arrived.
    fn advance(&mut self, length: usize) {
        match &mut self.current {
            Some(Current::Write { offset, rest, .. }) => {
                *offset += length as u64;
                *rest -= length;
            }
            Some(
                Current::Message { filled, .. }
                | Current::Goodbye { filled, .. }
                | Current::SideMessage { filled, .. },
            ) => *filled += length,
            None => {}
        }
    }

    /// Processes the complete frames in the staging buffer.
    fn process(&mut self, context: &mut ReceiveContext<'_>) -> Result<(), ReceiveError> {
        loop {
            if self.current.is_some() {
                self.fill(context.regions)?;
                if !self.finish(context)? {
                    return Ok(());
                }
            }

            if self.end - self.start < HEADER_BYTES {
                return Ok(());
            }

            let header = &self.staging[self.start..self.start + HEADER_BYTES];
            let header = Header::decode(header, self.epoch)?;
            if header.kind == Kind::Write && self.had_side_message {
                self.holds_write = true;
                return Ok(());
            }
            self.start += HEADER_BYTES;
            context.statistics.frames_received += 1;
            self.begin(&header, context)?;
        }
    }

    fn begin(
        &mut self,
        header: &Header,
        context: &mut ReceiveContext<'_>,
    ) -> Result<(), ReceiveError> {
        if header.ack > context.sent {
            return Err(ReceiveError::InvalidAck { ack: header.ack, sent: context.sent });
        }

        self.acknowledged = self.acknowledged.max(header.ack);

        let length = header.length as usize;
        self.read_ahead = STAGING_BYTES.min(self.read_ahead + HEADER_BYTES + length);
        let check_length = |limit| {
            if length > limit { Err(ReceiveError::TooLong { length, limit }) } else { Ok(()) }
        };

        match (header.kind, self.channel) {
            (Kind::Write, Channel::Data) => {
                self.check_number(header.number)?;
                match context.regions.admit(self.peer, header.region, header.offset, length) {
                    Ok(_) if length >= LONG_WRITE_BYTES => self.read_ahead = READ_AHEAD_BYTES_MIN,
                    // Writes to lent memory are always staged, so shorter reads would gain nothing.
                    Ok(_) | Err(WriteRefused::Lent(_)) => {}
                    Err(refused) => return Err(refused.into()),
                }
                let region = header.region;
                let offset = header.offset;
                let rest = length;
                self.current = Some(Current::Write { region, offset, rest });
            }
            (Kind::Message, Channel::Control) => {
                self.check_number(header.number)?;
                check_length(MESSAGE_BYTES_MAX)?;
                let bytes = self.message_memory(length);
                self.current = Some(Current::Message { bytes, filled: 0 });
            }
            (Kind::Ack, _) => check_length(0)?,
            (Kind::Goodbye, _) => {
                check_length(REASON_BYTES_MAX)?;
                let bytes = BytesMut::zeroed(length);
                self.current = Some(Current::Goodbye { bytes, filled: 0 });
            }
            (Kind::SideMessage, Channel::Data) => {
                check_length(SIDE_MESSAGE_BYTES_MAX)?;
                let bytes = BytesMut::zeroed(length);
                self.current = Some(Current::SideMessage { bytes, filled: 0 });
            }
            (kind, _) => return Err(ReceiveError::WrongChannel(kind)),
        }
        Ok(())
    }

    fn check_number(&mut self, got: u64) -> Result<(), ReceiveError> {
        let expected = self.number + 1;
        if got != expected {
            return Err(ReceiveError::Sequence { got, expected });
        }
        self.number = expected;
        Ok(())
    }

    /// Returns zeroed memory for a message. Large messages get their own, so that they do not keep
    /// shared memory alive.
    fn message_memory(&mut self, length: usize) -> BytesMut {
        if length >= OWN_MEMORY_BYTES {
            return BytesMut::zeroed(length);
        }

        self.arena.clear();
        if self.arena.capacity() < length && !self.arena.try_reclaim(MESSAGE_CHUNK_BYTES) {
            self.arena = BytesMut::with_capacity(MESSAGE_CHUNK_BYTES);
        }
        self.arena.resize(length, 0);
        self.arena.split()
    }

    /// Copies the staged part of the current payload to its target.
    fn fill(&mut self, regions: &mut RegionTable) -> Result<(), ReceiveError> {
        let staged = &self.staging[self.start..self.end];
        let length = match &mut self.current {
            Some(Current::Write { region, offset, rest }) => {
                let length = staged.len().min(*rest);
                regions.land(self.peer, *region, *offset, &staged[..length])?;
                length
            }
            Some(
                Current::Message { bytes, filled }
                | Current::Goodbye { bytes, filled }
                | Current::SideMessage { bytes, filled },
            ) => {
                let target = &mut bytes[*filled..];
                let length = staged.len().min(target.len());
                target[..length].copy_from_slice(&staged[..length]);
                length
            }
            None => return Ok(()),
        };

        self.start += length;
        self.advance(length);
        Ok(())
    }

    /// Completes the current payload if all of it has arrived. Returns whether it has.
    fn finish(&mut self, context: &mut ReceiveContext<'_>) -> Result<bool, ReceiveError> {
        match self.current.take() {
            Some(Current::Write { rest: 0, region, .. }) => {
                self.applied = self.number;
                // Report the write when its last byte arrives, which may be many polls after the
                // first. A reader that saw an incomplete record needs to check again.
                if !self.hinted.contains(&region) {
                    self.hinted.push(region);
                    let peer = self.peer;
                    context.events.push(Event::Written { peer, region });
                }
            }
            Some(Current::Message { bytes, filled }) if filled == bytes.len() => {
                let peer = self.peer;
                let message = Bytes::from(bytes);
                context.events.push(Event::Control { peer, message });
            }
            Some(Current::Goodbye { bytes, filled }) if filled == bytes.len() => {
                return Err(ReceiveError::Goodbye(printable(&bytes)));
            }
            Some(Current::SideMessage { bytes, filled }) if filled == bytes.len() => {
                context.side_messages.push((self.peer, bytes.freeze()));
                self.had_side_message = true;
            }
            unfinished => {
                self.current = unfinished;
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Converts a reason that the peer sent into text that is safe to log.
pub(crate) fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
