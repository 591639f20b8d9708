//! Restores a store from a checkpoint image. The format is described in `checkpoint.rs`.
//!
//! An image's entries are in table order. This lets several threads decode consecutive parts of it
//! into complete pages, which the table then adopts without inserting each key. A large collection
//! can span several parts, so it is assembled afterwards.
//!
//! The image has no checksums of its own, because the checkpoint file already has them. Decoding a
//! corrupt image returns either an error or some other valid state, but never panics.

use self::CheckpointError::Corrupt;
use crate::data::collection::{Collection, Kind, hash};
use crate::data::database::DATABASES;
use crate::data::packed;
use crate::data::page::{Entry, NewValue, Page, Value};
use crate::data::table::Table;
use crate::data::tree::Element;
use crate::formats::checkpoint::{CONTINUED, LEGACY_MAGIC, MAGIC, put_entry};
use crate::formats::frame::{take_byte, take_bytes, take_varint};
use crate::limits::budget::{Limits, TIME_LIMIT_RANGE_MS};
use crate::store::{MODIFICATIONS_MAX, Settings, Store, entry_bytes};
use crate::subscriptions::SubscriptionKind;
use bytes::BytesMut;
use quorate_ffi::thread::spawn_scoped;
use std::io::Read;
use std::sync::Arc;
use std::thread;

/// The approximate size of the part that each thread decodes.
const PART_BYTES: usize = 1 << 20;
/// The maximum number of decoding threads.
const THREADS_MAX: usize = 8;
const TWICE: CheckpointError = Corrupt("a key occurs twice");
/// The longest varint.
const VARINT_BYTES_MAX: usize = 10;

/// Why an image could not be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The data is not an image, or has a different format version.
    #[error(
        "the data was written by another application or an incompatible Quorate version, and \
         must be restored with that one"
    )]
    WrongFormat,
    /// A truncated or inconsistent image.
    #[error(
        "the key-value data is corrupt: {0}. Use another checkpoint or backup, and please report \
         this as a bug"
    )]
    Corrupt(&'static str),
    /// An I/O error.
    #[error("cannot read the key-value data: {0}")]
    Unreadable(String),
}

/// Decoded entries.
#[derive(Debug, Default)]
pub(crate) struct Part {
    /// The pages, each with one of its hashes and its entry count.
    pub(crate) pages: Vec<(u64, Page, usize)>,
    /// The deadlines of keys, with their hashes.
    pub(crate) deadlines: Vec<(u64, u64)>,
    pub(crate) memory_bytes: usize,
    pieces: Vec<Piece>,
}

/// Some of a collection's elements, along with its key's metadata.
#[derive(Debug)]
struct Piece {
    key: Box<[u8]>,
    deadline_ms: u64,
    /// 0 for the scripts, disk limits and subscriptions, which are not keys.
    version: u64,
    collection: Collection,
    /// The elements of this piece, until `append_to` moves them into a collection.
    elements: Vec<Element>,
    /// Whether `elements` holds consumer group records.
    is_groups: bool,
}

impl Piece {
    fn decode(Entry { key, mut value, deadline_ms, .. }: Entry<'_>) -> Option<Self> {
        let input = &mut value;
        let version = take_varint(input)?;
        let kind = Kind::ALL[1..].get(usize::from(take_byte(input)?).checked_sub(1)?)?;
        let mut collection = Collection::new(*kind);
        let mut is_groups = false;
        if *kind == Kind::Stream {
            collection.last_id = (take_varint(input)?, take_varint(input)?);
            collection.deleted_id = (take_varint(input)?, take_varint(input)?);
            collection.added = take_varint(input)?;
            is_groups = take_varint(input)? != 0;
        }

        let mut elements = Vec::new();
        while !input.is_empty() {
            elements.push(Element::new(
                take_varint(input)?,
                take_bytes(input)?,
                take_bytes(input)?,
            ));
        }
        let is_valid = !elements.is_empty() || *kind == Kind::Stream;
        let key = key.into();
        is_valid.then_some(Self { key, deadline_ms, version, collection, elements, is_groups })
    }

