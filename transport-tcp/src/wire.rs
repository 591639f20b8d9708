//! Wire format: the greeting that opens a connection, and the header of each frame.

use quorate_consensus::{Incarnation, NodeId, checksum};
use quorate_transport::integrity::mix;
use quorate_transport::{Channel, RegionId, WireVersions};

/// Length of a greeting. A rejection is followed by its reason. Any other greeting is followed by
/// the sender's address and an extension, each of which may be empty.
///
/// This layout is the same in every wire version, so that any two releases can compare their
/// ranges. The extension holds [`crate::recovery::Recoveries`].
pub(crate) const HELLO_BYTES: usize = 64;
/// Length of the MAC that proves the sender knows the cluster's secret.
pub(crate) const PROOF_BYTES: usize = 16;
/// Sent instead of a proof if no secret is configured, or if the other end must send its proof
/// first.
pub(crate) const NO_PROOF: [u8; PROOF_BYTES] = [0; PROOF_BYTES];
/// Maximum length of a reason. Longer ones are truncated.
pub(crate) const REASON_BYTES_MAX: usize = 400;
/// Maximum length of a side message.
pub(crate) const SIDE_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Length of a frame header.
pub(crate) const HEADER_BYTES: usize = 48;

const HELLO_MAGIC: [u8; 8] = *b"QUORATE\0";
const FRAME_MAGIC: u16 = 0x5146;
const FRAME_VERSION: u8 = 1;

/// The greeting that each end sends first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hello {
    pub(crate) versions: WireVersions,
    pub(crate) channel: Channel,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// Cluster ID, or 0 if not known yet.
    pub(crate) cluster: u64,
    pub(crate) nonce: u64,
    /// Random number that identifies the sender's process.
    pub(crate) process: u64,
    pub(crate) proof: [u8; PROOF_BYTES],
    /// `Some` for a rejection: length of the reason that follows.
    pub(crate) rejection: Option<u16>,
    /// Length of the address that follows.
    pub(crate) address_bytes: u16,
    /// Length of the extension that follows the address.
    pub(crate) extension_bytes: u16,
}

/// Greeting decode error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum HelloError {
    #[error(
        "the other end does not speak Quorate's replica protocol: check that it uses the right \
         port, and that TLS is on at both ends or at neither"
    )]
    Magic,
    #[error(
        "checksum mismatch in the handshake, which indicates corruption on the network or a faulty \
         peer. If this keeps happening, check the network between the hosts"
    )]
    Checksum,
    #[error(
        "malformed handshake message, which indicates a faulty peer. Check that both replicas run \
         compatible releases"
    )]
    Malformed,
}

impl Hello {
    pub(crate) fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[0..8].copy_from_slice(&HELLO_MAGIC);
        bytes[8..10].copy_from_slice(&self.versions.to_bytes());
        bytes[10] = channel_byte(self.channel);
        bytes[11] = u8::from(self.rejection.is_some());
        bytes[12..14].copy_from_slice(&self.from.0.to_le_bytes());
        bytes[14..16].copy_from_slice(&self.to.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.cluster.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.nonce.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.process.to_le_bytes());
        bytes[40..56].copy_from_slice(&self.proof);
        bytes[56..58].copy_from_slice(&self.address_bytes.to_le_bytes());
        bytes[58..60]
            .copy_from_slice(&self.rejection.unwrap_or(self.extension_bytes).to_le_bytes());
        let checksum = checksum(Incarnation(0), &bytes[..60]);
        bytes[60..64].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Self, HelloError> {
        if bytes[0..8] != HELLO_MAGIC {
            return Err(HelloError::Magic);
        }

        if u32_at(bytes, 60) != checksum(Incarnation(0), &bytes[..60]) {
            return Err(HelloError::Checksum);
        }

        let channel = match bytes[10] {
            0 => Channel::Control,
            1 => Channel::Data,
            _ => return Err(HelloError::Malformed),
        };

        // We read what follows before the sender is authenticated, so its length must be
        // bounded. One limit covers all, since a host name has at most 253 bytes (RFC 1035).
        let length = u16_at(bytes, 58);
        let address_bytes = u16_at(bytes, 56);
        if usize::from(length.max(address_bytes)) > REASON_BYTES_MAX {
            return Err(HelloError::Malformed);
        }

        let is_rejection = bytes[11] != 0;
        Ok(Self {
            versions: WireVersions::from_bytes(array(bytes, 8)),
            channel,
            from: NodeId(u16_at(bytes, 12)),
            to: NodeId(u16_at(bytes, 14)),
            cluster: u64_at(bytes, 16),
            nonce: u64_at(bytes, 24),
            process: u64_at(bytes, 32),
            proof: array(bytes, 40),
            rejection: is_rejection.then_some(length),
            address_bytes,
            extension_bytes: if is_rejection { 0 } else { length },
        })
    }
}

