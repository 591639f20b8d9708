//! The command table, which lists each command's name, arity and handler. Data commands are
//! declared in the store ([`OPERATIONS`]). The rows in this module are the commands that the front
//! end handles itself.
//!
//! Every request, and every `redis.call` in a script, goes through `resolve` and `Spec::authorize`.
//! `resolve` checks the argument count, so handlers can index their arguments without checking. If
//! a subcommand needs a different handler or different ACL categories than its parent command, it
//! gets its own `Spec` outside the table.

pub(crate) mod arguments;
mod client;
pub(crate) mod cluster_versions;
pub(crate) mod config;
pub(crate) mod info;
pub(crate) mod local;
pub(crate) mod quorate_command;
pub(crate) mod sentinel;
pub(crate) mod subscriptions;
pub(crate) mod transaction;
pub(crate) mod wait;

use crate::pubsub::Kind;
use crate::scripts;
use crate::users::permissions::{self, Call, Permissions};
use crate::users::{KILL_CATEGORIES, User};
use crate::wire::errors::{ErrorText, wrong_arity};
use crate::wire::keyword::is;
use quorate_store::category::{
    self, ADMIN, CONNECTION, Categories, DANGEROUS, FAST, PUBSUB, READ, SCRIPTING, SLOW,
    TRANSACTION, WRITE,
};
use quorate_store::{Args, Command, Items, Keys, OPERATIONS, Operation, accepts};
use std::sync::LazyLock;

/// Converts a request's arguments, including the command name, into a store command.
type Parse = for<'a> fn(Args<'a>) -> Result<Command<'a>, ErrorText>;

/// How a request is converted into a store command.
#[derive(Clone, Copy, Debug)]
pub enum Parser {
    /// This function parses the arguments.
    Function(Parse),
    /// The store parses the arguments.
    Call(&'static Operation),
    /// `EVAL` and its variants.
    Script(Form),
    /// `SCRIPT LOAD`.
    ScriptLoad,
}

impl Parser {
    /// Builds the store command for a request from `user`. Commands only borrow their data, so
    /// `buffer` stores whatever is not in the request itself: a script's SHA-1, and the caller's
    /// name and address.
    #[inline]
    pub(crate) fn parse<'a>(
        self,
        args: Args<'a>,
        user: &str,
        peer: &str,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Command<'a>, ErrorText> {
        match self {
            Parser::Function(parse) => parse(args),
            Parser::Call(operation) => {
                // We pick the random seed here because the state machine must be deterministic.
                let seed = if operation.is_random { quorate::random() } else { 0 };
                Ok(Command::Call { operation, seed, args: Items::Args(args.from(1)) })
            }
            Parser::Script(form) => scripts::parse_call(form, args, user, peer, buffer),
            Parser::ScriptLoad => scripts::parse_load(args, buffer),
        }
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
    /// Whether the earlier commands in the batch must be executed first, either because they affect
    /// this command's reply or because this command would change how they are executed.
    pub fn is_barrier(self) -> bool {
        use Local::{Config, Info, PubSub, Quorate, ReadOnly, ReadWrite, SlowLog, Wait};
        matches!(self, Config | Info | PubSub | Quorate | SlowLog | Wait | ReadOnly | ReadWrite)
    }

    /// Whether the command has no side effects and may produce a long reply. These are the only
    /// commands that we can skip when a transaction's replies grow too large.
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
}

/// The part of the server that executes a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// The store.
    Store(Parser),
    /// The front end.
    Local(Local),
    /// The front end, which runs it immediately even inside `MULTI`.
    Control(Control),
}

/// One row of the command table.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The name in lower case.
    pub name: &'static str,
    /// The name packed into a number. The table is sorted by it.
    key: u128,
    /// The number of arguments, including the name. A negative value `-N` means at least `N`.
    pub arity: i32,
    /// The command's ACL categories.
    pub categories: Categories,
    /// Which arguments are keys. For a script, the keys follow the key count.
    keys: Keys,
    /// The part of the server that executes the command.
    pub handler: Handler,
}

