//! Redis' file format RDB, and the payloads of `DUMP` and `RESTORE`.
//!
//! The files of Redis up to RDB version 12 and of Valkey are read, if they have only the types of
//! the store. What is written has version 10, that of Redis 7.0. The format has no specification
//! but the programs: the tests exchange files and payloads with them.

mod compact;
mod decoder;
mod encoder;

use crate::budget::Limits;
use crate::collection::Collection;
use crate::database::DATABASES;
use crate::page::{NewValue, Value};
use crate::store::Store;
use crc_fast::{CrcAlgorithm, Digest};
use decoder::Decoder;
use encoder::Encoder;
use std::io::{self, Read, Write};

const CRC: CrcAlgorithm = CrcAlgorithm::Crc64Redis;

/// The version that is written.
const VERSION: u16 = 10;
/// The newest version of Redis that is read, and the one that Valkey has had since 9.0.
const VERSION_MAX: u16 = 12;
const VALKEY_VERSION: u16 = 80;
/// The length of the name and the version at the beginning of a file.
pub const HEADER_BYTES: usize = 9;

/// The first byte of a record: the type of a value, or an instruction.
mod tag {
    pub(super) const STRING: u8 = 0;
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    pub(super) const SORTED_SET_TEXT: u8 = 3;
    pub(super) const HASH: u8 = 4;
    pub(super) const SORTED_SET: u8 = 5;
    pub(super) const MODULE_OLD: u8 = 6;
    pub(super) const MODULE: u8 = 7;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    pub(super) const LIST_ZIPLISTS: u8 = 14;
    pub(super) const STREAM_1: u8 = 15;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    pub(super) const LIST_LISTPACKS: u8 = 18;
    pub(super) const STREAM_2: u8 = 19;
    pub(super) const SET_LISTPACK: u8 = 20;
    pub(super) const STREAM_3: u8 = 21;
    pub(super) const HASH_WITH_DEADLINES_FIRST: u8 = 22;
    pub(super) const HASH_WITH_DEADLINES_LAST: u8 = 25;

    pub(super) const SLOT_INFO: u8 = 244;
    pub(super) const FUNCTION: u8 = 245;
    pub(super) const MODULE_DATA: u8 = 247;
    pub(super) const IDLE: u8 = 248;
    pub(super) const FREQUENCY: u8 = 249;
    pub(super) const AUXILIARY: u8 = 250;
    pub(super) const SIZES: u8 = 251;
    pub(super) const DEADLINE_MS: u8 = 252;
    pub(super) const DEADLINE_SECONDS: u8 = 253;
    pub(super) const SELECT: u8 = 254;
    pub(super) const END: u8 = 255;
}

/// Why a file or a payload was not read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes violate the format.
    #[error("the file is damaged ({0}): save it again, and check it with redis-check-rdb")]
    Damaged(&'static str),
    /// The checksum or the version at the end is wrong.
    #[error("the file is damaged (its checksum is wrong): save or copy it again")]
    Checksum,
    /// The file is of a newer program.
    #[error(
        "the file has RDB version {0}; those up to {VERSION_MAX}, and Valkey 9's, can be imported"
    )]
    Version(u16),
    /// The store has no equivalent of this.
    #[error("{0} is not supported: remove it from Redis, and save again")]
    Unsupported(String),
    /// The value exceeds the work of one command.
    #[error("the value is too large for one command")]
    TooMuchWork,
    /// An I/O error.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Damaged("it ends early"),
            _ => Self::Io(error),
        }
    }
}

/// Computes the checksum of what passes through.
struct Checked<T> {
    inner: T,
    digest: Digest,
}

