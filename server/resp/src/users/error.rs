//! Errors in ACL rules and files. None of them contains a password.

use quorate_store::category;
use std::io;
use std::path::PathBuf;

/// Why users could not be loaded, changed or saved. `place` is `FILE:LINE`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UsersError {
    #[error(
        "the user '{}' has `nopass` or an empty password, so this replica would be open to its \
         network: give it a password or turn it off, or set `trusted_network = true` in \
         [replica]",
        .user
    )]
    NoPassword { user: String },
    #[error("cannot read the users in {name}: {error}")]
    Read { name: PathBuf, error: io::Error },
    #[error("{place}: expected `user NAME RULE…`")]
    Syntax { place: String },
    #[error("{place}: rule {number}{shown}: {error}")]
    RuleInFile { place: String, number: usize, shown: String, error: RuleError },
    #[error("{place}: {error}")]
    UserInFile { place: String, error: Box<Self> },
    #[error("{place}: the user exists already")]
    Duplicate { place: String },
    #[error("there is no file of users: set `users` in the [client] section")]
    NoFile,
    #[error("the name of a user cannot be empty or contain spaces")]
    InvalidName,
    #[error("error in the rule '{shown}…': {error}")]
    Rule { shown: String, error: RuleError },
    #[error("cannot write {}: {error}", .file.display())]
    Write { file: PathBuf, error: io::Error },
}

/// Why an ACL rule is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RuleError {
    #[error("not a rule")]
    Unknown,
    #[error("a hash has 64 hexadecimal digits")]
    InvalidHash,
    #[error("a pattern cannot be empty or contain spaces")]
    InvalidPattern,
    #[error("a pattern of keys is for reads and writes: use ~PATTERN")]
    ReadWritePattern,
    #[error("the categories are all, {}", category::NAMES.join(", "))]
    UnknownCategory,
    #[error("there is no such command")]
    UnknownCommand,
    #[error("this command works without a login, so it cannot be denied")]
    AlwaysAllowed,
}
