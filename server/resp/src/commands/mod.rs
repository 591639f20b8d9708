//! The command table: names, arities and handlers. The commands on collections are declared in
//! the store ([`OPERATIONS`]).

pub(crate) mod arguments;
mod client;
pub(crate) mod cluster_protocol;
pub(crate) mod config;
pub(crate) mod info;
pub(crate) mod local;
pub(crate) mod quorate_command;
pub(crate) mod sentinel;
pub(crate) mod subscriptions;
pub(crate) mod transaction;

use crate::pubsub::Kind;
use crate::scripts;
use crate::users::permissions::{self, Call};
use crate::users::{Access, User};
use crate::wire::errors::{ErrorText, wrong_arity};
use crate::wire::keyword::is;
use quorate_store::{Args, Command, Items, Keys, OPERATIONS, Operation, accepts, parse_integer};
use std::sync::LazyLock;

/// Turns the arguments of a request, including the name, into a command of the store.
type Parse = for<'a> fn(Args<'a>) -> Result<Command<'a>, ErrorText>;

/// How a request becomes a command of the store.
#[derive(Clone, Copy, Debug)]
pub enum Parser {
    /// By this function.
    Function(Parse),
    /// The store parses the arguments.
    Collection(&'static Operation),
    /// `EVAL` and its relatives.
    Script(Form),
    /// `SCRIPT LOAD`.
    ScriptLoad,
}

impl Parser {
    /// The command for a request of `user` on the connection with the ID `client`. `buffer`
    /// receives what the request does not contain.
    #[inline]
    pub(crate) fn parse<'a>(
        self,
        args: Args<'a>,
        user: &str,
        client: u64,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Command<'a>, ErrorText> {
        match self {
            Parser::Function(parse) => parse(args),
            Parser::Collection(operation) => {
                // The seed is drawn here: the state machine must be deterministic.
                let seed = if operation.is_random { quorate::random() } else { 0 };
                Ok(Command::Collection { operation, seed, args: Items::Args(args.from(1)) })
            }
            Parser::Script(form) => scripts::parse_call(form, args, user, client, buffer),
            Parser::ScriptLoad => scripts::parse_load(args, client, buffer),
        }
    }

    /// Whether the front end never waits for the keys of such a request.
    pub(crate) fn is_short(self) -> bool {
        !matches!(self, Parser::Collection(Operation { timeout: Some(_), .. }))
    }
}

/// Commands that the front end answers without the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named as the Redis commands")]
pub enum Local {
    Acl,
    Auth,
    Client,
    Cluster,
    Command,
    Config,
    Echo,
    Hello,
    Info,
    Ping,
    PubSub,
    Quorate,
    ReadOnly,
    ReadWrite,
    Role,
    Script,
    Sentinel,
    SlowLog,
    Time,
    Unwatch,
    Wait,
}

impl Local {
    /// Whether the preceding commands of the batch must be executed first. They affect the reply,
    /// or this command affects how they are executed.
    pub fn is_barrier(self) -> bool {
        use Local::{Config, Info, PubSub, Quorate, ReadOnly, ReadWrite, SlowLog, Wait};
        matches!(self, Config | Info | PubSub | Quorate | SlowLog | Wait | ReadOnly | ReadWrite)
    }

    /// Whether the command has no effect and may have a long reply. Only these can be left out of a
    /// transaction whose replies are too long.
    pub(crate) fn only_reports(self, args: Args<'_>) -> bool {
        use Local::{
            Acl, Client, Command, Config, Echo, Info, Ping, PubSub, Quorate, Script, Sentinel,
            SlowLog,
        };
        const REPORTS: [&str; 9] =
            ["cat", "exists", "get", "getname", "getuser", "help", "info", "list", "users"];
        let has = |word| args.get(1).is_some_and(|subcommand| is(subcommand, word));
        match self {
            Command | Echo | Info | Ping | PubSub | Sentinel => true,
            Acl | Client | Config | Script | SlowLog => REPORTS.into_iter().any(has),
            Quorate => has("status") || has("help"),
            _ => false,
        }
    }
}

