//! The `cjson` library, with the default settings of Lua CJSON 2.1.
//!
//! Scripts store the JSON that they encode, so our encoder matches Redis' library exactly,
//! including its quirks: an empty table becomes an object, and `/` is escaped. For decoding we use
//! `serde_json`, which is stricter than Redis' library (see `docs/server/redis.md`).

use super::{Arguments, Function};
use crate::conversion::{DEPTH_MAX, number, shape};
use crate::limits::Limits;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use quorate_store::format_double;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("encode", encode), ("decode", decode)];

/// An array with holes is rejected if it is longer than this, and more than half empty.
const SPARSE_LEN_MAX: usize = 10;

fn encode(arguments: &Arguments<'_>) -> Result<MultiValue> {
    let value = arguments.values.front().filter(|_| arguments.values.len() == 1);
    let value = value.ok_or_else(|| arguments.bad(1, "expected 1 argument"))?;
    let mut encoder = Encoder { limits: arguments.limits, out: Vec::new() };
    encoder.value(value, DEPTH_MAX)?;
    arguments.returns_bytes(&encoder.out)
}

/// A hand-written JSON encoder. We can't use a library, because Lua strings need not be UTF-8 and
/// numbers must have at most 14 digits to match Lua CJSON.
struct Encoder<'a> {
    limits: &'a Limits,
    out: Vec<u8>,
}

fn unsupported<T>(what: &str) -> Result<T> {
    Err(Error::runtime(format!("Cannot serialise {what}")))
}

impl Encoder<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.out.extend_from_slice(bytes);
        self.limits.check_length(self.out.len())
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match (value, number(value)) {
            (_, Some(number)) if number.is_finite() => {
                self.put(format_double(number, 14).as_bytes())
            }
            (_, Some(_)) => unsupported("number: must not be NaN or Inf"),
            _ if value.is_nil() || value.is_null() => self.put(b"null"),
            (Value::Boolean(flag), _) => self.put(if *flag { b"true" } else { b"false" }),
            (Value::String(text), _) => self.string(&text.as_bytes()),
            (Value::Table(_), _) if depth == 0 => unsupported("table: excessive nesting"),
            (Value::Table(table), _) => self.table(table, depth - 1),
            _ => unsupported(&format!("{}: type not supported", value.type_name())),
        }
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.put(b"\"")?;
        for &byte in text {
            match b"\"\\/\x08\t\n\x0c\r".iter().position(|special| *special == byte) {
                Some(index) => self.put(&[b'\\', b"\"\\/btnfr"[index]])?,
                None if byte.is_ascii_control() => self.put(format!("\\u{byte:04x}").as_bytes())?,
                None => self.put(&[byte])?,
            }
        }
        self.put(b"\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if let (count @ 1.., Some(length)) = shape(table)? {
            if length > SPARSE_LEN_MAX && length > 2 * count {
                return unsupported("table: excessively sparse array");
            }
            for index in 1..=length {
                self.put(if index == 1 { b"[" } else { b"," })?;
                self.value(&table.raw_get(index)?, depth)?;
            }
            return self.put(b"]");
        }

        self.put(b"{")?;
        let mut separator = "";
        table.for_each(|key: Value, value: Value| {
            self.put(std::mem::replace(&mut separator, ",").as_bytes())?;
            match (&key, number(&key)) {
                (Value::String(name), _) => self.string(&name.as_bytes())?,
                (_, Some(number)) => self.string(format_double(number, 14).as_bytes())?,
                _ => return unsupported("table: key must be a number or string"),
            }
            self.put(b":")?;
            self.value(&value, depth)
        })?;
        self.put(b"}")
    }
}

fn decode(arguments: &Arguments<'_>) -> Result<MultiValue> {
    super::decode(arguments, |text| {
        let mut json = serde_json::Deserializer::from_slice(text);
        let value = Decoder { lua: arguments.lua, limits: arguments.limits }.deserialize(&mut json);
        let value = value.and_then(|value| json.end().map(|()| value));
        arguments.returns(value.map_err(Error::runtime)?)
    })
}

/// Builds values directly on Lua's heap, so that its memory limit applies.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    limits: &'a Limits,
}

impl Decoder<'_> {
    /// Passes on the result of an allocation, unless it exceeded a limit.
    fn checked<T, E: de::Error>(self, result: Result<T>) -> std::result::Result<T, E> {
        if let Err(Error::MemoryError(_)) = result {
            // Serde turns the error into a string, which the script could catch. Run a check that
            // always fails, so that the limit is recorded and the script is aborted.
            let _ = self.limits.check_length(usize::MAX);
        }
        result.map_err(E::custom)
    }
}

type Decoded<E> = std::result::Result<Value, E>;

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, json: D) -> Decoded<D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Decoded<E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, flag: bool) -> Decoded<E> {
        Ok(Value::Boolean(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Decoded<E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Decoded<E> {
        self.checked(self.lua.create_string(text)).map(Value::String)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Decoded<A::Error> {
        let table = self.checked(self.lua.create_table())?;
        while let Some(element) = elements.next_element_seed(self)? {
            self.checked(table.raw_push(element))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Decoded<A::Error> {
        let table = self.checked(self.lua.create_table())?;
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            self.checked(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}
