//! Converts between Lua values and replies, following the same rules as Redis.
//!
//! Conversion happens in the worker, in three places. `take_arguments` converts the arguments of
//! `redis.call`, `to_lua` converts its result, and `to_reply` converts the script's return value.
//! Replies are encoded as the store's tokens rather than as RESP. A reply that has no matching Lua
//! type becomes a table with a single field, such as `ok` or `err`.

use crate::limits::Limits;
use bytes::BytesMut;
use mlua::{Error, Lua, Result, Table, Value};
use quorate_store::{OwnedArgs, Token, format_shortest};

/// Maximum nesting of tables in a reply or an encoded value.
pub(crate) const DEPTH_MAX: usize = 100;

/// Returns the value as a float if it is a number. The bindings have a separate integer type, but
/// Lua 5.1 does not.
pub(crate) fn number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Converts a number as x86 does, where NaN and numbers out of range become the lowest integer.
pub(crate) fn truncate(number: f64) -> i64 {
    if number < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

/// Overwrites `args` with the arguments of `redis.call`. If they are invalid, appends an error to
/// `reply` and returns `false`.
pub(crate) fn take_arguments(
    words: impl ExactSizeIterator<Item = Result<Value>>,
    limits: &Limits,
    args: &mut OwnedArgs,
    reply: &mut BytesMut,
) -> Result<bool> {
    args.clear();
    let mut error = (words.len() == 0)
        .then_some("ERR Please specify at least one argument for this redis lib call");
    for word in words {
        let word = word?;
        match (&word, number(&word)) {
            (Value::String(text), _) => {
                let text = text.as_bytes();
                limits.check_length(args.total_bytes() + text.len())?;
                args.push(&text);
            }
            (_, Some(number)) if number.is_nan() && number.is_sign_negative() => args.push(b"-nan"),
            // The addition turns -0 into 0.
            (_, Some(number)) => args.push(format_shortest(number + 0.0).as_bytes()),
            _ => error = Some("ERR Lua redis lib command arguments must be strings or integers"),
        }
    }
    error.iter().for_each(|text| Token::Error(text.as_bytes()).encode(reply));
    Ok(error.is_none())
}

/// Converts the next command reply into a Lua value.
pub(crate) fn to_lua(lua: &Lua, reply: &mut &[u8], is_resp3: bool) -> Result<Value> {
    let wrap = |name: &str, value| lua.create_table_from([(name, value)]).map(Value::Table);
    let text = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let token = Token::take(reply).ok_or_else(|| {
        Error::runtime(
            "internal error: the store returned a malformed reply. Please report this bug",
        )
    })?;
    match token {
        Token::Nil | Token::NilArray if is_resp3 => Ok(Value::Nil),
        Token::Nil | Token::NilArray => Ok(Value::Boolean(false)),
        Token::Ok => wrap("ok", text(b"OK")?),
        Token::Simple(status) => wrap("ok", text(status)?),
        Token::Error(message) => wrap("err", text(message)?),
        Token::Int(value) => Ok(Value::Number(value as f64)),
        Token::Double(digits) if is_resp3 => {
            let number = String::from_utf8_lossy(digits).parse().unwrap_or(f64::NAN);
            wrap("double", Value::Number(number))
        }
        Token::Bulk(bytes) | Token::Double(bytes) => text(bytes),

        Token::Map(length) | Token::Groups(length) | Token::Set(length) if is_resp3 => {
            let is_set = matches!(token, Token::Set(_));
            let table = lua.create_table()?;
            for _ in 0..length {
                if let Token::Groups(_) = token {
                    // Skip the `Token::Group` before each name and value.
                    Token::take(reply);
                }
                let key = to_lua(lua, reply, true)?;
                let value = if is_set { Value::Boolean(true) } else { to_lua(lua, reply, true)? };
                table.raw_set(key, value)?;
            }
            wrap(if is_set { "set" } else { "map" }, Value::Table(table))
        }
        _ => {
            let is_flat = !is_resp3 && matches!(token, Token::Pairs(_));
            let length = token.elements() as usize * if is_flat { 2 } else { 1 };
            let table = lua.create_table_with_capacity(length, 0)?;
            for index in 0..length {
                if is_flat && index % 2 == 0 {
                    // Skip the `Token::Pair`: in RESP2 the pairs form one flat array.
                    Token::take(reply);
                }
                table.raw_seti(index + 1, to_lua(lua, reply, is_resp3)?)?;
            }
            Ok(Value::Table(table))
        }
    }
}

/// Appends what a script replies if it returns the next command reply in RESP2. This equals
/// `to_lua` followed by `to_reply`, but runs in the replica and needs no Lua state.
pub(crate) fn as_returned(reply: &mut &[u8], out: &mut BytesMut) -> Option<()> {
    let token = Token::take(reply)?;
    let is_flat = matches!(token, Token::Pairs(_));
    let length = token.elements() * if is_flat { 2 } else { 1 };
    let returned = match token {
        Token::Nil | Token::NilArray => Token::Nil,
        Token::Ok => Token::Simple(b"OK"),
        Token::Int(value) => Token::Int(truncate(value as f64)),
        Token::Double(text) => Token::Bulk(text),
        Token::Simple(_) | Token::Error(_) | Token::Bulk(_) => token,
        _ => Token::Array(length),
    };
    returned.encode(out);
    (0..length).try_for_each(|index| {
        if is_flat && index % 2 == 0 {
            Token::take(reply)?;
        }
        as_returned(reply, out)
    })
}

/// Converts a Lua value into a reply and appends it. Numbers are truncated to integers, and an
/// array ends at its first nil.
pub(crate) fn to_reply(
    value: &Value,
    is_resp3: bool,
    limits: &Limits,
    reply: &mut BytesMut,
) -> Result<()> {
    Encoder { is_resp3, limits, reply }.value(value, DEPTH_MAX)
}

struct Encoder<'a> {
    /// Whether the script has called `redis.setresp(3)`.
    is_resp3: bool,
    limits: &'a Limits,
    reply: &'a mut BytesMut,
}

