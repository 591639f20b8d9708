//! [`Permissions`]: the commands, keys and channels of a user.

use crate::wire::errors::ErrorText;
use quorate_store::glob;

/// The category that a user needs to call a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any user, unless a rule names the command: it affects only the connection, or shows what is
    /// no secret.
    Any,
    /// Reads data.
    Read,
    /// Changes data.
    Write,
    /// Sends or receives messages.
    PubSub,
    /// Runs or loads scripts. Their commands need their own categories, too.
    Scripting,
    /// Changes or exports the cluster.
    Admin,
}

/// What a rule with `+` or `-` names.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Selector {
    All,
    Category(Access),
    /// The administrative commands, and those of [`DANGEROUS`].
    Dangerous,
    /// A command, and one of its subcommands or all.
    Command(String, Option<String>),
}

/// Categories by their names.
const CATEGORIES: [(&str, Selector); 7] = [
    ("all", Selector::All),
    ("read", Selector::Category(Access::Read)),
    ("write", Selector::Category(Access::Write)),
    ("pubsub", Selector::Category(Access::PubSub)),
    ("scripting", Selector::Category(Access::Scripting)),
    ("admin", Selector::Category(Access::Admin)),
    ("dangerous", Selector::Dangerous),
];

/// As in Redis.
const DANGEROUS: [&str; 4] = ["flushall", "flushdb", "info", "keys"];

/// The names for `ACL CAT`.
pub(super) fn categories() -> impl ExactSizeIterator<Item = String> {
    CATEGORIES.into_iter().skip(1).map(|(name, _)| name.to_owned())
}

/// A command, as far as rules can name it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    pub(crate) command: &'a str,
    /// The first argument, which may be a subcommand.
    pub(crate) argument: &'a [u8],
    pub(crate) access: Access,
}

impl Selector {
    fn covers(&self, Call { command, argument, access }: Call<'_>) -> bool {
        match self {
            Self::All => access != Access::Any,
            Self::Category(category) => access == *category,
            Self::Dangerous => access == Access::Admin || DANGEROUS.contains(&command),
            Self::Command(name, subcommand) => {
                let is_named = |it: &String| argument.eq_ignore_ascii_case(it.as_bytes());
                name == command && subcommand.as_ref().is_none_or(is_named)
            }
        }
    }
}

impl std::fmt::Display for Selector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self, CATEGORIES.iter().find(|(_, category)| category == self)) {
            (Self::Command(name, None), _) => f.write_str(name),
            (Self::Command(name, Some(subcommand)), _) => write!(f, "{name}|{subcommand}"),
            (_, category) => write!(f, "@{}", category.map_or("", |(name, _)| name)),
        }
    }
}

/// What a user may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// Whether each rule allows or denies. The last one that covers a command decides.
    rules: Vec<(bool, Selector)>,
    /// Patterns of the keys that the user may access.
    keys: Vec<String>,
    pub(super) has_channels: bool,
}

impl Permissions {
    pub(super) fn unrestricted() -> Self {
        Self { rules: vec![(true, Selector::All)], keys: vec!["*".into()], has_channels: true }
    }

    /// Adds a rule such as `+@read`, `-flushall` or `-config|set`, without its sign. `exists` tests
    /// the name of a command, and that of a subcommand.
    pub(super) fn add_rule(
        &mut self,
        allows: bool,
        name: &str,
        exists: fn(&str, Option<&str>) -> bool,
    ) -> Result<(), String> {
        let name = name.to_ascii_lowercase();
        let selector = if let Some(category) = name.strip_prefix('@') {
            let found = CATEGORIES.into_iter().find(|(name, _)| *name == category);
            let known = || CATEGORIES.map(|(name, _)| name).join(", ");
            found.ok_or_else(|| format!("the categories are {}", known()))?.1
        } else {
            let (command, subcommand) =
                name.split_once('|').map_or((&*name, None), |(name, sub)| (name, Some(sub)));
            if !exists(command, subcommand) {
                return Err("there is no such command".into());
            }
            if !allows && ["auth", "hello", "quit", "reset"].contains(&command) {
                return Err("this command works without a login, so it cannot be denied".into());
            }
            Selector::Command(command.into(), subcommand.map(Into::into))
        };

        // `-@all` does not cover what any user may call, such as `INFO`: denials must outlast it.
        self.rules.retain(|(was_allowed, earlier)| match selector {
            Selector::All => !allows && !was_allowed,
            _ => *earlier != selector,
        });
        if allows || selector != Selector::All {
            self.rules.push((allows, selector));
        }
        Ok(())
    }

    /// Adds a pattern of keys, or removes all.
    pub(super) fn add_keys(&mut self, pattern: Option<&str>) {
        self.keys.retain(|earlier| pattern.is_some_and(|new| new != "*" && new != earlier));
        self.keys.extend(pattern.map(Into::into));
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
        if !rule.map_or(call.access == Access::Any, |(allows, _)| *allows) {
            let command = call.command;
            let text = format!("User {user} has no permissions to run the '{command}' command");
            return Err(format!("NOPERM {text}").into());
        }
        match call.access {
            Access::Read | Access::Write | Access::Scripting if self.keys.is_empty() => {
                Err(NO_KEY.into())
            }
            Access::PubSub if !self.has_channels => {
                let text = "this user has no permissions to access one of the channels used as \
                            arguments";
                Err(format!("NOPERM {text}").into())
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.keys.first().is_some_and(|pattern| pattern == "*")
    }

    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|pattern| glob::matches(pattern.as_bytes(), key, false))
    }

    /// Whether the user may access every key that begins with `prefix`.
    pub(crate) fn has_prefix(&self, prefix: &[u8]) -> bool {
        // A star at the end that is neither escaped nor in a class matches whatever follows.
        let is_open = |it: &&String| it.ends_with('*') && !it.contains(['\\', '[']);
        self.keys.iter().filter(is_open).any(|it| glob::matches(it.as_bytes(), prefix, false))
    }

    /// Whether a subscription to a channel or pattern shows only keys that the user may access.
    pub(crate) fn may_be_notified(&self, name: &[u8]) -> bool {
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

    /// The rules about keys; empty without any.
    pub(super) fn key_rules(&self) -> String {
        self.keys.iter().map(|pattern| format!("~{pattern}")).collect::<Vec<_>>().join(" ")
    }
}

/// The reply to a command with a key that its user may not access.
pub(crate) const NO_KEY: &str = "NOPERM No permissions to access a key";
