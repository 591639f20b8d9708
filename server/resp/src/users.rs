//! Users of the client port, with the rules and the file format of Redis' `ACL` commands.
//!
//! A user has passwords and the categories `read`, `write`, `pubsub`, `scripting` and `admin`.
//! As in Redis, every replica has users of its own: distribute the file, or send a change to each
//! replica.
//!
//! Unlike Redis, rules cannot name single commands or patterns of keys. Such a rule is an error:
//! ignoring it would grant more than intended.
//!
//! # Why users are not replicated
//!
//! A replica must authenticate clients before it has a quorum, because that is when an operator
//! needs `quorate status`. Password hashes also stay out of the log and of backups, and the file
//! can be distributed with the configuration.

use crate::files;
use crate::hex;
use crate::wire::errors::ErrorText;
use crate::wire::writer::Writer;
use quorate_store::Args;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

/// The user of connections that have not sent `AUTH`, and of `AUTH` without a name.
pub const DEFAULT_USER: &str = "default";

/// What a user needs to call a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any user: it affects only the connection, or shows what is no secret.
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

/// Categories by their names.
const CATEGORIES: [(&str, Access); 5] = [
    ("read", Access::Read),
    ("write", Access::Write),
    ("pubsub", Access::PubSub),
    ("scripting", Access::Scripting),
    ("admin", Access::Admin),
];

type PasswordHash = [u8; 32];

/// A user and what it may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    name: String,
    is_enabled: bool,
    needs_no_password: bool,
    passwords: Vec<PasswordHash>,
    /// Whether the user may access keys.
    has_keys: bool,
    /// Whether the user may access channels.
    has_channels: bool,
    categories: Vec<Access>,
}

impl User {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// A user with all permissions and without a password.
    fn unrestricted(name: &str) -> Self {
        let categories = CATEGORIES.map(|(_, category)| category).to_vec();
        Self {
            is_enabled: true,
            needs_no_password: true,
            has_keys: true,
            has_channels: true,
            categories,
            ..Self::new(name)
        }
    }

    /// The name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Changes the user by one rule, such as `on`, `>password` or `+@read`.
    fn apply(&mut self, rule: &str) -> Result<(), String> {
        match rule {
            "on" => self.is_enabled = true,
            "off" => self.is_enabled = false,
            "nopass" => {
                self.needs_no_password = true;
                self.passwords.clear();
            }
            "resetpass" => {
                self.needs_no_password = false;
                self.passwords.clear();
            }
            "reset" => *self = Self::new(&self.name),
            "allkeys" | "~*" => self.has_keys = true,
            "resetkeys" => self.has_keys = false,
            "allchannels" | "&*" => self.has_channels = true,
            "resetchannels" => self.has_channels = false,
            "allcommands" => self.apply("+@all")?,
            "nocommands" => self.apply("-@all")?,
            _ => self.apply_operator(rule)?,
        }
        Ok(())
    }

    fn apply_operator(&mut self, rule: &str) -> Result<(), String> {
        if let Some(category) = rule.strip_prefix("+@").or_else(|| rule.strip_prefix("-@")) {
            let named = CATEGORIES.iter().filter(|(name, _)| ["all", name].contains(&category));
            let named: Vec<Access> = named.map(|(_, category)| *category).collect();
            if named.is_empty() {
                return Err(
                    "the categories are all, read, write, pubsub, scripting and admin".into()
                );
            }
            self.categories.retain(|category| !named.contains(category));
            if rule.starts_with('+') {
                self.categories.extend(named);
            }
            return Ok(());
        }

        let (operator, text) = rule.split_at_checked(1).ok_or("not a rule")?;
        let hash = match operator {
            ">" | "<" => Sha256::digest(text).into(),
            "#" | "!" => hex::decode(text.as_bytes()).ok_or("a hash has 64 hexadecimal digits")?,
            "~" | "%" => return Err("the only pattern of keys is ~*".into()),
            "&" => return Err("the only pattern of channels is &*".into()),
            "+" | "-" => return Err("permissions are by category, such as +@read".into()),
            _ => return Err("not a rule".into()),
        };
        self.passwords.retain(|password| *password != hash);
        if matches!(operator, ">" | "#") {
            self.passwords.push(hash);
            self.needs_no_password = false;
        }
        Ok(())
    }

    fn accepts(&self, password: &[u8]) -> bool {
        let hash: PasswordHash = Sha256::digest(password).into();
        self.is_enabled && (self.needs_no_password || self.passwords.contains(&hash))
    }