/// Computes the epoch's incarnation from the nonces of both ends. Both compute the same value.
pub(crate) fn incarnation(a: (NodeId, u64), b: (NodeId, u64), channel: Channel) -> Incarnation {
    let (low, high) = if a.0 < b.0 { (a, b) } else { (b, a) };
    Incarnation(mix(low.1, high.1, u64::from(channel_byte(channel))))
}

/// Type of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Data for a region.
    Write,
    /// A message of the control channel.
    Message,
    /// Only the acknowledgement in the header.
    Ack,
    /// The reason for which the sender closes the connection.
    Goodbye,
    /// A message for a transport that is built on this one. Not numbered.
    SideMessage,
}

/// Header of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    /// Length of the payload.
    pub(crate) length: u32,
    pub(crate) region: RegionId,
    pub(crate) offset: u64,
    /// Sequence number of a write or message, from 1 in each epoch; otherwise 0.
    pub(crate) number: u64,
    /// Acknowledges all writes of the reverse direction up to this number: they are visible.
    pub(crate) ack: u64,
}

/// Frame header decode error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error(
        "invalid frame header: the stream has lost its framing, which indicates corruption on the \
         network or a faulty peer. If this keeps happening, check the network between the hosts"
    )]
    Magic,
    #[error(
        "unsupported frame version {0}; this replica supports version {FRAME_VERSION}. Run \
         compatible versions of Quorate on all replicas"
    )]
    Version(u8),
    #[error(
        "corrupt frame header: the checksum does not match, so the frame was altered on the \
         network or belongs to another connection. If this keeps happening, check the network \
         between the hosts"
    )]
    Checksum,
    #[error(
        "protocol violation: unknown frame type {0}. Check that both replicas run compatible \
         releases"
    )]
    Kind(u8),
}

impl Header {
    pub(crate) fn encode(&self, epoch: Incarnation) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..2].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
        bytes[2] = FRAME_VERSION;
        bytes[3] = match self.kind {
            Kind::Write => 1,
            Kind::Message => 2,
            Kind::Ack => 3,
            Kind::Goodbye => 4,
            Kind::SideMessage => 5,
        };
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.region.0.to_le_bytes());
        // Bytes 12 to 15 and 40 to 43 are padding to multiples of 8. They are 0, and only the
        // checksum reads them.
        bytes[16..24].copy_from_slice(&self.offset.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.number.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.ack.to_le_bytes());
        let checksum = checksum(epoch, &bytes[..44]);
        bytes[44..48].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8], epoch: Incarnation) -> Result<Self, HeaderError> {
        if u16_at(bytes, 0) != FRAME_MAGIC {
            return Err(HeaderError::Magic);
        }
        if bytes[2] != FRAME_VERSION {
            return Err(HeaderError::Version(bytes[2]));
        }
        if u32_at(bytes, 44) != checksum(epoch, &bytes[..44]) {
            return Err(HeaderError::Checksum);
        }

        let kind = match bytes[3] {
            1 => Kind::Write,
            2 => Kind::Message,
            3 => Kind::Ack,
            4 => Kind::Goodbye,
            5 => Kind::SideMessage,
            other => return Err(HeaderError::Kind(other)),
        };
        Ok(Self {
            kind,
            length: u32_at(bytes, 4),
            region: RegionId(u32_at(bytes, 8)),
            offset: u64_at(bytes, 16),
            number: u64_at(bytes, 24),
            ack: u64_at(bytes, 32),
        })
    }
}

