//! Decodes [`Message`]s. Invalid input never causes a panic, or an allocation larger than the input
//! itself.

use super::{ENTRY_OVERHEAD_BYTES, MAGIC, MESSAGE_BYTES_MAX, PREFIX_BYTES, RUN_BYTES, kind};
use crate::WIRE_VERSIONS;
use crate::integrity::{word32, word64};
use bytes::Bytes;
use quorate_consensus::{
    Address, Ballot, Entry, Incarnation, Lineage, MemberChange, Message, NodeId, Origin, Run, Slot,
    SourceState, Value, ValueKind, checksum,
};

/// Why bytes are not a valid message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The message is longer than [`MESSAGE_BYTES_MAX`].
    #[error(
        "the peer sent a message of {0} bytes, but the limit is {MESSAGE_BYTES_MAX}; check that \
         both replicas run compatible releases"
    )]
    TooLong(usize),
    /// The message ends too early.
    #[error(
        "the peer sent a truncated message; if this keeps happening, check the network and that \
         both replicas run compatible releases"
    )]
    Truncated,
    /// There are extra bytes after the end of the message.
    #[error(
        "the peer sent a message with {0} unexpected bytes at the end; if this keeps happening, \
         check the network and that both replicas run compatible releases"
    )]
    Trailing(usize),
    /// The magic number does not match.
    #[error(
        "received data that is not a Quorate message; check that the peer's address belongs to a \
         Quorate replica, and that no proxy alters the traffic"
    )]
    Magic,
    /// An incompatible release wrote the message.
    #[error(
        "the peer uses wire version {0}, but this release only reads {WIRE_VERSIONS}; run \
         compatible releases on all replicas"
    )]
    Version(u8),
    /// The message type is unknown.
    #[error(
        "the peer sent the unknown message type {0}; check that both replicas run compatible \
         releases"
    )]
    Kind(u8),
    /// The message is corrupt.
    #[error(
        "received a corrupt message (checksum mismatch); if this keeps happening, check the \
         network and both hosts' memory"
    )]
    Checksum,
    /// A value was corrupted, either in transit or where it was stored.
    #[error(
        "received a corrupt value for slot {0} (checksum mismatch); if this keeps happening, \
         check the network and the peer's disk and memory"
    )]
    ValueChecksum(Slot),
    /// A field has an invalid value.
    #[error(
        "the peer sent a malformed message ({0}); check that both replicas run compatible \
         releases, and if they do, report this as a bug"
    )]
    Malformed(&'static str),
}

/// Decodes one message. Most values are slices of `message`. Their checksums are verified.
///
/// # Errors
/// [`DecodeError`]: the caller must drop the link.
pub fn decode(message: Bytes) -> Result<Message, DecodeError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(DecodeError::TooLong(message.len()));
    }

    if message.len() < PREFIX_BYTES {
        return Err(DecodeError::Truncated);
    }

    if message[..2] != MAGIC {
        return Err(DecodeError::Magic);
    }

    if !WIRE_VERSIONS.contains(message[2]) {
        return Err(DecodeError::Version(message[2]));
    }

    let fixed_end = PREFIX_BYTES + word32(&message, 4) as usize;
    if message.len() < fixed_end {
        return Err(DecodeError::Truncated);
    }

    if checksum(&message[..fixed_end]) != word64(&message, 8) {
        return Err(DecodeError::Checksum);
    }

    let kind = message[3];
    let mut cursor = Cursor { at: PREFIX_BYTES, end: fixed_end, payload_at: fixed_end, message };
    let decoded = cursor.message(kind)?;
    if cursor.at != cursor.end {
        return Err(DecodeError::Trailing(cursor.end - cursor.at));
    }

    match cursor.message.len() - cursor.payload_at {
        0 => Ok(decoded),
        rest => Err(DecodeError::Trailing(rest)),
    }
}

/// The checksum of a message. `bytes` end with its fixed part.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    checksum::seeded(word64(bytes, 0), &bytes[PREFIX_BYTES..])
}

/// Tracks our position in the fixed part and in the payloads that follow it.
struct Cursor {
    message: Bytes,
    at: usize,
    /// The end of the fixed part.
    end: usize,
    payload_at: usize,
}

impl Cursor {
    fn source(&mut self) -> Result<u64, DecodeError> {
        let missing = DecodeError::Malformed("the cluster of its backup is missing");
        Some(self.u64()?).filter(|cluster| *cluster != 0).ok_or(missing)
    }

    fn origin(&mut self) -> Result<Option<Origin>, DecodeError> {
        let slot = self.slot()?;
        let digest = self.u64()?;
        let protocol = u16::try_from(self.u32()?);
        let application_version = self.u32()?;
        match protocol {
            Ok(0) if slot == Slot::ZERO && digest == 0 && application_version == 0 => Ok(None),
            Ok(protocol) if slot > Slot::ZERO => {
                Ok(Some(Origin { slot, digest, protocol, application_version }))
            }
            _ => Err(DecodeError::Malformed(
                "the description of the backup that it was restored from is invalid",
            )),
        }
    }

