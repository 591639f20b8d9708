//! The stream protocol as a state machine, without any I/O.
//!
//! Each end announces a receive buffer. The peer fills the buffer from the start, using writes
//! whose immediate data is the number of new bytes. Once the buffer is full and has been read, its
//! owner announces it again. Control messages are 32-byte SENDs with big-endian fields:
//!
//! | opcode, bytes 0–1 | message | fields |
//! | --- | --- | --- |
//! | 0 | get features; the reply has the same form | selector at 2 (2 bytes), features at 24 (8) |
//! | 1 | set features | the same; no feature is defined |
//! | 2 | keepalive | |
//! | 3 | register memory | address at 16 (8 bytes), length at 24 (4), key at 28 (4) |
//!
//! Source: `topics/RDMA.md` of valkey-doc.
//!
//! # Credits
//!
//! Each write and each message consumes one of the peer's receives. If none is posted, Valkey
//! relies on the device to retry the request, but our shared memory device does not retry. Quorate
//! therefore adds flow control, using bytes that Valkey sends as zeros and ignores: in messages 2
//! and 3, bytes 4–7 are [`CREDITS`], and bytes 8–11 count the receives that the sender has posted
//! so far, modulo 2^32. An end only throttles its requests if the peer has sent this marker.

use quorate_ffi::verbs::Remote;
use std::ops::Range;

/// Length of a control message.
pub const MESSAGE_BYTES: usize = 32;
/// Number of receives that each end keeps posted.
pub const RECEIVES: u32 = 128;
/// Marks a message that carries credits.
pub const CREDITS: [u8; 4] = *b"QRT1";

/// Credits that are reserved for messages that grant new credits. Without a reserve, both ends
/// could spend their last credit on data, and then neither could grant more.
const RESERVED_CREDITS: u32 = 2;

const GET_FEATURES: u16 = 0;
const SET_FEATURES: u16 = 1;
const KEEPALIVE: u16 = 2;
const REGISTER_MEMORY: u16 = 3;

/// A receive buffer, as its owner announces it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Buffer {
    /// Address of the first byte.
    pub address: u64,
    /// Length in bytes.
    pub length: u32,
    /// Remote key of its memory region.
    pub key: u32,
}

/// A protocol violation by the peer. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// A control message had this length, in bytes, which is wrong.
    #[error(
        "the peer violated the RDMA stream protocol: it sent a control message of {0} bytes \
         instead of 32. This is a bug in the peer's software, so please report it"
    )]
    MessageLength(usize),
    /// A control message had this unknown opcode.
    #[error(
        "the peer violated the RDMA stream protocol: it sent a control message with the unknown \
         opcode {0}. This is a bug in the peer's software, so please report it"
    )]
    Opcode(u16),
    /// The peer tried to enable these features.
    #[error(
        "the peer asked for optional RDMA stream features ({0:#x}), but Quorate supports none. \
         Turn them off in the peer, or connect over TCP"
    )]
    Features(u64),
    /// The peer announced this invalid buffer.
    #[error(
        "the peer violated the RDMA stream protocol: it announced a buffer that is empty or \
         extends past the end of the address space ({0:?}). This is a bug in the peer's software, \
         so please report it"
    )]
    Buffer(Buffer),
    /// The peer announced a new buffer too early, so writes in flight could belong to either
    /// buffer.
    #[error(
        "the peer violated the RDMA stream protocol: it announced a new buffer before the previous \
         one was full. This is a bug in the peer's software, so please report it"
    )]
    EarlyBuffer,
    /// The peer reported writing more bytes than fit in the buffer.
    #[error(
        "the peer violated the RDMA stream protocol: it reported writing {length} bytes, but the \
         buffer had only {remaining} bytes left. This is a bug in the peer's software, so please \
         report it"
    )]
    Overflow {
        /// The number of bytes reported in the immediate data.
        length: u32,
        /// The number of bytes left in the buffer.
        remaining: u32,
    },
}

/// One end of a stream. For each completed receive that you report here, you must post a new one.
#[derive(Clone, Debug)]
pub struct Protocol {
    local: Buffer,
    /// How many bytes the peer has reported writing to the local buffer.
    arrived: u32,
    /// Bytes of the local buffer that were read.
    consumed: u32,

    remote: Buffer,
    /// Bytes of the remote buffer that were written.
    written: u32,
    /// The selector from the latest feature request that we have not answered yet.
    feature_request: Option<[u8; 2]>,

    /// Receives posted so far. This and the following counters wrap around.
    posted: u32,
    /// The value of `posted` that we last sent to the peer.
    granted: u32,
    /// How many of the peer's receives we have consumed.
    spent: u32,
    /// Receives that the peer has posted, if it sends credits.
    limit: Option<u32>,
}

impl Protocol {
    /// Creates an end with [`RECEIVES`] receives and the receive buffer `local`, which must not be
    /// empty.
    #[must_use]
    pub fn new(local: Buffer) -> Self {
        // Both buffers start out full and consumed, so the first announcement needs no special
        // case.
        Self {
            local,
            arrived: local.length,
            consumed: local.length,
            remote: Buffer::default(),
            written: 0,
            feature_request: None,
            posted: RECEIVES,
            granted: RECEIVES,
            spent: 0,
            limit: None,
        }
    }

