//! Bitmap commands, which treat a string as an array of bits. Sidekiq 7 and 8 use `BITFIELD` to
//! store their histograms.
//!
//! Bit 0 is the most significant bit of the first byte. Bits past the end read as 0, and writing to
//! them extends the string.

use super::call::{Call, Outcome, SYNTAX, choose, integer, is, ranks};
use crate::data::collection::Kind;
use crate::data::database::Database;
use crate::formats::reply::Token;
use crate::number::parse_integer;
use crate::store::Store;
use std::collections::BTreeMap;
use std::ops::Range;

const BAD_OFFSET: &str = "ERR bit offset is not an integer or out of range";
const BAD_TYPE: &str = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                        supported but i64 is.";

/// An integer inside a string.
#[derive(Clone, Copy)]
struct Field {
    /// The position of its most significant bit.
    offset: u64,
    bits: u32,
    is_signed: bool,
}

impl Field {
    fn parse_bit(offset: &[u8]) -> Outcome<Self> {
        Ok(Self { offset: parse_offset(offset, 1)?, bits: 1, is_signed: false })
    }

    /// Parses a type such as `u16` and an offset. The offset is in bits, or in fields of that type
    /// if it starts with `#`.
    fn parse(encoding: &[u8], offset: &[u8]) -> Outcome<Self> {
        let (is_signed, bits) = match encoding.split_first().map(|it| (it.0, parse_integer(it.1))) {
            Some((b'i', Some(bits @ 1..=64))) => (true, bits as u32),
            Some((b'u', Some(bits @ 1..=63))) => (false, bits as u32),
            _ => return Err(BAD_TYPE.into()),
        };
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => parse_offset(index, bits)?,
            None => parse_offset(offset, 1)?,
        };
        Ok(Self { offset, bits, is_signed })
    }

    fn bytes(self) -> Range<usize> {
        (self.offset / 8) as usize..(self.offset + u64::from(self.bits)).div_ceil(8) as usize
    }

    /// The number of bits that follow it in its last byte.
    fn padding(self) -> u64 {
        self.bytes().end as u64 * 8 - self.offset - u64::from(self.bits)
    }

    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.bits - 1)) } else { 0 }
    }

    /// Truncates `number` to this field's width, wrapping around on overflow.
    fn wrap(self, number: i128) -> i128 {
        (number - self.min()).rem_euclid(1 << self.bits) + self.min()
    }

    /// The value to store for `number`, if any.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(self.min(), self.wrap(self.min() - 1))),
            Overflow::Fail => (self.wrap(number) == number).then_some(number),
        }
    }
}

/// As in Redis, an offset has 32 bits.
fn parse_offset(text: &[u8], unit: u32) -> Outcome<u64> {
    let index = parse_integer(text).and_then(|index| u32::try_from(index).ok());
    Ok(index.and_then(|index| index.checked_mul(unit)).ok_or(BAD_OFFSET)?.into())
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Access {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

/// The subcommands of `BITFIELD`.
fn parse_accesses(mut args: &[&[u8]]) -> Outcome<Vec<(Field, Access)>> {
    let mut accesses = Vec::new();
    let mut overflow = Overflow::Wrap;
    loop {
        args = match args {
            [] => return Ok(accesses),
            [word, encoding, offset, rest @ ..] if is(word, "get") => {
                accesses.push((Field::parse(encoding, offset)?, Access::Get));
                rest
            }
            [word, encoding, offset, number, rest @ ..] if !is(word, "overflow") => {
                let access =
                    if choose(word, ["set", "incrby"])? { Access::Add } else { Access::Set };
                let field = Field::parse(encoding, offset)?;
                accesses.push((field, access(integer(number)?, overflow)));
                rest
            }
            [word, mode, rest @ ..] if is(word, "overflow") => {
                overflow = match &mode.to_ascii_lowercase()[..] {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err("ERR Invalid OVERFLOW type specified".into()),
                };
                rest
            }
            _ => return Err(SYNTAX.into()),
        };
    }
}

/// A string plus changes that have not been stored yet, so that each `BITFIELD` subcommand sees the
/// changes made by earlier ones. Read-only commands also use a draft, but never store it.
struct Draft<'a> {
    stored: &'a [u8],
    changed: BTreeMap<usize, u8>,
}

impl<'a> Draft<'a> {
    fn of(database: &'a Database, key: &[u8]) -> Outcome<Self> {
        let stored = database.entry_of(key, Kind::String)?.and_then(|entry| entry.string());
        Ok(Self { stored: stored.unwrap_or_default(), changed: BTreeMap::new() })
    }

    /// Reads the bytes that contain a field (at most nine) as one number.
    fn word(&self, field: Field) -> i128 {
        let byte = |index| self.changed.get(&index).or(self.stored.get(index)).copied();
        field.bytes().fold(0, |word, index| word << 8 | i128::from(byte(index).unwrap_or(0)))
    }

    /// Performs an access, and returns its reply.
    fn access(&mut self, field: Field, access: Access) -> Token<'static> {
        let word = self.word(field);
        let old = field.wrap(word >> field.padding());
        let new = match access {
            Access::Get => Some(old),
            // For an unsigned field, Redis treats a negative value as a very large one.
            Access::Set(number, overflow) if !field.is_signed => {
                field.fit(number.cast_unsigned().into(), overflow)
            }
            Access::Set(number, overflow) => field.fit(number.into(), overflow),
            Access::Add(number, overflow) => field.fit(old + i128::from(number), overflow),
        };
        let Some(new) = new else { return Token::Nil };

        if new != old {
            // Flipping only the bits that differ preserves the neighbours of the field in its first
            // and last byte.
            let flipped = ((new ^ old) & ((1 << field.bits) - 1)) << field.padding();
            self.changed.extend(field.bytes().rev().zip((word ^ flipped).to_le_bytes()));
        }

        // `INCRBY` replies with the new value, but `SET` with the old one.
        Token::Int(if let Access::Add(..) = access { new } else { old } as i64)
    }
}