/// Whether an ACL rule may refer to this command and, if given, this subcommand.
pub fn exists(command: &str, subcommand: Option<&str>) -> bool {
    // ACL files written for Redis or Valkey may name their other commands and subcommands, or those
    // of their modules. Any other name is an error, because it could be a misspelled denial.
    // `CLUSTER` is listed because its row lacks the subcommands that such files mention.
    const ONLY_IN_REDIS: &str = include_str!("only_in_redis.txt");
    const MODULES: &str = "_ft bf cf cms ft json search tdigest timeseries topk ts";

    let checked_late = late_subcommands(command);
    let has = |names: &str, name: &str| names.split_whitespace().any(|known| known == name);
    let is_known = |name| {
        has(checked_late, name)
            || has(ONLY_IN_REDIS, &format!("{command}|{name}"))
            || subcommands(command).iter().any(|(known, _)| *known == name)
    };
    has(ONLY_IN_REDIS, command)
        || command.split_once('.').is_some_and(|(module, _)| has(MODULES, module))
        || lookup(command.as_bytes()).is_some() && subcommand.is_none_or(is_known)
}

/// The subcommands of a command that only checks them when it runs.
fn late_subcommands(command: &str) -> &'static str {
    match command {
        "memory" => "usage",
        _ => "",
    }
}

impl Spec {
    /// Checks that `user` may call this command with these arguments.
    ///
    /// Unlike in Redis, a user who is restricted to some keys cannot flush the other keys or list
    /// their names.
    ///
    /// # Errors
    /// Returns the error reply if permission is denied.
    pub(crate) fn authorize(&self, user: &User, args: Args<'_>) -> Result<(), ErrorText> {
        let permissions = &user.permissions;
        let argument = args.get(1).unwrap_or_default();
        let call = Call { command: self.name, argument, categories: self.categories };
        permissions.check_call(user.name(), call)?;
        if self.categories & PUBSUB != 0 {
            return self.authorize_channels(permissions, args);
        }
        if permissions.has_all_keys() {
            return Ok(());
        }

        let has_keys = match (self.name, self.handler) {
            // A backup contains all keys.
            ("quorate", _) => !is(argument, "backup"),
            // Slow log entries reveal every user's keys and values.
            ("slowlog", _) => !is(argument, "get"),
            // A `BY` or `GET` pattern reads keys that are only known once the command runs.
            ("sort" | "sort_ro", _) if args.from(2).iter().any(|it| it.contains(&b'*')) => false,
            (_, Handler::Store(Parser::Call(operation))) if !self.has_keys() => {
                let pattern = operation.pattern_of(&args.from(1).iter().collect::<Vec<_>>());
                pattern.is_none_or(|pattern| permissions.has_matches(pattern))
            }
            _ => self.keys_of(args).into_iter().all(|key| permissions.has_key(key)),
        };
        if has_keys { Ok(()) } else { Err(permissions::NO_KEY.into()) }
    }

    fn authorize_channels(
        &self,
        permissions: &Permissions,
        args: Args<'_>,
    ) -> Result<(), ErrorText> {
        let (kind, channels) = match self.handler {
            // This also covers transactions and scripts, and applies regardless of the user's
            // permissions.
            Handler::Store(_) if self.name == "publish" && sentinel::is_reserved(args.at(1)) => {
                let text = "ERR this channel is reserved for Sentinel events, which only the server may \
                     publish. Use another channel name";
                return Err(text.into());
            }
            Handler::Store(_) => (Kind::Channel, args.from(1).first(1)),
            Handler::Control(Control::Subscribe(kind)) => (kind, args.from(1)),
            Handler::Local(_) if is(args.at(1), "numsub") || is(args.at(1), "shardnumsub") => {
                (Kind::Channel, args.from(2))
            }
            _ => return Ok(()),
        };
        channels.iter().try_for_each(|channel| permissions.check_channel(kind, channel))
    }

    /// This command's index in [`table`]. For a subcommand, it is the parent command's index.
    pub(crate) fn index(&self) -> usize {
        let container = || lookup(self.name.split('|').next()?.as_bytes());
        let index = TABLE.element_offset(self).or_else(|| TABLE.element_offset(container()?));
        index.expect("every command is in the table")
    }

    /// Whether the command's arguments include keys.
    pub fn has_keys(&self) -> bool {
        !matches!(self.keys, Keys::None | Keys::Any | Keys::Matching | Keys::Scanned)
    }