impl Encoder<'_> {
    fn put(&mut self, token: Token<'_>) -> Result<()> {
        token.encode(self.reply);
        self.limits.check_length(self.reply.len())
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match (value, number(value)) {
            (_, Some(number)) => self.put(Token::Int(truncate(number))),
            (Value::Boolean(flag), _) if self.is_resp3 => self.put(Token::Boolean(*flag)),
            (Value::Boolean(true), _) => self.put(Token::Int(1)),
            (Value::String(text), _) => self.put(Token::Bulk(&text.as_bytes())),
            // Tables can contain each other.
            (Value::Table(_), _) if depth == 0 => Err(Error::runtime("reached lua stack limit")),
            (Value::Table(table), _) => self.table(table, depth - 1),
            _ => self.put(Token::Nil),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if let Value::String(text) = table.raw_get("err")? {
            return self.put(Token::Error(&text.as_bytes()));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return self.put(Token::Simple(&text.as_bytes()));
        }
        if let Some(number) = number(&table.raw_get("double")?) {
            return self.put(Token::Double(format_shortest(number).as_bytes()));
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            let mut digits = digits.as_bytes().to_vec();
            digits.iter_mut().filter(|it| b"\r\n".contains(it)).for_each(|it| *it = b' ');
            return self.put(Token::BigNumber(&digits));
        }
        if let Value::Table(fields) = table.raw_get("verbatim_string")?
            && let Value::String(format) = fields.raw_get("format")?
            && let Value::String(text) = fields.raw_get("string")?
        {
            let format = [&format.as_bytes()[..], b"   "].concat();
            return self.put(Token::Verbatim(&[&format[..3], b":", &text.as_bytes()].concat()));
        }
        for (name, has_values) in [("map", true), ("set", false)] {
            if let Value::Table(entries) = table.raw_get(name)? {
                let length = shape(&entries)?.0 as u64;
                self.put(if has_values { Token::Map(length) } else { Token::Set(length) })?;
                return entries.for_each(|key: Value, value: Value| {
                    self.value(&key, depth)?;
                    if has_values { self.value(&value, depth) } else { Ok(()) }
                });
            }
        }

        let length = table.sequence_values::<bool>().count() as u64;
        self.put(Token::Array(length))?;
        table.sequence_values().try_for_each(|value| self.value(&value?, depth))
    }
}

/// The number of entries of a table, and its highest key if all keys are positive integers.
pub(crate) fn shape(table: &Table) -> Result<(usize, Option<usize>)> {
    let mut count = 0;
    let mut highest = Some(0);
    table.for_each(|key: Value, _: Value| {
        count += 1;
        let index = number(&key).filter(|index| *index >= 1.0 && index.fract() == 0.0);
        highest = highest.zip(index).map(|(highest, index)| (index as usize).max(highest));
        Ok(())
    })?;
    Ok((count, highest))
}
