//! [`Permissions`] describes which commands, keys and channels a user may access.
//!
//! `Spec::authorize` first checks whether the user may call the command, and then checks each key
//! or channel. Some requests touch keys without naming them, such as `SCAN` and subscriptions to
//! keyspace notifications. We check those conservatively: we only compare the pattern's literal
//! prefix, and deny the request unless the prefix proves that it is allowed.

use super::RuleError;
use crate::pubsub::Kind;
use crate::wire::errors::ErrorText;
use crate::wire::keyword::is;
use quorate_store::category::{
    self, ADMIN, Categories, DANGEROUS, PUBSUB, READ, SCRIPTING, SLOW, WRITE,
};
use quorate_store::glob;

/// Commands in these categories are always denied unless a rule allows them.
const GUARDED: Categories = READ | WRITE | PUBSUB | SCRIPTING | ADMIN;

/// The categories of Redis 8 and Valkey's modules, in which Quorate has no commands.
const EMPTY_CATEGORIES: [&str; 9] =
    ["@array", "@bloom", "@cms", "@cuckoo", "@json", "@search", "@tdigest", "@timeseries", "@topk"];

const INFO: Call<'_> = Call { command: "info", argument: b"", categories: DANGEROUS | SLOW };

/// Who may make a call that none of their rules mentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// The call sets up the connection. Client libraries send these without being asked.
    Everybody,
    /// The call is only of use together with others, as `MULTI` and `SENTINEL` are.
    AnyGrant,
    /// The call shows the cluster's status, which goes with `INFO` or with administering it.
    Monitors,
    Nobody,
}

impl Fallback {
    fn of(Call { command, argument, categories }: Call<'_>) -> Self {
        let has = |subcommand| is(argument, subcommand);
        match command {
            _ if categories & GUARDED != 0 => Self::Nobody,
            "info" => Self::Nobody,
            "quorate" if has("status") || has("health") => Self::Monitors,
            "quorate" if has("read") => Self::Everybody,
            "acl" if has("whoami") => Self::Everybody,
            "client" if !has("list") => Self::Everybody,
            "auth" | "command" | "echo" | "hello" | "ping" | "quit" | "readonly" | "readwrite"
            | "reset" | "select" => Self::Everybody,
            _ => Self::AnyGrant,
        }
    }
}

/// What a `+` or `-` rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Selector {
    All,
    Category(Categories),
    /// A command, optionally narrowed to one subcommand.
    Command(String, Option<String>),
}

/// The parts of a request that rules can match on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    pub(crate) command: &'a str,
    /// The first argument, which may be a subcommand.
    pub(crate) argument: &'a [u8],
    pub(crate) categories: Categories,
}

impl Selector {
    fn covers(&self, Call { command, argument, categories }: Call<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Category(category) => categories & category != 0,
            Self::Command(name, subcommand) => {
                let is_named = |it: &String| argument.eq_ignore_ascii_case(it.as_bytes());
                name == command && subcommand.as_ref().is_none_or(is_named)
            }
        }
    }
}

impl std::fmt::Display for Selector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::All => f.write_str("@all"),
            Self::Category(it) => category::names(*it).try_for_each(|name| write!(f, "@{name}")),
            Self::Command(name, None) => f.write_str(name),
            Self::Command(name, Some(subcommand)) => write!(f, "{name}|{subcommand}"),
        }
    }
}

/// The patterns of the keys or channels that a user may access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Patterns(Vec<String>);

impl Patterns {
    fn all() -> Self {
        Self(vec!["*".into()])
    }

    /// Adds a pattern. `*` replaces all earlier ones, so `has_all` need only look at the first.
    pub(super) fn add(&mut self, pattern: &str) {
        self.0.retain(|earlier| pattern != "*" && pattern != earlier);
        self.0.push(pattern.into());
    }

    fn has_all(&self) -> bool {
        self.0.first().is_some_and(|pattern| pattern == "*")
    }

    /// Errs on the side of `false`, because it only compares the patterns' text.
    fn include(&self, other: &Self) -> bool {
        self.has_all() || other.0.iter().all(|pattern| self.0.contains(pattern))
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.0.iter().any(|pattern| glob::matches(pattern.as_bytes(), name, false))
    }

    /// Formats the patterns as rules, each prefixed with `operator`. Returns an empty string if
    /// there are none.
    pub(super) fn rules(&self, operator: char) -> String {
        self.0.iter().map(|pattern| format!("{operator}{pattern}")).collect::<Vec<_>>().join(" ")
    }
}

/// What a user may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// The command rules, each with a flag for allow or deny. The last rule that matches a command
    /// wins.
    rules: Vec<(bool, Selector)>,
    pub(super) keys: Patterns,
    pub(super) channels: Patterns,
}

impl Permissions {
    pub(super) fn unrestricted() -> Self {
        Self {
            rules: vec![(true, Selector::All)],
            keys: Patterns::all(),
            channels: Patterns::all(),
        }
    }

