//! Read-only tables, which Lua 5.1 lacks.
//!
//! A script only gets an empty proxy, whose metatable forwards reads to the real table and rejects
//! writes. The standard functions that bypass a metatable are wrapped to do the same.

use mlua::{Function, Lua, LuaOptions, Result, StdLib, Table, ffi};
use std::ffi::c_int;

/// A wrapper's upvalues: the standard function, and the table that maps proxies to their contents.
const STANDARD: c_int = ffi::lua_upvalueindex(1);
const CONTENTS: c_int = ffi::lua_upvalueindex(2);

/// Creates a state with the libraries `table`, `string` and `math`, and returns it with an empty
/// table. Add each proxy to that table as a key, with the real table as its value.
///
/// # Errors
/// Fails if there is no memory.
pub fn new_state() -> Result<(Lua, Table)> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
    let contents = lua.create_table()?;
    let globals = lua.globals();
    let tables: Table = globals.get("table")?;
    let wrap = |library: &Table, name: &str, wrapper: ffi::lua_CFunction| -> Result<Function> {
        let upvalues = (library.get::<Function>(name)?, &contents);
        // SAFETY: The stack holds the two upvalues. The state is new, so the first one is a
        // standard C function, and none of those that we wrap has upvalues of its own.
        unsafe { lua.exec_raw(upvalues, |state| ffi::lua_pushcclosure(state, wrapper, 2)) }
    };

    let iterator = (globals.get::<Function>("pairs")?, wrap(&globals, "next", read)?);
    // SAFETY: The stack holds `pairs` and the new value of its only upvalue, which it returns.
    unsafe { lua.exec_raw::<()>(iterator, |state| _ = ffi::lua_setupvalue(state, 1, 1)) }?;

    let wrappers: [(&Table, &str, ffi::lua_CFunction); 8] = [
        (&globals, "getmetatable", read),
        (&globals, "next", read),
        (&globals, "rawget", read),
        (&tables, "foreach", read),
        (&globals, "rawset", write),
        (&globals, "setmetatable", write),
        (&tables, "insert", write),
        (&globals, "unpack", unpack),
    ];
    for (library, name, wrapper) in wrappers {
        library.set(name, wrap(library, name, wrapper)?)?;
    }
    Ok((lua, contents))
}

/// If the first argument is a proxy, replaces it with its contents and returns `true`.
///
/// # Safety
/// The caller must be a wrapper that Lua has called.
unsafe fn unwrap_proxy(state: *mut ffi::lua_State) -> bool {
    // SAFETY: A wrapper has the upvalue and 20 free slots, and we check that there is an argument.
    unsafe {
        if ffi::lua_type(state, 1) != ffi::LUA_TTABLE {
            return false;
        }
        ffi::lua_pushvalue(state, 1);
        let is_proxy = ffi::lua_rawget(state, CONTENTS) != ffi::LUA_TNIL;
        if is_proxy {
            ffi::lua_replace(state, 1);
        } else {
            ffi::lua_pop(state, 1);
        }
        is_proxy
    }
}

/// Runs the standard function in the wrapper's own frame.
///
/// # Safety
/// The caller must be a wrapper that Lua has called.
unsafe fn run_standard(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: The function uses no upvalues, so it cannot tell our frame from one of its own.
    unsafe { ffi::lua_tocfunction(state, STANDARD).map_or(0, |function| function(state)) }
}

unsafe extern "C-unwind" fn read(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: This is a wrapper.
    unsafe {
        unwrap_proxy(state);
        run_standard(state)
    }
}

unsafe extern "C-unwind" fn write(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: This is a wrapper, and has a free slot for the message.
    unsafe {
        if unwrap_proxy(state) {
            ffi::lua_pushstring(state, c"Attempt to modify a readonly table".as_ptr());
            ffi::lua_error(state);
        }
        run_standard(state)
    }
}

/// Lua's own check of the range relies on a signed overflow, which C compilers optimize away. A
/// script could then overwrite the heap, read-only tables included.
unsafe extern "C-unwind" fn unpack(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: This is a wrapper. These functions accept missing arguments, or raise an error.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        let first = ffi::luaL_optinteger(state, 2, 1) as c_int;
        let last = ffi::luaL_optinteger(state, 3, ffi::lua_objlen(state, 1) as _) as c_int;
        if i64::from(last) - i64::from(first) >= i64::from(c_int::MAX) {
            return ffi::luaL_error(state, c"too many results to unpack".as_ptr());
        }
        run_standard(state)
    }
}
