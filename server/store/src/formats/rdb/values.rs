//! Decodes the values that an import treats differently than `RESTORE` does.
//!
//! `RESTORE` runs on every replica and again when the log is replayed, so it can only accept more
//! with a new application version. An import has no such constraint.

use super::Error::{self, Corrupt, Unsupported};
use super::compact;
use super::decoder::{Decoder, EXPIRING_FIELDS, Elements};
use super::{VALKEY_VERSION, tag};
use crate::data::collection::{Collection, Kind};
use crate::data::page::Value;
use std::io::Read;

/// The types of an array's elements.
const ARRAY_STRING: u64 = 0;
const ARRAY_INTEGER: u64 = 1;
const ARRAY_FLOAT: u64 = 2;
const ARRAY_SHORT_STRING: u64 = 3;

/// The properties of an import that decide which values it keeps.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// The maximum length of a key or a string value.
    pub(super) string_bytes_max: usize,
    /// When the file was saved, or 0 if it doesn't say. We must not use our own clock, because
    /// every replica imports the file separately, and all of them need the same result.
    pub(super) saved_ms: u64,
}

impl Rules {
    /// Fails if a key or a string value is too long. `what` says which of them `bytes` is.
    pub(super) fn check_length(self, what: &str, bytes: &[u8]) -> Result<(), Error> {
        if bytes.len() > self.string_bytes_max {
            return Err(Unsupported(format!(
                "{what} of more than {} bytes",
                self.string_bytes_max
            )));
        }
        Ok(())
    }
}

/// A hash that is being read from an encoding with a deadline for each field.
struct TimedHash {
    /// `None` once a field has turned out to expire after the file was saved.
    fields: Option<Collection>,
    saved_ms: u64,
}

impl<R: Read> Decoder<R> {
    /// Like [`Decoder::value`]. After [`Error::Unsupported`], the input is at the next record.
    pub(super) fn imported_value(&mut self, tag: u8, rules: Rules) -> Result<Option<Value>, Error> {
        let is_redis = self.version < VALKEY_VERSION;
        match tag {
            tag::STRING => {
                let string = self.string()?;
                rules.check_length("a string", &string)?;
                self.reserve(string.len())?;
                Ok(Some(Value::String(string.into())))
            }
            tag::EXPIRING_HASH_EARLY => self.timed_hash(tag, rules),
            tag::EXPIRING_LISTPACK_EARLY..=tag::EXPIRING_LISTPACK if is_redis => {
                self.timed_hash(tag, rules)
            }
            tag::ARRAY if is_redis => {
                self.skip_array()?;
                Err(Unsupported("an array".into()))
            }
            _ => self.value(tag),
        }
    }

    /// Redis keeps these encodings for a hash whose deadlines have all been removed or have passed.
    fn timed_hash(&mut self, tag: u8, rules: Rules) -> Result<Option<Value>, Error> {
        let fields = Some(self.collection(Kind::Hash));
        let mut hash = TimedHash { fields, saved_ms: rules.saved_ms };
        let earliest_ms = if tag >= tag::EXPIRING_HASH { self.time_ms()? } else { 1 };

        if matches!(tag, tag::EXPIRING_LISTPACK_EARLY | tag::EXPIRING_LISTPACK) {
            let list = self.string()?;
            let mut elements = Elements::open(&list, compact::listpack)?;
            while !elements.is_empty() {
                let (name, value) = (elements.text()?, elements.text()?);
                let deadline_ms = Some(elements.number()?).filter(|it| *it != 0);
                self.add_field(&mut hash, &name, &value, deadline_ms)?;
            }
        } else if self.version >= VALKEY_VERSION {
            for _ in 0..self.length()? {
                let (name, value) = (self.string()?, self.string()?);
                // A field without a deadline has -1.
                let deadline_ms = i64::from_le_bytes(self.array()?).try_into().ok();
                self.add_field(&mut hash, &name, &value, deadline_ms)?;
            }
        } else {
            for _ in 0..self.length()? {
                // 0 means no deadline, and 1 the earliest one.
                let delay_ms = self.length()?.checked_sub(1);
                let deadline_ms = delay_ms.map(|delay_ms| earliest_ms.saturating_add(delay_ms));
                let (name, value) = (self.string()?, self.string()?);
                self.add_field(&mut hash, &name, &value, deadline_ms)?;
            }
        }

        let fields = hash.fields.ok_or_else(|| Unsupported(EXPIRING_FIELDS.into()))?;
        Ok((fields.len() > 0).then(|| fields.into()))
    }

    fn add_field(
        &mut self,
        hash: &mut TimedHash,
        name: &[u8],
        value: &[u8],
        deadline_ms: Option<u64>,
    ) -> Result<(), Error> {
        match (deadline_ms, &mut hash.fields) {
            (None, Some(fields)) => self.add(fields, name, value, 0.0)?,
            (Some(deadline_ms), _) if deadline_ms >= hash.saved_ms => hash.fields = None,
            // Either the field had expired and was only waiting to be deleted, or we skip the hash.
            _ => {}
        }
        Ok(())
    }

    fn skip_array(&mut self) -> Result<(), Error> {
        let count = self.length()?;
        let has_insert_position = self.length()? != 0;
        self.skip_lengths(has_insert_position.into())?;
        for _ in 0..count {
            let [_index, kind] = [self.length()?, self.length()?];
            match kind {
                ARRAY_STRING | ARRAY_SHORT_STRING => drop(self.string()?),
                ARRAY_INTEGER | ARRAY_FLOAT => drop(self.array::<8>()?),
                _ => return Err(Corrupt("an element of an array has an unknown type")),
            }
        }
        Ok(())
    }
}
