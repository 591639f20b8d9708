//! The image of a store in a checkpoint.
//!
//! [`Store::freeze`] shares the pages of the table, and the store copies a page before the next
//! write to it. The image is written meanwhile. It has a header and frames of about 4 KiB with the
//! entries in the order of the table, and depends only on the state.
//!
//! A packed collection is stored like a string, with a flag in its version.
//!
//! Trees follow those entries, in pieces. A piece is an entry with the version 0. Its value has
//! the real version, the kind, the counters of a stream, and some elements or records of consumer
//! groups. The scripts, the limits of the disks and the subscriptions come first, as hashes whose
//! real version is 0. Only the first piece of a collection has its key and its deadline: a long key
//! in each would make the image larger than the memory by which the disks limit the data.
//!
//! Each further database follows an empty frame, its number, and its number of keys.

use crate::data::collection::{Collection, Kind};
use crate::data::page::{Entry, Page};
use crate::data::table::Table;
use crate::formats::frame::{put_bytes, put_varint};
use crate::limits::disks::Disks;
use crate::store::{Settings, Store};
use crate::subscriptions::Subscriptions;
use bytes::{BufMut, BytesMut};
use std::collections::VecDeque;
use std::sync::Arc;

/// The first bytes of an image, with the version of the format.
pub(crate) const MAGIC: &[u8; 8] = b"QKVIMG07";
/// The format of pre-release backups, which must keep restoring.
pub(crate) const LEGACY_MAGIC: &[u8; 8] = b"QKVIMG06";

/// Equal states give equal images in all programs with this number, and replicas compare them. So
/// any change of the bytes needs another version in `MAGIC`, even one that an older program can
/// read: the first upgraded replica would count as diverged otherwise.
pub const IMAGE_FORMAT: u32 = u32::from_be_bytes([MAGIC[4], MAGIC[5], MAGIC[6], MAGIC[7]]);

/// In place of the deadline, in a piece that continues the one before it.
pub(crate) const CONTINUED: u64 = u64::MAX;
/// A frame ends when its entries have this length.
const FRAME_BYTES: usize = 4096;
/// A piece of the image ends when it has this length.
const PIECE_BYTES: usize = 64 << 10;

/// A snapshot of a store. Cheap to clone and to send to another thread.
#[derive(Clone, Debug)]
pub struct FrozenStore {
    /// The tables of all databases.
    tables: Vec<Table>,
    time_ms: u64,
    modifications: u64,
    sequence: u64,
    settings: Settings,
    scripts: Collection,
    subscriptions: Subscriptions,
    disks: Disks,
}

impl FrozenStore {
    /// The image in pieces. Each page is released after its piece, so that the store can write to
    /// it again without a copy.
    pub fn into_view(self) -> FrozenView {
        // These hashes are no keys of clients. `adopt_collection` in `restore.rs` tells them apart
        // by the length of their key: 0 for scripts, 1 for disks, and 3 for subscriptions.
        let subscriptions = self.subscriptions.0.iter().map(|((replica, kind), names)| {
            ([&replica.to_be_bytes()[..], &[*kind as u8]].concat(), names)
        });
        let hashes = [(Vec::new(), &self.scripts), (vec![0], &self.disks.0)]
            .into_iter()
            .chain(subscriptions);
        let hashes = hashes.filter(|(_, hash)| hash.len() > 0).map(|(key, hash)| {
            let collection = Arc::new(hash.clone());
            Unwritten { key: key.into(), deadline_ms: 0, version: 0, collection, next: 0 }
        });
        FrozenView {
            collections: hashes.collect(),
            store: self,
            database: 0,
            next: None,
            pages: Vec::new().into_iter(),
            frame: BytesMut::new(),
        }
    }

