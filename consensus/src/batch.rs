//! The format of a [`ValueKind::Commands`](crate::ValueKind::Commands) value: a timestamp and
//! groups of commands.
//!
//! ```text
//! batch   = timestamp u64, group*                         (see `Stamp`)
//! group   = session u64, first_sequence u64, acknowledged_below u64, deadline_ms u64,
//!           count u32, length u32, command*               (`count` times, `length` bytes in total)
//! command = length varint (LEB128), bytes
//! ```
//! All integers are little endian. A group contains consecutive commands from one session. Its
//! overhead is a 40-byte header, plus one or two bytes per command. The highest bit of `count` is
//! [`GroupHeader::is_one_request`]. A group without commands is called a probe. If an earlier
//! command was lost, the probe is rejected as a gap; otherwise it has no effect.
//!
//! # Why a slot holds a batch
//!
//! No matter how little it contains, each slot costs a log record, a vote and memory on every
//! replica, and small commands arrive by the thousand. The leader therefore puts everything that is
//! waiting into one batch, up to `batch_bytes_max`. There is no batching timer, so batches grow
//! naturally under load and a lone client never waits. Sequence numbers are stored once per group,
//! so exactly-once delivery costs 40 bytes per submission instead of 24 bytes per command.
//!
//! A single 64-byte command uses 184 bytes of log, 2.9 times its size. Sixteen of them in one group
//! use 1152 bytes, 1.13 times their size. With the `file` storage backend, each sync is also
//! rounded up to 4096 bytes.

use crate::{Nanos, Slot};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Length of a batch header.
pub const BATCH_HEADER_BYTES: usize = 8;
/// Length of a group header.
pub const GROUP_HEADER_BYTES: usize = 40;
/// The session for [`SessionCommand`]s, which the replicas execute themselves instead of passing
/// them to the state machine.
pub const CONTROL_SESSION: u64 = 0;

/// The header of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupHeader {
    /// The session that the commands belong to.
    pub session: u64,
    /// The sequence number of the first command. The others have consecutive numbers.
    pub first_sequence: u64,
    /// The session is no longer waiting for any command below this sequence number. Replies to
    /// those commands can be dropped, and any that have not been applied yet never will be (rule
    /// S4).
    pub acknowledged_below: u64,
    /// This copy of the commands expires, and has no effect, once a batch timestamp is above this
    /// value (rule S15).
    pub deadline_ms: u64,
    /// Number of commands.
    pub count: u32,
    /// Total length of the commands in bytes.
    pub length: u32,
    /// If set, all commands come from one caller and share one budget for their replies. Otherwise
    /// each command is a separate request.
    pub is_one_request: bool,
}

/// Computes the [`GroupHeader::deadline_ms`] for a copy that is sent at replicated time `stamp_ms`,
/// when the caller will wait for another `remaining` (rule S15).
///
/// The copy gets four fifths of the remaining time. Replicated time may run a tenth slower than the
/// caller's clock (rule T4), and the rest of the margin covers the difference between the sender's
/// clock and a leader's. If the caller has already timed out and the sender has not noticed yet,
/// the copy expires immediately.
#[inline]
#[must_use]
pub fn deadline_ms(stamp_ms: u64, remaining: Nanos) -> u64 {
    if remaining.0 == 0 { 0 } else { stamp_ms.saturating_add(remaining.0 / 1_250_000) }
}

/// [`GroupHeader::is_one_request`] in the encoded count.
const ONE_REQUEST: u32 = 1 << 31;

impl GroupHeader {
    /// Creates a header for `count` independent commands with a total of `length` bytes. It
    /// acknowledges nothing and has no deadline.
    #[must_use]
    pub const fn new(session: u64, first_sequence: u64, count: u32, length: u32) -> Self {
        Self {
            session,
            first_sequence,
            acknowledged_below: 0,
            deadline_ms: u64::MAX,
            count,
            length,
            is_one_request: false,
        }
    }

    /// Appends the header.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.to_bytes());
    }

    /// The encoded header.
    #[inline]
    #[must_use]
    pub fn to_bytes(&self) -> [u8; GROUP_HEADER_BYTES] {
        let count = if self.is_one_request { self.count | ONE_REQUEST } else { self.count };
        let sizes = u64::from(self.length) << 32 | u64::from(count);
        let words =
            [self.session, self.first_sequence, self.acknowledged_below, self.deadline_ms, sizes];
        let mut bytes = [0; GROUP_HEADER_BYTES];
        bytes.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        bytes
    }

    #[inline]
    fn decode(bytes: &[u8; GROUP_HEADER_BYTES]) -> Self {
        let word = |index: usize| u64::from_le_bytes(bytes.as_chunks().0[index]);
        let count = word(4) as u32;
        Self {
            session: word(0),
            first_sequence: word(1),
            acknowledged_below: word(2),
            deadline_ms: word(3),
            count: count & !ONE_REQUEST,
            length: (word(4) >> 32) as u32,
            is_one_request: count & ONE_REQUEST != 0,
        }
    }
}