    fn message(&mut self, kind: u8) -> Result<Message, DecodeError> {
        Ok(match kind {
            kind::PRE_VOTE => {
                Message::PreVote { ballot: self.ballot()?, commit_slot: self.slot()? }
            }
            kind::PRE_VOTE_REPLY => {
                let ballot = self.ballot()?;
                let promised = self.ballot()?;
                let incarnation = Incarnation(self.u64()?);
                Message::PreVoteReply { ballot, promised, incarnation, granted: self.flag()? }
            }
            kind::PREPARE => Message::Prepare {
                ballot: self.ballot()?,
                from: self.slot()?,
                released: self.ballot()?,
            },
            kind::LEAD => Message::Lead { ballot: self.ballot()?, newest: self.slot()? },
            kind::PROMISE => Message::Promise {
                ballot: self.ballot()?,
                from: self.slot()?,
                commit_slot: self.slot()?,
                incarnation: Incarnation(self.u64()?),
                doubted: self.ballot()?,
                runs: self.runs()?,
            },
            kind::NACK => Message::Nack { ballot: self.ballot()?, promised: self.ballot()? },
            kind::FETCH => {
                Message::Fetch { ballot: self.ballot()?, first: self.slot()?, last: self.slot()? }
            }
            kind::VALUES => Message::Values { ballot: self.ballot()?, entries: self.entries()? },
            kind::BEHIND => Message::Behind {
                ballot: self.ballot()?,
                first_available: self.slot()?,
                commit_slot: self.slot()?,
            },
            kind::CATCH_UP_REQUEST => {
                Message::CatchUpRequest { first: self.slot()?, bytes_max: self.u32()? }
            }
            kind::CATCH_UP_REPLY => Message::CatchUpReply {
                first: self.slot()?,
                commit_slot: self.slot()?,
                log_first: self.slot()?,
                entries: self.entries()?,
            },
            kind::FORWARD => Message::Forward { groups: self.rest() },
            kind::READ_INDEX => Message::ReadIndex { id: self.u64()? },
            kind::READ_INDEX_REPLY => {
                let id = self.u64()?;
                let some = self.flag()?;
                let slot = self.slot()?;
                let newest = self.slot()?;
                Message::ReadIndexReply { id, slot: some.then_some(slot), newest }
            }
            kind::COPY_REQUEST => Message::CopyRequest { slot: self.slot()? },
            kind::COPIES => Message::Copies { entries: self.entries()? },
            kind::VOTE_SEEN => Message::VoteSeen {
                ballot: self.ballot()?,
                slot: self.slot()?,
                incarnation: Incarnation(self.u64()?),
            },
            kind::MEMBERS_REQUEST => Message::MembersRequest {
                configuration: self.u64()?,
                change: Box::new(self.member_change()?),
            },
            kind::MEMBERS_REFUSAL => Message::MembersRefusal {
                configuration: self.u64()?,
                is_catching_up: self.flag()?,
                reason: self.rest(),
            },
            kind::ACTIVATE => {
                Message::Activate { configuration: self.u64()?, version: self.u32()? }
            }
            kind::DIGEST => Message::Digest {
                slot: self.slot()?,
                digest: self.u64()?,
                confirmed_slot: self.slot()?,
                confirmed_digest: self.u64()?,
                state_slot: self.slot()?,
                state_digest: self.u64()?,
                state_format: self.u32()?,
            },
            kind::FRESH | kind::FRESH_WITH_SOURCE => Message::Fresh {
                source: if kind == kind::FRESH { 0 } else { self.source()? },
                incarnation: Incarnation(self.u64()?),
                origin: self.origin()?,
                protocol: self.u16()?,
                application: self.rest(),
            },
            kind::LINEAGE => Message::Lineage(Lineage {
                cluster: self.u64()?,
                round: self.u64()?,
                is_restored: self.flag()?,
                predecessors: (0..self.u32()?).map(|_| self.u64()).collect::<Result<_, _>>()?,
            }),
            kind::INIT => Message::Init { cluster: self.u64()? },
            kind::BOOTSTRAP_RECORD => Message::BootstrapRecord {
                data_channel: Incarnation(self.u64()?),
                document: self.sized()?,
                application: self.rest(),
            },
            kind::CLIENT_ADDRESS => Message::ClientAddress { address: self.rest() },
            kind::GOODBYE => Message::Goodbye { to: self.node()?, reason: self.rest() },
            kind::SNAPSHOT_REQUEST => Message::SnapshotRequest {
                at_least: self.slot()?,
                slot: self.slot()?,
                digest: self.u64()?,
                first: self.u64()?,
                bytes_max: self.u32()?,
                may_prepare: self.flag()?,
            },
            kind::SNAPSHOT_STATUS => Message::SnapshotStatus { state: self.source_state()? },
            kind::SNAPSHOT_REPLY => Message::SnapshotReply {
                slot: self.slot()?,
                digest: self.u64()?,
                blocks: self.u64()?,
                first: self.u64()?,
                ballot: self.ballot()?,
                bytes: self.rest(),
            },
            other => return Err(DecodeError::Kind(other)),
        })
    }

