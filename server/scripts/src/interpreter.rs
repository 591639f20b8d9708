//! A Luau state and its compiled scripts. This code only runs in the worker process.
//!
//! All users' scripts share one state, so its globals are read-only. `prelude.lua` builds the
//! globals from the functions in `natives`.
//!
//! A script can fail in two ways. An ordinary error becomes the script's reply, and any writes that
//! it made before the error are kept. Exceeding a limit aborts the script and undoes all of its
//! writes. We record an abort outside of Lua, in `Limits`, so that `pcall` cannot swallow it. The
//! time limit is not checked here, because the replica enforces it (see `worker.rs`).

use crate::mailbox::BUFFER_BYTES;
use crate::{conversion, json, message_pack, statements, syntax, varargs};
use bytes::BytesMut;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{
    Error, Function, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value,
};
use quorate_store::{Aborted, Args, OwnedArgs};
use sha1::{Digest, Sha1};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;

/// A script may use this multiple of its working memory, not counting the compiled scripts.
const MEMORY_MULTIPLE: usize = 3;
const OVER_MEMORY: &str = "ERR the script exceeded its memory limit, so nothing was executed. Split up its work, or \
     raise maxmemory";
const OVER_STACK: &str = "ERR the script exceeded the limit on nested calls, so nothing was executed. Check it for \
     unbounded recursion";
pub(crate) const SYNTAX_ERROR: &str = "ERR Error compiling script (new function): user_script:";
/// If the state still uses more memory than this after a script, we replace it.
pub(crate) const IDLE_BYTES_MAX: usize = 32 << 20;

/// The most bytes that a value can use in Lua per byte of its encoded form.
const EXPANSION_MAX: usize = 128;

/// The limits of the current script. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    /// The reason for aborting the script, set once it has exceeded a limit.
    met: Rc<RefCell<Option<Aborted>>>,
    /// The maximum size of any buffer that we build outside of Lua's heap, such as a command's
    /// arguments, an encoded value or the reply.
    working_bytes: Rc<Cell<usize>>,
}

