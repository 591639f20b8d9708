//! A Lua state and its compiled scripts. This code only runs in the worker process.
//!
//! All users' scripts share one state, so its globals are read-only. `prelude.lua` builds them from
//! the functions in `natives`.
//!
//! A script can fail in two ways. An ordinary error becomes the script's reply, and any writes that
//! it made before the error are kept. Exceeding a limit aborts the script (see `limits.rs`).

use crate::calls::{self, Execute};
use crate::conversion;
use crate::libraries::{self, Random};
use crate::limits::{Limits, OVER_MEMORY, OVER_STACK};
use bytes::BytesMut;
use mlua::chunk::ChunkMode;
use mlua::state::{GcIncParams, GcMode};
use mlua::{Error, Function, Lua, LuaString, RegistryKey, Table, Value};
use quorate_store::{Aborted, Args};
use sha1::{Digest, Sha1};
use std::collections::BTreeMap;

/// A script may use this multiple of its working memory, not counting the compiled scripts.
const MEMORY_MULTIPLE: usize = 3;
pub(crate) const SYNTAX_ERROR: &str = "ERR Error compiling script (new function): ";
/// If the state still uses more memory than this after a script, we replace it.
pub(crate) const IDLE_BYTES_MAX: usize = 32 << 20;

/// Returns the source without its shebang, and whether that has the flag `no-writes`.
fn split_shebang(source: &[u8]) -> Result<(&[u8], bool), Aborted> {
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
    Ok((body, is_read_only))
}

/// A Lua state with the environment of `prelude.lua`.
#[derive(Debug)]
pub(crate) struct Machine {
    lua: Lua,
    /// The globals that all scripts share, and the proxy through which they see them.
    globals: Table,
    environment: Table,
    /// `KEYS` and `ARGV`.
    list_names: [LuaString; 2],
    /// Calls a script.
    run: Function,
    limits: Limits,
    random: Random,
    /// The functions are in the registry, because Rust can only refer to 8,000 values directly.
    scripts: BTreeMap<Vec<u8>, RegistryKey>,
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
        let (lua, contents) = quorate_lua::new_state()?;
        // Finish each collection at once. A step doesn't grow with the allocation that causes it,
        // so the garbage of a few large strings would exceed the memory limit.
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().step_multiplier(0)));

        let (limits, random) = Default::default();
        let natives = natives(&lua, &limits, version)?;
        natives.set("libraries", libraries::create(&lua, &limits, &random)?)?;
        calls::add_natives(&lua, &natives, limits.clone(), execute)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (globals, environment, run) = prelude.call((natives, contents))?;
        let list_names = [lua.create_string("KEYS")?, lua.create_string("ARGV")?];
        let scripts = BTreeMap::new();
        Ok(Self { lua, globals, environment, list_names, run, limits, random, scripts })
    }

    /// Whether this state uses so much memory that it must be replaced.
    pub(crate) fn is_full(&self) -> bool {
        self.lua.used_memory() > IDLE_BYTES_MAX
    }

    /// Compiles a script. Returns whether it has the flag `no-writes`.
    pub(crate) fn load(&mut self, sha: &[u8], source: &[u8]) -> Result<bool, Aborted> {
        let (body, is_read_only) = split_shebang(source)?;
        // Lua doesn't verify bytecode, so it must only accept text.
        let chunk = self.lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text);
        let function = match chunk.set_environment(self.environment.clone()).into_function() {
            Err(Error::SyntaxError { message, .. }) => Err(format!("{SYNTAX_ERROR}{message}"))?,
            function => function.and_then(|it| self.lua.create_registry_value(it)),
        };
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
        self.random.reset();
        let result = self.call(sha, lists, reply);
        match (self.limits.met.take(), result) {
            (Some(reason), _) => Err(reason),
            (None, Err(Error::MemoryError(_))) => Err(OVER_MEMORY.into()),
            (None, Err(Error::RuntimeError(text))) => Err(format!("ERR {text}").into()),
            (None, result) => result.map_err(internal),
        }
    }

    fn call(&self, sha: &[u8], lists: [Args<'_>; 2], reply: &mut BytesMut) -> mlua::Result<()> {
        let Self { lua, globals, limits, .. } = self;
        let limit = lua.used_memory() + MEMORY_MULTIPLE * limits.working_bytes.get();
        for (name, arguments) in self.list_names.iter().zip(lists) {
            let list = lua.create_sequence_from(arguments.iter().map(LuaString::wrap))?;
            globals.raw_set(name, list)?;
        }

        lua.set_memory_limit(limit)?;
        let returned = self.run.call(&self.scripts[sha]);
        lua.set_memory_limit(0)?;
        let (result, resp): (Value, u8) = returned?;
        conversion::to_reply(&result, resp == 3, limits, reply)
    }
}

fn sha_of(text: &[u8]) -> String {
    Sha1::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The Rust functions that the prelude builds on.
fn natives(lua: &Lua, limits: &Limits, version: &str) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    natives.set("version", version)?;
    natives.set("null", Value::NULL)?;
    natives.set("sha1hex", lua.create_function(|_, it: LuaString| Ok(sha_of(&it.as_bytes())))?)?;
    for (name, reason) in [("over_memory", OVER_MEMORY), ("over_stack", OVER_STACK)] {
        let limits = limits.clone();
        let abort = move |_: &Lua, (): ()| Err::<(), _>(limits.abort(reason.into()));
        natives.set(name, lua.create_function(abort)?)?;
    }
    Ok(natives)
}
