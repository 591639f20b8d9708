//! [`Call`]: the arguments, the budget and the reply of one operation.
//!
//! The function of each command receives a `Call`. Its methods append the reply and count the work
//! in one step, so a command that returns stored data through `bulk` keeps to the limits without
//! checks of its own. A command may fail after a part of its reply: its caller then replaces that
//! part by the `Failure`.
//!
//! The functions at the end parse the arguments that several families of commands share.

use crate::formats::reply::Token;
use crate::limits::budget::{Budget, CHANGE_WORK, REPLY_TOO_LONG};
use crate::number::{format_double, parse_double, parse_integer};
use bytes::BytesMut;
use quorate_consensus::prng::Prng;
use std::borrow::Cow;
use std::ops::Range;

pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// The text is that of Redis, although here that setting does not raise the limit.
pub(super) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const NOT_POSITIVE: &str = "ERR value is out of range, must be positive";

/// Work for visiting an element, without its bytes.
const ELEMENT_WORK: u64 = 30;
/// Bytes that are copied into a reply for one unit of work.
const BYTES_PER_WORK: u64 = 2;
/// Work for printing a score.
const SCORE_WORK: u64 = 200;

/// A result, or an error reply.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// An error reply. The command had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    text: Cow<'static, str>,
    /// See [`Token::Ceiling`]. It also ends the transaction or script around the command.
    is_ceiling: bool,
}

impl Failure {
    pub(crate) const fn ceiling(text: &'static str) -> Self {
        Self { text: Cow::Borrowed(text), is_ceiling: true }
    }

    /// The ceiling that a script has met.
    pub(crate) fn aborted(text: Cow<'static, str>) -> Self {
        Self { text, is_ceiling: true }
    }

    pub(crate) fn is_ceiling(&self) -> bool {
        self.is_ceiling
    }

    pub(crate) fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}{self}").into(), ..self }
    }

    pub(crate) fn into_text(self) -> Cow<'static, str> {
        self.text
    }

    /// Puts the error in place of the reply that begins at `start`.
    #[cold]
    pub(crate) fn replace_reply(&self, start: usize, reply: &mut BytesMut) {
        reply.truncate(start);
        let text = self.text.as_bytes();
        if self.is_ceiling { Token::Ceiling(text) } else { Token::Error(text) }.encode(reply);
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<&'static str> for Failure {
    fn from(text: &'static str) -> Self {
        Self { text: text.into(), is_ceiling: false }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self { text: text.into(), is_ceiling: false }
    }
}

/// One execution of an operation.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    /// The arguments behind the name. Their number satisfies the arity.
    pub(crate) args: &'a [&'a [u8]],
    /// Milliseconds since the Unix epoch: the replicated time, or a later one for a read.
    pub(crate) now_ms: u64,
    /// The only randomness that a command may use. Its seed is part of the encoded command, so all
    /// replicas draw the same numbers.
    pub(crate) random: Prng,
    pub(crate) budget: &'a mut Budget,
    pub(crate) reply: &'a mut BytesMut,
    /// The length of `reply` before this call.
    pub(crate) start: usize,
}