/// The string length that the write accesses need, or 0 if there are no writes.
fn written_length(accesses: &[(Field, Access)]) -> usize {
    let writes = accesses.iter().filter(|(_, access)| !matches!(access, Access::Get));
    writes.map(|(field, _)| field.bytes().end).max().unwrap_or(0)
}

/// Performs the accesses, and appends a reply for each.
fn write(store: &mut Store, call: &mut Call<'_>, accesses: &[(Field, Access)]) -> Outcome {
    let mut draft = Draft::of(store, call.key())?;
    let length = written_length(accesses);
    let growth = length.saturating_sub(draft.stored.len());
    if growth > 0 && length > store.limits.max_value_bytes {
        return call.too_long(store.limits.max_value_bytes);
    }
    call.reserve(growth)?;
    call.spend_visit(growth)?;
    accesses.iter().for_each(|(field, access)| call.put(draft.access(*field, *access)));

    let changed = draft.changed;
    if growth > 0 || !changed.is_empty() {
        let parts = changed.iter().map(|(index, byte)| (*index, std::slice::from_ref(byte)));
        store.overwrite(call.key(), length, parts);
        store.notify("setbit", call.key());
    }
    Ok(())
}

/// `BITFIELD`.
pub(super) fn fields(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut accesses = parse_accesses(&call.args[1..])?;
    for (field, access) in &mut accesses {
        // Valkey's range check overflows for numbers near -2^63, which then count as too high.
        if let Access::Set(number, Overflow::Saturate) = access
            && call.dialect.is_valkey()
            && field.is_signed
            && field.bits < 64
            && -field.min() - 1 - i128::from(*number) > i64::MAX.into()
        {
            *number = i64::MAX;
        }
    }
    call.array(accesses.len());
    write(store, call, &accesses)
}

/// `BITFIELD_RO`.
pub(super) fn read_fields(database: &Database, call: &mut Call<'_>) -> Outcome {
    let accesses = parse_accesses(&call.args[1..])?;
    if written_length(&accesses) > 0 {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    let mut draft = Draft::of(database, call.key())?;
    call.array(accesses.len());
    accesses.into_iter().for_each(|(field, access)| call.put(draft.access(field, access)));
    Ok(())
}

/// `SETBIT`.
pub(super) fn set(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let field = Field::parse_bit(call.args[1])?;
    let Some(bit @ (0 | 1)) = parse_integer(call.args[2]) else {
        return Err("ERR bit is not an integer or out of range".into());
    };
    write(store, call, &[(field, Access::Set(bit, Overflow::Wrap))])
}

/// `GETBIT`.
pub(super) fn get(database: &Database, call: &mut Call<'_>) -> Outcome {
    let field = Field::parse_bit(call.args[1])?;
    call.finish(Draft::of(database, call.key())?.access(field, Access::Get))
}

/// `BITCOUNT`.
pub(super) fn count(database: &Database, call: &mut Call<'_>) -> Outcome {
    let mut options = &call.args[1..];
    let to_the_end;
    if call.dialect.is_valkey() {
        if let [start] = options {
            to_the_end = [*start, b"-1"];
            options = &to_the_end;
        } else if let [_, _, unit] = options {
            choose(unit, ["byte", "bit"])?;
        }
        // Valkey checks the options before the key's type.
        counted_bits(options, 0)?;
    } else if !database.contains(call.key()) {
        // Redis 7.0 doesn't check the options in this case.
        return call.count(0);
    }
    let stored = Draft::of(database, call.key())?.stored;
    let bits = counted_bits(options, stored.len())?;
    if bits.is_empty() {
        return call.count(0);
    }

    // Count whole bytes, then subtract the bits of the first and last one outside the range.
    let bytes = &stored[bits.start / 8..bits.end.div_ceil(8)];
    call.spend_visit(bytes.len())?;
    let before = bytes[0] & !(0xff >> (bits.start % 8));
    let after = bytes[bytes.len() - 1] & !(0xff << (bits.end.wrapping_neg() % 8));
    let ones = |bytes: &[u8]| bytes.iter().map(|byte| byte.count_ones() as usize).sum::<usize>();
    call.count(ones(bytes) - ones(&[before, after]))
}

/// The bits that the options of `BITCOUNT` select in a string of `length` bytes.
fn counted_bits(options: &[&[u8]], length: usize) -> Outcome<Range<usize>> {
    let (start, stop, unit) = match options {
        [] => return Ok(0..8 * length),
        [start, stop, unit @ ..] if unit.len() < 2 => (integer(start)?, integer(stop)?, unit),
        _ => return Err(SYNTAX.into()),
    };
    if stop < start && start < 0 {
        return Ok(0..0);
    }

    let is_in_bits = unit.first().map_or(Ok(false), |unit| choose(unit, ["byte", "bit"]))?;
    let unit_bits = if is_in_bits { 1 } else { 8 };
    let units = 8 * length / unit_bits;
    // Unlike for lists, a stop index before the beginning means the first element.
    let range = ranks(start, stop.max(-(units as i64)), units);
    Ok(range.start * unit_bits..range.end * unit_bits)
}