    /// Checks the permission to call a command.
    ///
    /// # Errors
    /// The error reply of Redis.
    pub(crate) fn authorize(&self, access: Access, command: &str) -> Result<(), ErrorText> {
        if access == Access::Any {
            return Ok(());
        }
        if !self.categories.contains(&access) {
            let name = &self.name;
            let text = format!("User {name} has no permissions to run the '{command}' command");
            return Err(format!("NOPERM {text}").into());
        }
        match access {
            Access::Read | Access::Write | Access::Scripting if !self.has_keys => {
                Err("NOPERM No permissions to access a key".into())
            }
            Access::PubSub if !self.has_channels => {
                let text = "this user has no permissions to access one of the channels used as \
                            arguments";
                Err(format!("NOPERM {text}").into())
            }
            _ => Ok(()),
        }
    }

    fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_enabled { "on" } else { "off" }];
        flags.extend(self.needs_no_password.then_some("nopass"));
        flags
    }

    fn categories(&self) -> String {
        let has = |category| self.categories.contains(&category);
        if CATEGORIES.iter().all(|(_, category)| has(*category)) {
            return "+@all".into();
        }
        let granted = CATEGORIES.iter().filter(|(_, category)| has(*category));
        granted.fold("-@all".into(), |text, (name, _)| format!("{text} +@{name}"))
    }

    /// The rules that create this user, as a line of the file.
    fn line(&self) -> String {
        let mut line = format!("user {} {}", self.name, self.flags().join(" "));
        for hash in &self.passwords {
            let _ = write!(line, " #{}", hex::encode(hash));
        }
        let keys = if self.has_keys { "~*" } else { "resetkeys" };
        let channels = if self.has_channels { "&*" } else { "resetchannels" };
        format!("{line} {keys} {channels} {}", self.categories())
    }
}

/// The users of one replica.
#[derive(Debug)]
pub struct Users {
    file: Option<PathBuf>,
    users: RwLock<BTreeMap<String, Arc<User>>>,
    /// Increases with each change. Connections then look up their user again.
    version: AtomicU64,
}

impl Default for Users {
    /// One unrestricted user without a password.
    fn default() -> Self {
        let default = Arc::new(User::unrestricted(DEFAULT_USER));
        Self {
            file: None,
            users: RwLock::new(BTreeMap::from([(DEFAULT_USER.to_owned(), default)])),
            version: AtomicU64::new(0),
        }
    }
}

impl Users {
    /// Reads a file with a line `user NAME RULE…` for each user. Without the user `default`, each
    /// connection must authenticate.
    ///
    /// # Errors
    /// A text with the file and the line.
    pub fn open(file: &Path) -> Result<Self, String> {
        let users = Self { file: Some(file.to_owned()), ..Self::default() };
        users.load()?;
        Ok(users)
    }

    fn load(&self) -> Result<(), String> {
        let file = self.file()?;
        let name = file.display();
        let text = std::fs::read_to_string(file)
            .map_err(|error| format!("cannot read the users in {name}: {error}"))?;

        let mut users = BTreeMap::new();
        for (index, line) in text.lines().enumerate() {
            let mut words = line.split_whitespace();
            let user = match words.next() {
                None => continue,
                Some(word) if word.starts_with('#') => continue,
                Some("user") => words.next(),
                Some(_) => None,
            };
            let place = format!("{name}:{}", index + 1);
            let mut user =
                User::new(user.ok_or_else(|| format!("{place}: expected `user NAME RULE…`"))?);
            for rule in words {
                user.apply(rule).map_err(|error| format!("{place}: '{rule}': {error}"))?;
            }
            if users.insert(user.name.clone(), Arc::new(user)).is_some() {
                return Err(format!("{place}: the user exists already"));
            }
        }

        self.change(|current| *current = users);
        Ok(())
    }