    /// Returns the arguments of a request that are keys.
    pub fn keys_of<'a>(&self, args: Args<'a>) -> Vec<&'a [u8]> {
        self.keys.among(self.name, &args.from(1).iter().collect::<Vec<_>>())
    }

    /// The first key position, last key position and step, as `COMMAND` reports them. A negative
    /// position counts from the end. All three are 0 if the command has no keys, or if their
    /// positions depend on the arguments.
    pub fn key_positions(&self) -> [i64; 3] {
        match self.keys {
            Keys::First(count) => [1, count as i64, 1],
            Keys::Second => [2, 2, 1],
            Keys::AllBut(count) => [1, -1 - count as i64, 1],
            Keys::Pairs => [1, -1, 2],
            _ => [0; 3],
        }
    }

    /// The flags that `COMMAND` reports.
    pub fn flags(&self) -> Vec<&'static str> {
        let has = |categories| self.categories & categories != 0;
        let operation = self.operation();
        let is_local = !matches!(self.handler, Handler::Store(_));
        let flags = [
            ("write", has(WRITE)),
            ("readonly", has(READ) && !is_local),
            ("denyoom", operation.is_some_and(|operation| operation.adds_data)),
            ("admin", has(ADMIN)),
            ("pubsub", has(PUBSUB)),
            ("noscript", has(ADMIN | SCRIPTING) || (has(PUBSUB) && is_local)),
            ("blocking", has(category::BLOCKING)),
            ("loading", is_local),
            ("stale", is_local),
            ("fast", has(FAST)),
            ("movablekeys", self.has_keys() && self.key_positions() == [0; 3]),
        ];
        flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect()
    }

    fn operation(&self) -> Option<&'static Operation> {
        match self.handler {
            Handler::Store(Parser::Call(operation)) => Some(operation),
            _ => None,
        }
    }
}

/// If this command publishes a message, returns the channel's kind and name.
pub(crate) fn published<'a>(command: &Command<'a>) -> Option<(Kind, &'a [u8])> {
    match command {
        Command::Call { operation, args, .. } if operation.has(PUBSUB) => {
            let kind = if operation.name == "spublish" { Kind::Shard } else { Kind::Channel };
            Some((kind, args.iter().next()?))
        }
        _ => None,
    }
}

