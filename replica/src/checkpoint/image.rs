//! The format of a checkpoint: head, sessions, then the state machine.
//! `pmem-log/checkpoint-format.md` specifies it.

use crate::checkpoint::view::{CheckpointView, Pieces};
use crate::state::durable::Durable;
use crate::state::omissions::Omissions;
use crate::state::parts::Parts;
use crate::state::state_machine::AnyStateMachine;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32c::crc32c;
use quorate_consensus::batch::CommandLimit;
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Ballot, Configurations, Slot};
use quorate_pmem_log::CheckpointId;
use std::io::{self, Read};

/// Approximate size of a piece that is serialized and written at once.
pub const IMAGE_PIECE_BYTES: usize = 1 << 20;

/// Maximum size of a section: a session with the maximum number of replies.
const SECTION_BYTES_MAX: usize = 1 << 30;
const HEAD: u8 = 1;
const SESSION: u8 = 2;
/// The bytes of the state machine follow, up to the end.
const MACHINE: u8 = 3;
const OMISSIONS: u8 = 4;
const PART: u8 = 5;

/// What an image has of the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Contents {
    /// The pieces of a [`CheckpointView`].
    View,
    /// Nothing: a durable state machine has committed this slot (rule K12).
    Marker,
    /// The files of a durable state machine's snapshot.
    Files,
}

impl Contents {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            Self::View => b"QIMAGE03",
            Self::Marker => b"QMARKER2",
            Self::Files => b"QFILES02",
        }
    }

    /// Checks that an image can be restored into a state machine that is durable or not.
    fn check(self, is_durable: bool) -> io::Result<()> {
        match (self, is_durable) {
            (Self::View, false) | (Self::Files, true) => Ok(()),
            (Self::View, true) => Err(malformed("it is of a state machine in memory")),
            (Self::Marker | Self::Files, false) => {
                Err(malformed("it is of a durable state machine"))
            }
            (Self::Marker, true) => Err(malformed("its state is in the application's storage")),
        }
    }
}

/// The replicated state beside the state machine.
pub(crate) struct Preamble {
    pub(crate) head: Head,
    pub(crate) sessions: SessionTable,
    pub(crate) omissions: Omissions,
    pub(crate) parts: Parts,
}

impl Preamble {
    /// A preamble of a state without sessions.
    pub(crate) fn empty(id: CheckpointId, configurations: Configurations) -> Self {
        let sessions = SessionTable::new();
        let session_times = sessions.times();
        let contents = Contents::View;
        let head = Head {
            id,
            time_ms: 0,
            set_back_ms: 0,
            session_times,
            entered: 0,
            limit: CommandLimit::default(),
            configurations,
            contents,
        };
        Self { head, sessions, omissions: Omissions::default(), parts: Parts::default() }
    }

    /// Restores `machine` from the rest of the image.
    pub(crate) fn restore(
        &self,
        machine: &mut dyn AnyStateMachine,
        image: &mut dyn Read,
    ) -> io::Result<()> {
        self.head.contents.check(machine.as_durable().is_some())?;
        machine.methods_mut().restore(image)?;
        let Some(durable) = machine.as_durable() else { return Ok(()) };
        match StoredPosition::stored_in(durable)? {
            Some(stored) if stored.preamble.head.has_state_of(&self.head) => Ok(()),
            _ => Err(malformed("its files lack the position of the commit before the snapshot")),
        }
    }

    /// An image with nothing behind this preamble.
    pub(crate) fn into_bytes(self) -> BytesMut {
        let mut source = Source::new(self, CheckpointView::EMPTY);
        let mut out = BytesMut::new();
        while source.next_of_preamble(&mut out) {}
        out
    }
}

/// What a durable state machine stores with each commit (rule K11).
pub(crate) struct StoredPosition {
    pub(crate) preamble: Preamble,
    /// The ballot that a snapshot of this slot would carry (rule L7).
    pub(crate) ballot: Ballot,
}

impl StoredPosition {
    /// The position that `durable` has committed.
    pub(crate) fn stored_in(durable: &mut Durable) -> io::Result<Option<Self>> {
        durable.position()?.as_deref().map(Self::decode).transpose()
    }

    /// The ballot, the image of the preamble, and the CRC-32C of both.
    ///
    /// A CRC is sound here: the application commits the position atomically, so it is never a mix
    /// of two versions. Existing backups contain positions, so the format must stay.
    pub(crate) fn encode(self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u64_le(self.ballot.pack());
        out.unsplit(self.preamble.into_bytes());
        out.put_u32_le(crc32c(&out));
        out
    }