/// Commands that control the transaction or the connection. `MULTI` does not queue them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named as the Redis commands")]
pub enum Control {
    Discard,
    Exec,
    Multi,
    Quit,
    Reset,
    Subscribe(Kind),
    Unsubscribe(Kind),
    Watch,
    WatchChanges,
}

/// The part of the server that executes a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// The store.
    Store(Parser),
    /// The front end.
    Local(Local),
    /// The front end, immediately even inside `MULTI`.
    Control(Control),
}

/// One row of the command table.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The name in lower case.
    pub name: &'static str,
    /// The name as a number, by which the table is sorted.
    key: u128,
    /// The number of arguments, including the name. Negative: the minimum.
    pub arity: i32,
    /// What a user needs to call the command.
    pub access: Access,
    /// The flags of `COMMAND`.
    pub flags: &'static [&'static str],
    /// Positions of the first and the last key (negative: from the end), and the step.
    pub keys: [i64; 3],
    /// The part of the server that executes the command.
    pub handler: Handler,
}

/// Whether a rule of a user may name this command, and this subcommand of it.
pub fn exists(command: &str, subcommand: Option<&str>) -> bool {
    let is_known = |name| subcommands(command).iter().any(|(known, _)| *known == name);
    lookup(command.as_bytes()).is_some() && subcommand.is_none_or(is_known)
}

impl Spec {
    /// Checks that `user` may call this command with these arguments.
    ///
    /// Unlike in Redis, a user with some keys can neither flush the others, nor list their names.
    ///
    /// # Errors
    /// The error reply.
    pub(crate) fn authorize(&self, user: &User, args: Args<'_>) -> Result<(), ErrorText> {
        let permissions = &user.permissions;
        let argument = args.get(1).unwrap_or_default();
        permissions
            .check_call(user.name(), Call { command: self.name, argument, access: self.access })?;
        if permissions.has_all_keys() {
            return Ok(());
        }

        let has_matches = |pattern: &[u8]| {
            let end = pattern.iter().position(|byte| b"*?[\\".contains(byte));
            permissions.has_prefix(&pattern[..end.unwrap_or(pattern.len())])
        };
        let has_keys = match (self.name, self.handler) {
            ("quorate|watch", _) => permissions.has_prefix(args.at(2)),
            ("quorate", _) => !is(argument, "backup"),
            ("dbsize", _) => true,
            // Its entries show the keys and values of all users.
            ("slowlog", _) => !is(argument, "get"),
            ("sort" | "sort_ro", _) if args.from(2).iter().any(|it| it.contains(&b'*')) => false,
            ("publish", _) => permissions.may_be_notified(argument),
            ("pubsub", _) if is(argument, "numsub") => {
                args.from(2).iter().all(|channel| permissions.may_be_notified(channel))
            }
            ("subscribe" | "psubscribe", _) => {
                (1..args.len()).all(|index| permissions.may_be_notified(args.at(index)))
            }
            (_, Handler::Store(Parser::Function(parse))) if !self.has_keys() => match parse(args) {
                Ok(Command::Keys { pattern } | Command::Scan { pattern, .. }) => {
                    has_matches(pattern)
                }
                _ => !matches!(self.access, Access::Read | Access::Write),
            },
            _ => {
                !self.has_keys()
                    || self.keys_of(args).into_iter().all(|key| permissions.has_key(key))
            }
        };
        if has_keys { Ok(()) } else { Err(permissions::NO_KEY.into()) }
    }

    /// The position in [`table`] of this command, or of the command of this subcommand.
    pub(crate) fn index(&self) -> usize {
        let container = || lookup(self.name.split('|').next()?.as_bytes());
        let index = TABLE.element_offset(self).or_else(|| TABLE.element_offset(container()?));
        index.expect("every command is in the table")
    }