    fn file(&self) -> Result<&Path, String> {
        let missing = "there is no file of users: set `users` in the [client] section";
        self.file.as_deref().ok_or_else(|| missing.into())
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<String, Arc<User>>> {
        self.users.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<R>(&self, change: impl FnOnce(&mut BTreeMap<String, Arc<User>>) -> R) -> R {
        let result = change(&mut self.users.write().unwrap_or_else(PoisonError::into_inner));
        self.version.fetch_add(1, Ordering::Release);
        result
    }

    /// The number of changes so far.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The user of a new connection, if it needs no password.
    pub(crate) fn of_new_connection(&self) -> Option<Arc<User>> {
        let user = self.read().get(DEFAULT_USER).cloned();
        user.filter(|user| user.is_enabled && user.needs_no_password)
    }

    /// The user, if the password is correct.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        let user = self.read().get(std::str::from_utf8(name).ok()?).cloned();
        user.filter(|user| user.accepts(password))
    }

    /// The present state of an authenticated user. `None` if it is gone or has other passwords.
    pub(crate) fn refresh(&self, user: &User) -> Option<Arc<User>> {
        let passwords = |user: &User| (user.needs_no_password, user.passwords.clone());
        let present = self.read().get(&user.name).cloned();
        present.filter(|present| present.is_enabled && passwords(present) == passwords(user))
    }

    /// Executes a subcommand of `ACL`, except `WHOAMI`.
    pub(crate) fn run(&self, args: Args<'_>, writer: &mut Writer<'_>) {
        let word = |index| String::from_utf8_lossy(args.at(index)).into_owned();
        let result = match word(1).to_ascii_lowercase().as_str() {
            "cat" => {
                writer.array(CATEGORIES.len());
                CATEGORIES.iter().for_each(|(name, _)| writer.bulk(name.as_bytes()));
                return;
            }
            "getuser" => return self.show(&word(2), writer),
            "list" => return write_list(self.read().values().map(|user| user.line()), writer),
            "users" => return write_list(self.read().keys().cloned(), writer),
            "deluser" => return self.delete(args.from(2), writer),
            "load" => self.load(),
            "save" => self.save(),
            _ => self.set(&word(2), args.from(3)),
        };
        match result {
            Ok(()) => writer.ok(),
            Err(error) => writer.error(&format!("ERR {error}")),
        }
    }

    fn show(&self, name: &str, writer: &mut Writer<'_>) {
        let Some(user) = self.read().get(name).cloned() else { return writer.nil() };
        writer.map(6);
        writer.bulk(b"flags");
        write_list(user.flags().iter().map(ToString::to_string), writer);
        writer.bulk(b"passwords");
        write_list(user.passwords.iter().map(|hash| hex::encode(hash)), writer);
        let keys = if user.has_keys { "~*" } else { "" };
        let channels = if user.has_channels { "&*" } else { "" };
        let categories = user.categories();
        for (field, text) in [("commands", &*categories), ("keys", keys), ("channels", channels)] {
            writer.bulk(field.as_bytes());
            writer.bulk(text.as_bytes());
        }
        writer.bulk(b"selectors");
        writer.array(0);
    }

    fn set(&self, name: &str, rules: Args<'_>) -> Result<(), String> {
        if name.is_empty() || name.contains(|character: char| character.is_whitespace()) {
            return Err("the name of a user cannot be empty or contain spaces".into());
        }
        self.change(|users| {
            let mut user = users.get(name).map_or_else(|| User::new(name), |user| (**user).clone());
            for rule in rules.iter().map(String::from_utf8_lossy) {
                let shown = rule.split_at_checked(1).map_or("", |(operator, _)| operator);
                user.apply(&rule)
                    .map_err(|error| format!("error in the rule '{shown}…': {error}"))?;
            }
            users.insert(name.to_owned(), Arc::new(user));
            Ok(())
        })
    }

    fn delete(&self, names: Args<'_>, writer: &mut Writer<'_>) {
        if names.iter().any(|name| name == DEFAULT_USER.as_bytes()) {
            return writer.error("ERR The 'default' user cannot be removed");
        }
        let count = self.change(|users| {
            let names = names.iter().filter_map(|name| std::str::from_utf8(name).ok());
            names.filter(|name| users.remove(*name).is_some()).count()
        });
        writer.int(count as i64);
    }

    fn save(&self) -> Result<(), String> {
        let file = self.file()?;
        let text: String = self.read().values().map(|user| user.line() + "\n").collect();
        let written = files::create(file).and_then(|mut unfinished| {
            unfinished.write_all(text.as_bytes())?;
            files::finish(file, &unfinished)
        });
        written.map_err(|error| format!("cannot write {}: {error}", file.display()))
    }
}

fn write_list(items: impl ExactSizeIterator<Item = String>, writer: &mut Writer<'_>) {
    writer.array(items.len());
    items.for_each(|item| writer.bulk(item.as_bytes()));
}
