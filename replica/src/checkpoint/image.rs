//! The format of a checkpoint: head, sessions, then the state machine.
//! `pmem-log/checkpoint-format.md` specifies it.

use crate::state::state_machine::CheckpointView;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Configurations, Slot};
use quorate_pmem_log::CheckpointId;
use std::io::{self, Read};

/// Approximate size of a piece that is serialized and written at once.
pub const IMAGE_PIECE_BYTES: usize = 1 << 20;

const MAGIC: &[u8; 8] = b"QIMAGE02";
/// Maximum size of a section: a session with the maximum number of replies.
const SECTION_BYTES_MAX: usize = 1 << 30;
const HEAD: u8 = 1;
const SESSION: u8 = 2;
/// The bytes of the state machine follow, up to the end.
const MACHINE: u8 = 3;

/// The first section of a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub(crate) id: CheckpointId,
    /// Replicated time.
    pub(crate) time_ms: u64,
    /// [`SessionTable::times`].
    pub(crate) session_times: (u64, u64),
    /// The last cluster that took over this state from another one; 0 if none did.
    pub(crate) entered: u64,
    /// The membership as of the slot.
    pub(crate) configurations: Configurations,
}

impl Head {
    /// Appends the beginning of an image: everything before the sessions.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_slice(MAGIC);
        put_section(out, HEAD, &self.encode());
    }

    fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        for word in [
            self.id.slot.0,
            self.id.digest,
            self.id.cluster,
            self.time_ms,
            self.session_times.0,
            self.session_times.1,
            self.entered,
        ] {
            out.put_u64_le(word);
        }
        out.put_slice(&self.configurations.encode());
        out
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.len() < 56 {
            return None;
        }
        let id = CheckpointId {
            slot: Slot(bytes.get_u64_le()),
            digest: bytes.get_u64_le(),
            cluster: bytes.get_u64_le(),
        };
        let time_ms = bytes.get_u64_le();
        let session_times = (bytes.get_u64_le(), bytes.get_u64_le());
        let entered = bytes.get_u64_le();
        let configurations = Configurations::decode(&bytes)?;
        Some(Self { id, time_ms, session_times, entered, configurations })
    }
}

/// A view of the replicated state at one slot, serialized piece by piece.
pub(crate) struct Source {
    head: Option<Head>,
    sessions: SessionTable,
    /// The last serialized session; `None` after all of them.
    after: Option<u64>,
    view: Box<dyn CheckpointView>,
}

impl Source {
    pub(crate) fn new(head: Head, sessions: SessionTable, view: Box<dyn CheckpointView>) -> Self {
        Self { head: Some(head), sessions, after: Some(0), view }
    }

    /// Appends the next piece; returns whether there is more.
    pub(crate) fn next(&mut self, out: &mut BytesMut) -> bool {
        if let Some(head) = self.head.take() {
            head.put(out);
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
        self.view.next_piece(out)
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
    if magic != *MAGIC {
        return Err(malformed("it was written by another version"));
    }
    let (tag, section) = read_section(image)?;
    let head = (tag == HEAD).then(|| Head::decode(section)).flatten();
    head.ok_or_else(|| malformed("its head is invalid"))
}

/// Reads everything before the bytes of the state machine.
pub(crate) fn read_state(image: &mut dyn Read) -> io::Result<(Head, SessionTable)> {
    let head = read_head(image)?;
    let mut sessions = SessionTable::restored(head.session_times);
    loop {
        match read_section(image)? {
            (SESSION, section) => {
                let taken = sessions.take_next(section);
                taken.ok_or_else(|| malformed("a session is invalid"))?;
            }
            (MACHINE, section) if section.is_empty() => return Ok((head, sessions)),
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

    struct Text(Vec<&'static str>);

    impl CheckpointView for Text {
        fn next_piece(&mut self, out: &mut BytesMut) -> bool {
            out.put_slice(self.0.remove(0).as_bytes());
            !self.0.is_empty()
        }
    }

    fn head() -> Head {
        Head {
            id: CheckpointId { slot: Slot(12), digest: 34, cluster: 56 },
            time_ms: 78,
            session_times: (78, 0),
            entered: 90,
            configurations: {
                let voter = |node| Member { node: NodeId(node), incarnation: Incarnation(9) };
                let voters = Configuration::of_voters(1, (1..=3).map(voter).collect());
                Configurations::new(voters)
            },
        }
    }

    fn image() -> Vec<u8> {
        let mut sessions = SessionTable::restored((78, 0));
        for session in 1..=300 {
            let open = SessionCommand::Open { session, owner: 0, idle_ms: 0 };
            sessions.control(Slot(1), open);
        }
        let view = Box::new(Text(vec!["the ", "machine"]));
        let mut source = Source::new(head(), sessions, view);
        let mut out = BytesMut::new();
        while source.next(&mut out) {}
        out.to_vec()
    }

    #[test]
    fn an_image_is_read_back() {
        let image = image();
        let mut input = &image[..];
        let (read, sessions) = read_state(&mut input).unwrap();
        assert_eq!((read, sessions.len(), input), (head(), 300, &b"the machine"[..]));
    }

    #[test]
    fn truncated_and_damaged_images_do_not_panic() {
        let image = image();
        for cut in 0..image.len() - "the machine".len() {
            read_state(&mut &image[..cut]).unwrap_err();
        }

        for at in 0..200 {
            let mut changed = image.clone();
            changed[at] ^= 0x80;
            let _ = read_state(&mut &changed[..]);
        }
    }
}