impl<R: Read> Read for Checked<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(into)?;
        self.digest.update(&into[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for Checked<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.digest.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The version of a file that begins with these bytes; `None` if it is no RDB file.
pub fn version(header: &[u8]) -> Option<u16> {
    let header = header.get(..HEADER_BYTES)?;
    let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn is_known(version: u16) -> bool {
    version <= VERSION_MAX || version == VALKEY_VERSION
}

/// Reads a file into a new store at time 0, whose keys are ordered by `hash_key`. The memory beyond
/// that of the store is one encoded string. `input` should be buffered.
///
/// # Errors
/// If any part of the file cannot be imported.
pub fn import(input: impl Read, limits: Limits, hash_key: [u64; 2]) -> Result<Store, Error> {
    let input = Checked { inner: input, digest: Digest::new(CRC) };
    let mut decoder = Decoder { input, work: u64::MAX, bytes_max: limits.max_reply_bytes };
    let version = version(&decoder.array::<HEADER_BYTES>()?).ok_or(Error::Damaged("no header"))?;
    if !is_known(version) {
        return Err(Error::Version(version));
    }

    let mut store = Store::with_hash_key(limits, hash_key);
    import_records(&mut decoder, &mut store)?;
    store.select(0);

    // Files have had a checksum since version 5. It is 0 with `rdbchecksum no`.
    let computed = decoder.input.digest.clone().finalize();
    if version >= 5 && ![0, computed].contains(&u64::from_le_bytes(decoder.array()?)) {
        return Err(Error::Checksum);
    }
    match decoder.input.read(&mut [0])? {
        0 => Ok(store),
        _ => Err(Error::Damaged("data follows its end, as in an append-only file")),
    }
}

fn import_records(decoder: &mut Decoder<impl Read>, store: &mut Store) -> Result<(), Error> {
    let mut deadline_ms = None;
    loop {
        match decoder.byte()? {
            tag::END => return Ok(()),
            tag::SELECT => match decoder.length()? {
                number if number < DATABASES.into() => store.select(number as u8),
                number => return Err(Error::Unsupported(format!("database {number}"))),
            },
            tag::DEADLINE_MS => deadline_ms = Some(i64::from_le_bytes(decoder.array()?)),
            tag::DEADLINE_SECONDS => {
                deadline_ms = Some(1_000 * i64::from(i32::from_le_bytes(decoder.array()?)));
            }
            tag::AUXILIARY => drop((decoder.string()?, decoder.string()?)),
            tag::FREQUENCY => drop(decoder.byte()?),
            tag::IDLE => decoder.skip_lengths(1)?,
            tag::SIZES => decoder.skip_lengths(2)?,
            tag::SLOT_INFO => decoder.skip_lengths(3)?,
            tag::FUNCTION => return Err(Error::Unsupported("a library of functions".into())),
            tag::MODULE_DATA => return Err(Error::Unsupported("the data of a module".into())),
            tag => {
                let key = decoder.string()?;
                let value = decoder.value(tag).map_err(|error| name_key(error, &key))?;
                if store.contains(&key) {
                    return Err(Error::Damaged("a key occurs twice"));
                }
                // The store reads 0 as "no deadline".
                let deadline_ms = deadline_ms.take().map_or(0, |deadline| deadline.max(1) as u64);
                if let Some(value) = value {
                    store.put_until(&key, NewValue::Moved(value), deadline_ms);
                }
            }
        }
    }
}

fn name_key(error: Error, key: &[u8]) -> Error {
    let Error::Unsupported(what) = error else { return error };
    Error::Unsupported(format!("{what} (key \"{}\")", key[..key.len().min(128)].escape_ascii()))
}

/// Writes all databases as a file for Redis 7.0 and later, and for Valkey. `output` should be
/// buffered.
///
/// # Errors
/// Those of `output`.
pub fn export(store: &Store, output: impl Write) -> io::Result<()> {
    let mut encoder = Encoder(Checked { inner: output, digest: Digest::new(CRC) });
    write!(encoder.0, "REDIS{VERSION:04}")?;
    for (number, database) in (0..).zip(store.databases()).filter(|(_, it)| it.table.len() > 0) {
        encoder.0.write_all(&[tag::SELECT, number])?;
        for item in database.items() {
            if item.deadline_ms != 0 {
                encoder.0.write_all(&[tag::DEADLINE_MS])?;
                encoder.0.write_all(&item.deadline_ms.to_le_bytes())?;
            }
            encoder.record(Some(item.key), item.string, item.collection.as_deref())?;
        }
    }
    encoder.0.write_all(&[tag::END])?;

    let Checked { mut inner, digest } = encoder.0;
    inner.write_all(&digest.finalize().to_le_bytes())?;
    inner.flush()
}

/// The payload of `DUMP` for a collection, or else for the string.
pub(crate) fn dump(string: &[u8], collection: Option<&Collection>) -> Vec<u8> {
    let mut payload = Vec::new();
    Encoder(&mut payload).record(None, string, collection).expect("writing to memory");
    payload.extend(VERSION.to_le_bytes());
    payload.extend(crc_fast::checksum(CRC, &payload).to_le_bytes());
    payload
}

/// The value in a payload of `DUMP`. Decoding is paid from `work`.
pub(crate) fn load(payload: &[u8], limits: Limits, work: &mut u64) -> Result<Value, Error> {
    let (checked, checksum) = payload.split_last_chunk().ok_or(Error::Checksum)?;
    let (input, version) = checked.split_last_chunk().ok_or(Error::Checksum)?;
    if !is_known(u16::from_le_bytes(*version))
        || crc_fast::checksum(CRC, checked) != u64::from_le_bytes(*checksum)
    {
        return Err(Error::Checksum);
    }

    let mut decoder = Decoder { input, work: *work, bytes_max: limits.max_value_bytes };
    let value = decoder.byte().and_then(|tag| decoder.value(tag));
    *work = decoder.work;
    value?.ok_or(Error::Damaged("a collection is empty"))
}