    /// Whether the command names its keys.
    pub fn has_keys(&self) -> bool {
        self.keys != NO_KEY || self.flags.contains(&"movablekeys")
    }

    /// The keys among the arguments of a request.
    pub fn keys_of<'a>(&self, args: Args<'a>) -> Vec<&'a [u8]> {
        match self.handler {
            Handler::Store(Parser::Collection(operation)) => {
                operation.keys_of(&args.from(1).iter().collect::<Vec<_>>())
            }
            Handler::Store(Parser::Script(_)) => {
                let count = parse_integer(args.at(2)).and_then(|it| usize::try_from(it).ok());
                args.from(3).first(count.unwrap_or(0)).iter().collect()
            }
            _ => {
                let [first, last, step] = self.keys;
                let last = if last < 0 { args.len() as i64 + last } else { last };
                let positions = (first..=last).step_by(step.max(1) as usize);
                positions.filter_map(move |at| args.get(at as usize)).collect()
            }
        }
    }
}

/// The subcommands of a command with their arities. Empty for a command without subcommands.
pub fn subcommands(name: &str) -> &'static [(&'static str, i32)] {
    match name {
        "acl" => &[
            ("cat", 2),
            ("deluser", -3),
            ("getuser", 3),
            ("help", 2),
            ("list", 2),
            ("load", 2),
            ("save", 2),
            ("setuser", -3),
            ("users", 2),
            ("whoami", 2),
        ],
        "client" => &[
            ("getname", 2),
            ("help", 2),
            ("id", 2),
            ("info", 2),
            ("kill", -3),
            ("list", -2),
            ("no-evict", 3),
            ("no-touch", 3),
            ("reply", 3),
            ("setinfo", 4),
            ("setname", 3),
        ],
        // Without `COMMAND DOCS`, redis-cli uses its own texts for help and completion.
        "command" => &[("count", 2), ("getkeys", -4), ("help", 2), ("info", -2), ("list", -2)],
        "config" => &[("get", -3), ("help", 2), ("resetstat", 2), ("set", -4)],
        "pubsub" => &[("channels", -2), ("help", 2), ("numpat", 2), ("numsub", -2)],
        "quorate" => &[
            ("backup", 2),
            ("checkpoint", 2),
            ("help", 2),
            ("init", -2),
            ("members", 3),
            ("probe", 2),
            ("read", 3),
            ("rebuild", 2),
            ("resettime", 2),
            ("slot", 2),
            ("status", 2),
            ("transfer", -2),
            ("watch", -3),
        ],
        "script" => &[("exists", -3), ("flush", -2), ("help", 2), ("kill", 2), ("load", 3)],
        "slowlog" => &[("get", -2), ("help", 2), ("len", 2), ("reset", 2)],
        "sentinel" => &[
            ("get-master-addr-by-name", 3),
            ("help", 2),
            ("master", 3),
            ("masters", 2),
            ("replicas", 3),
            ("sentinels", 3),
            ("slaves", 3),
        ],
        _ => &[],
    }
}

/// Finds the command of a request, and checks the subcommand and the number of arguments.
///
/// # Errors
/// The error reply of Redis 7.0.
pub fn resolve(args: Args<'_>) -> Result<&'static Spec, ErrorText> {
    let spec = args.get(0).and_then(lookup).ok_or_else(|| unknown_command(args))?;
    if !accepts(spec.arity, args.len()) {
        return Err(wrong_arity(spec.name));
    }

    // Each argument adds to the reply.
    if spec.name == "command" && args.len() > COMMAND_ARGUMENTS_MAX {
        return Err(wrong_arity(spec.name));
    }

    let (known, Some(word)) = (subcommands(spec.name), args.get(1)) else {
        return Ok(spec);
    };
    match known.iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())) {
        _ if known.is_empty() => Ok(spec),
        Some((name, arity)) if accepts(*arity, args.len()) => Ok(match (spec.name, *name) {
            ("client", "kill") => &CLIENT_KILL,
            ("config", "set") if is(args.at(2), "maxmemory") => &CONFIG_SET,
            ("acl", "cat" | "help" | "whoami") => &ACL_ANY,
            ("quorate", "help" | "probe" | "read" | "slot" | "status") => &QUORATE_ANY,
            ("script", "exists") => &SCRIPT_EXISTS,
            ("script", "flush") => &SCRIPT_FLUSH,
            ("script", "load") => &SCRIPT_LOAD,
            ("quorate", "watch") => &QUORATE_WATCH,
            _ => spec,
        }),
        Some((name, _)) => Err(wrong_arity(&format!("{}|{name}", spec.name))),
        None => {
            let word = String::from_utf8_lossy(&word[..word.len().min(QUOTED_BYTES)]);
            let container = spec.name.to_ascii_uppercase();
            Err(format!("ERR unknown subcommand '{word}'. Try {container} HELP.").into())
        }
    }
}