impl<'a> Call<'a> {
    pub(super) fn key(&self) -> &'a [u8] {
        self.args[0]
    }

    pub(super) fn spend(&mut self, work: u64) -> Outcome {
        self.budget.spend(work)
    }

    /// Takes room for data that the arguments do not contain, before it is built or stored.
    pub(super) fn reserve(&mut self, bytes: usize) -> Outcome {
        self.budget.room.take(bytes)
    }

    /// Spends the work for visiting an element and reading this many of its bytes.
    pub(super) fn spend_visit(&mut self, bytes: usize) -> Outcome {
        self.spend(ELEMENT_WORK + bytes as u64)
    }

    /// Spends the work for searching, adding or removing elements that the request does not name.
    /// `Operation::call` has counted one change for each argument already.
    pub(super) fn spend_changes(&mut self, count: usize) -> Outcome {
        self.spend((count as u64).saturating_mul(CHANGE_WORK))
    }

    /// Appends a token of bounded length.
    pub(super) fn put(&mut self, token: Token<'_>) {
        token.encode(self.reply);
    }

    /// Completes the reply with a token of bounded length.
    pub(super) fn finish(&mut self, token: Token<'_>) -> Outcome {
        self.put(token);
        Ok(())
    }

    /// Completes the reply with a number.
    pub(super) fn count(&mut self, count: usize) -> Outcome {
        self.finish(Token::Int(count as i64))
    }

    pub(super) fn array(&mut self, length: usize) {
        self.put(Token::Array(length as u64));
    }

    /// Appends bytes, within the limits of work and of the reply.
    pub(super) fn bulk(&mut self, bytes: &[u8]) -> Outcome {
        if self.reply.len() - self.start + bytes.len() > self.budget.reply_bytes {
            return Err(REPLY_TOO_LONG);
        }
        self.spend(ELEMENT_WORK + bytes.len() as u64 / BYTES_PER_WORK)?;
        self.finish(Token::Bulk(bytes))
    }

    /// Appends a name and a number, as part of a map.
    pub(super) fn field(&mut self, name: &str, number: Option<u64>) -> Outcome {
        self.bulk(name.as_bytes())?;
        self.finish(number.map_or(Token::Nil, |number| Token::Int(number as i64)))
    }

    /// Which of these subcommands the first argument is. Each has an arity. `None` for `HELP`,
    /// whose reply is appended.
    pub(super) fn subcommand(
        &mut self,
        known: &[(&'static str, i32)],
    ) -> Outcome<Option<&'static str>> {
        if is(self.args[0], "help") {
            self.array(known.len());
            for (name, _) in known {
                self.put(Token::Simple(name.to_ascii_uppercase().as_bytes()));
            }
            return Ok(None);
        }

        let container = self.name;
        let Some((name, arity)) = known.iter().find(|(name, _)| is(self.args[0], name)) else {
            let word = quote(self.args[0]);
            let container = container.to_ascii_uppercase();
            return Err(format!("ERR unknown subcommand '{word}'. Try {container} HELP.").into());
        };
        if !super::accepts(*arity, self.args.len() + 1) {
            let text = format!("ERR wrong number of arguments for '{container}|{name}' command");
            return Err(text.into());
        }
        Ok(Some(name))
    }

    /// The error for unknown options of a subcommand.
    pub(super) fn wrong_options<T>(&self) -> Outcome<T> {
        let word = quote(self.args[0]);
        let container = self.name.to_ascii_uppercase();
        let text = "ERR unknown subcommand or wrong number of arguments";
        Err(format!("{text} for '{word}'. Try {container} HELP.").into())
    }

    pub(super) fn bulk_or_nil(&mut self, bytes: Option<&[u8]>) -> Outcome {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.finish(Token::Nil),
        }
    }

    pub(super) fn score(&mut self, score: f64) -> Outcome {
        self.spend(SCORE_WORK)?;
        self.finish(Token::Double(format_double(score, 17).as_bytes()))
    }

    pub(super) fn wrong_arity<T>(&self) -> Outcome<T> {
        Err(format!("ERR wrong number of arguments for '{}' command", self.name).into())
    }
}

/// The beginning of an argument, for an error.
pub(super) fn quote(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(128)])
}

/// Whether `text` is the keyword, ignoring case.
pub(super) fn is(text: &[u8], keyword: &str) -> bool {
    text.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses a choice of two keywords: `false` for the first, `true` for the second, and a syntax
/// error for any other text.
pub(super) fn choose(text: &[u8], [first, second]: [&str; 2]) -> Outcome<bool> {
    if is(text, first) || is(text, second) { Ok(is(text, second)) } else { Err(SYNTAX.into()) }
}

pub(super) fn integer(text: &[u8]) -> Outcome<i64> {
    Ok(parse_integer(text).ok_or(NOT_AN_INTEGER)?)
}

/// An integer of at least `min`. Anything else gives `error`.
pub(super) fn at_least(text: &[u8], min: usize, error: &'static str) -> Outcome<usize> {
    let number = parse_integer(text).and_then(|number| usize::try_from(number).ok());
    Ok(number.filter(|number| *number >= min).ok_or(error)?)
}

/// The ranks between two inclusive indexes. Negative ones count from the end.
pub(super) fn ranks(start: i64, stop: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let from_start = |index: i64| if index < 0 { index + len } else { index };
    let start = from_start(start).max(0);
    let stop = from_start(stop).min(len - 1);
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

/// The ranks of up to `count` elements at one end.
pub(super) fn end_ranks(len: usize, count: usize, is_back: bool) -> Range<usize> {
    if is_back { len.saturating_sub(count)..len } else { 0..count.min(len) }
}

/// A timeout in seconds, as milliseconds. A positive one does not become 0, which means for ever.
pub(super) fn timeout_ms(text: &[u8]) -> Outcome<u64> {
    let seconds = parse_double(text).ok_or("ERR timeout is not a float or out of range")?;
    if seconds < 0.0 {
        return Err("ERR timeout is negative".into());
    }
    Ok((seconds * 1e3).ceil() as u64)
}

/// The arguments of `LMPOP` and `ZMPOP`: the keys, whether to pop from the back, and how many.
pub(super) fn parse_pop_many<'a>(
    args: &'a [&'a [u8]],
    ends: [&str; 2],
) -> Outcome<(&'a [&'a [u8]], bool, usize)> {
    let key_count = at_least(args[0], 1, "ERR numkeys should be greater than 0")?;
    let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(key_count) else {
        return Err(SYNTAX.into());
    };
    let is_back = choose(end, ends)?;
    let (count, rest) = match options {
        [word, count, rest @ ..] if is(word, "count") => {
            (at_least(count, 1, "ERR count should be greater than 0")?, rest)
        }
        _ => (1, options),
    };
    if rest.is_empty() { Ok((keys, is_back, count)) } else { Err(SYNTAX.into()) }
}
