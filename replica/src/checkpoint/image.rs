//! The checkpoint format: a head, the sessions, and then the state machine's data. It is specified
//! in `pmem-log/checkpoint-format.md`.

use crate::checkpoint::view::{CheckpointView, Pieces};
use crate::events::retained::Retained;
use crate::state::durable::Durable;
use crate::state::omissions::Omissions;
use crate::state::parts::SplitBatch;
use crate::state::state_machine::AnyStateMachine;
use crate::state::version::UnsupportedVersion;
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
/// Marks the start of the state machine's bytes, which extend to the end of the image.
const MACHINE: u8 = 3;
const OMISSIONS: u8 = 4;
const PART: u8 = 5;
/// Only written from protocol version 3 on, because older releases reject it.
const APPLICATION: u8 = 6;
/// These two are only written from protocol version 4 on.
const EXTENSION: u8 = 7;
const EVENTS: u8 = 8;
/// Only written from protocol version 5 on.
const OUTAGE: u8 = 9;

/// How an image represents the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Contents {
    /// The pieces of a [`CheckpointView`].
    View,
    /// No data. A durable state machine has committed this slot to its own storage (rule K12).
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

    /// Checks that the image was written by the same kind of state machine, durable or in memory.
    fn check(self, is_durable: bool) -> io::Result<()> {
        match (self, is_durable) {
            (Self::View, false) | (Self::Files, true) => Ok(()),
            (Self::View, true) => Err(malformed(
                "the checkpoint was written by an in-memory state machine, but this one keeps its \
                 state on disk; use the same kind of state machine that wrote it",
            )),
            (Self::Marker | Self::Files, false) => Err(malformed(
                "the checkpoint was written by a state machine that keeps its state on disk, but \
                 this one is in memory; use the same kind of state machine that wrote it",
            )),
            (Self::Marker, true) => Err(malformed(
                "this checkpoint cannot be restored, because it only records a log position; the \
                 state itself is in the application's own storage. Start the replica with that \
                 storage",
            )),
        }
    }
}

/// All replicated state other than the state machine itself.
pub(crate) struct Preamble {
    pub(crate) head: Head,
    pub(crate) sessions: SessionTable,
    pub(crate) omissions: Omissions,
    pub(crate) parts: SplitBatch,
    /// The encoded identity of the application (rule V7).
    pub(crate) application: Option<Bytes>,
    /// The nanoseconds of [`Head::time_ms`].
    pub(crate) fraction_ns: u32,
    pub(crate) events: Retained,
}

impl Preamble {
    /// A preamble of a state without sessions.
    pub(crate) fn empty(id: CheckpointId, configurations: Configurations) -> Self {
        let session_times = SessionTable::new().times();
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
        Self::of_head(head)
    }

    fn of_head(head: Head) -> Self {
        let sessions = SessionTable::restored(head.session_times);
        let (omissions, parts, events) = Default::default();
        Self { head, sessions, omissions, parts, application: None, fraction_ns: 0, events }
    }

    /// Encodes what protocol version 4 adds to the head, if that version is active.
    fn extension(&self) -> Option<BytesMut> {
        let mut out = BytesMut::new();
        self.sessions.extension()?.into_iter().for_each(|word| out.put_u64_le(word));
        out.put_u32_le(self.fraction_ns);
        self.events.put_head(&mut out);
        Some(out)
    }

    fn restore_extension(&mut self, mut section: Bytes) -> Option<()> {
        let words = [section.try_get_u64_le().ok()?, section.try_get_u64_le().ok()?];
        self.sessions.restore_extension(words);
        self.fraction_ns = section.try_get_u32_le().ok()?;
        self.events = Retained::decode_head(section)?;
        Some(())
    }

    /// Restores `machine` from the rest of the image.
    pub(crate) fn restore(
        &self,
        machine: &mut dyn AnyStateMachine,
        image: &mut dyn Read,
    ) -> io::Result<()> {
        self.head.contents.check(machine.as_durable().is_some())?;
        let version = self.head.application_version();
        UnsupportedVersion::check(version, machine.methods().versions().into())?;
        machine.methods_mut().restore(image, version)?;
        let Some(durable) = machine.as_durable() else { return Ok(()) };
        match StoredPosition::stored_in(durable)? {
            Some(stored) if stored.preamble.head.has_state_of(&self.head) => Ok(()),
            _ => Err(malformed(
                "the installed snapshot does not contain the position that was committed before \
                 it was taken; check the state machine's `snapshot` and `install`",
            )),
        }
    }