impl Limits {
    /// Aborts the script, so that it has no effect.
    fn abort(&self, reason: Aborted) -> Error {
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
fn convert<T>(lua: &Lua, bytes: usize, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
    let limit = lua.set_memory_limit(0)?;
    if lua.used_memory() + bytes * EXPANSION_MAX > limit {
        lua.set_memory_limit(limit)?;
    }
    let result = run();
    lua.set_memory_limit(limit)?;
    result
}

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
pub(crate) type Execute = Box<dyn FnMut(Request<'_>, &mut BytesMut) -> Result<(), Aborted>>;

/// Returns the bytecode, and whether the script has the flag `no-writes`.
fn compile(source: &[u8]) -> Result<(Vec<u8>, bool), Aborted> {
    if source.contains(&0) {
        // Luau would treat the zero byte as the end of the source and run only the part before it.
        return Err(format!(
            "{SYNTAX_ERROR} the source contains a zero byte. Write it as \\0 instead"
        )
        .into());
    }

    let mut is_read_only = false;
    let mut body = source;
    if source.starts_with(b"#!") {
        let end =
            source.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?;
        let line = String::from_utf8_lossy(&source[..end]);
        let mut words = line.split_ascii_whitespace();
        if words.next() != Some("#!lua") {
            return Err("ERR Unexpected engine in script shebang".into());
        }
        for word in words {
            let flags = word.strip_prefix("flags=").ok_or("ERR Unknown lua shebang option")?;
            for flag in flags.split_terminator(',') {
                match flag {
                    "no-writes" => is_read_only = true,
                    // These flags only matter for Redis replication and Redis Cluster.
                    "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => return Err("ERR Unexpected flag in script shebang".into()),
                }
            }
        }

        // Keep the newline, so that line numbers in errors stay correct.
        body = &source[end..];
    }

    let rewritten = syntax::to_luau(body).and_then(|it| varargs::declare_arg(&it));
    let body = rewritten.as_deref().unwrap_or(body);
    let bytecode = Compiler::new().compile(body).map_err(|error| {
        let message = match error {
            Error::SyntaxError { message, .. } => message,
            error => error.to_string(),
        };
        format!("{SYNTAX_ERROR}{message}")
    })?;

    // We compiled the unmarked source first, because the `do` and `end` that marking inserts could
    // turn an invalid script into a valid one.
    let marked = statements::mark_calls(body).and_then(|it| Compiler::new().compile(it).ok());
    Ok((marked.unwrap_or(bytecode), is_read_only))
}

/// A Luau state with the environment of `prelude.lua`.
#[derive(Debug)]
pub(crate) struct Machine {
    lua: Lua,
    /// The globals that all scripts share. Scripts cannot modify them.
    environment: Table,
    /// `KEYS` and `ARGV`.
    list_names: [LuaString; 2],
    /// Calls a script.
    run: Function,
    limits: Limits,
    scripts: BTreeMap<Vec<u8>, Function>,
}

fn internal(error: Error) -> Aborted {
    format!("ERR the Lua interpreter failed: {error}. If this persists, please report it as a bug")
        .into()
}

impl Machine {
    /// Creates a state. `version` is the Redis version that scripts see.
    pub(crate) fn new(execute: Execute, version: &str) -> Result<Self, Aborted> {
        Self::create(execute, version).map_err(internal)
    }

    fn create(execute: Execute, version: &str) -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::BIT;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let limits = Limits::default();

        // This lets Luau resolve the prelude's library functions once, up front. It is safe because
        // scripts have their own globals.
        lua.globals().set_safeenv(true);
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (environment, run) = prelude.call(natives(&lua, &limits, execute, version)?)?;
        let list_names = [lua.create_string("KEYS")?, lua.create_string("ARGV")?];
        Ok(Self { lua, environment, list_names, run, limits, scripts: BTreeMap::new() })
    }

    /// Whether this state uses so much memory that it must be replaced.
    pub(crate) fn is_full(&self) -> bool {
        self.lua.used_memory() > IDLE_BYTES_MAX
    }

    /// Compiles a script. Returns whether it has the flag `no-writes`.
    pub(crate) fn load(&mut self, sha: &[u8], source: &[u8]) -> Result<bool, Aborted> {
        let (bytecode, is_read_only) = compile(source)?;
        let chunk = self.lua.load(bytecode).set_name("=user_script").set_mode(ChunkMode::Binary);
        let function = chunk.set_environment(self.environment.clone()).into_function();
        self.scripts.insert(sha.into(), function.map_err(internal)?);
        Ok(is_read_only)
    }

    /// Runs a loaded script with the given `KEYS` and `ARGV`, and appends its reply, which may be
    /// an error.
    ///
    /// # Errors
    /// Fails if the script exceeded a limit. The caller must then drop this state. Also fails if
    /// [`Execute`] does, which leaves the state usable.
    pub(crate) fn run(
        &self,
        sha: &[u8],
        lists: [Args<'_>; 2],
        working_bytes: usize,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        self.limits.working_bytes.set(working_bytes);
        let result = self.call(sha, lists, reply);
        match (self.limits.met.take(), result) {
            (Some(reason), _) => Err(reason),
            (None, Err(Error::MemoryError(_))) => Err(OVER_MEMORY.into()),
            (None, Err(Error::RuntimeError(text))) => Err(format!("ERR {text}").into()),
            (None, result) => result.map_err(internal),
        }
    }

    fn call(&self, sha: &[u8], lists: [Args<'_>; 2], reply: &mut BytesMut) -> mlua::Result<()> {
        let Self { lua, environment, limits, .. } = self;
        let limit = lua.used_memory() + MEMORY_MULTIPLE * limits.working_bytes.get();
        environment.set_readonly(false);
        for (name, arguments) in self.list_names.iter().zip(lists) {
            let list = lua.create_sequence_from(arguments.iter().map(LuaString::wrap))?;
            environment.raw_set(name, list)?;
        }
        environment.set_readonly(true);

        lua.set_memory_limit(limit)?;
        let returned = self.run.call(&self.scripts[sha]);
        lua.set_memory_limit(0)?;
        let (result, resp): (Value, u8) = returned?;
        conversion::to_reply(&result, resp == 3, limits, reply)
    }
}

/// The core of `redis.call`. The first argument selects the mode: 2 or 3 for a call whose reply
/// uses that RESP version, 1 for a command that may be deferred, 4 for one whose reply is returned,
/// and 0 for a flush.
fn command_function(lua: &Lua, limits: Limits, mut execute: Execute) -> mlua::Result<Function> {
    let mut args = OwnedArgs::default();
    let mut reply = BytesMut::new();
    lua.create_function_mut(move |lua, (mode, words): (u8, MultiValue)| {
        if mode == 0 || conversion::take_arguments(words, &limits, &mut args, &mut reply)? {
            let request = match mode {
                0 => Request::Flush,
                1 => Request::Defer(args.args()),
                4 => Request::Return(args.args()),
                _ => Request::Call(args.args()),
            };
            execute(request, &mut reply).map_err(|reason| limits.abort(reason))?;
        }
        if reply.is_empty() {
            return Ok(Value::Nil);
        }
        let value =
            convert(lua, reply.len(), || conversion::to_lua(lua, &mut &reply[..], mode == 3));

        if args.total_bytes() + reply.len() > BUFFER_BYTES {
            args = OwnedArgs::default();
            reply = BytesMut::new();
        }
        reply.clear();
        value
    })
}

fn sha_of(text: &[u8]) -> String {
    Sha1::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The Rust functions that the prelude builds on.
fn natives(lua: &Lua, limits: &Limits, execute: Execute, version: &str) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    natives.set("version", version)?;
    natives.set("execute", command_function(lua, limits.clone(), execute)?)?;
    natives.set("null", Value::NULL)?;
    natives.set("seed", RandomState::new().hash_one(()) as i32)?;
    natives.set("sha1hex", lua.create_function(|_, it: LuaString| Ok(sha_of(&it.as_bytes())))?)?;
    for (name, reason) in [("over_memory", OVER_MEMORY), ("over_stack", OVER_STACK)] {
        let limits = limits.clone();
        let abort = move |_: &Lua, (): ()| Err::<(), _>(limits.abort(reason.into()));
        natives.set(name, lua.create_function(abort)?)?;
    }

    type Codec = fn(&Lua, &Limits, MultiValue) -> mlua::Result<MultiValue>;
    let codecs: [(&str, Codec, bool); 5] = [
        ("encode_json", json::encode, false),
        ("decode_json", json::decode, true),
        ("pack", message_pack::pack, false),
        ("unpack", message_pack::unpack, true),
        ("unpack_limit", message_pack::unpack_limit, true),
    ];
    for (name, codec, is_decoder) in codecs {
        let limits = limits.clone();
        let run = move |lua: &Lua, values: MultiValue| match values.front() {
            Some(Value::String(text)) if is_decoder => {
                let bytes = text.as_bytes().len();
                convert(lua, bytes, || codec(lua, &limits, values))
            }
            _ => codec(lua, &limits, values),
        };
        // Return a success flag first, like `pcall`, because an error raised from Rust would abort
        // the script.
        let protected = move |lua: &Lua, values| match run(lua, values) {
            Ok(values) => (true, values).into_lua_multi(lua),
            Err(Error::RuntimeError(text)) => (false, text).into_lua_multi(lua),
            Err(error) => Err(error),
        };
        natives.set(name, lua.create_function(protected)?)?;
    }
    Ok(natives)
}
