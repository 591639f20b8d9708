//! Error replies that are worded exactly as in Redis 7.0.

use std::borrow::Cow;

/// The text of an error reply, with its prefix.
pub type ErrorText = Cow<'static, str>;

pub(crate) const NOT_AN_INTEGER: ErrorText =
    Cow::Borrowed("ERR value is not an integer or out of range");
pub(crate) const SYNTAX_ERROR: ErrorText = Cow::Borrowed("ERR syntax error");

/// The error for a wrong number of arguments.
pub(crate) fn wrong_arity(name: &str) -> ErrorText {
    format!("ERR wrong number of arguments for '{name}' command").into()
}