/// A group of commands in a batch or message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group<'a> {
    /// The header.
    pub header: GroupHeader,
    /// The commands, one after the other.
    pub commands: &'a [u8],
}

/// Takes the next group off `bytes`. Returns `None` at the end, or if the next bytes are invalid.
#[inline]
pub fn take_group<'a>(bytes: &mut &'a [u8]) -> Option<Group<'a>> {
    let (header, rest) = bytes.split_first_chunk()?;
    let header = GroupHeader::decode(header);
    if header.count == 0 && header.session == CONTROL_SESSION {
        return None;
    }
    let (commands, rest) = rest.split_at_checked(header.length as usize)?;
    *bytes = rest;
    Some(Group { header, commands })
}

/// Whether `bytes` consists of valid groups. A leader checks forwarded commands with this before
/// proposing them.
#[must_use]
pub fn groups_are_whole(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let Some(Group { header, mut commands }) = take_group(&mut bytes) else { return false };
        for _ in 0..header.count {
            if take_item(&mut commands).is_none() {
                return false;
            }
        }
        if !commands.is_empty() {
            return false;
        }
    }
    true
}

/// Appends a length-prefixed item: a command or a reply.
#[inline]
pub fn put_item(out: &mut BytesMut, item: &[u8]) {
    put_varint(out, item.len() as u64);
    out.extend_from_slice(item);
}

/// Takes a length-prefixed item off `bytes`. None if it is incomplete.
#[inline]
pub fn take_item<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    if length > bytes.len() {
        return None;
    }
    let (item, rest) = bytes.split_at(length);
    *bytes = rest;
    Some(item)
}

/// Appends a LEB128 number.
#[inline]
pub fn put_varint(out: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        out.extend_from_slice(&[number as u8 | 0x80]);
        number >>= 7;
    }
    out.extend_from_slice(&[number as u8]);
}

/// Takes a LEB128 number of at most 64 bits off `bytes`.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Some(u64::from(*byte));
    }

    let mut number = 0u64;
    for (index, &byte) in bytes.iter().enumerate().take(10) {
        let part = u64::from(byte & 0x7f);
        if index == 9 && part > 1 {
            return None;
        }
        number |= part << (7 * index);
        if byte < 0x80 {
            *bytes = &bytes[index + 1..];
            return Some(number);
        }
    }
    None
}

/// A change to the session table, as a command of [`CONTROL_SESSION`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionCommand {
    /// Opens a session, unless it is already open. Also closes any earlier session with the same
    /// owner, because that owner must have restarted.
    Open {
        /// The random ID of the session, not 0.
        session: u64,
        /// The replica whose front end uses the session; 0 for none.
        owner: u16,
        /// The session expires after this many milliseconds of replicated time without a group. 0
        /// means never.
        idle_ms: u64,
    },
    /// Closes a session, and drops its replies.
    Close {
        /// The ID of the session.
        session: u64,
    },
    /// Counts as a use of a session, and acknowledges replies, for a client without commands to
    /// send. It has no effect before [`PROTOCOL_SESSIONS`](crate::PROTOCOL_SESSIONS).
    Renew {
        /// The ID of the session.
        session: u64,
        /// The replies below this sequence number can be dropped.
        acknowledged_below: u64,
    },
}

/// Opens a named session (rule S19). It is sent in a [`CONTROL_SESSION`] group, which the replica
/// builds, because only the replica knows the principal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenNamed<'a> {
    /// The random ID of the session, not 0. Only its client and the replicas know it.
    pub session: u64,
    /// The time to live.
    pub ttl_ms: u64,
    /// A slot that was committed after the client was asked to open the session. Of two sessions
    /// with one name, the one with the later slot wins, however long its rival was in transit.
    pub after: Slot,
    /// The session's name.
    pub name: &'a str,
    /// The name in the client's certificate.
    pub principal: Option<&'a str>,
}

impl<'a> OpenNamed<'a> {
    const TAG: u8 = 10;