    fn decode(position: &[u8]) -> io::Result<Self> {
        let checked = position
            .split_last_chunk()
            .and_then(|(bytes, crc)| (crc32c(bytes) == u32::from_le_bytes(*crc)).then_some(bytes));
        let Some((ballot, mut image)) = checked.and_then(<[u8]>::split_first_chunk) else {
            return Err(malformed("the position is not the one that was committed"));
        };
        let ballot = Ballot::unpack(u64::from_le_bytes(*ballot));
        Ok(Self { preamble: read_preamble(&mut image)?, ballot })
    }
}

/// The first section of a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub(crate) id: CheckpointId,
    /// The newest time stamp.
    pub(crate) time_ms: u64,
    /// How far the time of the state machine is behind it (rule T6).
    pub(crate) set_back_ms: u64,
    /// [`SessionTable::times`].
    pub(crate) session_times: (u64, u64),
    /// The last cluster that took over this state from another one; 0 if none did.
    pub(crate) entered: u64,
    pub(crate) limit: CommandLimit,
    /// The membership as of the slot.
    pub(crate) configurations: Configurations,
    pub(crate) contents: Contents,
}

impl Head {
    /// The state machine's time, in milliseconds since 1970.
    pub(crate) fn machine_time_ms(&self) -> u64 {
        self.time_ms.saturating_sub(self.set_back_ms)
    }

    /// Whether both are heads of the same state, in any cluster.
    pub(crate) fn has_state_of(&self, other: &Self) -> bool {
        (self.id.slot, self.id.digest) == (other.id.slot, other.id.digest)
    }

    /// Appends the beginning of an image: everything before the sessions.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_slice(self.contents.magic());
        put_section(out, HEAD, &self.encode());
    }

    fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        for word in [
            self.id.slot.0,
            self.id.digest,
            self.id.cluster,
            self.time_ms,
            self.set_back_ms,
            self.session_times.0,
            self.session_times.1,
            self.entered,
            self.limit.number,
        ] {
            out.put_u64_le(word);
        }
        out.put_u32_le(self.limit.bytes);
        out.put_slice(&self.configurations.encode());
        out
    }

    fn decode(mut bytes: Bytes, contents: Contents) -> Option<Self> {
        if bytes.len() < 76 {
            return None;
        }
        let id = CheckpointId {
            slot: Slot(bytes.get_u64_le()),
            digest: bytes.get_u64_le(),
            cluster: bytes.get_u64_le(),
        };
        let time_ms = bytes.get_u64_le();
        let set_back_ms = bytes.get_u64_le();
        let session_times = (bytes.get_u64_le(), bytes.get_u64_le());
        let entered = bytes.get_u64_le();
        let limit = CommandLimit { number: bytes.get_u64_le(), bytes: bytes.get_u32_le() };
        let configurations = Configurations::decode(&bytes)?;
        Some(Self {
            id,
            time_ms,
            set_back_ms,
            session_times,
            entered,
            limit,
            configurations,
            contents,
        })
    }
}

/// A view of the replicated state at one slot, serialized piece by piece.
pub(crate) struct Source {
    head: Option<Head>,
    omissions: Omissions,
    parts: Parts,
    sessions: SessionTable,
    /// The last serialized session; `None` after all of them.
    after: Option<u64>,
    view: Pieces,
}

impl Source {
    pub(crate) fn new(preamble: Preamble, view: CheckpointView) -> Self {
        let Preamble { head, sessions, omissions, parts } = preamble;
        Self {
            head: Some(head),
            omissions,
            parts,
            sessions,
            after: Some(0),
            view: Pieces::new(view),
        }
    }

    /// Appends the next piece to less than one; returns whether there is more.
    pub(crate) fn next(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        if self.next_of_preamble(out) { Ok(true) } else { self.view.next(out) }
    }

    fn next_of_preamble(&mut self, out: &mut BytesMut) -> bool {
        if let Some(head) = self.head.take() {
            head.put(out);
            if !self.omissions.is_empty() {
                put_section(out, OMISSIONS, &self.omissions.encode());
            }
            return true;
        }

        if let Some(batch) = self.parts.pop() {
            put_section(out, PART, &batch);
            return true;
        }

        while let Some(after) = self.after {
            let mut section = BytesMut::new();
            self.after = self.sessions.put_next(after, &mut section);
            if self.after.is_some() {
                put_section(out, SESSION, &section);
            } else {
                put_section(out, MACHINE, &[]);
            }
            if out.len() >= IMAGE_PIECE_BYTES {
                return true;
            }
        }
        false
    }
}

