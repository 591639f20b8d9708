//! The image of a store in a checkpoint.
//!
//! [`Store::freeze`] shares the pages of the table, and the store copies a page before the next
//! write to it. The image is written meanwhile. It has a header and frames of about 4 KiB with the
//! entries in the order of the table, and depends only on the state.

use crate::frame::{put_bytes, put_varint};
use crate::page::{Entry, Page};
use crate::store::Store;
use crate::table::Table;
use bytes::{BufMut, BytesMut};
use std::sync::Arc;

/// The first bytes of an image, with the version of the format.
pub(crate) const MAGIC: &[u8; 8] = b"QKVIMG02";

/// A frame ends when its entries have this length.
const FRAME_BYTES: usize = 4096;
/// A piece of the image ends when it has this length.
const PIECE_BYTES: usize = 64 << 10;

/// A snapshot of a store. Cheap to clone and to send to another thread.
#[derive(Clone, Debug)]
pub struct FrozenStore {
    table: Table,
    time_ms: u64,
    modifications: u64,
    memory_max: Option<u64>,
}

impl FrozenStore {
    /// The image in pieces. Each page is released after its piece, so that the store can write to
    /// it again without a copy.
    pub fn into_view(self) -> FrozenView {
        FrozenView {
            store: self,
            next: None,
            pages: Vec::new().into_iter(),
            frame: BytesMut::new(),
        }
    }

    fn put_header(&self, out: &mut BytesMut) {
        out.put_slice(MAGIC);
        put_varint(out, self.time_ms);
        put_varint(out, self.modifications);
        put_varint(out, self.len() as u64);
        self.table.hash_key().iter().for_each(|word| put_varint(out, *word));
        put_varint(out, self.memory_max.map_or(0, |max| max.saturating_add(1)));
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether the snapshot has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Produces the image of a store piece by piece.
#[derive(Debug)]
pub struct FrozenView {
    store: FrozenStore,
    /// Index of the next group of pages; `None` before the header.
    next: Option<usize>,
    /// Pages that were taken out of the table. Those that are written have no entries.
    pages: std::vec::IntoIter<Page>,
    /// Entries of the next frame.
    frame: BytesMut,
}

impl FrozenView {
    /// Appends the next piece. Returns `false` at the end of the image.
    pub fn next_piece(&mut self, out: &mut BytesMut) -> bool {
        let Some(next) = &mut self.next else {
            self.store.put_header(out);
            self.next = Some(0);
            return true;
        };

        let end = out.len() + PIECE_BYTES;
        while out.len() < end {
            let Some(page) = self.pages.next() else {
                if let Some(pages) = self.store.table.take_chunk(*next) {
                    self.pages = Arc::unwrap_or_clone(pages).into_iter();
                    *next += 1;
                    continue;
                }
                let is_last = !self.frame.is_empty();
                if is_last {
                    put_bytes(out, &self.frame.split());
                }
                return is_last || out.len() + PIECE_BYTES > end;
            };
            for (_, entry) in self.store.table.sorted(&page) {
                put_entry(&mut self.frame, &entry);
                if self.frame.len() >= FRAME_BYTES {
                    put_bytes(out, &self.frame.split());
                }
            }
        }
        true
    }
}

impl Store {
    /// Takes a snapshot. Copies one reference for each 64 pages, about a thousand keys.
    pub fn freeze(&self) -> FrozenStore {
        FrozenStore {
            table: self.table.clone(),
            time_ms: self.time_ms(),
            modifications: self.modifications(),
            memory_max: self.memory_max(),
        }
    }
}

fn put_entry(out: &mut BytesMut, entry: &Entry<'_>) {
    put_bytes(out, entry.key);
    put_bytes(out, entry.value);
    put_varint(out, entry.deadline_ms);
    put_varint(out, entry.version);
}