/// 32 bits are enough here. A byte stream never contains stale bytes, so the checksum only has to
/// detect lost framing.
fn checksum(epoch: Incarnation, bytes: &[u8]) -> u32 {
    checksum::seeded(epoch.0, bytes) as u32
}

const fn channel_byte(channel: Channel) -> u8 {
    match channel {
        Channel::Control => 0,
        Channel::Data => 1,
    }
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(array(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array(bytes, at))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: Header = Header {
        kind: Kind::Write,
        length: 77,
        region: RegionId(5),
        offset: 1 << 40,
        number: 9,
        ack: 8,
    };

    const HELLO: Hello = Hello {
        versions: WireVersions { oldest: 5, newest: 7 },
        address_bytes: 14,
        extension_bytes: 0,
        channel: Channel::Data,
        from: NodeId(3),
        to: NodeId(1),
        cluster: 0xfeed,
        nonce: 99,
        process: 77,
        proof: [5; PROOF_BYTES],
        rejection: Some(12),
    };

    #[test]
    fn greetings_proofs_and_headers_have_the_recorded_format() {
        let reply = Hello { channel: Channel::Control, rejection: None, nonce: 98, ..HELLO };
        let secret = crate::Secret::new("the secret of the replicas");
        let epoch = incarnation((NodeId(1), 10), (NodeId(2), 20), Channel::Data);
        let kinds = [Kind::Write, Kind::Message, Kind::Ack, Kind::Goodbye, Kind::SideMessage];

        let mut encodings = vec![HELLO.encode().to_vec(), reply.encode().to_vec()];
        for end in [crate::secret::End::Dialer, crate::secret::End::Listener] {
            encodings.push(secret.proof(0, end, b"a transcript").to_vec());
        }
        encodings.push(secret.sign(b"a challenge for a client").to_vec());
        encodings.extend(kinds.map(|kind| Header { kind, ..HEADER }.encode(epoch).to_vec()));
        quorate_support::assert_recorded("tcp-5.hex", encodings);
    }

    #[test]
    fn headers_round_trip_and_every_flipped_bit_is_detected() {
        let epoch = Incarnation(42);
        let bytes = HEADER.encode(epoch);
        assert_eq!(Header::decode(&bytes, epoch), Ok(HEADER));
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&corrupted, epoch).is_err(), "bit {bit}");
        }
        assert_eq!(Header::decode(&bytes, Incarnation(43)), Err(HeaderError::Checksum));
    }

    #[test]
    fn greetings_round_trip_and_every_flipped_bit_is_detected() {
        let bytes = HELLO.encode();
        assert_eq!(Hello::decode(&bytes), Ok(HELLO));
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Hello::decode(&corrupted).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn both_ends_compute_the_same_incarnation() {
        let a = (NodeId(1), 10);
        let b = (NodeId(2), 20);
        assert_eq!(incarnation(a, b, Channel::Data), incarnation(b, a, Channel::Data));
        assert_ne!(incarnation(a, b, Channel::Data), incarnation(a, b, Channel::Control));
        for (a, b) in [((NodeId(1), 11), b), (a, (NodeId(2), 21))] {
            let other = incarnation(a, b, Channel::Data);
            assert_ne!(other, incarnation((NodeId(1), 10), (NodeId(2), 20), Channel::Data));
        }
    }
}
