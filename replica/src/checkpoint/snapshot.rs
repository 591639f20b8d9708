//! Presents a durable state machine's snapshot as a checkpoint image, without ever storing that
//! image.

use super::Preamble;
use crate::state::durable::{ReadSeek, Snapshot};
use quorate_pmem_log::BlockEncoder;
use std::io::{self, Cursor, SeekFrom};

/// A snapshot that peers and backups read.
pub(crate) struct OpenSnapshot {
    pub(crate) encoder: BlockEncoder,
    /// The parts of the image, in order.
    extents: Vec<Extent>,
    /// Keeps the files from changing, so it must be dropped after them.
    _snapshot: Box<dyn Snapshot>,
}

struct Extent {
    /// Offset in the image, and size.
    start: u64,
    size: u64,
    contents: Box<dyn ReadSeek>,
}

impl OpenSnapshot {
    pub(crate) fn open(preamble: Preamble, mut snapshot: Box<dyn Snapshot>) -> io::Result<Self> {
        let id = preamble.head.id;
        let mut extents = Vec::new();
        let mut bytes = 0;
        let mut add = |size: u64, contents: Box<dyn ReadSeek>| {
            extents.push(Extent { start: bytes, size, contents });
            bytes += size;
        };

        let beginning = preamble.into_bytes();
        add(beginning.len() as u64, Box::new(Cursor::new(beginning)));
        for mut file in snapshot.files()? {
            let size = file.contents.seek(SeekFrom::End(0))?;
            let header = file.header(size)?;
            add(header.len() as u64, Box::new(Cursor::new(header)));
            add(size, file.contents);
        }
        Ok(Self { encoder: BlockEncoder::new(id, bytes), extents, _snapshot: snapshot })
    }

    /// See [`BlockEncoder::blocks`].
    pub(crate) fn blocks(&mut self, first: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.encoder.blocks(first, bytes_max, |offset, into| read(&mut self.extents, offset, into))
    }
}

fn read(extents: &mut [Extent], mut offset: u64, mut into: &mut [u8]) -> io::Result<()> {
    let first = extents.partition_point(|extent| extent.start + extent.size <= offset);
    for Extent { start, size, contents } in &mut extents[first..] {
        if into.is_empty() {
            break;
        }
        let count = (*start + *size - offset).min(into.len() as u64);
        let (piece, rest) = into.split_at_mut(count as usize);
        contents.seek(SeekFrom::Start(offset - *start))?;
        contents.read_exact(piece)?;
        offset += count;
        into = rest;
    }
    Ok(())
}
