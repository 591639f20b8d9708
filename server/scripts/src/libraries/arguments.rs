//! Checks the arguments of a library function, with the rules and messages of Lua's `lauxlib`.

use super::Random;
use crate::conversion::{number, truncate};
use crate::limits::Limits;
use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Value};

/// One call of a library function. Positions start at 1.
pub(super) struct Arguments<'a> {
    pub(super) lua: &'a Lua,
    pub(super) name: &'static str,
    pub(super) values: MultiValue,
    pub(super) limits: &'a Limits,
    pub(super) random: &'a Random,
}

impl Arguments<'_> {
    pub(super) fn bad(&self, position: usize, reason: &str) -> Error {
        Error::runtime(format!("bad argument #{position} to '{}' ({reason})", self.name))
    }

    fn get(&self, position: usize) -> &Value {
        self.values.get(position - 1).unwrap_or(&Value::Nil)
    }

    fn mistyped(&self, position: usize, expected: &str) -> Error {
        let found = self.values.get(position - 1).map_or("no value", type_name);
        self.bad(position, &format!("{expected} expected, got {found}"))
    }

    pub(super) fn number(&self, position: usize) -> Result<f64> {
        let value = self.get(position);
        let number = match number(value) {
            None => self.lua.coerce_number(value.clone())?,
            number => number,
        };
        number.ok_or_else(|| self.mistyped(position, "number"))
    }

    /// A number as C's `int`.
    pub(super) fn int(&self, position: usize) -> Result<i32> {
        self.number(position).map(|number| truncate(number) as i32)
    }

    pub(super) fn int_or(&self, position: usize, default: i32) -> Result<i32> {
        if self.get(position).is_nil() { Ok(default) } else { self.int(position) }
    }

    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        let text = self.lua.coerce_string(self.get(position).clone())?;
        text.ok_or_else(|| self.mistyped(position, "string"))
    }

    pub(super) fn returns(&self, results: impl IntoLuaMulti) -> Result<MultiValue> {
        results.into_lua_multi(self.lua)
    }

    pub(super) fn returns_bytes(&self, bytes: &[u8]) -> Result<MultiValue> {
        self.returns(self.lua.create_string(bytes)?)
    }
}

/// What Lua's `type` returns.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        _ => value.type_name(),
    }
}