/// Maximum number of arguments of `COMMAND`.
const COMMAND_ARGUMENTS_MAX: usize = 4096;

/// The maximum length of request text quoted in an error.
const QUOTED_BYTES: usize = 128;

/// Finds a command by its name, ignoring case.
pub fn lookup(name: &[u8]) -> Option<&'static Spec> {
    let key = pack(name)?;
    let index = TABLE.binary_search_by_key(&key, |spec| spec.key).ok()?;
    // Keys are padded with zeros, so `get` and `get\0` have the same key.
    Some(&TABLE[index]).filter(|spec| spec.name.len() == name.len())
}

/// A name in lower case as a number with the same order. Comparing numbers halves the search time.
const fn pack(name: &[u8]) -> Option<u128> {
    const MAX_NAME_BYTES: usize = size_of::<u128>();
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    let mut bytes = [0u8; MAX_NAME_BYTES];
    let mut at = 0;
    while at < name.len() {
        bytes[at] = name[at].to_ascii_lowercase();
        at += 1;
    }
    Some(u128::from_be_bytes(bytes))
}

/// The error for an unknown command.
fn unknown_command(args: Args<'_>) -> ErrorText {
    let quote = |bytes: &[u8], limit: usize| {
        // Redis quotes C strings, which end at a zero byte.
        let end = bytes.iter().take(limit).position(|byte| *byte == 0);
        let end = end.unwrap_or(bytes.len().min(limit));
        String::from_utf8_lossy(&bytes[..end]).into_owned()
    };

    let name = quote(args.get(0).unwrap_or(b""), QUOTED_BYTES);
    let mut quoted = String::new();
    for arg in args.from(1).iter() {
        if quoted.len() >= QUOTED_BYTES {
            break;
        }
        let limit = QUOTED_BYTES - quoted.len();
        quoted.push_str(&format!("'{}' ", quote(arg, limit)));
    }
    format!("ERR unknown command '{name}', with args beginning with: {quoted}").into()
}

/// All commands, sorted by name.
pub fn table() -> &'static [Spec] {
    &TABLE
}

/// What a command needs, and its flags.
type Class = (Access, &'static [&'static str]);

const READ: Class = (Access::Read, &["readonly", "fast"]);
const SLOW_READ: Class = (Access::Read, &["readonly"]);
const WRITE: Class = (Access::Write, &["write", "denyoom", "fast"]);
const SLOW_WRITE: Class = (Access::Write, &["write", "denyoom"]);
const REMOVE: Class = (Access::Write, &["write", "fast"]);
const LOCAL: Class = (Access::Any, &["loading", "stale", "fast"]);
const MESSAGE: Class = (Access::PubSub, &["pubsub", "loading", "stale", "fast"]);
const SUBSCRIPTION: Class = (Access::PubSub, &["pubsub", "noscript", "loading", "stale"]);
const SCRIPTING: Class = (Access::Scripting, &["noscript"]);
const ADMIN: Class = (Access::Admin, &["admin", "noscript", "loading", "stale"]);

