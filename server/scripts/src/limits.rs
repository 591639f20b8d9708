//! A script's limits on memory and nesting.
//!
//! Exceeding one aborts the script and undoes all of its writes. We record that outside of Lua, so
//! that `pcall` cannot swallow it. The replica enforces the time limit (see `worker.rs`).

use mlua::{Error, Lua};
use quorate_store::Aborted;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

pub(crate) const OVER_MEMORY: &str = "ERR the script exceeded its memory limit, so nothing was executed. Split up its work, or \
     raise maxmemory";
pub(crate) const OVER_STACK: &str = "ERR the script exceeded the limit on nested calls, so nothing was executed. Check it for \
     unbounded recursion";

/// The most bytes that a value can use in Lua per byte of its encoded form.
const EXPANSION_MAX: usize = 128;

/// The limits of the current script. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    /// The reason for aborting the script, set once it has exceeded a limit.
    pub(crate) met: Rc<RefCell<Option<Aborted>>>,
    /// The maximum size of any buffer that we build outside of Lua's heap, such as a command's
    /// arguments, an encoded value or the reply.
    pub(crate) working_bytes: Rc<Cell<usize>>,
}

impl Limits {
    /// Aborts the script, so that it has no effect.
    pub(crate) fn abort(&self, reason: Aborted) -> Error {
        self.met.borrow_mut().get_or_insert(reason);
        Error::runtime("aborted")
    }

    /// Aborts the script if a buffer would grow too large. Lua's own memory limit doesn't catch
    /// this, because Lua stores a string once even if a table refers to it many times, whereas we
    /// copy it for each reference.
    pub(crate) fn check_length(&self, length: usize) -> mlua::Result<()> {
        if length > self.working_bytes.get() { Err(self.abort(OVER_MEMORY.into())) } else { Ok(()) }
    }
}

/// Runs a conversion from `bytes` bytes of input into Lua values. If the result cannot possibly
/// reach the memory limit, we lift the limit for the duration. That is faster, because with a limit
/// the bindings wrap every step in a protected call. A limit of 0 means no limit.
pub(crate) fn convert<T>(
    lua: &Lua,
    bytes: usize,
    run: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    let limit = lua.set_memory_limit(0)?;
    if lua.used_memory() + bytes * EXPANSION_MAX > limit {
        lua.set_memory_limit(limit)?;
    }
    let result = run();
    lua.set_memory_limit(limit)?;
    result
}