    /// Appends the content of its item.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(Self::TAG);
        out.put_u64_le(self.session);
        out.put_u64_le(self.ttl_ms);
        out.put_u64_le(self.after.0);
        put_item(out, self.name.as_bytes());
        if let Some(principal) = self.principal {
            put_item(out, principal.as_bytes());
        }
    }

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(&self) -> Bytes {
        let (mut command, mut item) = (BytesMut::new(), BytesMut::new());
        self.encode(&mut command);
        put_item(&mut item, &command);
        control_group(&item)
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &'a [u8]) -> Option<Self> {
        let mut rest = item.strip_prefix(&[Self::TAG])?;
        let session = rest.try_get_u64_le().ok()?;
        let ttl_ms = rest.try_get_u64_le().ok()?;
        let after = Slot(rest.try_get_u64_le().ok()?);
        let name = take_text(&mut rest)?;
        let principal = if rest.is_empty() { None } else { Some(take_text(&mut rest)?) };
        rest.is_empty().then_some(Self { session, ttl_ms, after, name, principal })
    }
}

/// Ends a named session at an operator's request. It is sent in a [`CONTROL_SESSION`] group, and
/// has no effect before [`PROTOCOL_ONE_GRACE`](crate::PROTOCOL_ONE_GRACE).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EndSession<'a> {
    /// The session's visible ID, so that a late copy cannot end a successor.
    pub id: u64,
    /// The session's name.
    pub name: &'a str,
}

impl<'a> EndSession<'a> {
    const TAG: u8 = 11;

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(&self) -> Bytes {
        let mut item = BytesMut::new();
        put_item(
            &mut item,
            &[&[Self::TAG], &self.id.to_le_bytes()[..], self.name.as_bytes()].concat(),
        );
        control_group(&item)
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &'a [u8]) -> Option<Self> {
        let mut rest = item.strip_prefix(&[Self::TAG])?;
        let id = rest.try_get_u64_le().ok()?;
        Some(Self { id, name: str::from_utf8(rest).ok()? })
    }
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    str::from_utf8(take_item(bytes)?).ok()
}

/// The first command in a cluster that took over another cluster's state through a restore or a
/// recovery (rule N9). It is sent in a [`CONTROL_SESSION`] group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewCluster {
    /// The ID of the new cluster.
    pub cluster: u64,
    /// See [`crate::LostCluster::uncertain_after`]. Always `None` before
    /// [`crate::PROTOCOL_SESSIONS`].
    pub uncertain_after: Option<Slot>,
}

impl NewCluster {
    const TAG: u8 = 4;

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(self) -> Bytes {
        let mut command = BytesMut::new();
        command.put_slice(&[if self.uncertain_after.is_some() { 17 } else { 9 }, Self::TAG]);
        command.put_u64_le(self.cluster);
        if let Some(slot) = self.uncertain_after {
            command.put_u64_le(slot.0);
        }
        control_group(&command)
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &[u8]) -> Option<Self> {
        let mut rest = item.strip_prefix(&[Self::TAG])?;
        let cluster = rest.try_get_u64_le().ok()?;
        let uncertain_after = rest.try_get_u64_le().ok().map(Slot);
        rest.is_empty().then_some(Self { cluster, uncertain_after })
    }
}

/// Sets replicated time back at an operator's request (rule T6). It is sent in a
/// [`CONTROL_SESSION`] group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResetTime {
    /// How far replicated time lags behind the batch timestamps from now on. The value includes all
    /// earlier resets, so that a retried request does not set time back twice.
    pub set_back_ms: u64,
}

impl ResetTime {
    const TAG: u8 = 5;

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(self) -> Bytes {
        control_group(&[&[9, Self::TAG], &self.set_back_ms.to_le_bytes()[..]].concat())
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &[u8]) -> Option<Self> {
        let set_back_ms = item.strip_prefix(&[Self::TAG])?.try_into().ok()?;
        Some(Self { set_back_ms: u64::from_le_bytes(set_back_ms) })
    }
}

/// The cluster-wide limit on the size of a submission. This is also the command that sets the limit
/// (rule S14), which is sent in a [`CONTROL_SESSION`] group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommandLimit {
    /// The limit's version. The command only replaces a limit with a lower number. It is 0 while
    /// the cluster has no limit.
    pub number: u64,
    /// The limit in bytes.
    pub bytes: u32,
}

impl CommandLimit {
    const TAG: u8 = 6;

    /// A new cluster's first limit, taken from its leader's options. It never replaces an existing
    /// limit.
    #[must_use]
    pub const fn initial(bytes: u32) -> Self {
        Self { number: 1, bytes }
    }

