//! Lets a Rust function fail as a function of Lua's own libraries does.

use mlua::{Error, Function, IntoLuaMulti, Lua, MultiValue, Result, ffi};
use std::ffi::c_int;

/// Creates a Lua function. An [`Error::RuntimeError`] is raised as a string that starts with the
/// caller's line. Any other error is raised as userdata, as usual in `mlua`.
///
/// # Errors
/// Fails if the state is out of memory.
pub fn builtin(
    lua: &Lua,
    function: impl Fn(&Lua, MultiValue) -> Result<MultiValue> + 'static,
) -> Result<Function> {
    let flagged = lua.create_function(move |lua, values| match function(lua, values) {
        Ok(values) => (true, values).into_lua_multi(lua),
        Err(Error::RuntimeError(text)) => (false, text).into_lua_multi(lua),
        Err(error) => Err(error),
    })?;
    // SAFETY: The stack holds the function, which becomes the upvalue that `raise` expects.
    unsafe { lua.exec_raw(flagged, |state| ffi::lua_pushcclosure(state, raise, 1)) }
}

/// Calls its upvalue, which returns `true` and the results, or `false` and a message.
unsafe extern "C-unwind" fn raise(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua gives a C function 20 free slots. The upvalue returns at least the flag, and
    // after `false` exactly one more value.
    unsafe {
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET);
        if ffi::lua_toboolean(state, 1) != 0 {
            return ffi::lua_gettop(state) - 1;
        }
        ffi::luaL_where(state, 1);
        ffi::lua_insert(state, 2);
        ffi::lua_concat(state, 2);
        ffi::lua_error(state)
    }
}
