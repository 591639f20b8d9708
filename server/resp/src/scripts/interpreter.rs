//! A Lua state, and the conversion between its values and replies.

use super::{MEMORY_BYTES_MAX, OVER_TIME, TIME_MAX};
use crate::hex;
use crate::wire::errors::ErrorText;
use crate::wire::owned_args::OwnedArgs;
use bytes::BytesMut;
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, Result, StdLib, Table, Value,
    VmState,
};
use quorate_store::{Args, Limits, Token};
use sha1::{Digest, Sha1};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

/// Instructions between two checks of the time limit.
const INSTRUCTIONS: u32 = 1_000;
/// Maximum nesting of arrays in a reply.
const DEPTH_MAX: usize = 100;
/// A state that occupies more memory after a script is not used again.
const IDLE_BYTES_MAX: usize = 4 << 20;

thread_local! {
    /// The state that the last script of this thread left.
    static IDLE: Cell<Option<Interpreter>> = const { Cell::new(None) };
}

/// Runs a script and appends its reply, which may be an error. `execute` runs a command and appends
/// the command's reply.
///
/// # Errors
/// The script does not compile, or exceeds a limit: none of its commands may take effect.
pub(super) fn run(
    source: &[u8],
    keys: Args<'_>,
    arguments: Args<'_>,
    execute: impl FnMut(Args<'_>, &mut BytesMut),
    reply: &mut BytesMut,
) -> std::result::Result<(), ErrorText> {
    let interpreter = IDLE.take().map_or_else(Interpreter::new, Ok);
    let result = interpreter.and_then(|interpreter| {
        interpreter.run(source, keys, arguments, execute, reply)?;
        if interpreter.lua.used_memory() <= IDLE_BYTES_MAX {
            IDLE.set(Some(interpreter));
        }
        Ok(())
    });
    result.map_err(|error| match error {
        Error::SyntaxError { message, .. } => {
            format!("ERR Error compiling script (new function): {message}").into()
        }
        Error::RuntimeError(message) => format!("ERR {message}").into(),
        error => format!("ERR {error}").into(),
    })
}

/// A Lua state with the functions of `prelude.lua`.
struct Interpreter {
    lua: Lua,
    run: Function,
    /// When the current script must have ended.
    deadline: Rc<Cell<Instant>>,
}

impl Interpreter {
    fn new() -> Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;

        let deadline = Rc::new(Cell::new(Instant::now() + TIME_MAX));
        let is_over_time = {
            let deadline = Rc::clone(&deadline);
            move || Instant::now() >= deadline.get()
        };
        let check = is_over_time.clone();
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), move |_, _| {
            if check() { Err(Error::runtime(OVER_TIME)) } else { Ok(VmState::Continue) }
        })?;

        let is_over_time = lua.create_function(move |_, ()| Ok(is_over_time()))?;
        let sha1hex = lua.create_function(|_, text: LuaString| {
            Ok(hex::encode(&Sha1::digest(&*text.as_bytes())))
        })?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let run = prelude.call((is_over_time, sha1hex, quorate_replica::random() as u32))?;
        Ok(Self { lua, run, deadline })
    }

    fn run(
        &self,
        source: &[u8],
        keys: Args<'_>,
        arguments: Args<'_>,
        mut execute: impl FnMut(Args<'_>, &mut BytesMut),
        reply: &mut BytesMut,
    ) -> Result<()> {
        self.deadline.set(Instant::now() + TIME_MAX);
        let chunk = self.lua.load(source).set_name("=user_script").set_mode(ChunkMode::Text);
        let script = chunk.into_function()?;
        let list = |args: Args<'_>| {
            let table = self.lua.create_table()?;
            for arg in args.iter() {
                table.raw_push(self.lua.create_string(arg)?)?;
            }
            Ok::<_, Error>(table)
        };
        let keys = list(keys)?;
        let arguments = list(arguments)?;

        let mut buffer = BytesMut::new();
        let result: Value = self.lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, command: Table| {
                buffer.clear();
                let mut args = OwnedArgs::default();
                let mut bytes = 0;
                for index in 1..=command.raw_len() {
                    // Lua counts a string once, however often a table contains it.
                    let argument = command.raw_get::<LuaString>(index)?;
                    bytes += argument.as_bytes().len();
                    if bytes > MEMORY_BYTES_MAX {
                        return Err(Error::runtime("the arguments of a command exceed 64 MiB"));
                    }
                    args.push(&argument.as_bytes());
                }
                execute(args.args(), &mut buffer);
                decode(lua, &mut &buffer[..])
            })?;
            self.run.call((script, keys, arguments, execute))
        })?;

        if Instant::now() >= self.deadline.get() {
            return Err(Error::runtime(OVER_TIME));
        }
        encode(&result, DEPTH_MAX, reply)
    }
}

/// Turns the next reply of a command into a Lua value, as Redis does.
fn decode(lua: &Lua, reply: &mut &[u8]) -> Result<Value> {
    let field = |name: &str, text: &[u8]| {
        let table = lua.create_table()?;
        table.raw_set(name, lua.create_string(text)?)?;
        Ok(Value::Table(table))
    };
    match Token::take(reply).ok_or_else(|| Error::runtime("malformed reply"))? {
        Token::Nil | Token::NilArray => Ok(Value::Boolean(false)),
        Token::Ok => field("ok", b"OK"),
        Token::Simple(text) => field("ok", text),
        Token::Error(text) => field("err", text),
        Token::Int(value) => Ok(Value::Number(value as f64)),
        Token::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Token::Array(length) => {
            let table = lua.create_table()?;
            for index in 1..=length {
                table.raw_set(index, decode(lua, reply)?)?;
            }
            Ok(Value::Table(table))
        }
    }
}

/// Appends the reply for a Lua value, as Redis does. Numbers lose their fraction, and an array ends
/// at its first `nil`.
fn encode(value: &Value, depth: usize, reply: &mut BytesMut) -> Result<()> {
    // Tables can contain each other, and one table many times.
    if depth == 0 || reply.len() > Limits::default().max_reply_bytes {
        return Err(Error::runtime("the reply of the script is too long or too deep"));
    }
    let token = match value {
        Value::Boolean(true) => Token::Int(1),
        Value::Integer(number) => Token::Int(*number),
        Value::Number(number) => Token::Int(*number as i64),
        Value::String(text) => {
            Token::Bulk(&text.as_bytes()).encode(reply);
            return Ok(());
        }
        Value::Table(table) => return encode_table(table, depth, reply),
        _ => Token::Nil,
    };
    token.encode(reply);
    Ok(())
}

fn encode_table(table: &Table, depth: usize, reply: &mut BytesMut) -> Result<()> {
    if let Value::String(text) = table.raw_get("err")? {
        Token::Error(&text.as_bytes()).encode(reply);
        return Ok(());
    }
    if let Value::String(text) = table.raw_get("ok")? {
        Token::Simple(&text.as_bytes()).encode(reply);
        return Ok(());
    }

    // Lua has room for a few thousand references from outside, so there is one at a time.
    let mut length = 0;
    while !table.raw_get::<Value>(length + 1)?.is_nil() {
        length += 1;
    }
    Token::Array(length).encode(reply);
    (1..=length).try_for_each(|index| encode(&table.raw_get(index)?, depth - 1, reply))
}