    fn source_state(&mut self) -> Result<SourceState, DecodeError> {
        let tag = self.take(1)?[0];
        match (tag, self.u64()?) {
            (0, 0) => Ok(SourceState::Reading),
            (1, bytes) => Ok(SourceState::Preparing { bytes }),
            (2, 0) => Ok(SourceState::Unavailable),
            _ => Err(DecodeError::Malformed("the state of a snapshot source is unknown")),
        }
    }

    fn member_change(&mut self) -> Result<MemberChange, DecodeError> {
        let text = |bytes: &[u8]| {
            String::from_utf8(bytes.to_vec())
                .map_err(|_| DecodeError::Malformed("an address is not valid UTF-8"))
        };
        let kind = self.take(1)?[0];
        let old = self.node()?;
        let node = self.node()?;
        let peer_bytes = self.u32()? as usize;
        let peer = text(self.take(peer_bytes)?)?;
        let address = Address { node, peer, client: text(&self.rest())? };

        let has_address = node.0 != 0 || !address.peer.is_empty() || !address.client.is_empty();
        match (kind, old.0) {
            (1, 0) => Ok(MemberChange::Learner(address)),
            (2, 0) => Ok(MemberChange::Voter(address)),
            (3, _) => Ok(MemberChange::Replace { old, new: address }),
            (4, 0) => Ok(MemberChange::Move(address)),
            (5, _) if !has_address => Ok(MemberChange::Remove(old)),
            _ => Err(DecodeError::Malformed("the requested membership change cannot be decoded")),
        }
    }

    fn take(&mut self, length: usize) -> Result<&[u8], DecodeError> {
        if self.end - self.at < length {
            return Err(DecodeError::Truncated);
        }
        let from = self.at;
        self.at += length;
        Ok(&self.message[from..from + length])
    }

    fn node(&mut self) -> Result<NodeId, DecodeError> {
        let bytes = self.take(2)?;
        Ok(NodeId(u16::from_le_bytes([bytes[0], bytes[1]])))
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        self.take(2).map(|bytes| u16::from_le_bytes([bytes[0], bytes[1]]))
    }

    /// Reads bytes that follow their length.
    fn sized(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        self.take(length).map(Bytes::copy_from_slice)
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(word32(self.take(4)?, 0))
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(word64(self.take(8)?, 0))
    }

    fn slot(&mut self) -> Result<Slot, DecodeError> {
        Ok(Slot(self.u64()?))
    }

    fn ballot(&mut self) -> Result<Ballot, DecodeError> {
        Ok(Ballot::unpack(self.u64()?))
    }

    fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.take(1)?[0] {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Malformed("a boolean field is neither 0 nor 1")),
        }
    }

    fn rest(&mut self) -> Bytes {
        let rest = self.message.slice(self.at..self.end);
        self.at = self.end;
        rest
    }

    /// Reads the number of `each`-byte items that follow, and validates it before anything is
    /// allocated.
    fn count(&mut self, each: usize) -> Result<usize, DecodeError> {
        let count = self.u32()? as usize;
        if (self.end - self.at) / each < count {
            return Err(DecodeError::Truncated);
        }
        Ok(count)
    }

    fn runs(&mut self) -> Result<Vec<Run>, DecodeError> {
        let count = self.count(RUN_BYTES)?;
        let mut runs = Vec::with_capacity(count);
        for _ in 0..count {
            runs.push(Run { first: self.slot()?, last: self.slot()?, ballot: self.ballot()? });
        }
        Ok(runs)
    }

    fn entries(&mut self) -> Result<Vec<Entry>, DecodeError> {
        let count = self.count(ENTRY_OVERHEAD_BYTES)?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            let slot = self.slot()?;
            let ballot = self.ballot()?;
            let kind = u8::try_from(self.u32()?).ok().and_then(ValueKind::from_u8);
            let kind = kind.ok_or(DecodeError::Malformed("a log entry has an unknown type"))?;
            let length = self.u32()? as usize;
            let checksum = self.u64()?;
            let bytes = self.payload(length)?;
            if checksum::of(&bytes) != checksum {
                return Err(DecodeError::ValueChecksum(slot));
            }

            // A state machine may keep a large value indefinitely (`Value::LARGE_BYTES`), and that
            // must not pin the whole message in memory. State machines copy small values anyway.
            let needs_copy = length >= Value::LARGE_BYTES && self.message.len() > 2 * length;
            let bytes = if needs_copy { Bytes::copy_from_slice(&bytes) } else { bytes };
            entries.push(Entry {
                slot,
                ballot,
                value: Value { kind, checksum, bytes: bytes.into() },
            });
        }

        Ok(entries)
    }

    fn payload(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if self.message.len() - self.payload_at < length {
            return Err(DecodeError::Truncated);
        }
        let from = self.payload_at;
        self.payload_at += length;
        Ok(self.message.slice(from..from + length))
    }
}