    fn put_header(&self, out: &mut BytesMut) {
        out.put_slice(MAGIC);
        put_varint(out, self.time_ms);
        put_varint(out, self.modifications);
        put_varint(out, self.tables[0].len() as u64);
        self.tables[0].hash_key().iter().for_each(|word| put_varint(out, *word));
        put_varint(out, self.sequence);

        let Settings { memory_max, ceilings, time_limit_ms } = self.settings;
        put_varint(out, memory_max.map_or(0, |max| max.saturating_add(1)));
        ceilings.into_iter().for_each(|ceiling| put_varint(out, ceiling));
        put_varint(out, time_limit_ms);
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.tables.iter().map(Table::len).sum()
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
    /// The number of the database that is being written.
    database: usize,
    /// Index of the next group of pages; `None` before the header.
    next: Option<usize>,
    /// Pages that were taken out of the table. Those that are written have no entries.
    pages: std::vec::IntoIter<Page>,
    /// Entries of the next frame.
    frame: BytesMut,
    /// The collections of the pages so far.
    collections: VecDeque<Unwritten>,
}

/// A collection whose elements are not written yet, from the rank `next` on. The records of
/// consumer groups count behind the elements.
#[derive(Debug)]
struct Unwritten {
    key: Box<[u8]>,
    deadline_ms: u64,
    version: u64,
    collection: Arc<Collection>,
    next: usize,
}

impl Unwritten {
    /// Appends the next piece. Returns whether it was the last one.
    fn put_piece(&mut self, out: &mut BytesMut) -> bool {
        let Self { key, deadline_ms, version, collection, next } = self;
        let (key, deadline_ms) =
            if *next == 0 { (&key[..], *deadline_ms) } else { (&[][..], CONTINUED) };
        let mut value = BytesMut::new();
        put_varint(&mut value, *version);
        put_varint(&mut value, collection.kind as u64);
        let groups = collection.groups();
        let is_groups = *next >= collection.len() && groups.len() > 0;
        if collection.kind == Kind::Stream {
            let numbers = collection.counters().into_iter().chain([is_groups.into()]);
            numbers.for_each(|number| put_varint(&mut value, number));
        }

        let (tree, first) = match is_groups {
            true => (groups, *next - collection.len()),
            false => (collection.elements(), *next),
        };
        for element in tree.range(first..tree.len(), false) {
            put_varint(&mut value, element.order);
            put_bytes(&mut value, element.name());
            put_bytes(&mut value, element.value());
            *next += 1;
            if value.len() >= PIECE_BYTES {
                break;
            }
        }

        put_entry(out, &Entry::stored(key, &value, deadline_ms, 0));
        *next == collection.len() + groups.len()
    }
}

impl FrozenView {
    /// Writes the whole image. Each page is released as soon as it is written.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write_to(mut self, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        let mut piece = BytesMut::new();
        while self.next_piece(&mut piece) {
            out.write_all(&piece)?;
            piece.clear();
        }
        out.write_all(&piece)
    }

    /// Appends the next piece. Returns `false` at the end of the image.
    pub fn next_piece(&mut self, out: &mut BytesMut) -> bool {
        let Some(next) = &mut self.next else {
            self.store.put_header(out);
            self.next = Some(0);
            return true;
        };

        // Each database is written in three steps: its pages, then the collections that were found
        // in them, and then the last frame with the header of the next database.
        let end = out.len() + PIECE_BYTES;
        while out.len() < end {
            let Some(page) = self.pages.next() else {
                if let Some(pages) = self.store.tables[self.database].take_chunk(*next) {
                    self.pages = Arc::unwrap_or_clone(pages).into_iter();
                    *next += 1;
                    continue;
                }
                if let Some(collection) = self.collections.front_mut() {
                    if collection.put_piece(&mut self.frame) {
                        self.collections.pop_front();
                    }
                    end_full_frame(&mut self.frame, out);
                    continue;
                }
                let is_last = !self.frame.is_empty();
                if is_last {
                    put_bytes(out, &self.frame.split());
                }
                let mut later = self.store.tables.iter().enumerate().skip(self.database + 1);
                if let Some((database, table)) = later.find(|(_, table)| table.len() > 0) {
                    [0, database, table.len()]
                        .into_iter()
                        .for_each(|it| put_varint(out, it as u64));
                    self.database = database;
                    *next = 0;
                    continue;
                }
                // The image is complete. The end is reported only by a call that appends nothing.
                return is_last || out.len() + PIECE_BYTES > end;
            };
            for (_, entry) in self.store.tables[self.database].sorted(&page) {
                let Entry { key, collection, deadline_ms, version, .. } = entry;
                if let Some(collection) = collection.cloned() {
                    let key = key.into();
                    let unwritten = Unwritten { key, deadline_ms, version, collection, next: 0 };
                    self.collections.push_back(unwritten);
                } else {
                    put_entry(&mut self.frame, &entry);
                    end_full_frame(&mut self.frame, out);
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
            tables: self.databases.iter().map(|database| database.table.clone()).collect(),
            time_ms: self.time_ms(),
            modifications: self.modifications(),
            sequence: self.sequence,
            settings: self.settings,
            scripts: self.scripts.clone(),
            subscriptions: self.subscriptions.clone(),
            disks: self.disks.clone(),
        }
    }
}

fn end_full_frame(frame: &mut BytesMut, out: &mut BytesMut) {
    if frame.len() >= FRAME_BYTES {
        put_bytes(out, &frame.split());
    }
}

pub(super) fn put_entry(out: &mut BytesMut, entry: &Entry<'_>) {
    put_bytes(out, entry.key);
    put_bytes(out, entry.value);
    put_varint(out, entry.deadline_ms);
    put_varint(out, entry.stored_version());
}
