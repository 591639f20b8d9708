//! The `cmsgpack` library, which implements MessagePack like lua-cmsgpack 0.4.
//!
//! Lua has only one number type and one table type, so the encoding depends on the value. A number
//! is packed as an integer or a 32-bit float if that is lossless. A table is packed as an array if
//! its keys are exactly 1 to N.

use super::{Arguments, Function};
use crate::conversion::{DEPTH_MAX, number, shape};
use crate::limits::Limits;
use mlua::{Error, Lua, MultiValue, Result, Value};
use rmp::{Marker, decode, encode};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("pack", pack),
    ("unpack", |it| unpack(it, 0, 0)),
    ("unpack_one", |it| unpack(it, 1, it.int_or(2, 0)?)),
    ("unpack_limit", |it| unpack(it, it.int(2)?, it.int_or(3, 0)?)),
];

/// Tables at this depth are packed as nil.
const NESTING_MAX: usize = 16;
/// Maximum number of values that one call returns. Rust can refer to about 8,000 at once.
pub(super) const VALUES_MAX: usize = 7_800;
/// The most entries that we preallocate for a map, because the input can claim any length.
const RESERVED_MAX: usize = 16;

fn pack(arguments: &Arguments<'_>) -> Result<MultiValue> {
    if arguments.values.is_empty() {
        return Err(arguments.bad(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    arguments.values.iter().try_for_each(|value| put(value, 0, arguments.limits, &mut out))?;
    arguments.returns_bytes(&out)
}

fn put(value: &Value, depth: usize, limits: &Limits, out: &mut Vec<u8>) -> Result<()> {
    // Writing to a vector cannot fail.
    match (value, number(value)) {
        // The cast saturates, so 2^63 would pass for `i64::MAX`.
        (_, Some(number)) if number as i64 as f64 == number && number as i64 != i64::MAX => {
            drop(encode::write_sint(out, number as i64));
        }
        (_, Some(number)) if f64::from(number as f32) == number => {
            drop(encode::write_f32(out, number as f32));
        }
        (_, Some(number)) => drop(encode::write_f64(out, number)),
        (Value::Boolean(flag), _) => drop(encode::write_bool(out, *flag)),
        (Value::String(text), _) => {
            let text = text.as_bytes();
            drop(encode::write_str_len(out, text.len() as u32));
            out.extend_from_slice(&text);
        }
        (Value::Table(table), _) if depth < NESTING_MAX => match shape(table)? {
            (count, highest) if highest == Some(count) => {
                drop(encode::write_array_len(out, count as u32));
                for index in 1..=count {
                    put(&table.raw_get(index)?, depth + 1, limits, out)?;
                }
            }
            (count, _) => {
                drop(encode::write_map_len(out, count as u32));
                table.for_each(|key: Value, value: Value| {
                    put(&key, depth + 1, limits, out)?;
                    put(&value, depth + 1, limits, out)
                })?;
            }
        },
        _ => drop(encode::write_nil(out)),
    }
    limits.check_length(out.len())
}

/// Returns the next offset (-1 at the end of the string), followed by `count` values. As in Redis,
/// a count and offset of 0 return all values, and no offset.
fn unpack(arguments: &Arguments<'_>, count: i32, offset: i32) -> Result<MultiValue> {
    super::decode(arguments, |text| {
        let input = usize::try_from(offset).ok().and_then(|offset| text.get(offset..));
        let (Some(mut input), Ok(count)) = (input, usize::try_from(count)) else {
            return Err(Error::runtime("Invalid request to unpack."));
        };
        if count == 0 && offset == 0 {
            return take_values(arguments.lua, &mut input, usize::MAX);
        }

        let mut values = take_values(arguments.lua, &mut input, count)?;
        let next = if input.is_empty() { -1.0 } else { (text.len() - input.len()) as f64 };
        values.push_front(Value::Number(next));
        Ok(values)
    })
}

fn take_values(lua: &Lua, input: &mut &[u8], count: usize) -> Result<MultiValue> {
    let mut values = MultiValue::new();
    while !input.is_empty() && values.len() < count {
        if values.len() == VALUES_MAX {
            return Err(Error::runtime("too many return values at once"));
        }
        values.push_back(take(lua, input, DEPTH_MAX)?);
    }
    Ok(values)
}

fn missing<E>(_: E) -> Error {
    Error::runtime("Missing bytes in input.")
}

fn take(lua: &Lua, input: &mut &[u8], depth: usize) -> Result<Value> {
    use Marker::*;
    let text = |input: &mut &[u8], length: u32| {
        let text = input.split_off(..length as usize).ok_or(()).map_err(missing)?;
        lua.create_string(text).map(Value::String)
    };

    Ok(match Marker::from_u8(*input.first().ok_or(()).map_err(missing)?) {
        Null => decode::read_nil(input).map(|()| Value::Nil).map_err(missing)?,
        True | False => Value::Boolean(decode::read_bool(input).map_err(missing)?),
        F32 => Value::Number(decode::read_f32(input).map_err(missing)?.into()),
        F64 => Value::Number(decode::read_f64(input).map_err(missing)?),
        FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
            Value::Number(decode::read_int(input).map_err(missing)?)
        }
        FixStr(_) | Str8 | Str16 | Str32 => {
            let length = decode::read_str_len(input).map_err(missing)?;
            text(input, length)?
        }
        Bin8 | Bin16 | Bin32 => {
            let length = decode::read_bin_len(input).map_err(missing)?;
            text(input, length)?
        }
        FixArray(_) | Array16 | Array32 if depth > 0 => {
            let table = lua.create_table()?;
            for index in 1..=decode::read_array_len(input).map_err(missing)? {
                table.raw_set(index, take(lua, input, depth - 1)?)?;
            }
            Value::Table(table)
        }
        FixMap(_) | Map16 | Map32 if depth > 0 => {
            let length = decode::read_map_len(input).map_err(missing)? as usize;
            let table = lua.create_table_with_capacity(0, length.min(RESERVED_MAX))?;
            for _ in 0..length {
                let key = take(lua, input, depth - 1)?;
                let value = take(lua, input, depth - 1)?;
                // `mlua` would append a traceback to Lua's own error.
                match key {
                    Value::Nil => Err(Error::runtime("table index is nil")),
                    Value::Number(it) if it.is_nan() => Err(Error::runtime("table index is NaN")),
                    key => table.raw_set(key, value),
                }?;
            }
            Value::Table(table)
        }
        _ => return Err(Error::runtime("Bad data format in input.")),
    })
}
