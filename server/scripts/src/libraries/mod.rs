//! The libraries that Redis adds to Lua, other than `redis` itself.

mod arguments;
mod bit;
mod json;
mod message_pack;
mod random;
mod structure;

pub(crate) use random::Random;

use crate::limits::{Limits, convert};
use arguments::Arguments;
use mlua::{Lua, MultiValue, Result, Table};

/// A function of a library. The script can catch an [`mlua::Error::RuntimeError`] that it returns.
type Function = fn(&Arguments<'_>) -> Result<MultiValue>;

/// Returns each library's table under its name.
pub(crate) fn create(lua: &Lua, limits: &Limits, random: &Random) -> Result<Table> {
    let libraries = lua.create_table()?;
    for (name, functions) in [
        ("bit", bit::FUNCTIONS),
        ("cjson", json::FUNCTIONS),
        ("cmsgpack", message_pack::FUNCTIONS),
        ("math", random::FUNCTIONS),
        ("struct", structure::FUNCTIONS),
    ] {
        let library = lua.create_table()?;
        for &(name, function) in functions {
            let (limits, random) = (limits.clone(), random.clone());
            let call = move |lua: &Lua, values| {
                function(&Arguments { lua, name, values, limits: &limits, random: &random })
            };
            library.set(name, quorate_lua::builtin(lua, call)?)?;
        }
        libraries.set(name, library)?;
    }
    Ok(libraries)
}

/// Runs a decoder on the first argument, which must be a string.
fn decode(
    arguments: &Arguments<'_>,
    decoder: impl FnOnce(&[u8]) -> Result<MultiValue>,
) -> Result<MultiValue> {
    let text = arguments.string(1)?.as_bytes();
    convert(arguments.lua, text.len(), || decoder(&text))
}