const NO_KEY: [i64; 3] = [0, 0, 0];
const ONE_KEY: [i64; 3] = [1, 1, 1];
const TWO_KEYS: [i64; 3] = [1, 2, 1];
const ALL_KEYS: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

/// The table key of a name, evaluated at compile time.
const fn key(name: &str) -> u128 {
    match pack(name.as_bytes()) {
        Some(key) => key,
        None => panic!("names in the table have at most 16 bytes"),
    }
}

const fn spec(
    name: &'static str,
    arity: i32,
    (access, flags): Class,
    keys: [i64; 3],
    handler: Handler,
) -> Spec {
    Spec { name, key: key(name), arity, access, flags, keys, handler }
}

const fn store(name: &'static str, arity: i32, class: Class, keys: [i64; 3], parse: Parse) -> Spec {
    spec(name, arity, class, keys, Handler::Store(Parser::Function(parse)))
}

const fn local(name: &'static str, arity: i32, local: Local) -> Spec {
    spec(name, arity, LOCAL, NO_KEY, Handler::Local(local))
}

const fn admin(name: &'static str, arity: i32, local: Local) -> Spec {
    spec(name, arity, ADMIN, NO_KEY, Handler::Local(local))
}

const fn control(name: &'static str, arity: i32, keys: [i64; 3], control: Control) -> Spec {
    spec(name, arity, LOCAL, keys, Handler::Control(control))
}

const fn script(name: &'static str, by_sha: bool, is_read_only: bool) -> Spec {
    let class = (Access::Scripting, &["noscript", "movablekeys"] as &[_]);
    spec(name, -3, class, NO_KEY, Handler::Store(Parser::Script(Form { by_sha, is_read_only })))
}

fn collection(operation: &'static Operation) -> Spec {
    let keys = match operation.keys {
        Keys::First(count) => [1, count as i64, 1],
        Keys::Second => [2, 2, 1],
        Keys::AllBut(count) => [1, -1 - count as i64, 1],
        Keys::Counted(_) | Keys::StoredCounted | Keys::Streams | Keys::Sorted => NO_KEY,
    };
    let class: Class = match (operation.is_write(), operation.adds_data, keys == NO_KEY) {
        (false, _, false) => SLOW_READ,
        (false, _, true) => (Access::Read, &["readonly", "movablekeys"]),
        (true, false, false) => (Access::Write, &["write"]),
        (true, false, true) => (Access::Write, &["write", "movablekeys"]),
        (true, true, false) => SLOW_WRITE,
        (true, true, true) => (Access::Write, &["write", "denyoom", "movablekeys"]),
    };
    spec(
        operation.name,
        operation.arity,
        class,
        keys,
        Handler::Store(Parser::Collection(operation)),
    )
}

const fn subscription(name: &'static str, arity: i32, control: Control) -> Spec {
    spec(name, arity, SUBSCRIPTION, NO_KEY, Handler::Control(control))
}

static CLIENT_KILL: Spec = admin("client|kill", -3, Local::Client);
/// `CONFIG SET maxmemory` changes the replicated state.
static CONFIG_SET: Spec = store("config|set", -4, ADMIN, NO_KEY, arguments::config_set);
/// The subcommands of `ACL` and `QUORATE` for all users.
static ACL_ANY: Spec = local("acl", -2, Local::Acl);
static QUORATE_ANY: Spec = local("quorate", -2, Local::Quorate);
static QUORATE_WATCH: Spec =
    spec("quorate|watch", -3, SLOW_READ, NO_KEY, Handler::Control(Control::WatchChanges));

/// The scripts are part of the replicated state.
static SCRIPT_EXISTS: Spec =
    store("script|exists", -3, SCRIPTING, NO_KEY, arguments::script_exists);
static SCRIPT_FLUSH: Spec = store("script|flush", -2, SCRIPTING, NO_KEY, arguments::script_flush);
static SCRIPT_LOAD: Spec =
    spec("script|load", 3, SCRIPTING, NO_KEY, Handler::Store(Parser::ScriptLoad));

