//! Tells a Rust function what becomes of its caller's results.
//!
//! Lua records this for each call, but its API doesn't expose it. We read it from the structures of
//! `lstate.h` in Lua 5.1.5, the final release of 5.1, which `mlua` compiles into the program.

use mlua::Lua;
use std::ffi::{c_int, c_void};

/// `CallInfo`.
#[repr(C)]
struct Frame {
    pointers: [*const c_void; 4],
    wanted_results: c_int,
    tail_calls: c_int,
}

/// The start of `lua_State`.
#[repr(C)]
struct State {
    next: *const c_void,
    flags: [u8; 3],
    top_base_and_global: [*const c_void; 3],
    current: *const Frame,
    program_counter_and_stack: [*const c_void; 3],
    end: *const Frame,
    first: *const Frame,
}

/// A call in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The number of calls up to and including this one. A tail call adds none.
    pub depth: usize,
    /// Whether its results are dropped, because it is a statement or the tail call of one.
    pub discards_results: bool,
}

/// Describes the function that has called the running one, if there is any.
#[must_use]
pub fn caller(lua: &Lua) -> Option<Caller> {
    let state = lua.exec_raw_lua(|raw| raw.state()).cast::<State>();
    // SAFETY: `State` and `Frame` have Lua's layout, and Lua doesn't run during this block. The
    // frames form one array, which is initialized from `first` through `current`.
    unsafe {
        let State { current, first, .. } = *state;
        let depth = current.offset_from_unsigned(first).checked_sub(1).filter(|it| *it > 0)?;
        Some(Caller { depth, discards_results: (*first.add(depth)).wanted_results == 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::rc::Rc;

    #[test]
    fn caller_describes_each_kind_of_call() -> mlua::Result<()> {
        let lua = Lua::new();
        let seen = Rc::new(Cell::new(None));
        let shared = Rc::clone(&seen);
        let probe = lua.create_function(move |lua, ()| {
            shared.set(caller(lua));
            Ok(())
        })?;
        lua.globals().set("probe", probe)?;
        lua.load("function f() probe() end function tail() return f() end").exec()?;
        assert_eq!(caller(&lua), None);

        for (source, depth, discards_results) in [
            ("f()", 2, true),
            ("tail()", 2, true),
            ("local x = f()", 2, false),
            ("type({tail()})", 2, false),
            ("return f()", 1, false),
            ("pcall(f)", 3, false),
        ] {
            lua.load(source).exec()?;
            assert_eq!(seen.take(), Some(Caller { depth, discards_results }), "{source}");
        }
        Ok(())
    }
}