fn put_section(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    out.put_u8(tag);
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Reads the head of a checkpoint.
pub(crate) fn read_head(image: &mut dyn Read) -> io::Result<Head> {
    let mut magic = [0; 8];
    image.read_exact(&mut magic)?;
    let all = [Contents::View, Contents::Marker, Contents::Files];
    let contents = all.into_iter().find(|contents| *contents.magic() == magic);
    let contents = contents.ok_or_else(|| malformed("it was written by another version"))?;
    let (tag, section) = read_section(image)?;
    let head = (tag == HEAD).then(|| Head::decode(section, contents)).flatten();
    head.ok_or_else(|| malformed("its head is invalid"))
}

/// Reads everything before the bytes of the state machine.
pub(crate) fn read_preamble(image: &mut dyn Read) -> io::Result<Preamble> {
    let head = read_head(image)?;
    let mut sessions = SessionTable::restored(head.session_times);
    let mut omissions = Omissions::default();
    let mut parts = Parts::default();
    loop {
        match read_section(image)? {
            (OMISSIONS, section) => {
                let decoded = Omissions::decode(section);
                omissions = decoded.ok_or_else(|| malformed("its omitted commands are invalid"))?;
            }
            (PART, section) => {
                if !parts.add(&section.into()) {
                    return Err(malformed("a part of a batch is invalid"));
                }
            }
            (SESSION, section) => {
                let taken = sessions.take_next(section);
                taken.ok_or_else(|| malformed("a session is invalid"))?;
            }
            (MACHINE, section) if section.is_empty() => {
                return Ok(Preamble { head, sessions, omissions, parts });
            }
            _ => return Err(malformed("it has a section that this version does not support")),
        }
    }
}

fn read_section(image: &mut dyn Read) -> io::Result<(u8, Bytes)> {
    let mut header = [0; 5];
    image.read_exact(&mut header)?;
    let length = u32::from_le_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if length > SECTION_BYTES_MAX {
        return Err(malformed("a section exceeds the size limit"));
    }

    // The buffer grows with the data: a damaged length must not allocate memory.
    let mut section = Vec::new();
    image.take(length as u64).read_to_end(&mut section)?;
    if section.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((header[0], section.into()))
}

fn malformed(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use quorate_consensus::batch::SessionCommand;
    use quorate_consensus::{Configuration, Incarnation, Member, NodeId};

    fn head() -> Head {
        Head {
            id: CheckpointId { slot: Slot(12), digest: 34, cluster: 56 },
            time_ms: 78,
            set_back_ms: 7,
            session_times: (78, 0),
            entered: 90,
            limit: CommandLimit { number: 3, bytes: 1000 },
            contents: Contents::View,
            configurations: {
                let voter = |node| Member { node: NodeId(node), incarnation: Incarnation(9) };
                let voters = Configuration::of_voters(1, (1..=3).map(voter).collect());
                Configurations::new(voters)
            },
        }
    }

    fn preamble(head: Head, session_count: u64) -> Preamble {
        let mut sessions = SessionTable::restored(head.session_times);
        for session in 1..=session_count {
            let open = SessionCommand::Open { session, owner: 0, idle_ms: 0 };
            sessions.control(Slot(5), open);
        }
        let mut omissions = Omissions::default();
        omissions.note((Slot(3), 4), false);
        let mut parts = Parts::default();
        let part = quorate_consensus::batch::Part { total: 9, offset: 0, bytes: b"part" };
        parts.add(&part.to_batch().into());
        Preamble { head, sessions, omissions, parts }
    }

    #[test]
    fn preambles_and_positions_have_the_recorded_format() {
        let positions = [Contents::View, Contents::Marker, Contents::Files].map(|contents| {
            let preamble = preamble(Head { contents, session_times: (76, 75), ..head() }, 2);
            StoredPosition { preamble, ballot: Ballot { round: 8, node: NodeId(2) } }.encode()
        });
        quorate_support::assert_recorded("positions.hex", positions);
    }

    fn image() -> Vec<u8> {
        let view = CheckpointView::new(|out| out.write_all(b"the machine"));
        let mut source = Source::new(preamble(head(), 300), view);
        let mut out = BytesMut::new();
        while source.next(&mut out).unwrap() {}
        out.to_vec()
    }

    #[test]
    fn an_image_is_read_back() {
        let image = image();
        let mut input = &image[..];
        let Preamble { head: read, sessions, omissions, parts } =
            read_preamble(&mut input).unwrap();
        assert!(!parts.is_empty());
        assert!(omissions.is_executed((Slot(3), 3)) && !omissions.is_executed((Slot(3), 4)));
        assert_eq!((read, sessions.len(), input), (head(), 300, &b"the machine"[..]));
    }

    #[test]
    #[ignore = "slow"]
    fn truncated_and_damaged_images_do_not_panic() {
        let image = image();
        for cut in 0..image.len() - "the machine".len() {
            assert!(read_preamble(&mut &image[..cut]).is_err());
        }

        for at in 0..200 {
            let mut changed = image.clone();
            changed[at] ^= 0x80;
            let _ = read_preamble(&mut &changed[..]);
        }
    }
}
