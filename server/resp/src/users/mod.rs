//! The client port's users, with the same rules and file format as Redis' `ACL` commands.
//!
//! A user has passwords, and permissions for commands, keys and channels. As in Redis, each replica
//! has its own list of users. `quorate status` reports replicas whose users differ.
//!
//! Unsupported rules, such as selectors, are rejected with an error, because ignoring them would
//! grant more access than intended.
//!
//! # Why users are not replicated
//!
//! A replica must be able to authenticate clients without a quorum, because that is exactly when an
//! operator needs `quorate status`. It also keeps password hashes out of the log and out of
//! backups, and lets you distribute the users file together with the configuration.
//!
//! # Revoking access
//!
//! Unlike in Redis, every replica takes writes, so access that only one of them has revoked is not
//! revoked at all. With peers, `ACL SETUSER` and `ACL DELUSER` therefore refuse to take access
//! away. That is left to the users file, which also survives a restart. A replica's own users don't
//! show what its peers grant, so every `ACL LOAD` compares them, and fails if a peer may grant more
//! than the file. The revocation is then *pending* until all peers have the same users.

mod error;
#[cfg(test)]
mod file_tests;
pub(crate) mod permissions;

pub use error::{RuleError, UsersError};

use crate::wire::writer::Writer;
use hex::FromHex;
use parking_lot::{RwLock, RwLockReadGuard};
use permissions::{Call, Patterns, Permissions};
use quorate::files;
use quorate_store::category::{ADMIN, Categories, DANGEROUS, SLOW};
use quorate_store::{Args, category};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// The categories of `CLIENT KILL`.
pub(crate) const KILL_CATEGORIES: Categories = ADMIN | DANGEROUS | SLOW;

/// The user for connections that have not sent `AUTH`, and for `AUTH` without a username.
pub const DEFAULT_USER: &str = "default";

pub(crate) type PasswordHash = [u8; 32];

/// Checks whether a command, and optionally a subcommand, exists.
pub type CommandExists = fn(&str, Option<&str>) -> bool;

/// A user and their permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    name: String,
    is_enabled: bool,
    needs_no_password: bool,
    passwords: Vec<PasswordHash>,
    pub(crate) permissions: Permissions,
}

impl User {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// A user with all permissions and without a password.
    fn unrestricted(name: &str) -> Self {
        Self {
            is_enabled: true,
            needs_no_password: true,
            permissions: Permissions::unrestricted(),
            ..Self::new(name)
        }
    }

