//! Decodes the values in an RDB file or a `RESTORE` payload.
//!
//! A payload comes from a client and is decoded by every replica, so we don't trust any length in
//! the input. Buffers only grow as bytes actually arrive, and we charge for work and headroom while
//! a value is being built. This prevents a few compressed bytes from exhausting the memory.

use super::Error::{self, Corrupt};
use super::compact::{self, TakeElement, Text};
use super::{VALKEY_VERSION, tag};
use crate::data::collection::{Collection, Kind, StreamId, id_of, stream_entry};
use crate::data::groups::Pending;
use crate::data::page::Value;
use crate::data::tree::Element;
use crate::dialect::Dialect;
use crate::limits::budget::CHANGE_WORK;
use crate::number::{parse_double, parse_integer};
use std::collections::BTreeMap;
use std::io::Read;

type Result<T> = std::result::Result<T, Error>;
/// Opens a listpack, a ziplist or an intset.
type Open = fn(&[u8]) -> Option<(&[u8], TakeElement)>;

pub(super) const EXPIRING_FIELDS: &str = "a hash with expiring fields";
const INVALID_LIST: Error = Corrupt("a listpack, ziplist or intset is invalid");
const INVALID_STREAM: Error = Corrupt("a stream is inconsistent");
/// Work for decompressing or copying a byte.
const BYTE_WORK: u64 = 2;
/// Work for taking an element of a compact list.
const ELEMENT_WORK: u64 = 60;

/// The flags of a stream entry.
const DELETED: u64 = 1;
const SAME_FIELDS: u64 = 2;

pub(super) struct Decoder<R> {
    pub(super) input: R,
    /// The RDB version of the input.
    pub(super) version: u16,
    pub(super) dialect: Dialect,
    /// The remaining work budget for decoding.
    pub(super) work: u64,
    /// How many more bytes the decoded values may use.
    pub(super) headroom: u64,
    /// The maximum string length.
    pub(super) bytes_max: usize,
    /// Whether a stream whose stored length differs from its number of entries is an error. Some
    /// servers load and save such a stream, but `RESTORE` must keep its result for the log's sake.
    pub(super) checks_stream_length: bool,
}

/// The elements of a compact list.
pub(super) struct Elements<'a>(&'a [u8], TakeElement);

impl<'a> Elements<'a> {
    pub(super) fn open(list: &'a [u8], open: Open) -> Result<Self> {
        open(list).map(|(rest, take)| Self(rest, take)).ok_or(INVALID_LIST)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn text(&mut self) -> Result<Text<'a>> {
        self.1(&mut self.0).ok_or(INVALID_LIST)
    }

    /// An integer. A negative one wraps around.
    pub(super) fn number(&mut self) -> Result<u64> {
        Ok(parse_integer(&self.text()?).ok_or(INVALID_LIST)? as u64)
    }
}

impl<R: Read> Decoder<R> {
    fn spend(&mut self, work: u64) -> Result<()> {
        self.work = self.work.saturating_sub(work);
        if self.work == 0 { Err(Error::TooMuchWork) } else { Ok(()) }
    }

