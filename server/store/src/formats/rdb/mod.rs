//! Redis' RDB file format, and the payload format of `DUMP` and `RESTORE`.
//!
//! We accept a Redis or Valkey file based on the records in it rather than its version number,
//! because new versions only add types and leave the old ones unchanged. We write version 10, which
//! is what Redis 7.0 uses. The format has no specification other than those servers' source code,
//! so our tests exchange files and payloads with them.

mod compact;
mod decoder;
mod encoder;
mod values;

use crate::data::collection::Collection;
use crate::data::database::DATABASES;
use crate::data::page::{NewValue, Value};
use crate::dialect::Dialect;
use crate::limits::budget::{Budget, Limits};
use crate::number::parse_integer;
use crate::store::Store;
use crc_fast::{CrcAlgorithm, Digest};
use decoder::Decoder;
use encoder::Encoder;
use std::io::{self, Read, Write};
use values::Rules;

const CRC: CrcAlgorithm = CrcAlgorithm::Crc64Redis;

/// The version that is written.
const VERSION: u16 = 10;
/// This version and later ones belong to Valkey, whose newer types differ from Redis'.
const VALKEY_VERSION: u16 = 80;
/// The length of the hexadecimal marker at the end of a file that was sent with diskless
/// replication, such as the output of `redis-cli --rdb -`.
const TRANSFER_MARK_BYTES: usize = 40;
/// The length of the name and the version at the beginning of a file.
pub const HEADER_BYTES: usize = 9;

/// The name of the auxiliary field that holds an export's label. Other servers ignore it.
const LABEL: &[u8] = b"quorate-backup";
const LABEL_BYTES_MAX: usize = 1 << 10;

/// The server that will load an exported file.
///
/// This only matters for a stream with a field or value of 16,378 or 2,097,146 bytes. The two
/// families encode such a string differently under the same format version. Each loads the other's
/// encoding without an error, and crashes when a client reads the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// Redis 7.0.
    Redis7,
    /// Valkey 9.1, and also Redis 8.8.
    Valkey9,
}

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
    /// Hashes with expiring fields. Redis only wrote the first two types in pre-releases of 7.4,
    /// and Valkey uses the first number for a different layout.
    pub(super) const EXPIRING_HASH_EARLY: u8 = 22;
    pub(super) const EXPIRING_LISTPACK_EARLY: u8 = 23;
    pub(super) const EXPIRING_HASH: u8 = 24;
    pub(super) const EXPIRING_LISTPACK: u8 = 25;
    /// Redis 8.6 adds the IDs of idempotent producers, and 8.8 the entries that `XNACK` released.
    pub(super) const STREAM_4: u8 = 26;
    pub(super) const STREAM_5: u8 = 27;
    pub(super) const ARRAY: u8 = 28;

    /// What Redis modules have attached to the next key. Valkey uses the number for something else.
    pub(super) const KEY_METADATA: u8 = 243;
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

/// Why a file or payload could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes violate the format.
    #[error("the RDB file is corrupt ({0}). Create a new one with `redis-cli --rdb FILE`")]
    Corrupt(&'static str),
    /// The record of a key violates the format. The text names the key.
    #[error(
        "the RDB file is corrupt: {0}. Create a new one with `redis-cli --rdb FILE`, and if that \
         has the same fault, delete or rewrite the key first"
    )]
    CorruptKey(String),
    /// The checksum at the end is wrong.
    #[error("the RDB file is corrupt (checksum mismatch). Save or copy it again")]
    Checksum,
    /// The store doesn't support this record, but we were able to skip it.
    #[error("{0} is not supported. Leave it out of the data that you import")]
    Unsupported(String),
    /// The store doesn't support this record and we cannot tell where it ends, so nothing after it
    /// can be read.
    #[error(
        "{0} is not supported and cannot be skipped, so the rest of the file is unreadable. \
         Create an RDB file that does not contain it"
    )]
    Unreadable(String),
    /// Decoding the value would exceed one command's work limit.
    #[error(
        "the value is too large to decode within command-time-limit. Raise that limit with CONFIG \
         SET"
    )]
    TooMuchWork,
    /// The data exceeds the memory limit.
    #[error(
        "the data set does not fit within the memory limit. Raise `memory_max` under [limits] in \
         the configuration"
    )]
    TooLarge,
    /// An I/O error.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                Self::Corrupt("the data ends in the middle of a record")
            }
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