    /// Encodes an image that consists of only this preamble.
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

    /// Encodes the ballot, the preamble's image, and a CRC-32C of both.
    ///
    /// A CRC is enough here because the application commits the position atomically, so it is never
    /// a mix of two versions. Existing backups contain positions, so the format must stay.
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
            return Err(malformed(
                "the stored position is corrupt: it does not match the bytes that were passed to \
                 `commit`. Check that the state machine returns those bytes unchanged, and check \
                 its storage for corruption",
            ));
        };
        let ballot = Ballot::unpack(u64::from_le_bytes(*ballot));
        Ok(Self { preamble: read_preamble(&mut image)?, ballot })
    }
}

/// The first section of a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub(crate) id: CheckpointId,
    /// The newest timestamp.
    pub(crate) time_ms: u64,
    /// How far the state machine's time is behind that timestamp (rule T6).
    pub(crate) set_back_ms: u64,
    /// [`SessionTable::times`].
    pub(crate) session_times: (u64, u64),
    /// The last cluster that inherited this state from another cluster, or 0 if none did. In a
    /// restored backup, it is the cluster that the backup was taken from.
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

    /// The application version under which the checkpoint was taken.
    pub(crate) fn application_version(&self) -> u32 {
        self.configurations.latest().application_version
    }

    /// Whether both heads describe the same state, regardless of their cluster.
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
    application: Option<Bytes>,
    extension: Option<BytesMut>,
    events: Retained,
    omissions: Omissions,
    parts: SplitBatch,
    sessions: SessionTable,
    /// The last session that was serialized, or `None` once all of them are.
    after: Option<u64>,
    view: Pieces,
}

impl Source {
    pub(crate) fn new(preamble: Preamble, view: CheckpointView) -> Self {
        let extension = preamble.extension();
        let Preamble { head, sessions, omissions, parts, application, events, .. } = preamble;
        Self {
            head: Some(head),
            application,
            extension,
            events,
            omissions,
            parts,
            sessions,
            after: Some(0),
            view: Pieces::new(view),
        }
    }

    /// Appends the next piece to `out`, which must hold less than one piece. Returns whether there
    /// is more.
    pub(crate) fn next(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        if self.next_of_preamble(out) { Ok(true) } else { self.view.next(out) }
    }