/// The subcommands of a command with their arities. Empty for a command without subcommands.
pub fn subcommands(name: &str) -> &'static [(&'static str, i32)] {
    match name {
        "acl" => &[
            ("cat", -2),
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
        // We leave out `COMMAND DOCS`, so that redis-cli falls back to its built-in help and
        // completion.
        "command" => &[("count", 2), ("getkeys", -4), ("help", 2), ("info", -2), ("list", -2)],
        "config" => &[("get", -3), ("help", 2), ("resetstat", 2), ("set", -4)],
        "pubsub" => &[
            ("channels", -2),
            ("help", 2),
            ("numpat", 2),
            ("numsub", -2),
            ("shardchannels", -2),
            ("shardnumsub", -2),
        ],
        "quorate" => &[
            ("activate", 3),
            ("backup", -2),
            ("checkpoint", -2),
            ("endsession", -3),
            ("health", 2),
            ("help", 2),
            ("init", -2),
            ("members", 3),
            ("read", 3),
            ("rebuild", -2),
            ("resettime", -2),
            ("sessions", -2),
            ("slot", 2),
            ("status", 2),
            ("transfer", -2),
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
        "xgroup" => &[
            ("create", -5),
            ("createconsumer", 5),
            ("delconsumer", 5),
            ("destroy", 4),
            ("help", 2),
            ("setid", -5),
        ],
        "xinfo" => &[("consumers", 4), ("groups", 3), ("help", 2), ("stream", -3)],
        _ => &[],
    }
}

/// Looks up a request's command, and checks the subcommand and the argument count.
///
/// # Errors
/// Returns the same error reply as Redis 7.0.
pub fn resolve(args: Args<'_>) -> Result<&'static Spec, ErrorText> {
    let spec = args.get(0).and_then(lookup).ok_or_else(|| unknown_command(args))?;
    if !accepts(spec.arity, args.len()) {
        return Err(wrong_arity(spec.name));
    }

    // `COMMAND INFO` describes one command per argument, so limiting the arguments bounds the
    // reply.
    if spec.name == "command" && args.len() > COMMAND_ARGUMENTS_MAX {
        return Err(wrong_arity(spec.name));
    }

    let (known, Some(word)) = (subcommands(spec.name), args.get(1)) else {
        return Ok(spec);
    };
    match known.iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())) {
        _ if known.is_empty() => Ok(spec),
        // The handler rejects the request if a store setting is combined with other settings.
        Some((name, arity)) if accepts(*arity, args.len()) => Ok(match (spec.name, *name) {
            ("config", "set") if arguments::is_store_setting(args.at(2)) => &CONFIG_SET,
            _ => of_subcommand(spec, name),
        }),
        Some((name, _)) => Err(wrong_arity(&format!("{}|{name}", spec.name))),
        None => {
            let word = String::from_utf8_lossy(&word[..word.len().min(QUOTED_BYTES)]);
            let container = spec.name.to_ascii_uppercase();
            Err(format!("ERR unknown subcommand '{word}'. Try {container} HELP.").into())
        }
    }
}

/// The row that applies to a subcommand of `spec`.
fn of_subcommand(spec: &'static Spec, name: &str) -> &'static Spec {
    match (spec.name, name) {
        ("client", "kill") => &CLIENT_KILL,
        ("acl", "cat" | "help" | "whoami") => &ACL_ANY,
        ("quorate", "health" | "help" | "read" | "slot" | "status") => &QUORATE_ANY,
        ("script", "exists") => &SCRIPT_EXISTS,
        ("script", "flush") => &SCRIPT_FLUSH,
        ("script", "load") => &SCRIPT_LOAD,
        _ => spec,
    }
}

/// Every call that ACL rules can tell apart from the others.
pub(crate) fn calls() -> impl Iterator<Item = Call<'static>> {
    table().iter().flat_map(|spec| {
        let names = subcommands(spec.name).iter().map(|(name, _)| *name);
        names.chain(late_subcommands(spec.name).split(' ')).map(move |name| {
            let Spec { name: command, categories, .. } = *of_subcommand(spec, name);
            Call { command, argument: name.as_bytes(), categories }
        })
    })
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

/// Packs a lowercased name into a number that sorts the same way. Comparing numbers instead of
/// strings halves the lookup time.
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
        // Redis formats these as C strings, so it stops at the first zero byte.
        let end = bytes.iter().take(limit).position(|byte| *byte == 0);
        let end = end.unwrap_or(bytes.len().min(limit));
        String::from_utf8_lossy(&bytes[..end]).into_owned()
    };

    let name = quote(args.get(0).unwrap_or(b""), QUOTED_BYTES);
    if ["save", "bgsave"].iter().any(|command| name.eq_ignore_ascii_case(command)) {
        return format!("ERR unknown command '{name}'. To save a snapshot, run `quorate backup`")
            .into();
    }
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

/// The table key of a name, evaluated at compile time.
const fn key(name: &str) -> u128 {
    match pack(name.as_bytes()) {
        Some(key) => key,
        None => panic!("names in the table have at most 16 bytes"),
    }
}

const fn spec(name: &'static str, arity: i32, categories: Categories, handler: Handler) -> Spec {
    let categories = category::completed(categories);
    Spec { name, key: key(name), arity, categories, keys: Keys::None, handler }
}

const fn local(name: &'static str, arity: i32, categories: Categories, local: Local) -> Spec {
    spec(name, arity, categories, Handler::Local(local))
}

const fn control(name: &'static str, arity: i32, categories: Categories, control: Control) -> Spec {
    spec(name, arity, categories, Handler::Control(control))
}

const fn parsed(name: &'static str, arity: i32, categories: Categories, parse: Parse) -> Spec {
    spec(name, arity, categories, Handler::Store(Parser::Function(parse)))
}

const fn script(name: &'static str, form: Form) -> Spec {
    Spec {
        keys: Keys::Counted(1),
        ..spec(name, -3, SCRIPTING, Handler::Store(Parser::Script(form)))
    }
}

fn of_store(operation: &'static Operation) -> Spec {
    let Operation { name, arity, categories, keys, .. } = *operation;
    Spec { keys, ..spec(name, arity, categories, Handler::Store(Parser::Call(operation))) }
}

fn subcommand_of_store(name: &str) -> Spec {
    of_store(OPERATIONS.iter().find(|it| it.name == name).expect("a row of the store"))
}

/// The categories of the commands that change or export the cluster.
const OPERATOR: Categories = ADMIN | DANGEROUS;

static CLIENT_KILL: Spec = local("client|kill", -3, KILL_CATEGORIES, Local::Client);
/// `CONFIG SET` of a setting in the replicated state.
static CONFIG_SET: Spec = parsed("config|set", -4, OPERATOR, arguments::config_set);
/// The `ACL` and `QUORATE` subcommands that are not reserved for operators.
static ACL_ANY: Spec = local("acl", -2, SLOW, Local::Acl);
static QUORATE_ANY: Spec = local("quorate", -2, SLOW, Local::Quorate);

/// The script cache is replicated state, so this subcommand goes to the store.
static SCRIPT_EXISTS: LazyLock<Spec> = LazyLock::new(|| subcommand_of_store("script|exists"));
static SCRIPT_FLUSH: LazyLock<Spec> = LazyLock::new(|| subcommand_of_store("script|flush"));
static SCRIPT_LOAD: Spec = spec("script|load", 3, SCRIPTING, Handler::Store(Parser::ScriptLoad));

static TABLE: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let commands = OPERATIONS.iter().filter(|operation| !operation.name.contains('|'));
    let mut table: Vec<Spec> = commands.map(of_store).collect();
    table.extend(ROWS);
    table.sort_unstable_by_key(|spec| spec.key);
    table
});