    /// Adds a rule such as `+@read`, `-flushall` or `-config|set`. The rule is passed without its
    /// sign. `exists` checks command and subcommand names.
    pub(super) fn add_rule(
        &mut self,
        allows: bool,
        name: &str,
        exists: fn(&str, Option<&str>) -> bool,
    ) -> Result<(), RuleError> {
        let name = name.to_ascii_lowercase();
        if EMPTY_CATEGORIES.contains(&&*name) {
            return Ok(());
        }
        let selector = if name == "@all" {
            Selector::All
        } else if let Some(name) = name.strip_prefix('@') {
            Selector::Category(category::named(name).ok_or(RuleError::UnknownCategory)?)
        } else {
            let (command, subcommand) =
                name.split_once('|').map_or((&*name, None), |(name, sub)| (name, Some(sub)));
            if !exists(command, subcommand) {
                return Err(RuleError::UnknownCommand);
            }
            if !allows && ["auth", "hello", "quit", "reset"].contains(&command) {
                return Err(RuleError::AlwaysAllowed);
            }
            Selector::Command(command.into(), subcommand.map(Into::into))
        };

        // `-@all` doesn't cover connection setup, so explicit denials must survive it.
        self.rules.retain(|(was_allowed, earlier)| match selector {
            Selector::All => !allows && !was_allowed,
            _ => *earlier != selector,
        });
        // There is no need to store `-@all`, because it is what every user starts with.
        if allows || selector != Selector::All {
            self.rules.push((allows, selector));
        }
        Ok(())
    }

    fn allows(&self, call: Call<'_>) -> bool {
        // A subcommand has a name such as `config|set`.
        let end = call.command.bytes().position(|byte| byte == b'|');
        let call = Call { command: end.map_or(call.command, |end| &call.command[..end]), ..call };
        if let Some((allows, _)) = self.rules.iter().rfind(|(_, it)| it.covers(call)) {
            return *allows;
        }
        match Fallback::of(call) {
            Fallback::Everybody => true,
            Fallback::AnyGrant => self.rules.iter().any(|(allows, _)| *allows),
            Fallback::Monitors => {
                self.allows(INFO) || self.allows(Call { categories: ADMIN, ..call })
            }
            Fallback::Nobody => false,
        }
    }

    /// Whether these permissions allow everything that `other` does.
    pub(super) fn include(&self, other: &Self) -> bool {
        self.keys.include(&other.keys)
            && self.channels.include(&other.channels)
            && crate::commands::calls().all(|call| self.allows(call) || !other.allows(call))
    }

    /// Checks the permission to call a command, without looking at its keys.
    ///
    /// # Errors
    /// Returns the same error reply as Redis.
    pub(crate) fn check_call(&self, user: &str, call: Call<'_>) -> Result<(), ErrorText> {
        if !self.allows(call) {
            let command = call.command;
            let text = format!("User {user} has no permissions to run the '{command}' command");
            return Err(format!("NOPERM {text}").into());
        }
        if call.categories & (READ | WRITE | SCRIPTING) != 0 && self.keys.0.is_empty() {
            return Err(NO_KEY.into());
        }
        if call.categories & PUBSUB != 0 && self.channels.0.is_empty() {
            return Err(NO_CHANNEL.into());
        }
        Ok(())
    }

    /// Checks the permission for a channel or a `PSUBSCRIBE` pattern. As in Redis, a pattern must
    /// exactly equal one of the user's patterns.
    ///
    /// # Errors
    /// Returns the same error reply as Redis.
    pub(crate) fn check_channel(&self, kind: Kind, name: &[u8]) -> Result<(), ErrorText> {
        let is_allowed = match kind {
            _ if self.channels.has_all() => true,
            Kind::Pattern => self.channels.0.iter().any(|pattern| pattern.as_bytes() == name),
            Kind::Channel | Kind::Shard => self.channels.matches(name),
        };
        if !is_allowed {
            return Err(NO_CHANNEL.into());
        }
        if self.has_all_keys() || self.may_be_notified(name) { Ok(()) } else { Err(NO_KEY.into()) }
    }

    /// Whether the user may access all keys and all channels.
    pub(crate) fn has_everything(&self) -> bool {
        self.keys.has_all() && self.channels.has_all()
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.keys.has_all()
    }

    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.keys.matches(key)
    }

    /// Whether the user may access every key that matches a pattern.
    pub(crate) fn has_matches(&self, pattern: &[u8]) -> bool {
        self.has_prefix(pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default())
    }

    /// Whether the user may access every key that begins with `prefix`.
    fn has_prefix(&self, prefix: &[u8]) -> bool {
        // A trailing star matches any suffix, unless it is escaped or inside a character class.
        let is_open = |it: &&String| it.ends_with('*') && !it.contains(['\\', '[']);
        self.keys.0.iter().filter(is_open).any(|it| glob::matches(it.as_bytes(), prefix, false))
    }

    /// Whether a subscription to a channel or pattern shows only keys that the user may access.
    fn may_be_notified(&self, name: &[u8]) -> bool {
        let literal = name.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
        let numbered = literal.strip_prefix(b"__keyspace@").unwrap_or_default();
        let digits = numbered.iter().take_while(|byte| byte.is_ascii_digit()).count();
        match numbered[digits..].strip_prefix(b"__:") {
            Some(prefix) if literal == name => self.has_key(prefix),
            Some(prefix) => self.has_prefix(prefix),
            None => !name.starts_with(b"__key") || self.has_all_keys(),
        }
    }

    /// Formats the command rules.
    pub(super) fn command_rules(&self) -> String {
        let allows_all = self.rules.first().is_some_and(|(_, first)| *first == Selector::All);
        let rule = |(allows, name): &(bool, Selector)| {
            format!("{}{name}", if *allows { '+' } else { '-' })
        };
        let rules =
            (!allows_all).then(|| "-@all".into()).into_iter().chain(self.rules.iter().map(rule));
        rules.collect::<Vec<_>>().join(" ")
    }
}

/// The reply to a command with a key that its user may not access.
pub(crate) const NO_KEY: &str = "NOPERM No permissions to access a key";
const NO_CHANNEL: &str =
    "NOPERM this user has no permissions to access one of the channels used as arguments";