    /// The username.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Applies one rule to the user, such as `on`, `>password` or `+@read`.
    fn apply(&mut self, rule: &str, exists: CommandExists) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_str() {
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
            "allkeys" => self.permissions.keys.add("*"),
            "resetkeys" => self.permissions.keys = Patterns::default(),
            "allchannels" => self.permissions.channels.add("*"),
            "resetchannels" => self.permissions.channels = Patterns::default(),
            // These have no effect, because we always validate payloads, and a user is never
            // restricted to some databases, and has no selectors or roles.
            "sanitize-payload"
            | "skip-sanitize-payload"
            | "alldbs"
            | "clearselectors"
            | "resetroles" => {}
            "resetdbs" => return Err(RuleError::Databases),
            word if word.starts_with("db=") => return Err(RuleError::Databases),
            word if word.starts_with("role=") => return Err(RuleError::Roles),
            word if word.starts_with("%rw~") || word.starts_with("%wr~") => {
                self.apply_operator(&rule["%rw".len()..], exists)?;
            }
            "allcommands" => self.apply("+@all", exists)?,
            "nocommands" => self.apply("-@all", exists)?,
            _ => self.apply_operator(rule, exists)?,
        }
        Ok(())
    }

    fn apply_operator(&mut self, rule: &str, exists: CommandExists) -> Result<(), RuleError> {
        let (operator, text) = rule.split_at_checked(1).ok_or(RuleError::Unknown)?;
        let hash = match operator {
            ">" | "<" => Sha256::digest(text).into(),
            "#" | "!" => FromHex::from_hex(text).ok().ok_or(RuleError::InvalidHash)?,
            "~" | "&" if text.is_empty() || text.contains(char::is_whitespace) => {
                return Err(RuleError::InvalidPattern);
            }
            "~" => {
                self.permissions.keys.add(text);
                return Ok(());
            }
            "&" => {
                self.permissions.channels.add(text);
                return Ok(());
            }
            "%" => return Err(RuleError::ReadWritePattern),
            "(" => return Err(RuleError::Selector),
            "+" | "-" => return self.permissions.add_rule(operator == "+", text, exists),
            _ => return Err(RuleError::Unknown),
        };
        self.passwords.retain(|password| *password != hash);
        if matches!(operator, ">" | "#") {
            self.passwords.push(hash);
            self.needs_no_password = false;
        }
        Ok(())
    }

    /// Whether a client can log in as this user with no password or an empty one. Permissions are
    /// irrelevant here, because even a user with `-@all` can hold connections open.
    fn is_open(&self) -> bool {
        let empty: PasswordHash = Sha256::digest("").into();
        self.is_enabled && (self.needs_no_password || self.passwords.contains(&empty))
    }

    /// Whether this user still has all the access that it had as `earlier`.
    fn includes(&self, earlier: &Self) -> bool {
        let has_logins = self.needs_no_password
            || !earlier.needs_no_password
                && earlier.passwords.iter().all(|it| self.passwords.contains(it));
        !earlier.has_access()
            || self.is_enabled && has_logins && self.permissions.include(&earlier.permissions)
    }

    fn has_access(&self) -> bool {
        self.is_enabled && (self.needs_no_password || !self.passwords.is_empty())
    }

    /// Whether this user may close other users' connections.
    pub(crate) fn is_operator(&self) -> bool {
        let call = Call { command: "client", argument: b"kill", categories: KILL_CATEGORIES };
        self.permissions.check_call(&self.name, call).is_ok()
    }

    fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_enabled { "on" } else { "off" }];
        flags.extend(self.needs_no_password.then_some("nopass"));
        flags
    }

    /// Formats this user as a line in the users file.
    fn line(&self) -> String {
        let mut line = format!("user {} {}", self.name, self.flags().join(" "));
        for hash in &self.passwords {
            let _ = write!(line, " #{}", hex::encode(hash));
        }
        let keys = self.permissions.keys.rules('~');
        let keys = if keys.is_empty() { "resetkeys" } else { &keys };
        let channels = self.permissions.channels.rules('&');
        let channels = if channels.is_empty() { "resetchannels" } else { &channels };
        format!("{line} {keys} {channels} {}", self.permissions.command_rules())
    }
}

type UsersByName = BTreeMap<String, Arc<User>>;

/// The users of one replica.
#[derive(Debug)]
pub struct Users {
    file: Option<PathBuf>,
    users: RwLock<UsersByName>,
    /// Incremented on every change, which makes connections look up their user again.
    version: AtomicU64,
    /// Whether untrusted clients can reach the port. If so, every enabled user must have a
    /// password.
    is_exposed: bool,
    /// The digest of the file's users when it was last loaded or saved.
    file_digest: AtomicU32,
    /// Only changes while `users` is locked.
    is_revoking: AtomicBool,
    /// The digests of earlier users whose access the current ones include.
    included: RwLock<BTreeSet<u32>>,
}

impl Default for Users {
    /// One unrestricted user without a password.
    fn default() -> Self {
        let default = Arc::new(User::unrestricted(DEFAULT_USER));
        Self {
            file: None,
            users: RwLock::new(BTreeMap::from([(DEFAULT_USER.to_owned(), default)])),
            version: AtomicU64::new(0),
            is_exposed: false,
            file_digest: AtomicU32::new(0),
            is_revoking: AtomicBool::new(false),
            included: RwLock::default(),
        }
    }
}

impl Users {
    /// Reads a file that has one `user NAME RULE…` line per user. If there is no `default` user,
    /// every connection must authenticate.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The error includes the file name and line.
    pub fn open(file: &Path, exists: CommandExists) -> Result<Self, UsersError> {
        let users =
            Self { file: Some(file.to_owned()), users: RwLock::default(), ..Self::default() };
        users.load(exists)?;
        Ok(users)
    }

    /// Marks the port as reachable by untrusted clients. From then on, any change that would allow
    /// a login without a password is rejected.
    ///
    /// # Errors
    /// Fails if an enabled user has `nopass` or an empty password.
    pub fn exposed(self) -> Result<Self, UsersError> {
        let users = Self { is_exposed: true, ..self };
        users.read().values().try_for_each(|user| users.check_exposure(user))?;
        Ok(users)
    }

    fn check_exposure(&self, user: &User) -> Result<(), UsersError> {
        if self.is_exposed && user.is_open() {
            return Err(UsersError::NoPassword { user: user.name.clone() });
        }
        Ok(())
    }