    /// The number to use for the next change to this limit. It is high enough to also replace an
    /// initial limit that is still in flight.
    #[must_use]
    pub fn next_number(self) -> u64 {
        self.number.max(1).saturating_add(1)
    }

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(self) -> Bytes {
        let mut command = BytesMut::new();
        command.put_slice(&[13, Self::TAG]);
        command.put_u64_le(self.number);
        command.put_u32_le(self.bytes);
        control_group(&command)
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &[u8]) -> Option<Self> {
        let mut fields = item.strip_prefix(&[Self::TAG]).filter(|fields| fields.len() == 12)?;
        Some(Self { number: fields.get_u64_le(), bytes: fields.get_u32_le() })
    }
}

/// Makes every replica compute a digest of its state after this command's slot (rule D4). It is
/// sent in a [`CONTROL_SESSION`] group, and changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompareStates;

impl CompareStates {
    const TAG: u8 = 7;

    /// Encodes a group that contains only this command.
    #[must_use]
    pub fn to_group(self) -> Bytes {
        control_group(&[1, Self::TAG])
    }

    /// Decodes an item's content. Returns `None` if it is not this command.
    #[must_use]
    pub fn decode(item: &[u8]) -> Option<Self> {
        (item == [Self::TAG]).then_some(Self)
    }
}

/// One piece of a resolved batch that is too long for a single value (rule S13). It is sent in a
/// [`CONTROL_SESSION`] group, as the only command in its batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part<'a> {
    /// The length of the whole resolved batch.
    pub total: u32,
    /// The offset of `bytes` within the whole batch.
    pub offset: u32,
    /// The piece.
    pub bytes: &'a [u8],
}

impl<'a> Part<'a> {
    const TAG: u8 = 8;
    /// The tag and the two numbers.
    const HEADER_BYTES: usize = 9;

    /// Wraps this part in a batch. The timestamp is 0, so that applying it does not change the
    /// state against which the whole batch was resolved.
    #[must_use]
    pub fn to_batch(self) -> Bytes {
        let mut prefix = BytesMut::new();
        put_varint(&mut prefix, (Self::HEADER_BYTES + self.bytes.len()) as u64);
        prefix.put_u8(Self::TAG);
        prefix.put_u32_le(self.total);
        prefix.put_u32_le(self.offset);

        let length = prefix.len() + self.bytes.len();
        let mut batch = BytesMut::with_capacity(BATCH_HEADER_BYTES + GROUP_HEADER_BYTES + length);
        batch.put_u64_le(0);
        GroupHeader::new(CONTROL_SESSION, 0, 1, length as u32).encode(&mut batch);
        batch.put_slice(&prefix);
        batch.put_slice(self.bytes);
        batch.freeze()
    }

    /// Decodes the result of [`Part::to_batch`]. None for any other batch.
    #[inline]
    #[must_use]
    pub fn of_batch(batch: &'a [u8]) -> Option<Self> {
        let mut groups = batch.strip_prefix(&[0; BATCH_HEADER_BYTES])?;
        let mut group = take_group(&mut groups)?;
        let item = take_item(&mut group.commands)?;
        let is_part = group.header.session == CONTROL_SESSION && item.len() >= Self::HEADER_BYTES;
        let mut fields = item.strip_prefix(&[Self::TAG]).filter(|_| is_part)?;
        Some(Self { total: fields.get_u32_le(), offset: fields.get_u32_le(), bytes: fields })
    }
}

/// Creates a group of more than `length` bytes that has no effect, because no control command
/// begins with 0.
#[must_use]
pub fn padding(length: usize) -> Bytes {
    let mut item = BytesMut::new();
    put_item(&mut item, &alloc::vec![0; length]);
    control_group(&item)
}

/// A group of [`CONTROL_SESSION`] with one item.
fn control_group(item: &[u8]) -> Bytes {
    let header = GroupHeader::new(CONTROL_SESSION, 0, 1, item.len() as u32);
    let mut out = BytesMut::with_capacity(64);
    header.encode(&mut out);
    out.put_slice(item);
    out.freeze()
}

impl SessionCommand {
    /// The session that the command is about.
    #[must_use]
    pub fn session(&self) -> u64 {
        let (Self::Open { session, .. } | Self::Close { session } | Self::Renew { session, .. }) =
            *self;
        session
    }

