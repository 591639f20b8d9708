//! Encodes values for `DUMP` and for exporting an RDB file.
//!
//! We use the simplest encodings that Redis 7.0 can read, without compression, because Redis
//! converts values to its compact encodings when it loads them. Streams are the exception. They
//! have no plain encoding, so we write them as listpacks.

use super::compact::{self, Listpack};
use super::{Reader, tag};
use crate::data::collection::{Collection, Kind, StreamId, fields_of, id_of};
use crate::data::groups::Group;
use crate::data::view::Member;
use std::io::{Result, Write};

/// The number of stream entries per listpack. Even ten maximum-size entries stay below the listpack
/// limit of 1 GiB.
const NODE_LEN: usize = 10;

pub(super) struct Encoder<W>(pub(super) W, pub(super) Reader);

/// Whether a collection has the same encoding for every [`Reader`].
pub(super) fn is_portable(collection: &Collection) -> bool {
    collection.kind != Kind::Stream
        || collection.iter().all(|entry| fields_of(&entry).all(compact::is_portable))
}

fn raw_id((time, sequence): StreamId) -> [u8; 16] {
    (u128::from(time) << 64 | u128::from(sequence)).to_be_bytes()
}

impl<W: Write> Encoder<W> {
    fn length(&mut self, length: u64) -> Result<()> {
        match length {
            ..0x40 => self.0.write_all(&[length as u8]),
            0x40..0x4000 => self.0.write_all(&(length as u16 | 0x4000).to_be_bytes()),
            _ => self.0.write_all(&[0x81]).and_then(|()| self.0.write_all(&length.to_be_bytes())),
        }
    }

    pub(super) fn string(&mut self, text: &[u8]) -> Result<()> {
        self.length(text.len() as u64)?;
        self.0.write_all(text)
    }

    fn id(&mut self, (time, sequence): StreamId) -> Result<()> {
        self.length(time)?;
        self.length(sequence)
    }

    /// Writes the type, the key if there is one, and then the collection or string.
    pub(super) fn record(
        &mut self,
        key: Option<&[u8]>,
        string: &[u8],
        collection: Option<&Collection>,
    ) -> Result<()> {
        self.0.write_all(&[match collection.map_or(Kind::String, Collection::kind) {
            Kind::String => tag::STRING,
            Kind::Hash => tag::HASH,
            Kind::List => tag::LIST,
            Kind::Set => tag::SET,
            Kind::SortedSet => tag::SORTED_SET,
            Kind::Stream => tag::STREAM_2,
        }])?;
        key.map_or(Ok(()), |key| self.string(key))?;
        let Some(collection) = collection else { return self.string(string) };
        if collection.kind == Kind::Stream {
            return self.stream(collection);
        }

        self.length(collection.len() as u64)?;
        // A sorted set is written in the order of its names' hashes.
        let members: Box<dyn Iterator<Item = Member<'_>>> = match collection.kind {
            Kind::SortedSet => Box::new(collection.elements().iter().map(Member::from)),
            _ => Box::new(collection.members()),
        };
        for element in members {
            self.string(element.name())?;
            match collection.kind {
                Kind::Hash => self.string(element.value())?,
                Kind::SortedSet => self.0.write_all(&element.score().to_le_bytes())?,
                _ => {}
            }
        }
        Ok(())
    }

    fn stream(&mut self, stream: &Collection) -> Result<()> {
        self.length(stream.len().div_ceil(NODE_LEN) as u64)?;
        for first in (0..stream.len()).step_by(NODE_LEN) {
            let entries: Vec<_> = stream.range(first..first + NODE_LEN).collect();
            let base = id_of(&entries[0]);
            let mut node = Listpack::new(self.1);
            // The node header holds the counts of entries, deleted entries and shared fields, and
            // then the 0 that terminates the shared fields.
            [entries.len() as u64, 0, 0, 0].into_iter().for_each(|it| node.push_integer(it));
            for entry in &entries {
                let (time, sequence) = id_of(entry);
                let texts = fields_of(entry).count() as u64;
                // The flags, the ID relative to the node's ID, and the field count.
                for number in [0, time - base.0, sequence.wrapping_sub(base.1), texts / 2] {
                    node.push_integer(number);
                }
                fields_of(entry).for_each(|text| node.push_string(text));
                // The number of elements of this entry, for reading backwards.
                node.push_integer(4 + texts);
            }
            self.string(&raw_id(base))?;
            self.string(&node.finish())?;
        }

        self.length(stream.len() as u64)?;
        for id in [stream.last_id, stream.first_id(), stream.deleted_id] {
            self.id(id)?;
        }
        self.length(stream.added)?;

        let (count, mut groups) = stream.all_groups();
        self.length(count as u64)?;
        groups.try_for_each(|(name, group)| self.group(stream, name, group))
    }

    fn group(&mut self, stream: &Collection, name: &[u8], group: Group) -> Result<()> {
        self.string(name)?;
        self.id(group.last_id)?;
        self.length(group.read.unwrap_or(u64::MAX))?;

        self.length(stream.pending_count(group, None) as u64)?;
        for pending in stream.pending_from(group, None, (0, 0)) {
            self.0.write_all(&raw_id(pending.id))?;
            self.0.write_all(&pending.time_ms.to_le_bytes())?;
            self.length(pending.deliveries)?;
        }

        let (count, consumers) = stream.consumers(group);
        self.length(count as u64)?;
        for (name, seen_ms) in consumers {
            self.string(name)?;
            self.0.write_all(&seen_ms.to_le_bytes())?;
            self.length(stream.pending_count(group, Some(name)) as u64)?;
            for pending in stream.pending_from(group, Some(name), (0, 0)) {
                self.0.write_all(&raw_id(pending.id))?;
            }
        }
        Ok(())
    }
}