static TABLE: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let mut table: Vec<Spec> = OPERATIONS.iter().map(collection).collect();
    table.extend(ROWS);
    table.sort_unstable_by_key(|spec| spec.key);
    table
});

#[rustfmt::skip]
static ROWS: &[Spec] = &[
    admin("acl", -2, Local::Acl),
    store("append", 3, WRITE, ONE_KEY, arguments::append),
    local("auth", -2, Local::Auth),
    local("client", -2, Local::Client),
    local("cluster", -2, Local::Cluster),
    local("command", -1, Local::Command),
    admin("config", -2, Local::Config),
    store("dbsize", 1, READ, NO_KEY, arguments::dbsize),
    store("decr", 2, WRITE, ONE_KEY, arguments::decr),
    store("decrby", 3, WRITE, ONE_KEY, arguments::decrby),
    store("del", -2, REMOVE, ALL_KEYS, arguments::del),
    store("delex", -2, REMOVE, ONE_KEY, arguments::delex),
    store("delifeq", 3, REMOVE, ONE_KEY, arguments::delifeq),
    control("discard", 1, NO_KEY, Control::Discard),
    local("echo", 2, Local::Echo),
    script("eval", false, false),
    script("eval_ro", false, true),
    script("evalsha", true, false),
    script("evalsha_ro", true, true),
    control("exec", 1, NO_KEY, Control::Exec),
    store("exists", -2, READ, ALL_KEYS, arguments::exists),
    store("expire", -3, REMOVE, ONE_KEY, arguments::expire),
    store("expireat", -3, REMOVE, ONE_KEY, arguments::expireat),
    store("expiretime", 2, READ, ONE_KEY, arguments::expiretime),
    store("flushall", -1, REMOVE, NO_KEY, arguments::flush),
    store("flushdb", -1, REMOVE, NO_KEY, arguments::flushdb),
    store("get", 2, READ, ONE_KEY, arguments::get),
    store("getdel", 2, REMOVE, ONE_KEY, arguments::getdel),
    store("getex", -2, REMOVE, ONE_KEY, arguments::getex),
    store("getrange", 4, SLOW_READ, ONE_KEY, arguments::getrange),
    store("getset", 3, WRITE, ONE_KEY, arguments::getset),
    local("hello", -1, Local::Hello),
    store("incr", 2, WRITE, ONE_KEY, arguments::incr),
    store("incrby", 3, WRITE, ONE_KEY, arguments::incrby),
    store("incrbyfloat", 3, WRITE, ONE_KEY, arguments::incrbyfloat),
    local("info", -1, Local::Info),
    store("keys", 2, SLOW_READ, NO_KEY, arguments::keys),
    store("mget", -2, READ, ALL_KEYS, arguments::mget),
    store("mset", -3, SLOW_WRITE, PAIRS, arguments::mset),
    store("msetnx", -3, SLOW_WRITE, PAIRS, arguments::msetnx),
    control("multi", 1, NO_KEY, Control::Multi),
    store("persist", 2, REMOVE, ONE_KEY, arguments::persist),
    store("pexpire", -3, REMOVE, ONE_KEY, arguments::pexpire),
    store("pexpireat", -3, REMOVE, ONE_KEY, arguments::pexpireat),
    store("pexpiretime", 2, READ, ONE_KEY, arguments::pexpiretime),
    local("ping", -1, Local::Ping),
    store("psetex", 4, SLOW_WRITE, ONE_KEY, arguments::psetex),
    subscription("psubscribe", -2, Control::Subscribe(Kind::Pattern)),
    store("pttl", 2, READ, ONE_KEY, arguments::pttl),
    store("publish", 3, MESSAGE, NO_KEY, arguments::publish),
    spec("pubsub", -2, SUBSCRIPTION, NO_KEY, Handler::Local(Local::PubSub)),
    subscription("punsubscribe", -1, Control::Unsubscribe(Kind::Pattern)),
    control("quit", -1, NO_KEY, Control::Quit),
    admin("quorate", -2, Local::Quorate),
    store("randomkey", 1, SLOW_READ, NO_KEY, arguments::randomkey),
    local("readonly", 1, Local::ReadOnly),
    local("readwrite", 1, Local::ReadWrite),
    store("rename", 3, REMOVE, TWO_KEYS, arguments::rename),
    store("renamenx", 3, REMOVE, TWO_KEYS, arguments::renamenx),
    control("reset", 1, NO_KEY, Control::Reset),
    local("role", 1, Local::Role),
    store("scan", -2, SLOW_READ, NO_KEY, arguments::scan),
    spec("script", -2, SCRIPTING, NO_KEY, Handler::Local(Local::Script)),
    store("select", 2, LOCAL, NO_KEY, arguments::select),
    local("sentinel", -2, Local::Sentinel),
    store("set", -3, SLOW_WRITE, ONE_KEY, arguments::set),
    store("setex", 4, SLOW_WRITE, ONE_KEY, arguments::setex),
    store("setnx", 3, WRITE, ONE_KEY, arguments::setnx),
    store("setrange", 4, SLOW_WRITE, ONE_KEY, arguments::setrange),
    admin("slowlog", -2, Local::SlowLog),
    store("strlen", 2, READ, ONE_KEY, arguments::strlen),
    subscription("subscribe", -2, Control::Subscribe(Kind::Channel)),
    store("substr", 4, SLOW_READ, ONE_KEY, arguments::getrange),
    local("time", 1, Local::Time),
    store("touch", -2, READ, ALL_KEYS, arguments::exists),
    store("ttl", 2, READ, ONE_KEY, arguments::ttl),
    store("type", 2, READ, ONE_KEY, arguments::key_type),
    store("unlink", -2, REMOVE, ALL_KEYS, arguments::del),
    subscription("unsubscribe", -1, Control::Unsubscribe(Kind::Channel)),
    local("unwatch", 1, Local::Unwatch),
    local("wait", 3, Local::Wait),
    spec("watch", -2, (Access::Read, LOCAL.1), ALL_KEYS, Handler::Control(Control::Watch)),
];

