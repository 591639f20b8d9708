//! The `cmsgpack` library, which implements MessagePack like lua-cmsgpack 0.4.
//!
//! Lua has only one number type and one table type, so the encoding depends on the value. A number
//! is packed as an integer or a 32-bit float if that is lossless. A table is packed as an array if
//! its keys are exactly 1 to N. `prelude.lua` exposes these functions to scripts.

use crate::conversion::{DEPTH_MAX, number, shape};
use crate::interpreter::Limits;
use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Value};
use rmp::{Marker, decode, encode};

/// Tables at this depth are packed as nil.
const NESTING_MAX: usize = 16;
/// Maximum number of values that one call returns.
const VALUES_MAX: usize = 8_000;
/// The most entries that we preallocate for a map, because the input can claim any length.
const RESERVED_MAX: usize = 16;

pub(crate) fn pack(lua: &Lua, limits: &Limits, values: MultiValue) -> Result<MultiValue> {
    if values.is_empty() {
        return Err(Error::runtime("MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    values.iter().try_for_each(|value| put(value, 0, limits, &mut out))?;
    lua.create_string(out)?.into_lua_multi(lua)
}

fn put(value: &Value, depth: usize, limits: &Limits, out: &mut Vec<u8>) -> Result<()> {
    // Writing to a vector cannot fail.
    match (value, number(value)) {
        (_, Some(number)) if number as i64 as f64 == number => {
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

pub(crate) fn unpack(lua: &Lua, _: &Limits, values: MultiValue) -> Result<MultiValue> {
    take_values(lua, &mut &packed(&values)?.as_bytes()[..], usize::MAX)
}

/// Takes a string, a value count and an offset. Returns the next offset (-1 at the end of the
/// string), followed by the values.
pub(crate) fn unpack_limit(lua: &Lua, _: &Limits, values: MultiValue) -> Result<MultiValue> {
    let text = packed(&values)?.as_bytes();
    let count = values.get(1).and_then(number).ok_or_else(|| Error::runtime("number expected"))?;
    let offset = values.get(2).and_then(number).unwrap_or(0.0);
    if !(count >= 0.0 && (0.0..=text.len() as f64).contains(&offset)) {
        return Err(Error::runtime("Invalid request to unpack."));
    }
    let mut input = &text[offset as usize..];
    // As in Redis, this case behaves like plain `unpack`, which returns all values without a
    // leading offset.
    if count == 0.0 && offset == 0.0 {
        return take_values(lua, &mut input, usize::MAX);
    }

    let mut values = take_values(lua, &mut input, count as usize)?;
    let next = if input.is_empty() { -1.0 } else { (text.len() - input.len()) as f64 };
    values.push_front(Value::Number(next));
    Ok(values)
}

fn packed(values: &MultiValue) -> Result<&LuaString> {
    let text = values.front().and_then(Value::as_string);
    text.ok_or_else(|| Error::runtime("bad argument #1 to 'unpack' (string expected)"))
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
                table.raw_set(key, take(lua, input, depth - 1)?)?;
            }
            Value::Table(table)
        }
        _ => return Err(Error::runtime("Bad data format in input.")),
    })
}