    /// `ACL LOAD`.
    pub(crate) fn load(&self, exists: CommandExists) -> Result<(), UsersError> {
        self.parse_file(exists).map(|users| self.replace(users))
    }

    /// Loads the file if `is_wanted` accepts the [digest](Self::digest) of its users, and whether
    /// they have changed since the last load or save. Returns whether it did.
    pub fn load_if(
        &self,
        exists: CommandExists,
        is_wanted: impl FnOnce(u32, bool) -> bool,
    ) -> bool {
        let Ok(users) = self.parse_file(exists) else { return false };
        let digest = digest(&users);
        let is_due = is_wanted(digest, digest != self.file_digest.load(Ordering::Relaxed));
        if is_due {
            self.replace(users);
        }
        is_due
    }

    fn replace(&self, users: UsersByName) {
        self.change(|current| {
            let is_kept = |earlier: &Arc<User>| match users.get(&earlier.name) {
                Some(user) => user == earlier || user.includes(earlier),
                None => !earlier.has_access(),
            };
            if current.values().all(is_kept) {
                self.included.write().insert(digest(current));
            } else {
                self.included.write().clear();
                self.is_revoking.store(true, Ordering::Relaxed);
            }
            self.file_digest.store(digest(&users), Ordering::Relaxed);
            *current = users;
        });
    }

    /// Whether loading the file has revoked access that a peer may still grant.
    #[must_use]
    pub fn is_revoking(&self) -> bool {
        self.is_revoking.load(Ordering::Relaxed)
    }

    /// Called when a peer may grant more than the file, although this replica didn't.
    pub fn begin_revocation(&self) {
        let _users = self.read();
        self.is_revoking.store(true, Ordering::Relaxed);
    }

    /// The [digests](Self::digest) of users that are known to grant no more than these.
    #[must_use]
    pub fn included_digests(&self) -> BTreeSet<u32> {
        self.included.read().clone()
    }

    /// Ends a pending revocation if `is_everywhere` accepts the [digest](Self::digest) of the
    /// users.
    pub fn confirm_revocation(&self, is_everywhere: impl FnOnce(u32) -> bool) {
        let users = self.read();
        if self.is_revoking() && is_everywhere(digest(&users)) {
            self.is_revoking.store(false, Ordering::Relaxed);
        }
    }

    fn parse_file(&self, exists: CommandExists) -> Result<UsersByName, UsersError> {
        let file = self.file()?;
        let name = file.display();
        let text = quorate::text::read(file)
            .map_err(|error| UsersError::Read { name: file.into(), error })?;

        let mut users = BTreeMap::new();
        for (index, line) in text.split(['\n', '\r']).enumerate() {
            let mut words = line.split_whitespace();
            let user = match words.next() {
                None => continue,
                Some(word) if word.starts_with('#') => continue,
                Some(word) if word.eq_ignore_ascii_case("user") => words.next(),
                Some(_) => None,
            };
            let place = format!("{name}:{}", index + 1);
            let mut user =
                User::new(user.ok_or_else(|| UsersError::Syntax { place: place.clone() })?);
            for (number, rule) in (1..).zip(words) {
                user.apply(rule, exists).map_err(|error| UsersError::RuleInFile {
                    place: place.clone(),
                    number,
                    shown: quoted(rule),
                    error,
                })?;
            }
            self.check_exposure(&user).map_err(|error| UsersError::UserInFile {
                place: place.clone(),
                error: error.into(),
            })?;
            if users.insert(user.name.clone(), Arc::new(user)).is_some() {
                return Err(UsersError::Duplicate { place });
            }
        }
        // Nobody could log in to load a correct file afterwards.
        if !users.values().any(|user| user.has_access()) {
            return Err(UsersError::NoLogin { file: file.into() });
        }
        Ok(users)
    }

    fn file(&self) -> Result<&Path, UsersError> {
        self.file.as_deref().ok_or(UsersError::NoFile)
    }

