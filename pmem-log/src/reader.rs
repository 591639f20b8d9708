//! Reads entries back from the log.
//!
//! Each value is copied exactly once, wherever it comes from:
//!
//! - From a file, mapped or not, the kernel copies it into a read-ahead window, and entries share
//!   slices of that window. A value larger than half a window is read into its own buffer.
//! - From process memory we have to copy it, because trimmed segments are reused.
//! - From staged or in-flight records we have to copy it, because their buffer is reused.
//!
//! The consensus core's cache and the state machine then share that one copy.

use crate::error::LogError;
use crate::format::{Geometry, HEADER_BYTES, Header, Kind};
use crate::index::{Index, Place};
use crate::log::Log;
use crate::medium::pad;
use crate::recovery::Segment;
use bytes::Bytes;
use quorate_consensus::checksum;
use quorate_consensus::{Entry, Slot, Value};
use std::collections::VecDeque;
use std::io;

/// The size of the read-ahead window, for media where each read is a system call.
const WINDOW_BYTES: usize = 64 << 10;

impl Log {
    /// Reads consecutive entries from `first` into `out`: the newest record of each slot, including
    /// records that are not flushed yet.
    ///
    /// Stops at a gap, or before the values exceed `bytes_max`, but returns at least one entry if
    /// there is one. It also stops before a corrupt or unreadable slot, which is an error only if
    /// that slot is `first`.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if the newest record of `first` is lost or does not match its
    /// checksums; [`LogError::Unreadable`] if a system call fails.
    pub fn read(
        &self,
        first: Slot,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        self.source().read(first, bytes_max, out)
    }

    /// Like [`Log::read`], but also stops before an entry that is not in the page cache.
    ///
    /// # Errors
    /// Same as [`Log::read`], plus [`LogError::WouldBlock`] if `first` is not in the page cache. If
    /// the disk cannot read that entry, only [`Log::read`] will tell you.
    pub fn try_read(
        &self,
        first: Slot,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        EntrySource { blocking: false, ..self.source() }.read(first, bytes_max, out)
    }

    fn source(&self) -> EntrySource<'_> {
        EntrySource {
            geometry: self.geometry,
            segments: &self.segments,
            index: &self.index,
            log: Some(self),
            blocking: true,
        }
    }
}

/// Where entries are read from: an open log, or a read-only one.
#[derive(Clone, Copy)]
pub(crate) struct EntrySource<'a> {
    pub(crate) geometry: Geometry,
    pub(crate) segments: &'a VecDeque<Segment>,
    pub(crate) index: &'a Index,
    /// An open log, which may hold records that are not written yet.
    pub(crate) log: Option<&'a Log>,
    /// Whether reads wait for the disk.
    pub(crate) blocking: bool,
}

impl EntrySource<'_> {
    /// See [`Log::read`].
    pub(crate) fn read(
        self,
        first: Slot,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        let mut reader = Reader { source: self, window: Bytes::new(), window_at: 0 };
        let mut walk: Option<Walk> = None;
        let mut bytes = 0;
        let mut slot = first;

        loop {
            let step = match walk {
                Some(walk) if walk.last >= slot.0 => Ok(Some(walk)),
                _ => reader.find(slot),
            };

            let found = match step {
                Ok(None) => return Ok(()),
                Ok(Some(at)) => reader.entry(slot, at),
                Err(error) => Err(error),
            };

            let (entry, next) = match found {
                Err(_) if slot > first => return Ok(()),
                found => found?,
            };

            bytes += entry.value.bytes.len();
            if slot > first && bytes > bytes_max {
                return Ok(());
            }
            out.push(entry);
            walk = Some(next);
            slot = slot.next();
        }
    }
}

/// The position of a run's next record.
#[derive(Clone, Copy)]
struct Walk {
    position: u64,
    /// The last slot of the run.
    last: u64,
}

struct Reader<'a> {
    source: EntrySource<'a>,
    /// A part of a segment that was read ahead. Entries share it.
    window: Bytes,
    window_at: u64,
}