    /// Reserves headroom for decoded data. A few input bytes can expand into many, through
    /// compressed strings or the field names that stream entries share.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.headroom = self.headroom.checked_sub(bytes as u64).ok_or(Error::TooLarge)?;
        Ok(())
    }

    /// Modifies a collection, and reserves headroom for its growth.
    fn grow<T>(
        &mut self,
        it: &mut Collection,
        add: impl FnOnce(&mut Collection) -> T,
    ) -> Result<T> {
        let before = it.bytes();
        let result = add(it);
        self.reserve(it.bytes().saturating_sub(before)).map(|()| result)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn bytes(&mut self, length: u64) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length.min(1 << 12) as usize);
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 == length {
            Ok(bytes)
        } else {
            Err(Corrupt("the data ends in the middle of a record"))
        }
    }

    pub(super) fn length(&mut self) -> Result<u64> {
        let first = self.byte()?;
        self.length_from(first)
    }

    fn length_from(&mut self, first: u8) -> Result<u64> {
        match first {
            ..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(Corrupt("a length field has an unknown encoding")),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Checks a string's length against the limits.
    fn admit(&mut self, length: u64) -> Result<u64> {
        if length > self.bytes_max as u64 {
            let limit = self.bytes_max;
            return Err(Error::Unreadable(format!("a string of more than {limit} bytes")));
        }
        self.spend(ELEMENT_WORK + length * BYTE_WORK).map(|()| length)
    }

    pub(super) fn string(&mut self) -> Result<Vec<u8>> {
        let number: i32 = match self.byte()? {
            0xc0 => i8::from_le_bytes(self.array()?).into(),
            0xc1 => i16::from_le_bytes(self.array()?).into(),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => {
                let [compressed, length] = [self.length()?, self.length()?];
                let compressed = self.admit(compressed).and_then(|length| self.bytes(length))?;
                let text = compact::decompress(&compressed, self.admit(length)? as usize);
                return text.ok_or(Corrupt("a compressed string is invalid"));
            }
            first => {
                let length = self.length_from(first)?;
                return self.admit(length).and_then(|length| self.bytes(length));
            }
        };
        Ok(number.to_string().into())
    }

    /// Reads a value of this type. Returns `None` for an empty collection, which Redis also skips.
    pub(super) fn value(&mut self, tag: u8) -> Result<Option<Value>> {
        let collection = match tag {
            tag::STRING => {
                let string = self.string()?;
                self.reserve(string.len())?;
                return Ok(Some(Value::String(string.into())));
            }
            tag::LIST => self.plain(Kind::List, tag)?,
            tag::SET => self.plain(Kind::Set, tag)?,
            tag::HASH => self.plain(Kind::Hash, tag)?,
            tag::SORTED_SET | tag::SORTED_SET_TEXT => self.plain(Kind::SortedSet, tag)?,
            tag::LIST_ZIPLIST => self.compact(Kind::List, compact::ziplist)?,
            tag::SET_INTSET => self.compact(Kind::Set, compact::intset)?,
            tag::SET_LISTPACK => self.compact(Kind::Set, compact::listpack)?,
            tag::HASH_ZIPLIST => self.compact(Kind::Hash, compact::ziplist)?,
            tag::HASH_LISTPACK => self.compact(Kind::Hash, compact::listpack)?,
            tag::SORTED_SET_ZIPLIST => self.compact(Kind::SortedSet, compact::ziplist)?,
            tag::SORTED_SET_LISTPACK => self.compact(Kind::SortedSet, compact::listpack)?,
            tag::LIST_ZIPLISTS | tag::LIST_LISTPACKS => self.nodes(tag)?,
            tag::STREAM_1 | tag::STREAM_2 | tag::STREAM_3 => self.stream(tag)?,
            tag::STREAM_4 | tag::STREAM_5 if self.version < VALKEY_VERSION => self.stream(tag)?,
            _ => return Err(Error::Unsupported(self.skip_value(tag)?)),
        };
        let exists = collection.len() > 0 || collection.kind == Kind::Stream;
        Ok(exists.then(|| collection.into()))
    }

    /// Skips a value of a type that the store doesn't support, and returns a description of it.
    fn skip_value(&mut self, tag: u8) -> Result<String> {
        let is_valkey = self.version >= VALKEY_VERSION;
        match tag {
            tag::MODULE => return Ok(format!("a data type from the module {}", self.module()?)),
            tag::EXPIRING_HASH_EARLY if is_valkey => {
                for _ in 0..self.length()? {
                    let _ = (self.string()?, self.string()?, self.time_ms()?);
                }
            }
            tag::EXPIRING_HASH_EARLY..=tag::EXPIRING_LISTPACK if !is_valkey => {
                if tag >= tag::EXPIRING_HASH {
                    // The earliest deadline.
                    self.time_ms()?;
                }
                if matches!(tag, tag::EXPIRING_LISTPACK_EARLY | tag::EXPIRING_LISTPACK) {
                    self.string()?;
                } else {
                    for _ in 0..self.length()? {
                        let _ = (self.length()?, self.string()?, self.string()?);
                    }
                }
            }
            tag::MODULE_OLD => {
                return Err(Error::Unreadable("a module data type in an obsolete encoding".into()));
            }
            _ => return Err(Error::Unreadable(format!("RDB value type {tag}"))),
        }
        Ok(EXPIRING_FIELDS.into())
    }

    /// Skips a module's data and returns the name stored with it. Each item is tagged with its
    /// type, so we don't need the module to do this.
    pub(super) fn module(&mut self) -> Result<String> {
        const LETTERS: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        // Nine letters of six bits each, and ten bits for a version.
        let id = self.length()?;
        let letter = |index: u32| char::from(LETTERS[(id >> (58 - 6 * index)) as usize % 64]);
        self.skip_module_items()?;
        Ok((0..9).map(letter).collect())
    }

    pub(super) fn skip_module_items(&mut self) -> Result<()> {
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.skip_lengths(1)?,
                3 => drop(self.array::<4>()?),
                4 => drop(self.array::<8>()?),
                5 => drop(self.string()?),
                _ => return Err(Corrupt("data saved by a Redis module cannot be decoded")),
            }
        }
    }

    /// Adds an element. `value` is used for hash fields, and `score` for sorted set members.
    pub(super) fn add(
        &mut self,
        to: &mut Collection,
        name: &[u8],
        value: &[u8],
        score: f64,
    ) -> Result<()> {
        let changes = if to.kind == Kind::SortedSet { 2 } else { 1 };
        self.spend(changes * CHANGE_WORK + name.len() as u64)?;
        let score = self.dialect.stored_score(score);
        let is_valid = self.grow(to, |to| match to.kind {
            Kind::List => {
                to.insert_at(to.len(), Element::new(0, name, b""));
                true
            }
            Kind::SortedSet => !score.is_nan() && to.put_score(name, score),
            _ => to.put(name, value),
        })?;
        if is_valid {
            Ok(())
        } else {
            Err(Corrupt("a collection has a duplicate element or an invalid score"))
        }
    }

    pub(super) fn collection(&self, kind: Kind) -> Collection {
        if self.dialect.is_valkey() { Collection::ordered(kind) } else { Collection::new(kind) }
    }

    /// Reads a collection that is stored as a count followed by strings.
    fn plain(&mut self, kind: Kind, tag: u8) -> Result<Collection> {
        let mut collection = self.collection(kind);
        for _ in 0..self.length()? {
            let name = self.string()?;
            let value = if kind == Kind::Hash { self.string()? } else { Vec::new() };
            let score = match tag {
                tag::SORTED_SET => f64::from_le_bytes(self.array()?),
                tag::SORTED_SET_TEXT => match self.byte()? {
                    254 => f64::INFINITY,
                    255 => f64::NEG_INFINITY,
                    length => parse_double(&self.bytes(length.into())?).unwrap_or(f64::NAN),
                },
                _ => 0.0,
            };
            self.add(&mut collection, &name, &value, score)?;
        }
        Ok(collection)
    }

    /// Reads a collection that is stored as one compact list.
    fn compact(&mut self, kind: Kind, open: Open) -> Result<Collection> {
        let mut collection = self.collection(kind);
        self.extend(&mut collection, open).map(|()| collection)
    }

    fn extend(&mut self, collection: &mut Collection, open: Open) -> Result<()> {
        let list = self.string()?;
        let mut elements = Elements::open(&list, open)?;
        while !elements.is_empty() {
            let name = elements.text()?;
            let (value, score) = match collection.kind {
                Kind::Hash => (elements.text()?, None),
                Kind::SortedSet => (Text::default(), parse_double(&elements.text()?)),
                _ => (Text::default(), None),
            };
            self.add(collection, &name, &value, score.unwrap_or(f64::NAN))?;
        }
        Ok(())
    }

    /// Reads a list that is stored as several compact lists. In the listpack form, a long element
    /// gets its own node.
    fn nodes(&mut self, tag: u8) -> Result<Collection> {
        let mut list = Collection::new(Kind::List);
        for _ in 0..self.length()? {
            if tag == tag::LIST_ZIPLISTS {
                self.extend(&mut list, compact::ziplist)?;
                continue;
            }
            match self.length()? {
                1 => self.string().and_then(|element| self.add(&mut list, &element, b"", 0.0))?,
                2 => self.extend(&mut list, compact::listpack)?,
                _ => return Err(INVALID_LIST),
            }
        }
        Ok(list)
    }

    fn id(&mut self) -> Result<StreamId> {
        Ok((self.length()?, self.length()?))
    }

    fn raw_id(&mut self) -> Result<StreamId> {
        Ok((u64::from_be_bytes(self.array()?), u64::from_be_bytes(self.array()?)))
    }

    pub(super) fn time_ms(&mut self) -> Result<u64> {
        Ok(i64::from_le_bytes(self.array()?).max(0) as u64)
    }

    fn stream(&mut self, tag: u8) -> Result<Collection> {
        let mut stream = Collection::new(Kind::Stream);
        // `Collection::restore` rejects entries above the last ID, but in the input the real last
        // ID comes after the entries. We check it against them below.
        stream.last_id = (u64::MAX, u64::MAX);
        for _ in 0..self.length()? {
            self.stream_node(&mut stream)?;
        }

        let (stored_len, len) = (self.length()?, stream.len() as u64);
        stream.last_id = self.id()?;
        stream.added = len;
        if tag != tag::STREAM_1 {
            // The ID of the first entry, which the store derives from the entries.
            self.id()?;
            stream.deleted_id = self.id()?;
            stream.added = self.length()?.min(i64::MAX as u64);
        }
        let newest = stream.last().as_deref().map(id_of);
        if self.checks_stream_length && stored_len != len || newest > Some(stream.last_id) {
            return Err(INVALID_STREAM);
        }
        if stored_len != len {
            stream.added = stream.added.max(len);
        }

        let mut released = 0;
        for _ in 0..self.length()? {
            released += self.group(&mut stream, tag)?;
        }
        if tag >= tag::STREAM_4 {
            self.skip_producers()?;
        }
        match released {
            0 => Ok(stream),
            _ => Err(Error::Unsupported("a stream with entries released by XNACK".into())),
        }
    }

    /// Skips the state that a stream keeps to deduplicate `XADD … IDMP`. The store doesn't support
    /// that option, so nothing would use it.
    fn skip_producers(&mut self) -> Result<()> {
        // The deduplication duration and size.
        self.skip_lengths(2)?;
        for _ in 0..self.length()? {
            self.string()?;
            for _ in 0..self.length()? {
                let _ = (self.string()?, self.id()?);
            }
        }
        // Two counters.
        self.skip_lengths(2)
    }

    /// Reads a base ID and a listpack. The listpack holds the counts and shared fields, followed by
    /// entries that are encoded relative to them.
    fn stream_node(&mut self, stream: &mut Collection) -> Result<()> {
        let base = u128::from_be_bytes(self.string()?.try_into().map_err(|_| INVALID_STREAM)?);
        let list = self.string()?;
        let mut elements = Elements::open(&list, compact::listpack)?;
        let [_valid, _deleted, count] =
            [elements.number()?, elements.number()?, elements.number()?];
        self.spend(count.saturating_mul(ELEMENT_WORK))?;
        let fields = (0..count).map(|_| elements.text()).collect::<Result<Vec<_>>>()?;
        // The 0 that ends the shared fields.
        elements.number()?;

        while !elements.is_empty() {
            let flags = elements.number()?;
            let time = ((base >> 64) as u64).wrapping_add(elements.number()?);
            let id = (time, (base as u64).wrapping_add(elements.number()?));
            let is_shared = flags & SAME_FIELDS != 0;
            let mut texts = Vec::new();
            let mut bytes = 0;
            for index in 0..if is_shared { count } else { elements.number()? } {
                let field = match is_shared {
                    true => Text::Borrowed(&fields[index as usize]),
                    false => elements.text()?,
                };
                let value = elements.text()?;
                bytes += (field.len() + value.len()) as u64;
                self.spend(2 * ELEMENT_WORK)?;
                texts.extend([field, value]);
            }
            // The number of elements of this entry, for reading backwards.
            elements.number()?;

            self.admit(bytes)?;
            self.spend(CHANGE_WORK)?;
            let entry = stream_entry(id, texts.iter().map(AsRef::as_ref));
            if flags & DELETED == 0
                && (texts.is_empty() || !self.grow(stream, |it| it.restore(entry))?)
            {
                return Err(INVALID_STREAM);
            }
        }
        Ok(())
    }

    /// Reads a group, its pending entries, and its consumers with their pending IDs. Returns the
    /// number of pending entries that have no consumer.
    fn group(&mut self, stream: &mut Collection, tag: u8) -> Result<u64> {
        let name = self.string()?;
        let last_id = self.id()?;
        let read = match tag {
            tag::STREAM_1 => stream.position_of(last_id),
            _ => Some(self.length()?).filter(|read| i64::try_from(*read).is_ok()),
        };
        if stream.group(&name).is_some() {
            return Err(INVALID_STREAM);
        }
        self.spend(4 * CHANGE_WORK)?;
        let group = self.grow(stream, |it| it.add_group(&name, last_id, read))?;

        let mut deliveries = BTreeMap::new();
        for _ in 0..self.length()? {
            self.spend(4 * CHANGE_WORK)?;
            deliveries.insert(self.raw_id()?, (self.time_ms()?, self.length()?));
        }
        for _ in 0..self.length()? {
            let consumer = &self.string()?;
            self.spend(2 * CHANGE_WORK)?;
            let seen_ms = self.time_ms()?;
            self.grow(stream, |it| it.put_consumer(group, consumer, seen_ms))?;
            if tag >= tag::STREAM_3 {
                // The time of the consumer's last successful read, which Redis 7.0 doesn't have.
                self.time_ms()?;
            }
            for _ in 0..self.length()? {
                self.spend(4 * consumer.len() as u64)?;
                let id = self.raw_id()?;
                let (time_ms, deliveries) = deliveries.remove(&id).ok_or(INVALID_STREAM)?;
                let pending = Pending { id, consumer, time_ms, deliveries };
                self.grow(stream, |it| it.put_pending(group, pending))?;
            }
        }
        let released = if tag >= tag::STREAM_5 { self.length()? } else { 0 };
        for _ in 0..released {
            deliveries.remove(&self.raw_id()?).ok_or(INVALID_STREAM)?;
        }
        if deliveries.is_empty() { Ok(released) } else { Err(INVALID_STREAM) }
    }
}