    /// Processes a control message.
    ///
    /// # Errors
    /// [`Violation`].
    pub fn on_message(&mut self, message: &[u8]) -> Result<(), Violation> {
        let message = message.try_into().map_err(|_| Violation::MessageLength(message.len()))?;
        self.posted = self.posted.wrapping_add(1);

        match u16::from_be_bytes(field(message, 0)) {
            GET_FEATURES => self.feature_request = Some(field(message, 2)),
            SET_FEATURES => match u64::from_be_bytes(field(message, 24)) {
                0 => {}
                features => return Err(Violation::Features(features)),
            },
            KEEPALIVE => self.take_credits(message),
            REGISTER_MEMORY => {
                self.take_buffer(message)?;
                self.take_credits(message);
            }
            opcode => return Err(Violation::Opcode(opcode)),
        }
        Ok(())
    }

    fn take_buffer(&mut self, message: &[u8; MESSAGE_BYTES]) -> Result<(), Violation> {
        let buffer = Buffer {
            address: u64::from_be_bytes(field(message, 16)),
            length: u32::from_be_bytes(field(message, 24)),
            key: u32::from_be_bytes(field(message, 28)),
        };
        if buffer.length == 0 || buffer.address.checked_add(buffer.length.into()).is_none() {
            return Err(Violation::Buffer(buffer));
        }
        if self.written < self.remote.length {
            return Err(Violation::EarlyBuffer);
        }

        self.remote = buffer;
        self.written = 0;
        Ok(())
    }

    fn take_credits(&mut self, message: &[u8; MESSAGE_BYTES]) {
        if field(message, 4) == CREDITS {
            self.limit = Some(u32::from_be_bytes(field(message, 8)));
        }
    }

    /// Processes a write with the immediate data `length`.
    ///
    /// # Errors
    /// [`Violation::Overflow`].
    pub fn on_write(&mut self, length: u32) -> Result<(), Violation> {
        let remaining = self.local.length - self.arrived;
        if length > remaining {
            return Err(Violation::Overflow { length, remaining });
        }
        self.arrived += length;
        self.posted = self.posted.wrapping_add(1);
        Ok(())
    }

    /// Whether [`Protocol::read`] would return any bytes.
    #[must_use]
    pub const fn is_readable(&self) -> bool {
        self.consumed < self.arrived
    }

    /// Consumes up to `bytes_max` bytes, and returns their range in the local buffer. You must copy
    /// them out before the next call to [`Protocol::next_message`].
    pub fn read(&mut self, bytes_max: usize) -> Range<usize> {
        let start = self.consumed as usize;
        let end = (self.arrived as usize).min(start.saturating_add(bytes_max));
        self.consumed = end as u32;
        start..end
    }

    /// Returns the next control message, which you must send. Send all messages before any writes.
    pub fn next_message(&mut self) -> Option<[u8; MESSAGE_BYTES]> {
        let mut message = [0; MESSAGE_BYTES];
        let has_credit = self.credits() > RESERVED_CREDITS;
        let owes_credits =
            self.limit.is_some() && self.posted.wrapping_sub(self.granted) >= RECEIVES / 2;

        if has_credit && self.consumed == self.local.length {
            self.arrived = 0;
            self.consumed = 0;
            message[..2].copy_from_slice(&REGISTER_MEMORY.to_be_bytes());
            message[16..24].copy_from_slice(&self.local.address.to_be_bytes());
            message[24..28].copy_from_slice(&self.local.length.to_be_bytes());
            message[28..].copy_from_slice(&self.local.key.to_be_bytes());
            self.grant(&mut message);
        } else if owes_credits && self.credits() > 0 {
            message[..2].copy_from_slice(&KEEPALIVE.to_be_bytes());
            self.grant(&mut message);
        } else if has_credit && let Some(selector) = self.feature_request.take() {
            message[..2].copy_from_slice(&GET_FEATURES.to_be_bytes());
            message[2..4].copy_from_slice(&selector);
        } else {
            return None;
        }

        self.spent = self.spent.wrapping_add(1);
        Some(message)
    }

    fn grant(&mut self, message: &mut [u8; MESSAGE_BYTES]) {
        message[4..8].copy_from_slice(&CREDITS);
        message[8..12].copy_from_slice(&self.posted.to_be_bytes());
        self.granted = self.posted;
    }

    fn credits(&self) -> u32 {
        self.limit.map_or(u32::MAX, |limit| limit.wrapping_sub(self.spent))
    }

    /// Whether [`Protocol::write`] would succeed.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.written < self.remote.length && self.credits() > RESERVED_CREDITS
    }

    /// Reserves up to `bytes_max` bytes of the peer's buffer for one write with immediate, which
    /// you must then post. Returns the write's target and length, or `None` if there is no space.
    pub fn write(&mut self, bytes_max: usize) -> Option<(Remote, u32)> {
        if !self.is_writable() || bytes_max == 0 {
            return None;
        }
        let length = bytes_max.min((self.remote.length - self.written) as usize) as u32;
        let address = self.remote.address + u64::from(self.written);
        self.written += length;
        self.spent = self.spent.wrapping_add(1);
        Some((Remote { address, key: self.remote.key }, length))
    }

    /// The target of an empty write, which consumes no receive.
    #[must_use]
    pub const fn probe_target(&self) -> Remote {
        Remote { address: self.remote.address, key: self.remote.key }
    }
}

fn field<const N: usize>(message: &[u8; MESSAGE_BYTES], at: usize) -> [u8; N] {
    std::array::from_fn(|index| message[at + index])
}
