//! [`Call`] holds the arguments, budget and reply for one execution of a command.
//!
//! Every command's function receives a `Call`. Its methods append to the reply and charge for the
//! work in one step, so a command that returns stored data through `bulk` stays within the limits
//! without any checks of its own. A command may fail after it has written part of its reply. The
//! caller then replaces the partial reply with the `Failure`.
//!
//! The functions at the end of this file parse arguments that several command families share.

use crate::data::collection::Collection;
use crate::data::page::Entry;
use crate::data::view::View;
use crate::dialect::Dialect;
use crate::extended;
use crate::formats::reply::Token;
use crate::limits::budget::{Budget, CHANGE_WORK, PACKED_SEARCH_WORK, REPLY_TOO_LONG};
use crate::number::{
    FloatError, Printed, add_decimals, format_double, parse_double, parse_integer,
};
use crate::shortest::format_shortest;
use bytes::BytesMut;
use quorate_consensus::prng::Prng;
use std::borrow::Cow;
use std::ops::Range;

pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const NOT_POSITIVE: &str = "ERR value is out of range, must be positive";

/// The work for visiting an element, not counting its bytes.
const ELEMENT_WORK: u64 = 30;
/// How many bytes can be copied into a reply per unit of work.
const BYTES_PER_WORK: u64 = 2;
/// Work for printing a score.
const SCORE_WORK: u64 = 200;

/// Work for each decimal place that an exact sum spans.
const DIGIT_WORK: u64 = 60;

/// A result, or an error reply.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// An error reply. The command had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    text: Cow<'static, str>,
    /// See [`Token::HardLimit`]. Such a failure also aborts the enclosing transaction or script.
    is_hard_limit: bool,
}

impl Failure {
    pub(crate) const fn hard_limit(text: &'static str) -> Self {
        Self { text: Cow::Borrowed(text), is_hard_limit: true }
    }

    /// The failure for a script that exceeded a hard limit.
    pub(crate) fn aborted(text: Cow<'static, str>) -> Self {
        Self { text, is_hard_limit: true }
    }

    pub(crate) fn is_hard_limit(&self) -> bool {
        self.is_hard_limit
    }

    pub(crate) fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}{self}").into(), ..self }
    }

    pub(crate) fn into_text(self) -> Cow<'static, str> {
        self.text
    }

    /// Replaces the reply that begins at `start` with this error.
    #[cold]
    pub(crate) fn replace_reply(&self, start: usize, reply: &mut BytesMut) {
        reply.truncate(start);
        let text = self.text.as_bytes();
        if self.is_hard_limit { Token::HardLimit(text) } else { Token::Error(text) }.encode(reply);
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<&'static str> for Failure {
    fn from(text: &'static str) -> Self {
        Self { text: text.into(), is_hard_limit: false }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self { text: text.into(), is_hard_limit: false }
    }
}

/// One execution of an operation.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    /// The arguments after the command name. Their count has been checked against the arity.
    pub(crate) args: &'a [&'a [u8]],
    /// The current time in milliseconds since the Unix epoch. This is the replicated time, or
    /// possibly a later time for a read.
    pub(crate) now_ms: u64,
    pub(crate) dialect: Dialect,
    pub(crate) is_in_script: bool,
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

    /// Reserves headroom for data that doesn't come from the arguments. Call this before building
    /// or storing the data.
    pub(super) fn reserve(&mut self, bytes: usize) -> Outcome {
        self.budget.headroom.take(bytes)
    }

    /// Charges the work for visiting an element and reading `bytes` bytes of it.
    pub(super) fn spend_visit(&mut self, bytes: usize) -> Outcome {
        self.spend(ELEMENT_WORK + bytes as u64)
    }

    /// Charges the work for searching, adding or removing elements that the request doesn't name.
    /// `Operation::call` has already charged one change per argument.
    pub(super) fn spend_changes(&mut self, count: usize) -> Outcome {
        self.spend((count as u64).saturating_mul(CHANGE_WORK))
    }

    /// Charges what `count` searches in a packed collection cost on top of those in a tree.
    pub(super) fn spend_searches(&mut self, collection: Option<View<'_>>, count: usize) -> Outcome {
        let Some(View::Packed(packed)) = collection else { return Ok(()) };
        self.spend((count * packed.len()) as u64 * PACKED_SEARCH_WORK)
    }

    /// Returns an entry's collection as a tree, or `None` for a string. If that takes a conversion,
    /// we charge for it first, so that the work also counts if the command then fails.
    pub(super) fn unpack<'e>(&mut self, entry: Entry<'e>) -> Outcome<Option<Cow<'e, Collection>>> {
        if let Some(View::Packed(packed)) = entry.view() {
            self.spend_changes(packed.len())?;
            self.spend_visit(packed.bytes())?;
        }
        Ok(entry.unpacked())
    }

    /// Appends a token of bounded length.
    #[inline(always)]
    pub(super) fn put(&mut self, token: Token<'_>) {
        token.encode(self.reply);
    }

    /// Completes the reply with a token of bounded length.
    #[inline(always)]
    pub(crate) fn finish(&mut self, token: Token<'_>) -> Outcome {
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

    /// Appends a bulk string, enforcing the limits on work and reply size.
    #[inline]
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

    /// Matches the first argument against these subcommands and checks its arity. For `HELP`,
    /// appends the reply and returns `None`.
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
        self.finish(Token::Double(self.format_score(score).as_bytes()))
    }

    pub(super) fn format_score(&self, score: f64) -> Printed {
        if self.dialect.is_valkey() { format_shortest(score) } else { format_double(score, 17) }
    }

    /// Adds two numbers for `INCRBYFLOAT`. The outer error is a hard limit.
    pub(super) fn add_floats(&mut self, a: &[u8], b: &[u8]) -> Outcome<Result<String, FloatError>> {
        if !self.dialect.is_valkey() {
            return Ok(add_decimals(a, b));
        }
        let mut digits = 0;
        let sum = extended::add(a, b, &mut digits);
        self.spend(DIGIT_WORK * digits).map(|()| sum)
    }

    /// The error for an edit that would make a string longer than `bytes_max`.
    pub(super) fn too_long<T>(&self, bytes_max: usize) -> Outcome<T> {
        let limit = if self.dialect < Dialect::InPlaceEdits {
            // Redis' text, although that setting has no effect on this limit.
            "proto-max-bulk-len".into()
        } else {
            format!("an edit can grow a string to {bytes_max} bytes. Split it across several keys")
        };
        Err(format!("ERR string exceeds maximum allowed size ({limit})").into())
    }

    pub(super) fn wrong_arity<T>(&self) -> Outcome<T> {
        Err(format!("ERR wrong number of arguments for '{}' command", self.name).into())
    }
}

/// Truncates an argument for quoting in an error.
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

/// Parses an integer that must be at least `min`, and fails with `error` otherwise.
pub(super) fn at_least(text: &[u8], min: usize, error: &'static str) -> Outcome<usize> {
    let number = parse_integer(text).and_then(|number| usize::try_from(number).ok());
    Ok(number.filter(|number| *number >= min).ok_or(error)?)
}

/// Converts two inclusive indexes into a range of ranks. Negative indexes count from the end.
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

/// Parses a timeout in seconds and returns milliseconds. A positive timeout is never rounded down
/// to 0, which would mean forever.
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