    fn read(&self) -> RwLockReadGuard<'_, UsersByName> {
        self.users.read()
    }

    fn change<R>(&self, change: impl FnOnce(&mut UsersByName) -> R) -> R {
        let result = change(&mut self.users.write());
        self.version.fetch_add(1, Ordering::Release);
        result
    }

    /// The number of changes so far.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns the user that a new connection starts as, if that user needs no password.
    pub(crate) fn of_new_connection(&self) -> Option<Arc<User>> {
        let user = self.read().get(DEFAULT_USER).cloned();
        user.filter(|user| user.is_enabled && user.needs_no_password)
    }

    /// Whether `user` must leave some connections to other users.
    pub(crate) fn must_leave_connections(&self, user: &User) -> bool {
        user.name != DEFAULT_USER
            && self.read().values().any(|it| it.is_enabled && it.name != user.name)
    }

    /// The user with this name, unless it is disabled.
    pub(crate) fn find(&self, name: &[u8]) -> Option<Arc<User>> {
        let user = self.read().get(std::str::from_utf8(name).ok()?).cloned();
        user.filter(|user| user.is_enabled)
    }

    /// Returns the user and the password that was used, if the password is correct or none is
    /// needed.
    pub(crate) fn authenticate(
        &self,
        name: &[u8],
        password: &[u8],
    ) -> Option<(Arc<User>, Option<PasswordHash>)> {
        let hash: PasswordHash = Sha256::digest(password).into();
        let user = self.find(name)?;
        let hash = (!user.needs_no_password).then_some(hash);
        hash.is_none_or(|hash| user.passwords.contains(&hash)).then_some((user, hash))
    }

    /// Returns the current state of a user who logged in with `password`. Returns `None` if the
    /// user was deleted or disabled, or if that password was removed. Adding another password has
    /// no effect.
    pub(crate) fn refresh(&self, user: &User, password: Option<PasswordHash>) -> Option<Arc<User>> {
        let present = self.read().get(&user.name).cloned().filter(|present| present.is_enabled)?;
        let is_valid = match password {
            Some(hash) => present.passwords.contains(&hash),
            // A connection that logged in without a password stays logged in when the user is given
            // one.
            None => !present.passwords.is_empty(),
        };
        (is_valid || present.needs_no_password).then_some(present)
    }

    /// A digest of all users, for comparing replicas. Only share it with peers, because anyone who
    /// has it can test password guesses against it.
    #[must_use]
    pub fn digest(&self) -> u32 {
        digest(&self.read())
    }

    /// Executes a subcommand of `ACL`, except `LOAD` and `WHOAMI`.
    pub(crate) fn run(
        &self,
        args: Args<'_>,
        exists: CommandExists,
        has_peers: bool,
        writer: &mut Writer<'_>,
    ) {
        let word = |index| String::from_utf8_lossy(args.at(index)).into_owned();
        let result = match word(1).to_ascii_lowercase().as_str() {
            "cat" if args.len() > 2 => return write_category(&word(2), writer),
            "cat" => return write_list(category::NAMES.into_iter().map(String::from), writer),
            "getuser" => return self.show(&word(2), writer),
            "list" => return write_list(self.read().values().map(|user| user.line()), writer),
            "users" => return write_list(self.read().keys().cloned(), writer),
            "deluser" if has_peers => Err(UsersError::OnlyHere),
            "deluser" => return self.delete(args.from(2), writer),
            "save" => self.save(),
            _ => self.set(&word(2), args.from(3), exists, has_peers),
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
        write_list(user.passwords.iter().map(hex::encode), writer);
        let keys = user.permissions.keys.rules('~');
        let channels = user.permissions.channels.rules('&');
        let commands = user.permissions.command_rules();
        for (field, text) in [("commands", &*commands), ("keys", &keys), ("channels", &channels)] {
            writer.bulk(field.as_bytes());
            writer.bulk(text.as_bytes());
        }
        writer.bulk(b"selectors");
        writer.array(0);
    }

    fn set(
        &self,
        name: &str,
        rules: Args<'_>,
        exists: CommandExists,
        has_peers: bool,
    ) -> Result<(), UsersError> {
        // The audit log would not show such a name.
        let is_hidden = crate::audit::may_hold_password(name.as_bytes());
        if name.is_empty() || is_hidden || name.contains(char::is_whitespace) {
            return Err(UsersError::InvalidName);
        }
        self.change(|users| {
            // Apply the rules to a copy, so that an invalid rule leaves the user unchanged.
            let mut user = users.get(name).map_or_else(|| User::new(name), |user| (**user).clone());
            for rule in rules.iter().map(String::from_utf8_lossy) {
                // The error quotes only the first character, since the rest may be a password.
                let shown = rule.split_at_checked(1).map_or("", |(operator, _)| operator);
                user.apply(&rule, exists)
                    .map_err(|error| UsersError::Rule { shown: shown.into(), error })?;
            }
            self.check_exposure(&user)?;
            let revokes = users.get(name).is_some_and(|earlier| !user.includes(earlier));
            // A peer may grant what this replica never did.
            let only_restricts = rules.iter().next().is_some() && rules.iter().all(is_restriction);
            if has_peers && (revokes || only_restricts) {
                return Err(UsersError::OnlyHere);
            }
            if revokes {
                self.included.write().clear();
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
            self.included.write().clear();
            let names = names.iter().filter_map(|name| std::str::from_utf8(name).ok());
            names.filter(|name| users.remove(*name).is_some()).count()
        });
        writer.int(count as i64);
    }

    fn save(&self) -> Result<(), UsersError> {
        let file = self.file()?;
        let users = self.read().clone();
        let text: String = users.values().map(|user| user.line() + "\n").collect();
        let written = files::create(file).and_then(|mut unfinished| {
            unfinished.write_all(text.as_bytes())?;
            files::finish(file, &unfinished)
        });
        written.map_err(|error| UsersError::Write { file: file.into(), error })?;
        self.file_digest.store(digest(&users), Ordering::Relaxed);
        Ok(())
    }
}

/// The part of a rule that an error may quote. An unknown word could be a password, even if it
/// lacks the `>`.
fn quoted(rule: &str) -> String {
    if rule.starts_with(['+', '-']) || rule.eq_ignore_ascii_case("resetdbs") {
        return format!(" '{rule}'");
    }
    let start =
        |prefix: &&str| rule.get(..prefix.len()).filter(|it| it.eq_ignore_ascii_case(prefix));
    let prefixes = ["db=", "role=", "%R~", "%W~", "(", "#", "!", "~", "&"];
    prefixes.iter().find_map(start).map_or_default(|start| format!(" '{start}…'"))
}

/// Whether an ACL rule can only take access away.
fn is_restriction(rule: &[u8]) -> bool {
    let words = ["off", "reset", "resetpass", "resetkeys", "resetchannels", "nocommands"];
    matches!(rule.first(), Some(b'-' | b'<' | b'!'))
        || words.iter().any(|word| rule.eq_ignore_ascii_case(word.as_bytes()))
}

fn digest(users: &UsersByName) -> u32 {
    let mut digest = Sha256::new();
    for user in users.values() {
        let mut user = User::clone(user);
        user.passwords.sort_unstable();
        digest.update(user.line() + "\n");
    }
    digest.finalize().iter().take(4).fold(0, |word, byte| word << 8 | u32::from(*byte))
}

/// `ACL CAT name`: the commands of a category.
fn write_category(name: &str, writer: &mut Writer<'_>) {
    let Some(category) = category::named(&name.to_ascii_lowercase()) else {
        return writer.error(&format!("ERR Unknown category '{}'", name.escape_debug()));
    };
    let members = crate::commands::table().iter().filter(|spec| spec.categories & category != 0);
    let names: Vec<String> = members.map(|spec| spec.name.into()).collect();
    write_list(names.into_iter(), writer);
}

fn write_list(items: impl ExactSizeIterator<Item = String>, writer: &mut Writer<'_>) {
    writer.array(items.len());
    items.for_each(|item| writer.bulk(item.as_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocations_are_told_from_grants() {
        let user = |rules: &str| {
            let mut user = User::new("app");
            for rule in "on >a ~a:* &a +@read +@admin -keys".split(' ').chain(rules.split(' ')) {
                user.apply(rule, crate::commands::exists).expect("a valid rule");
            }
            user
        };
        let earlier = user("on");
        for grant in [">b", "nopass", "~b", "~*", "&b", "+keys", "+@all", "-set", "<b", "<a >a"] {
            assert!(user(grant).includes(&earlier), "{grant}");
        }
        for revocation in [
            "off",
            "<a >b",
            "reset",
            "resetkeys ~b",
            "resetchannels",
            "-get",
            "-@hash",
            "-ping",
            "-multi",
            "-config|set",
            "-client|kill",
            "-xinfo|groups",
            "-quorate|status",
        ] {
            assert!(!user(revocation).includes(&earlier), "{revocation}");
        }
        assert!(!user("nopass >a").includes(&user("nopass")));
        assert!(user("reset").includes(&user("off")));
    }

    #[test]
    fn the_digest_that_peers_compare_is_the_recorded_one() {
        let digest = Users::default().digest();
        quorate_support::assert_recorded("digest-users.hex", [digest.to_le_bytes()]);
    }
}
