//! Passes a script's commands to the replica, and decides which of them it need not wait for.
//!
//! Each wait is a round trip. In a typical job queue's scripts, half of the calls are statements,
//! whose result is dropped, and many scripts end by returning a call's result. Such commands are
//! deferred: they travel with the script's next message.

use crate::conversion::{take_arguments, to_lua};
use crate::limits::{Limits, convert};
use crate::mailbox::BUFFER_BYTES;
use bytes::BytesMut;
use mlua::{Lua, MultiValue, Result, Table, Value};
use quorate_lua::caller;
use quorate_store::{Aborted, Args, OwnedArgs};
use std::cell::RefCell;
use std::rc::Rc;

/// A request from a script to the replica.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    /// Execute a command and return its reply.
    Call(Args<'a>),
    /// Execute a command whose reply only matters if it is an error. It may be held back until a
    /// later request or the end of the script, and has no reply until then.
    Defer(Args<'a>),
    /// Like `Defer`, for a command whose reply the script returns right away.
    Return(Args<'a>),
    /// Execute the deferred commands now. This request has no reply of its own.
    Flush,
}

/// Passes a request to the replica and appends the reply. If a deferred command fails, its error
/// becomes the reply and none of the later commands are executed.
pub(crate) type Execute =
    Box<dyn FnMut(Request<'_>, &mut BytesMut) -> std::result::Result<(), Aborted>>;

/// Wraps a command in its request.
type Kind = fn(Args<'_>) -> Request<'_>;

struct Calls {
    execute: Execute,
    limits: Limits,
    args: OwnedArgs,
    reply: BytesMut,
}

impl Calls {
    fn call(
        &mut self,
        lua: &Lua,
        (kind, resp): (Kind, u8),
        words: impl ExactSizeIterator<Item = Result<Value>>,
    ) -> Result<Value> {
        let Self { execute, limits, args, reply } = self;
        if take_arguments(words, limits, args, reply)? {
            execute(kind(args.args()), reply).map_err(|reason| limits.abort(reason))?;
        }
        self.take_reply(lua, resp)
    }

    fn flush(&mut self, lua: &Lua) -> Result<Value> {
        let flushed = (self.execute)(Request::Flush, &mut self.reply);
        flushed.map_err(|reason| self.limits.abort(reason))?;
        self.take_reply(lua, 2)
    }

    /// Returns nil if there is no reply.
    fn take_reply(&mut self, lua: &Lua, resp: u8) -> Result<Value> {
        let Self { args, reply, .. } = self;
        if reply.is_empty() {
            return Ok(Value::Nil);
        }
        let value = convert(lua, reply.len(), || to_lua(lua, &mut &reply[..], resp == 3));
        if args.total_bytes() + reply.len() > BUFFER_BYTES {
            (*args, *reply) = Default::default();
        }
        reply.clear();
        value
    }
}

/// Chooses the request for the running `redis.call`. `script_depth` is the depth of the script's
/// own call, or `None` if nothing may be deferred.
fn kind_of_call(lua: &Lua, script_depth: Option<usize>, resp: u8) -> Kind {
    match script_depth.zip(caller(lua)) {
        Some((_, call)) if call.discards_results => |args| Request::Defer(args),
        // A tail call has replaced the script. The replica converts its reply as in RESP2.
        Some((depth, call)) if call.depth == depth && resp == 2 => |args| Request::Return(args),
        _ => |args| Request::Call(args),
    }
}

/// Adds the functions on which `prelude.lua` builds `redis.call`.
pub(crate) fn add_natives(
    lua: &Lua,
    natives: &Table,
    limits: Limits,
    execute: Execute,
) -> Result<()> {
    let (args, reply) = Default::default();
    let shared = Rc::new(RefCell::new(Calls { execute, limits, args, reply }));

    let calls = Rc::clone(&shared);
    let execute = move |lua: &Lua, (resp, depth, words): (u8, Option<usize>, MultiValue)| {
        let kind = kind_of_call(lua, depth, resp);
        calls.borrow_mut().call(lua, (kind, resp), words.into_iter().map(Ok))
    };
    natives.set("execute", lua.create_function(execute)?)?;

    let calls = Rc::clone(&shared);
    let execute_list = move |lua: &Lua, (resp, count, words): (u8, usize, Table)| {
        let words = (0..count).map(|index| words.raw_get(index + 1));
        calls.borrow_mut().call(lua, (|args| Request::Call(args), resp), words)
    };
    natives.set("execute_list", lua.create_function(execute_list)?)?;

    natives.set("flush", lua.create_function(move |lua, ()| shared.borrow_mut().flush(lua))?)?;
    natives.set("depth", lua.create_function(|lua, ()| Ok(caller(lua).map(|it| it.depth)))?)
}
