//! [`Permissions`]: the commands, keys and channels of a user.
//!
//! `Spec::authorize` asks first whether the command may be called, and then about each of its keys
//! or channels. Some requests reach keys that they do not name, such as `SCAN` and subscriptions to
//! keyspace notifications. The checks for those are conservative: they compare only the literal
//! prefix of a pattern, and deny what that does not prove.

use super::RuleError;
use crate::pubsub::Kind;
use crate::wire::errors::ErrorText;
use quorate_store::category::{self, ADMIN, Categories, PUBSUB, READ, SCRIPTING, WRITE};
use quorate_store::glob;

/// A command in one of these categories needs a rule that allows it. Any other affects only its
/// connection, or shows what is no secret: every user may call it, unless a rule denies it.
const GUARDED: Categories = READ | WRITE | PUBSUB | SCRIPTING | ADMIN;

/// What a rule with `+` or `-` names.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Selector {
    All,
    Category(Categories),
    /// A command, and one of its subcommands or all.
    Command(String, Option<String>),
}

/// A command, as far as rules can name it.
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
            // Otherwise `-@all +get` would deny `PING`, `SELECT` and `INFO`, without which most
            // libraries do not connect.
            Self::All => categories & GUARDED != 0,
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

    fn matches(&self, name: &[u8]) -> bool {
        self.0.iter().any(|pattern| glob::matches(pattern.as_bytes(), name, false))
    }

    /// The rules that add them, each behind `operator`; empty without any.
    pub(super) fn rules(&self, operator: char) -> String {
        self.0.iter().map(|pattern| format!("{operator}{pattern}")).collect::<Vec<_>>().join(" ")
    }
}

/// What a user may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// Whether each rule allows or denies. The last one that covers a command decides.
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

    /// Adds a rule such as `+@read`, `-flushall` or `-config|set`, without its sign. `exists` tests
    /// the name of a command, and that of a subcommand.
    pub(super) fn add_rule(
        &mut self,
        allows: bool,
        name: &str,
        exists: fn(&str, Option<&str>) -> bool,
    ) -> Result<(), RuleError> {
        let name = name.to_ascii_lowercase();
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

        // `-@all` does not cover what any user may call, such as `INFO`: denials must outlast it.
        self.rules.retain(|(was_allowed, earlier)| match selector {
            Selector::All => !allows && !was_allowed,
            _ => *earlier != selector,
        });
        // `-@all` is not stored: a guarded command without a rule is denied anyway.
        if allows || selector != Selector::All {
            self.rules.push((allows, selector));
        }
        Ok(())
    }

    /// Checks the permission to call a command, whatever its keys.
    ///
    /// # Errors
    /// The error reply of Redis.
    pub(crate) fn check_call(&self, user: &str, call: Call<'_>) -> Result<(), ErrorText> {
        // A subcommand has a name such as `config|set`.
        let end = call.command.bytes().position(|byte| byte == b'|');
        let command = end.map_or(call.command, |end| &call.command[..end]);
        let rule = self.rules.iter().rfind(|(_, it)| it.covers(Call { command, ..call }));
        if !rule.map_or(call.categories & GUARDED == 0, |(allows, _)| *allows) {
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

    /// Checks the permission for a channel, or for a pattern of `PSUBSCRIBE`. As in Redis, such a
    /// pattern must be one of the user's own, letter for letter.
    ///
    /// # Errors
    /// The error reply of Redis.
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
        // A star at the end that is neither escaped nor in a class matches whatever follows.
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

    /// The rules about commands.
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