    fn next_of_preamble(&mut self, out: &mut BytesMut) -> bool {
        if let Some(head) = self.head.take() {
            head.put(out);
            if let Some(application) = &self.application {
                put_section(out, APPLICATION, application);
            }
            if let Some(extension) = &self.extension {
                put_section(out, EXTENSION, extension);
            }
            if let Some(words) = self.sessions.last_outage() {
                put_section(out, OUTAGE, words.map(u64::to_le_bytes).as_flattened());
            }
            if !self.omissions.is_empty() {
                put_section(out, OMISSIONS, &self.omissions.encode());
            }
            return true;
        }

        if let Some(runs) = self.events.take_runs() {
            put_section(out, EVENTS, &runs);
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
    let contents = contents.ok_or_else(|| {
        malformed(
            "the checkpoint's format is unknown: it is corrupt, or from another version. Try the \
             version that wrote it",
        )
    })?;
    let (tag, section) = read_section(image)?;
    let head = (tag == HEAD).then(|| Head::decode(section, contents)).flatten();
    head.ok_or_else(|| malformed("the checkpoint is corrupt: its header is invalid"))
}

/// Reads everything before the state machine's bytes.
pub(crate) fn read_preamble(image: &mut dyn Read) -> io::Result<Preamble> {
    let mut preamble = Preamble::of_head(read_head(image)?);
    loop {
        let (is_valid, subject) = match read_section(image)? {
            (APPLICATION, section) => {
                preamble.application = Some(section);
                continue;
            }
            (EXTENSION, section) => {
                (preamble.restore_extension(section).is_some(), "the header of its events")
            }
            (OUTAGE, mut section) => {
                let words = section.try_get_u64_le().ok().zip(section.try_get_u64_le().ok());
                let restored = words.map(|it| preamble.sessions.restore_last_outage(it.into()));
                (restored.is_some(), "its record of the last outage")
            }
            (EVENTS, section) => (preamble.events.add_runs(section).is_some(), "one of its events"),
            (OMISSIONS, section) => {
                let decoded = Omissions::decode(section).map(|it| preamble.omissions = it);
                (decoded.is_some(), "its list of skipped commands")
            }
            (PART, section) => (
                preamble.parts.add(&section.into()),
                "its copy of a partly replicated batch of commands",
            ),
            (SESSION, section) => {
                (preamble.sessions.take_next(section).is_some(), "one of its sessions")
            }
            (MACHINE, section) if section.is_empty() => return Ok(preamble),
            _ => {
                return Err(malformed(
                    "the checkpoint has a section that this version does not support; use a newer \
                     version",
                ));
            }
        };
        if !is_valid {
            return Err(malformed(&format!("the checkpoint is corrupt: {subject} is invalid")));
        }
    }
}

fn read_section(image: &mut dyn Read) -> io::Result<(u8, Bytes)> {
    let mut header = [0; 5];
    image.read_exact(&mut header)?;
    let length = u32::from_le_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if length > SECTION_BYTES_MAX {
        return Err(malformed("the checkpoint is corrupt: a section exceeds the size limit"));
    }

    // Grow the buffer as data arrives, so that a corrupt length cannot cause a huge allocation.
    let mut section = Vec::new();
    image.take(length as u64).read_to_end(&mut section)?;
    if section.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((header[0], section.into()))
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::events::encoding::encode_block;
    use crate::events::store::EventStore;
    use quorate_consensus::batch::{OpenNamed, SessionCommand, put_item};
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
        let mut parts = SplitBatch::default();
        let part = quorate_consensus::batch::Part { total: 9, offset: 0, bytes: b"part" };
        parts.add(&part.to_batch().into());
        Preamble { sessions, omissions, parts, ..Preamble::of_head(head) }
    }

    #[test]
    fn preambles_and_positions_have_the_recorded_format() {
        let positions = [Contents::View, Contents::Marker, Contents::Files].map(|contents| {
            let preamble = preamble(Head { contents, session_times: (76, 75), ..head() }, 2);
            StoredPosition { preamble, ballot: Ballot { round: 8, node: NodeId(2) } }.encode()
        });
        quorate_support::assert_recorded("positions.hex", positions);
    }

    #[test]
    fn named_sessions_and_events_have_the_recorded_format() {
        let mut preamble = Preamble { fraction_ns: 81, ..preamble(head(), 1) };
        preamble.sessions.extend();
        for session in [82, 83] {
            let (after, principal) = (Slot(session), Some("principal"));
            let open = OpenNamed { session, ttl_ms: 84, after, name: "name", principal };
            preamble.sessions.open_named(Slot(session + 3), &open);
        }
        preamble.sessions.hold(Slot(87), "lease", 88);
        while preamble.sessions.next_change().is_some() {}

        let store = EventStore::new(1_000);
        store.begin_era(89, None);
        for slot in 90..110 {
            let mut emitted = BytesMut::new();
            [&b"topic"[..], b"payload"].iter().for_each(|item| put_item(&mut emitted, item));
            store.append(
                encode_block(Slot(slot), &emitted, &[], &mut BytesMut::new()),
                &mut Vec::new(),
            );
        }
        preamble.events = store.retained();

        let ballot = Ballot { round: 8, node: NodeId(2) };
        let position = StoredPosition { preamble, ballot }.encode();
        assert_eq!(StoredPosition::decode(&position).unwrap().encode(), position);
        quorate_support::assert_recorded("positions-with-events.hex", [position]);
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
        let Preamble { head: read, sessions, omissions, parts, .. } =
            read_preamble(&mut input).unwrap();
        assert!(!parts.is_empty());
        assert!(omissions.is_executed((Slot(3), 3)) && !omissions.is_executed((Slot(3), 4)));
        assert_eq!((read, sessions.len(), input), (head(), 300, &b"the machine"[..]));
    }

    #[test]
    #[ignore = "slow"]
    fn truncated_and_corrupt_images_do_not_panic() {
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