    /// Adds the elements to the last collection, or begins the next one.
    fn append_to(mut self, collections: &mut Vec<Piece>) -> Result<(), CheckpointError> {
        let elements = std::mem::take(&mut self.elements);
        let is_groups = self.is_groups;
        if self.deadline_ms != CONTINUED {
            collections.push(self);
        }
        let last = collections.last_mut().ok_or(Corrupt(
            "the first part of a large collection (such as a hash or a set) is missing",
        ))?;
        let collection = &mut last.collection;
        if is_groups && collection.kind == Kind::Stream {
            elements.into_iter().for_each(|record| collection.put_record(record));
            return Ok(());
        }
        let is_valid = elements.into_iter().all(|element| collection.restore(element));
        if is_valid {
            Ok(())
        } else {
            Err(Corrupt("an element of a list, hash, set, sorted set or stream cannot be decoded"))
        }
    }
}

impl Store {
    /// Restores a store from an image: all pieces, concatenated.
    pub fn restore(limits: Limits, mut image: &[u8]) -> Result<Store, CheckpointError> {
        Self::restore_from(limits, &mut image)
    }

    /// Restores a store from a stream, which must end where the image does. Each decoding thread
    /// buffers one part of the image.
    pub fn restore_from(limits: Limits, input: &mut dyn Read) -> Result<Store, CheckpointError> {
        Self::read_image(limits, input, Self::restore_database)
    }

    /// Counts the keys in an image without keeping them in memory.
    pub fn count_keys(input: &mut dyn Read) -> Result<u64, CheckpointError> {
        let mut count = 0u64;
        let mut part = Vec::new();
        Self::read_image(Limits::default(), input, |_, input, len, _| {
            count = count.saturating_add(len);
            loop {
                part.clear();
                let has_next = read_part(input, &mut part)?;
                if has_next || part.is_empty() {
                    return Ok(has_next);
                }
            }
        })?;
        Ok(count)
    }

    /// Reads the header of an image, and passes each database to `read_database`, which has the
    /// signature of [`Store::restore_database`].
    fn read_image(
        limits: Limits,
        input: &mut dyn Read,
        mut read_database: impl FnMut(
            &mut Self,
            &mut dyn Read,
            u64,
            bool,
        ) -> Result<bool, CheckpointError>,
    ) -> Result<Store, CheckpointError> {
        let mut magic = [0; MAGIC.len()];
        let length = read_up_to(input, &mut magic)?;
        let is_legacy = magic == *LEGACY_MAGIC;
        if length < MAGIC.len() || (magic != *MAGIC && !is_legacy) {
            return Err(CheckpointError::WrongFormat);
        }

        let mut number = || read_varint(input)?.ok_or(Corrupt("the header is truncated"));
        let time_ms = number()?;
        let modifications = number()?;
        let len = number()?;
        if modifications > MODIFICATIONS_MAX {
            return Err(Corrupt("the saved count of writes to the store is impossibly large"));
        }

        let mut store = Store::with_hash_key(limits, [number()?, number()?]);
        store.set_time(time_ms);
        store.modifications = modifications;
        store.removals.assume_all(modifications);
        store.sequence = number()?.min(MODIFICATIONS_MAX);

        store.settings = Settings {
            memory_max: number()?.checked_sub(1),
            hard_limits: [number()?, if is_legacy { u64::MAX } else { number()? }],
            time_limit_ms: number()?,
        };
        if !TIME_LIMIT_RANGE_MS.contains(&store.settings.time_limit_ms) {
            return Err(Corrupt("the saved command-time-limit setting is out of range"));
        }
        if is_legacy {
            // Skip the state of a scheduler that no longer exists.
            for _ in 0..number()? {
                number()?;
            }
        }

        let mut len = len;
        while read_database(&mut store, input, len, is_legacy)? {
            let mut number = || read_varint(input)?.ok_or(Corrupt("a database is truncated"));
            let database = u8::try_from(number()?).unwrap_or(DATABASES);
            if !(store.selected + 1..DATABASES).contains(&database) {
                return Err(Corrupt("a database number is out of range"));
            }
            store.select(database);
            len = number()?;
        }
        store.selected = 0;
        Ok(store)
    }