impl Reader<'_> {
    /// The position of a record in the run of `slot`, at or before that slot.
    fn find(&self, slot: Slot) -> Result<Option<Walk>, LogError> {
        let Some(run) = self.source.index.find(slot) else { return Ok(None) };
        match run.place {
            Place::Written { position, .. } => Ok(Some(Walk { position, last: run.last })),
            Place::Corrupt => Err(LogError::Corrupt {
                slot,
                what: "the most recent record for this slot was lost",
            }),
        }
    }

    /// Steps over records until `slot`. Returns its entry and the position after it.
    fn entry(&mut self, slot: Slot, from: Walk) -> Result<(Entry, Walk), LogError> {
        let corrupted = |what| LogError::Corrupt { slot, what };
        let mut position = from.position;

        loop {
            let (at, header) = self.header(position, slot)?;
            position = at + header.bytes();
            let Kind::Entry(kind) = header.kind else { continue };
            if header.slot > slot {
                return Err(corrupted("a record for another slot was found in its place"));
            }
            if header.slot < slot {
                continue;
            }
            let bytes = self.payload(at + HEADER_BYTES as u64, header.payload_bytes as usize)?;
            if checksum::of(&bytes) != header.value_checksum {
                return Err(corrupted("the record's value does not match its checksum"));
            }
            let value = Value { kind, checksum: header.value_checksum, bytes: bytes.into() };
            let walk = Walk { position, last: from.last };
            return Ok((Entry { slot, ballot: header.ballot, value }, walk));
        }
    }

    /// The header at `position` or, if a batch ended there, the first header of the next batch.
    fn header(&mut self, position: u64, slot: Slot) -> Result<(u64, Header), LogError> {
        let geometry = self.source.geometry;
        let aligned = geometry.align_up(position);
        for at in [position, aligned] {
            let room = geometry.segment_bytes - geometry.offset(at);
            if room < HEADER_BYTES as u64 {
                continue;
            }
            let mut bytes = [0; HEADER_BYTES];
            self.fill(at, &mut bytes)?;
            if let Some(header) = Header::decode(&bytes, &geometry, at) {
                return Ok((at, header));
            }
        }
        Err(LogError::Corrupt { slot, what: "the record's header does not match its checksum" })
    }

    fn payload(&mut self, position: u64, length: usize) -> Result<Bytes, LogError> {
        if length == 0 {
            // The record may end at the end of its segment.
            return Ok(Bytes::new());
        }
        if self.unwritten(position, length).is_none()
            && let Some(bytes) = self.ahead(position, length)
        {
            return Ok(bytes);
        }
        let mut bytes = vec![0; length];
        self.fill(position, &mut bytes)?;
        Ok(bytes.into())
    }

    fn fill(&mut self, position: u64, into: &mut [u8]) -> Result<(), LogError> {
        let geometry = self.source.geometry;
        let number = geometry.number(position);
        let offset = geometry.offset(position);
        if let Some(bytes) = self.unwritten(position, into.len()) {
            into.copy_from_slice(bytes);
            return Ok(());
        }
        if let Some(bytes) = self.ahead(position, into.len()) {
            into.copy_from_slice(&bytes);
            return Ok(());
        }
        self.read_segment(number, offset, into)
    }

    /// The bytes of this range, if they are staged or in flight.
    fn unwritten(&self, position: u64, length: usize) -> Option<&[u8]> {
        let geometry = self.source.geometry;
        let number = geometry.number(position);
        let offset = geometry.offset(position);
        self.source.log.and_then(|log| log.unwritten(number, offset, length))
    }

    /// The bytes of this range from the read-ahead window, which is loaded if necessary. `None` if
    /// read-ahead is not worthwhile, or if the range is too large for it.
    fn ahead(&mut self, position: u64, length: usize) -> Option<Bytes> {
        if !self.source.log.is_none_or(Log::reads_ahead) || length > WINDOW_BYTES / 2 {
            return None;
        }

        let start = position.checked_sub(self.window_at).map(|start| start as usize);
        let inside = start.filter(|start| start + length <= self.window.len());
        let start = match inside {
            Some(start) => start,
            None => {
                let geometry = self.source.geometry;
                // The unreadable bytes may be elsewhere in the window. The caller then reads just
                // its own range.
                self.load(geometry.number(position), geometry.offset(position)).ok()?;
                self.window_at = position;
                0
            }
        };

        (start + length <= self.window.len()).then(|| self.window.slice(start..start + length))
    }

    fn load(&mut self, number: u64, offset: u64) -> Result<(), LogError> {
        self.window = Bytes::new();
        let room = self.source.geometry.segment_bytes - offset;
        let mut window = vec![0; WINDOW_BYTES.min(usize::try_from(room).unwrap_or(usize::MAX))];
        self.read_segment(number, offset, &mut window)?;
        self.window = window.into();
        Ok(())
    }

    fn read_segment(&self, number: u64, offset: u64, into: &mut [u8]) -> Result<(), LogError> {
        let first = self.source.segments.front().map_or(0, |segment| segment.number);
        let index = number.checked_sub(first).and_then(|index| usize::try_from(index).ok());
        let segment = index.and_then(|index| self.source.segments.get(index));
        let segment = segment.filter(|segment| segment.number == number);
        let segment = segment
            .or_else(|| self.source.segments.iter().find(|segment| segment.number == number));
        let area = segment.and_then(|segment| segment.area.as_ref());
        let unreadable = |what: String| LogError::Unreadable { what: what.into() };
        let area = area.ok_or_else(|| unreadable(format!("segment file {number} is missing")))?;

        let Some(into) = pad(area.as_ref(), offset, into) else { return Ok(()) };
        let blocking = self.source.blocking;
        let read = if blocking { area.read(offset, into) } else { area.try_read(offset, into) };
        read.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock if !blocking => LogError::WouldBlock,
            _ => unreadable(error.to_string()),
        })
    }
}
