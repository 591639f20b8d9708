//! Errors in ACL rules and files. Their messages never contain a password.

use quorate_store::category;
use std::io;
use std::path::PathBuf;

/// Why users could not be loaded, changed or saved. `place` is `FILE:LINE`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UsersError {
    #[error(
        "the user '{}' has `nopass` or an empty password, so anyone on the network could log in \
         to this replica. Give the user a password, disable it, or set `trusted_network = true` \
         in [replica]",
        .user
    )]
    NoPassword { user: String },
    #[error(
        "cannot read the users file {name}: {error}. Check that client.users points to a text \
         file that the replica's user can read"
    )]
    Read { name: PathBuf, error: io::Error },
    #[error("{place}: expected a line of the form `user NAME RULE…`")]
    Syntax { place: String },
    #[error("{place}: rule {number}{shown}: {error}")]
    RuleInFile { place: String, number: usize, shown: String, error: RuleError },
    #[error("{place}: {error}")]
    UserInFile { place: String, error: Box<Self> },
    #[error(
        "{place}: this user is already defined on an earlier line. Remove one of the two lines"
    )]
    Duplicate { place: String },
    #[error(
        "the users file {file} has no user who can log in, so it would lock everybody out. Check \
         that it is complete, and that at least one user has `on` and a password"
    )]
    NoLogin { file: PathBuf },
    #[error("no users file is configured. Set `users` under [client] and restart the replica")]
    NoFile,
    #[error(
        "this would revoke access on this replica only, so nothing was changed. Make the change in \
         every replica's users file (`users` under [client]), and then run ACL LOAD"
    )]
    OnlyHere,
    #[error("a username cannot be empty or contain spaces or any of > < # !")]
    InvalidName,
    #[error("invalid ACL rule '{shown}…': {error}")]
    Rule { shown: String, error: RuleError },
    #[error("cannot write the users file {}: {}", .file.display(), write_problem(error))]
    Write { file: PathBuf, error: io::Error },
}

/// Explains why `ACL SAVE` failed.
fn write_problem(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::ResourceBusy {
        // This error has its own advice.
        error.to_string()
    } else {
        format!(
            "{error}. Check that its directory is writable and has free space, then run ACL SAVE \
             again"
        )
    }
}

/// Why an ACL rule is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RuleError {
    #[error(
        "unknown or unsupported rule. Valid rules look like `on`, `>PASSWORD`, `~PATTERN` or \
         `+@read`"
    )]
    Unknown,
    #[error("a password hash must be a SHA-256 written as 64 hexadecimal digits")]
    InvalidHash,
    #[error("a pattern cannot be empty or contain spaces or any of > < # !")]
    InvalidPattern,
    #[error(
        "read-only and write-only key patterns are not supported. Use ~PATTERN, which grants both"
    )]
    ReadWritePattern,
    #[error(
        "a user cannot be restricted to some databases. Remove the rule to allow all of them, or \
         restrict the user with ~PATTERN"
    )]
    Databases,
    #[error("selectors are not supported. Create a separate user for each set of permissions")]
    Selector,
    #[error("roles are not supported. Give the role's rules to each of its users")]
    Roles,
    #[error("unknown category. Use one of: @all, @{}", category::NAMES.join(", @"))]
    UnknownCategory,
    #[error("Quorate has no such command or subcommand. Check the spelling, or remove the rule")]
    UnknownCommand,
    #[error("this command works without a login, so it cannot be denied. Remove the rule")]
    AlwaysAllowed,
}