/// A few rows have different categories than in Redis. `ROLE`, `SENTINEL` and `CLIENT LIST` are not
/// restricted to operators, because every Sentinel or job queue client needs them. `WATCH` also
/// counts as a read, because it reveals when a key changes.
#[rustfmt::skip]
static ROWS: &[Spec] = &[
    local("acl", -2, OPERATOR, Local::Acl),
    local("auth", -2, CONNECTION | FAST, Local::Auth),
    local("client", -2, CONNECTION, Local::Client),
    local("cluster", -2, SLOW, Local::Cluster),
    local("command", -1, CONNECTION, Local::Command),
    local("config", -2, OPERATOR, Local::Config),
    control("discard", 1, TRANSACTION | FAST, Control::Discard),
    local("echo", 2, CONNECTION | FAST, Local::Echo),
    script("eval", Form { by_sha: false, is_read_only: false }),
    script("eval_ro", Form { by_sha: false, is_read_only: true }),
    script("evalsha", Form { by_sha: true, is_read_only: false }),
    script("evalsha_ro", Form { by_sha: true, is_read_only: true }),
    control("exec", 1, TRANSACTION, Control::Exec),
    local("hello", -1, CONNECTION | FAST, Local::Hello),
    local("info", -1, DANGEROUS, Local::Info),
    control("multi", 1, TRANSACTION | FAST, Control::Multi),
    local("ping", -1, CONNECTION | FAST, Local::Ping),
    control("psubscribe", -2, PUBSUB, Control::Subscribe(Kind::Pattern)),
    local("pubsub", -2, PUBSUB, Local::PubSub),
    control("punsubscribe", -1, PUBSUB, Control::Unsubscribe(Kind::Pattern)),
    control("quit", -1, CONNECTION | FAST, Control::Quit),
    local("quorate", -2, OPERATOR, Local::Quorate),
    local("readonly", 1, CONNECTION | FAST, Local::ReadOnly),
    local("readwrite", 1, CONNECTION | FAST, Local::ReadWrite),
    control("reset", 1, CONNECTION | FAST, Control::Reset),
    local("role", 1, FAST, Local::Role),
    local("script", -2, SCRIPTING, Local::Script),
    parsed("select", 2, CONNECTION | FAST, arguments::select),
    local("sentinel", -2, SLOW, Local::Sentinel),
    local("slowlog", -2, OPERATOR, Local::SlowLog),
    control("ssubscribe", -2, PUBSUB, Control::Subscribe(Kind::Shard)),
    control("subscribe", -2, PUBSUB, Control::Subscribe(Kind::Channel)),
    control("sunsubscribe", -1, PUBSUB, Control::Unsubscribe(Kind::Shard)),
    local("time", 1, FAST, Local::Time),
    control("unsubscribe", -1, PUBSUB, Control::Unsubscribe(Kind::Channel)),
    local("unwatch", 1, TRANSACTION | FAST, Local::Unwatch),
    local("wait", 3, CONNECTION, Local::Wait),
    local("waitaof", 4, CONNECTION, Local::Wait),
    Spec { keys: Keys::AllBut(0), ..control("watch", -2, TRANSACTION | READ | FAST, Control::Watch) },
];

/// How a client calls a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Form {
    /// The script is identified by its SHA-1 (`EVALSHA`).
    pub by_sha: bool,
    /// The script may not write (`EVAL_RO`).
    pub is_read_only: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn every_command_is_documented() {
        let page = include_str!("../../../../docs/server/redis.md");
        for spec in table() {
            let name = spec.name.to_ascii_uppercase();
            // The name may appear alone or followed by a subcommand.
            let is_listed = [format!("`{name}`"), format!("`{name} ")];
            let is_listed = is_listed.iter().any(|name| page.contains(name));
            assert!(is_listed, "{name} is not in docs/server/redis.md");
        }
    }
}