    /// Restores the selected database with `len` keys. Returns whether another one follows.
    fn restore_database(
        &mut self,
        input: &mut dyn Read,
        len: u64,
        is_legacy: bool,
    ) -> Result<bool, CheckpointError> {
        self.selected_mut().table = Table::with_capacity(self.table.hash_key(), len);
        let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let mut deadlines = Vec::new();
        let mut collections = Vec::new();
        // Reuse the buffers, because touching fresh memory is slow.
        let mut parts = vec![Vec::new(); threads];
        let mut has_next = false;
        loop {
            for part in &mut parts {
                part.clear();
                has_next = has_next || read_part(input, part)?;
                if is_legacy {
                    *part = upgrade_part(part).ok_or(Corrupt(
                        "a key that was saved in an older format cannot be decoded",
                    ))?;
                }
            }
            if parts[0].is_empty() {
                break;
            }
            for mut part in self.decode(&parts)? {
                part.pieces.drain(..).try_for_each(|piece| piece.append_to(&mut collections))?;
                deadlines.extend_from_slice(&part.deadlines);
                self.adopt(part)?;
            }
            self.selected_mut().table.spread();
        }
        self.selected_mut().deadlines = deadlines.into();
        collections.into_iter().try_for_each(|piece| self.adopt_collection(piece, is_legacy))?;

        if self.table.len() as u64 != len {
            return Err(Corrupt("the number of keys does not match the header"));
        }
        Ok(has_next)
    }

    /// Decodes parts of an image, each on a thread.
    fn decode(&self, parts: &[Vec<u8>]) -> Result<Vec<Part>, CheckpointError> {
        let Some((first, others)) = parts.split_first() else { return Ok(Vec::new()) };
        thread::scope(|scope| {
            let others = others.iter().filter(|part| !part.is_empty());
            let spawn =
                |part| spawn_scoped(scope, "quorate-restore", move || self.decode_part(part));
            let threads: Vec<_> = others.map(|part| spawn(part).map_err(|_| part)).collect();
            let first = self.decode_part(first);
            let join = |thread: Result<thread::ScopedJoinHandle<'_, _>, &Vec<u8>>| match thread {
                Ok(thread) => {
                    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                }
                Err(part) => self.decode_part(part),
            };
            std::iter::once(first).chain(threads.into_iter().map(join)).collect()
        })
    }

    fn decode_part(&self, mut input: &[u8]) -> Result<Part, CheckpointError> {
        let mut part = Part::default();
        let mut entries: Vec<(u64, Entry<'_>)> = Vec::new();
        while !input.is_empty() {
            let entry = take_entry(&mut input).ok_or(Corrupt("a key is truncated"))?;
            if entry.version > self.modifications {
                return Err(Corrupt("a key's version is out of range"));
            }
            let is_continued = entry.version == 0 && entry.deadline_ms == CONTINUED;
            if i64::try_from(entry.deadline_ms).is_err() && !is_continued {
                return Err(Corrupt("a key's expiry time is out of range"));
            }

            if entry.version == 0 {
                let piece = Piece::decode(entry).filter(|it| it.version <= self.modifications);
                part.pieces.push(piece.ok_or(Corrupt(
                    "part of a large collection (such as a hash or a set) cannot be decoded",
                ))?);
                continue;
            }

            if entry.is_packed && !packed::is_valid(entry.value) {
                return Err(Corrupt(
                    "the compact encoding of a small collection (such as a hash or a set) cannot \
                     be decoded",
                ));
            }

            let hash = self.table.hash(entry.key);
            if entry.deadline_ms != 0 {
                part.deadlines.push((entry.deadline_ms, hash));
            }
            part.memory_bytes += entry_bytes(entry.key, entry.value, None);
            if let Some((last, _)) = entries.last()
                && !self.table.share_page(*last, hash)
            {
                part.push_page(&entries)?;
                entries.clear();
            }
            entries.push((hash, entry));
        }
        part.push_page(&entries)?;
        Ok(part)
    }

    /// Stores a complete collection. A collection with version 0 is internal state, and its key
    /// length says which kind (see `FrozenStore::into_view`).
    fn adopt_collection(&mut self, piece: Piece, is_legacy: bool) -> Result<(), CheckpointError> {
        let Piece { key, deadline_ms, version, collection, .. } = piece;
        if version == 0 && collection.kind == Kind::Hash {
            match *key {
                [high, low, kind] => {
                    let kind = SubscriptionKind::ALL.get(usize::from(kind));
                    let kind = kind.ok_or(Corrupt("a subscription has an unknown kind"))?;
                    let owner = (u16::from_be_bytes([high, low]), *kind);
                    Arc::make_mut(&mut self.subscriptions.0).insert(owner, collection);
                }
                [_] => self.disks.0 = collection,
                _ => self.scripts = collection,
            }
        } else if version == 0 || self.table.get(&key).is_some() {
            return Err(TWICE);
        } else {
            // A tree must remain a tree, as on the replica that wrote the image. Legacy images are
            // only restored from backups, and have trees for collections that can now be packed.
            let value =
                if is_legacy { collection.into() } else { Value::Collection(Arc::new(collection)) };
            self.insert(&key, NewValue::Moved(value), deadline_ms, version);
        }
        Ok(())
    }

    fn adopt(&mut self, part: Part) -> Result<(), CheckpointError> {
        let database = self.selected_mut();
        database.memory_bytes += part.memory_bytes;
        match database.table.adopt(part.pages) {
            true => Ok(()),
            false => Err(TWICE),
        }
    }
}