    /// Appends the command as an item of a group.
    pub fn encode(&self, out: &mut BytesMut) {
        match *self {
            Self::Open { session, owner, idle_ms } => {
                let is_permanent = idle_ms == 0;
                out.put_u8(if is_permanent { 11 } else { 19 });
                out.put_u8(if is_permanent { 1 } else { 3 });
                out.put_u64_le(session);
                out.put_u16_le(owner);
                if !is_permanent {
                    out.put_u64_le(idle_ms);
                }
            }
            Self::Close { session } => {
                out.put_u8(9);
                out.put_u8(2);
                out.put_u64_le(session);
            }
            Self::Renew { session, acknowledged_below } => {
                out.put_slice(&[17, 9]);
                out.put_u64_le(session);
                out.put_u64_le(acknowledged_below);
            }
        }
    }

    /// Encodes a [`CONTROL_SESSION`] group that contains only this command.
    #[must_use]
    pub fn to_group(&self) -> Bytes {
        let mut command = BytesMut::with_capacity(24);
        self.encode(&mut command);
        control_group(&command)
    }

    /// Encodes a [`CONTROL_SESSION`] group of several commands.
    pub fn encode_group(commands: impl Iterator<Item = Self>, out: &mut BytesMut) {
        let (mut items, mut count) = (BytesMut::new(), 0);
        for command in commands {
            command.encode(&mut items);
            count += 1;
        }
        GroupHeader::new(CONTROL_SESSION, 0, count, items.len() as u32).encode(out);
        out.put_slice(&items);
    }

    /// Decodes the content of an item. None for invalid bytes.
    #[must_use]
    pub fn decode(mut item: &[u8]) -> Option<Self> {
        match (item.first()?, item.len()) {
            (1, 11) => {
                item.advance(1);
                let session = item.get_u64_le();
                let owner = item.get_u16_le();
                Some(Self::Open { session, owner, idle_ms: 0 })
            }
            (3, 19) => {
                item.advance(1);
                let session = item.get_u64_le();
                let owner = item.get_u16_le();
                // Sessions that never expire always use the shorter encoding.
                let idle_ms = Some(item.get_u64_le()).filter(|idle_ms| *idle_ms > 0)?;
                Some(Self::Open { session, owner, idle_ms })
            }
            (2, 9) => {
                item.advance(1);
                Some(Self::Close { session: item.get_u64_le() })
            }
            (9, 17) => {
                item.advance(1);
                let session = item.get_u64_le();
                Some(Self::Renew { session, acknowledged_below: item.get_u64_le() })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_round_trip_and_truncation() {
        let mut out = BytesMut::new();
        for (session, texts) in [(7, ["a", "bc"]), (8, ["", "0123456789"])] {
            let mut commands = BytesMut::new();
            for text in texts {
                put_item(&mut commands, text.as_bytes());
            }
            let header = GroupHeader::new(session, 3, 2, commands.len() as u32);
            header.encode(&mut out);
            out.put_slice(&commands);
        }
        let mut bytes = &out[..];
        assert!(groups_are_whole(bytes));
        for cut in 1..bytes.len() {
            let whole = groups_are_whole(&bytes[..cut]);
            assert_eq!(whole, cut == GROUP_HEADER_BYTES + 5, "cut at {cut}");
        }
        let first = take_group(&mut bytes).unwrap();
        assert_eq!((first.header.session, first.commands), (7, &b"\x01a\x02bc"[..]));
        assert_eq!(take_group(&mut bytes).unwrap().header.session, 8);
        assert_eq!(take_group(&mut bytes), None);
    }

    #[test]
    fn varint_round_trip_and_overflow() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::MAX - 1, u64::MAX] {
            let mut out = BytesMut::new();
            put_varint(&mut out, number);
            let mut bytes = &out[..];
            assert_eq!(take_varint(&mut bytes), Some(number));
            assert!(bytes.is_empty());
        }
        assert_eq!(take_varint(&mut &[0xff; 10][..]), None);
        assert_eq!(take_varint(&mut &[0x80; 3][..]), None);
    }

    #[test]
    fn session_command_round_trip() {
        for command in [
            SessionCommand::Open { session: 9, owner: 3, idle_ms: 0 },
            SessionCommand::Open { session: 9, owner: 0, idle_ms: 60_000 },
            SessionCommand::Close { session: 4 },
            SessionCommand::Renew { session: 4, acknowledged_below: 2 },
        ] {
            let mut out = BytesMut::new();
            command.encode(&mut out);
            let mut bytes = &out[..];
            assert_eq!(SessionCommand::decode(take_item(&mut bytes).unwrap()), Some(command));
            assert!(bytes.is_empty());
        }
        assert_eq!(SessionCommand::decode(b"\x03"), None);
        let mut permanent = [0; 19];
        permanent[..2].copy_from_slice(&[3, 7]);
        assert_eq!(SessionCommand::decode(&permanent), None, "each command has one encoding");
    }
}
