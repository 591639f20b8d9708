//! Serializes the store into a checkpoint image.
//!
//! [`Store::freeze`] takes a copy-on-write snapshot of the table's pages, so the store can keep
//! running while the image is written. The image depends only on the state. It starts with a
//! header, followed by frames of about 4 KiB that hold the entries in table order.
//!
//! A small (packed) collection is stored like a string, with a flag set in the entry's version
//! field.
//!
//! Large collections (trees) come after those entries and are split into pieces. A piece is an
//! entry with version 0. Its value holds the real version, the kind, the stream counters, and some
//! of the elements or consumer group records. The scripts, disk limits and subscriptions come
//! first, stored as hashes whose real version is 0. Only a collection's first piece includes the
//! key and the deadline. If every piece repeated a long key, the image could be larger than the
//! memory size that the disk limits are based on.
//!
//! Each additional database is introduced by an empty frame, its number and its key count.

use crate::data::collection::{Collection, Kind};
use crate::data::page::{Entry, Page};
use crate::data::table::Table;
use crate::formats::frame::{put_bytes, put_varint};
use crate::limits::disks::Disks;
use crate::store::{Settings, Store};
use crate::subscriptions::Subscriptions;
use bytes::{BufMut, BytesMut};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

/// The first bytes of an image, which include the format version.
pub(crate) const MAGIC: &[u8; 8] = b"QKVIMG07";
/// The format of pre-release backups, which must keep restoring.
pub(crate) const LEGACY_MAGIC: &[u8; 8] = b"QKVIMG06";

/// The image format's version number. All binaries with the same number produce identical images
/// for equal states, and replicas compare their images. Any change to the bytes therefore needs a
/// new version in `MAGIC`, even if older binaries could still read it. Otherwise the first upgraded
/// replica would be reported as diverged.
pub const IMAGE_FORMAT: u32 = u32::from_be_bytes([MAGIC[4], MAGIC[5], MAGIC[6], MAGIC[7]]);

/// Stored in place of the deadline to mark a piece that continues the previous one.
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
    /// Returns a view that produces the image piece by piece. Each page is released once it has
    /// been written, so that the store can modify it again without a copy.
    pub fn into_view(self) -> FrozenView {
        // These hashes are internal state rather than client keys. `adopt_collection` in
        // `restore.rs` tells them apart by key length: 0 for scripts, 1 for disks and 3 for
        // subscriptions.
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

        let Settings { memory_max, hard_limits, time_limit_ms } = self.settings;
        put_varint(out, memory_max.map_or(0, |max| max.saturating_add(1)));
        hard_limits.into_iter().for_each(|hard_limit| put_varint(out, hard_limit));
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
    /// Pages that have been taken out of the table but not written yet.
    pages: std::vec::IntoIter<Page>,
    /// Entries of the next frame.
    frame: BytesMut,
    /// The collections found in the pages so far.
    collections: VecDeque<Unwritten>,
}

/// A collection whose elements from rank `next` onwards still have to be written. Consumer group
/// records are ranked after the elements.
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

        // A piece holds either elements or records.
        let records = if is_groups { *next - collection.len()..groups.len() } else { 0..0 };
        let records = groups.range(records, false).map(Cow::Borrowed);
        for element in collection.range(*next..collection.len()).chain(records) {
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
    /// Returns any error from writing to `out`.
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
                // The image is complete, but we only report the end from a call that appends
                // nothing.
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
    /// Takes a snapshot. This copies one reference per 64 pages, or about one per thousand keys.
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