impl Part {
    fn push_page(&mut self, entries: &[(u64, Entry<'_>)]) -> Result<(), CheckpointError> {
        if let Some((hash, _)) = entries.first() {
            self.pages.push((*hash, Page::of(entries).ok_or(TWICE)?, entries.len()));
        }
        Ok(())
    }
}

/// Converts the packed entries in a part of a legacy image to the current encoding.
fn upgrade_part(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut out = BytesMut::with_capacity(input.len());
    while !input.is_empty() {
        let entry = take_entry(&mut input)?;
        if entry.is_packed {
            let value = packed::pack(&unpack_legacy(entry.value)?)?;
            put_entry(&mut out, &Entry { value: &value, ..entry });
        } else {
            put_entry(&mut out, &entry);
        }
    }
    Some(out.into())
}

/// Decodes a legacy packed collection: the kind, then each name and value as a frame.
fn unpack_legacy(mut input: &[u8]) -> Option<Collection> {
    let mut collection = Collection::new(*Kind::ALL.get(usize::from(take_byte(&mut input)?))?);
    while !input.is_empty() {
        let name = take_bytes(&mut input)?;
        let order = if collection.kind == Kind::List { 0 } else { hash(name) };
        collection.restore(Element::new(order, name, take_bytes(&mut input)?)).then_some(())?;
    }
    Some(collection)
}

/// Appends frames to `part` until it is full or the database ends. Returns `true` on reaching the
/// empty frame that introduces another database.
fn read_part(input: &mut dyn Read, part: &mut Vec<u8>) -> Result<bool, CheckpointError> {
    while part.len() < PART_BYTES {
        let Some(length) = read_varint(input)? else { break };
        if length == 0 {
            return Ok(true);
        }
        // Grow the buffer as data arrives, so that a corrupt length cannot trigger a huge
        // allocation.
        let read = input.take(length).read_to_end(part).map_err(unreadable)?;
        if (read as u64) < length {
            return Err(Corrupt("the data ends in the middle of a block of keys"));
        }
    }
    Ok(false)
}

/// Reads a varint; `None` at the end of the input.
fn read_varint(input: &mut dyn Read) -> Result<Option<u64>, CheckpointError> {
    let mut bytes = Vec::with_capacity(VARINT_BYTES_MAX);
    loop {
        let mut byte = [0];
        if read_up_to(input, &mut byte)? == 0 {
            return match bytes.is_empty() {
                true => Ok(None),
                false => Err(Corrupt("the data ends in the middle of a number")),
            };
        }

        bytes.push(byte[0]);
        if byte[0] & 0x80 == 0 || bytes.len() == VARINT_BYTES_MAX {
            let number = take_varint(&mut &bytes[..]);
            return number.map(Some).ok_or(Corrupt("a number is out of range"));
        }
    }
}

/// Reads until `buffer` is full or the input ends. Returns the number of bytes.
fn read_up_to(input: &mut dyn Read, buffer: &mut [u8]) -> Result<usize, CheckpointError> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]).map_err(unreadable)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

fn unreadable(error: std::io::Error) -> CheckpointError {
    CheckpointError::Unreadable(error.to_string())
}

fn take_entry<'a>(input: &mut &'a [u8]) -> Option<Entry<'a>> {
    let key = take_bytes(input)?;
    let value = take_bytes(input)?;
    Some(Entry::stored(key, value, take_varint(input)?, take_varint(input)?))
}