/// How a client calls a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Form {
    /// By its SHA-1 (`EVALSHA`).
    pub by_sha: bool,
    /// Without writes (`EVAL_RO`).
    pub is_read_only: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_store::Span;

    #[test]
    fn every_command_is_found_by_its_name_in_any_case() {
        assert!(TABLE.is_sorted_by(|a, b| a.name < b.name));
        for spec in table() {
            let found = lookup(spec.name.to_ascii_uppercase().as_bytes()).expect("in the table");
            assert_eq!(found.name, spec.name);
        }
        assert!(lookup(b"nosuch").is_none());
        assert!(lookup(b"get\0").is_none());
        assert!(lookup(b"").is_none());
        assert!(lookup(&[b'x'; 1_000]).is_none());
    }

    #[test]
    fn commands_that_add_data_have_the_flag_that_says_so() {
        for spec in table() {
            let Handler::Store(Parser::Function(parse)) = spec.handler else { continue };
            let ones = vec![Span { start: 0, end: 1 }; spec.arity.unsigned_abs() as usize];
            let command = parse(Args::new(b"1", &ones)).expect(spec.name);
            assert_eq!(command.adds_data(), spec.flags.contains(&"denyoom"), "{}", spec.name);
        }
    }

    #[test]
    fn every_command_is_documented() {
        let page = include_str!("../../../../docs/redis.md");
        for spec in table() {
            let name = spec.name.to_ascii_uppercase();
            // The name alone, or before a subcommand.
            let is_listed = [format!("`{name}`"), format!("`{name} ")];
            let is_listed = is_listed.iter().any(|name| page.contains(name));
            assert!(is_listed, "{name} is not in docs/redis.md");
        }
    }
}