/// Returns the version of a file that starts with these bytes, or `None` if it is not an RDB file.
pub fn version(header: &[u8]) -> Option<u16> {
    let header = header.get(..HEADER_BYTES)?;
    let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The result of importing an RDB file.
#[derive(Debug)]
pub struct Imported {
    /// A store at time 0 that holds all supported records.
    pub store: Store,
    /// Descriptions of the unsupported records that were skipped, including their keys.
    pub skipped: Vec<String>,
    /// Whether the file is the base file of an append-only directory. If so, the writes since the
    /// last rewrite are in other files.
    pub is_append_only_base: bool,
}

/// Imports a file into a new store that uses `hash_key` for its hash function. Apart from the store
/// itself, this only needs memory for one encoded string. `input` should be buffered.
///
/// # Errors
/// Fails if the file is corrupt or contains a record that cannot even be skipped. Returns
/// [`Error::TooLarge`] if the data uses more than `memory_max` bytes.
pub fn import(
    input: impl Read,
    (limits, memory_max): (Limits, u64),
    hash_key: [u64; 2],
) -> Result<Imported, Error> {
    let input = Checked { inner: input, digest: Digest::new(CRC) };
    let mut decoder = Decoder {
        input,
        version: 0,
        dialect: Dialect::Valkey,
        work: u64::MAX,
        headroom: memory_max,
        // The longest element that a collection can hold.
        bytes_max: u32::MAX as usize,
        checks_stream_length: false,
    };
    decoder.version = version(&decoder.array::<HEADER_BYTES>()?)
        .ok_or(Error::Corrupt("it does not start with an RDB header"))?;

    let store = Store::with_hash_key(limits, hash_key);
    let mut imported = Imported { store, skipped: Vec::new(), is_append_only_base: false };
    let rules = Rules { string_bytes_max: string_bytes_max(limits), saved_ms: 0 };
    imported.read_records(&mut decoder, rules, memory_max)?;
    imported.store.select(0);

    // Files have had a checksum since version 5. It is 0 with `rdbchecksum no`.
    let computed = decoder.input.digest.clone().finalize();
    if decoder.version >= 5 && ![0, computed].contains(&u64::from_le_bytes(decoder.array()?)) {
        return Err(Error::Checksum);
    }
    let mut rest = Vec::new();
    decoder.input.take(TRANSFER_MARK_BYTES as u64 + 1).read_to_end(&mut rest)?;
    let is_mark = rest.len() == TRANSFER_MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
    match rest.is_empty() || is_mark {
        true => Ok(imported),
        false => {
            Err(Error::Corrupt("there is data after the end marker, as in an append-only file"))
        }
    }
}

impl Imported {
    fn read_records(
        &mut self,
        decoder: &mut Decoder<impl Read>,
        mut rules: Rules,
        memory_max: u64,
    ) -> Result<(), Error> {
        let mut database = 0;
        let mut deadline_ms = None;
        loop {
            match decoder.byte()? {
                tag::END => return Ok(()),
                tag::SELECT => database = decoder.length()?,
                tag::DEADLINE_MS => deadline_ms = Some(i64::from_le_bytes(decoder.array()?)),
                tag::DEADLINE_SECONDS => {
                    deadline_ms = Some(1_000 * i64::from(i32::from_le_bytes(decoder.array()?)));
                }
                tag::AUXILIARY => {
                    let (name, value) = (decoder.string()?, decoder.string()?);
                    self.is_append_only_base |= name == b"aof-base" && value != b"0";
                    if name == b"ctime" {
                        let seconds = parse_integer(&value).unwrap_or(0).max(0) as u64;
                        rules.saved_ms = seconds.saturating_mul(1_000);
                    }
                }
                tag::FREQUENCY => drop(decoder.byte()?),
                tag::IDLE => decoder.skip_lengths(1)?,
                tag::SIZES => decoder.skip_lengths(2)?,
                tag::SLOT_INFO => decoder.skip_lengths(3)?,
                tag::FUNCTION => {
                    decoder.string()?;
                    self.skipped.push("a function library".into());
                }
                tag::MODULE_DATA => {
                    self.skipped.push(format!("data from the module {}", decoder.module()?))
                }
                tag::KEY_METADATA if decoder.version < VALKEY_VERSION => {
                    for _ in 0..decoder.length()? {
                        // The class of the metadata.
                        decoder.array::<4>()?;
                        decoder.skip_module_items()?;
                    }
                    self.skipped.push("data that a module has attached to a key".into());
                }
                tag => {
                    // The decoder accounts for a value while it is being built. Between values,
                    // resynchronize with what the store actually kept.
                    decoder.headroom = memory_max.saturating_sub(self.store.memory_bytes() as u64);
                    self.read_key(decoder, rules, tag, database, deadline_ms.take())?;
                }
            }
        }
    }

    fn read_key(
        &mut self,
        decoder: &mut Decoder<impl Read>,
        rules: Rules,
        tag: u8,
        database: u64,
        deadline_ms: Option<i64>,
    ) -> Result<(), Error> {
        let key = decoder.string()?;
        let named = |what| format!("{what} (key \"{}\")", key[..key.len().min(128)].escape_ascii());
        let value = decoder.imported_value(tag, rules);
        let value = match value.and_then(|it| rules.check_length("a key", &key).map(|()| it)) {
            Ok(_) if database >= DATABASES.into() => Err(format!("database {database}")),
            Ok(value) => Ok(value),
            Err(Error::Unsupported(what)) => Err(what),
            Err(Error::Unreadable(what)) => return Err(Error::Unreadable(named(what))),
            Err(Error::Corrupt(what)) => return Err(Error::CorruptKey(named(what.into()))),
            Err(error) => return Err(error),
        };

        match value {
            Err(what) => self.skipped.push(named(what)),
            Ok(None) => {}
            Ok(Some(value)) => {
                decoder.reserve(key.len())?;
                self.store.select(database as u8);
                if self.store.contains(&key) {
                    return Err(Error::CorruptKey(named("a key occurs twice".into())));
                }
                // The store reads 0 as "no deadline".
                let deadline_ms = deadline_ms.map_or(0, |deadline| deadline.max(1) as u64);
                self.store.put_until(&key, NewValue::Moved(value), deadline_ms);
            }
        }
        Ok(())
    }
}

/// Writes all databases as a file for `reader`, or for any server from Redis 7.0 on if that is
/// `None`. [`label`] reads the label back. `output` should be buffered.
///
/// # Errors
/// Fails with [`io::ErrorKind::Unsupported`] if the data needs a `reader` and there is none, and
/// returns any error from writing to `output`.
pub fn export(
    store: &Store,
    label: &str,
    reader: Option<Reader>,
    output: impl Write,
) -> io::Result<()> {
    let output = Checked { inner: output, digest: Digest::new(CRC) };
    let mut encoder = Encoder(output, reader.unwrap_or(Reader::Redis7));
    write!(encoder.0, "REDIS{VERSION:04}")?;
    encoder.0.write_all(&[tag::AUXILIARY])?;
    encoder.string(LABEL)?;
    encoder.string(label.as_bytes())?;

    for (number, database) in (0..).zip(store.databases()).filter(|(_, it)| it.table.len() > 0) {
        encoder.0.write_all(&[tag::SELECT, number])?;
        for item in database.items() {
            if reader.is_none() && !item.collection.as_deref().is_none_or(encoder::is_portable) {
                return Err(needs_reader(item.key));
            }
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

fn needs_reader(key: &[u8]) -> io::Error {
    let key = key[..key.len().min(128)].escape_ascii();
    let text = format!(
        "the stream \"{key}\" has a field or value of a length that Redis 7.0 and Valkey 9 encode \
         differently, and the wrong encoding would crash the server that reads it"
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}

/// Reads the label of a file that [`export`] wrote.
///
/// # Errors
/// Fails for any other file.
pub fn label(input: impl Read) -> io::Result<String> {
    let mut decoder = Decoder {
        input,
        version: 0,
        dialect: Dialect::Valkey,
        work: u64::MAX,
        headroom: 0,
        bytes_max: LABEL_BYTES_MAX,
        checks_stream_length: true,
    };
    let mut read = || -> Result<_, Error> {
        let is_labelled = version(&decoder.array::<HEADER_BYTES>()?).is_some()
            && decoder.byte()? == tag::AUXILIARY
            && decoder.string()? == LABEL;
        Ok(if is_labelled { String::from_utf8(decoder.string()?).ok() } else { None })
    };
    match read() {
        Ok(Some(label)) => Ok(label),
        Err(Error::Io(error)) => Err(error),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "not an RDB file that Quorate wrote")),
    }
}

/// Builds the `DUMP` payload for `collection`, or for `string` if there is no collection.
pub(crate) fn dump(string: &[u8], collection: Option<&Collection>, dialect: Dialect) -> Vec<u8> {
    // Redis rejects Valkey's version, so it never crashes on an encoding that isn't its own.
    let (reader, version) =
        match dialect.is_valkey() && !collection.is_none_or(encoder::is_portable) {
            true => (Reader::Valkey9, VALKEY_VERSION),
            false => (Reader::Redis7, VERSION),
        };
    let mut payload = Vec::new();
    Encoder(&mut payload, reader).record(None, string, collection).expect("writing to memory");
    payload.extend(version.to_le_bytes());
    payload.extend(crc_fast::checksum(CRC, &payload).to_le_bytes());
    payload
}

/// Decodes a `DUMP` payload, charging its work and headroom to `budget`.
pub(crate) fn load(
    payload: &[u8],
    (limits, dialect): (Limits, Dialect),
    budget: &mut Budget,
) -> Result<Value, Error> {
    let (checked, checksum) = payload.split_last_chunk().ok_or(Error::Checksum)?;
    let (input, version) = checked.split_last_chunk().ok_or(Error::Checksum)?;
    if crc_fast::checksum(CRC, checked) != u64::from_le_bytes(*checksum) {
        return Err(Error::Checksum);
    }

    let mut decoder = Decoder {
        input,
        version: u16::from_le_bytes(*version),
        dialect,
        work: budget.work,
        headroom: budget.headroom.bytes,
        bytes_max: string_bytes_max(limits),
        checks_stream_length: true,
    };
    let value = decoder.byte().and_then(|tag| decoder.value(tag));
    budget.work = decoder.work;
    budget.headroom.bytes = decoder.headroom;
    value?.ok_or(Error::Corrupt("a key holds a collection without elements, which is not valid"))
}

/// The maximum length of a string in a payload, and of a key or string value in a file. Clients
/// could only read a longer string while the store has plenty of headroom.
fn string_bytes_max(limits: Limits) -> usize {
    limits.max_reply_bytes.min(64 << 20)
}
