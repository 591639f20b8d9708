//! The RESP request parser. It accepts arrays of bulk strings as well as inline commands.
//!
//! The parser is incremental, and looks at each byte only once no matter how the input is split. It
//! is also zero-copy: arguments are spans into the connection's read buffer. Unlike Redis, it
//! checks for the CRLF after a bulk string, which catches clients that send wrong lengths.
//!
//! It is based on the [RESP specification] and on the error messages of Redis 7.0.
//!
//! [RESP specification]: https://redis.io/docs/latest/develop/reference/protocol-spec/

use quorate_store::{Args, Span, parse_integer};

/// Maximum length of a line, which is either an inline command or a length header.
pub const MAX_LINE_BYTES: usize = 64 * 1024;
/// Maximum number of arguments of a request.
pub const MAX_ARGUMENTS: usize = 1024 * 1024;
/// Spans have 32-bit offsets.
const MAX_ADDRESSABLE_BYTES: usize = 1 << 31;
/// Maximum number of spans to allocate before the arguments arrive.
const RESERVED_ARGUMENTS: usize = 1024;
/// The highest `proto-max-bulk-len` that the server accepts.
pub const HIGHEST_BULK_LIMIT: usize = 31 << 20;

/// Limits of the parser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParserLimits {
    /// Maximum length of an argument.
    pub max_bulk_bytes: usize,
    /// Maximum length of a request, including its framing.
    pub max_request_bytes: usize,
}

/// A protocol violation. The connection replies with this error and closes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ProtocolError {
    #[error("invalid multibulk length")]
    InvalidArrayLength,
    #[error("invalid bulk length")]
    InvalidBulkLength,
    #[error("invalid bulk length: an argument exceeds {} bytes. {}", .0, size_advice(*.0))]
    ArgumentTooLong(usize),
    #[error("too big mbulk count string")]
    ArrayLengthTooLong,
    #[error("too big bulk count string")]
    BulkLengthTooLong,
    #[error("expected '$', got '{0}'")]
    ExpectedBulk(char),
    #[error("expected CRLF after a bulk string. The client probably sent a wrong length")]
    ExpectedLineEnd,
    #[error("too big inline request")]
    InlineTooLong,
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("request exceeds {0} bytes. Split it into smaller requests")]
    RequestTooLong(usize),
}

/// What to do about an argument or a command that is longer than `limit`.
pub(crate) fn size_advice(limit: usize) -> &'static str {
    if limit < HIGHEST_BULK_LIMIT {
        "Split it, or raise proto-max-bulk-len with CONFIG SET (up to 31mb)"
    } else {
        "Split it, because this limit cannot be raised any further"
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Before a request.
    Start,
    /// Before the `$` of an argument.
    Header { remaining: usize },
    /// Before the bytes of an argument.
    Body { remaining: usize, length: usize },
}

/// The buffer that holds the arguments of the latest request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Buffer,
    /// The parser's own buffer, which holds the unquoted arguments of an inline command.
    Inline,
}

/// An incremental request parser.
#[derive(Debug)]
pub struct Parser {
    limits: ParserLimits,
    state: State,
    /// How far into the current request we have parsed.
    position: usize,
    /// How far into the current request we have searched for a line ending.
    searched: usize,
    spans: Vec<Span>,
    inline: Vec<u8>,
    source: Source,
}

impl Parser {
    /// Creates a parser that expects the start of a request.
    pub fn new(limits: ParserLimits) -> Parser {
        let max_request_bytes = limits.max_request_bytes.min(MAX_ADDRESSABLE_BYTES);
        Parser {
            limits: ParserLimits { max_request_bytes, ..limits },
            state: State::Start,
            position: 0,
            searched: 0,
            spans: Vec::new(),
            inline: Vec::new(),
            source: Source::Buffer,
        }
    }

    /// Changes the limits. They apply to arguments whose headers have not been parsed yet.
    pub fn set_limits(&mut self, limits: ParserLimits) {
        let max_request_bytes = limits.max_request_bytes.min(MAX_ADDRESSABLE_BYTES);
        self.limits = ParserLimits { max_request_bytes, ..limits };
    }

    /// Parses the request that starts at `buffer[0]` and returns its length. Use [`Parser::args`]
    /// to get its arguments, of which an empty request has none. The next call must start right
    /// after this request.
    ///
    /// Returns `None` if the request is incomplete. In that case, call again with the same starting
    /// byte and more input.
    ///
    /// # Errors
    /// Returns a [`ProtocolError`] if the input is not valid RESP or exceeds a limit.
    pub fn next(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.state == State::Start && self.position == 0 {
            self.spans.clear();
            match buffer.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some(count) = self.array_length(buffer)? else { return Ok(None) };
                    if count == 0 {
                        return Ok(Some(self.finish(Source::Buffer)));
                    }
                    self.spans.reserve(count.min(RESERVED_ARGUMENTS));
                    self.state = State::Header { remaining: count };
                }
                Some(_) => return self.inline(buffer),
            }
        }
        self.array(buffer)
    }

    /// The arguments of the request that [`Parser::next`] returned for the same `buffer`.
    pub fn args<'a>(&'a self, buffer: &'a [u8]) -> Args<'a> {
        let bytes = if self.source == Source::Inline { &self.inline[..] } else { buffer };
        Args::new(bytes, &self.spans)
    }

    /// Minimum length of the incomplete request, for sizing the read buffer.
    pub fn expected_bytes(&self) -> usize {
        match self.state {
            State::Body { length, .. } => self.position + length + 2,
            _ => 0,
        }
    }

    /// The memory used to track the arguments of an incomplete request.
    pub fn held_bytes(&self) -> usize {
        self.spans.capacity().saturating_sub(RESERVED_ARGUMENTS) * size_of::<Span>()
    }

    /// Frees the memory left over from a large completed request, which invalidates
    /// [`Parser::args`]. An incomplete request keeps its spans, and also its spare capacity unless
    /// most of it is unused.
    pub fn shrink(&mut self) {
        if self.state == State::Start {
            self.spans.clear();
        } else if self.spans.capacity() <= 4 * self.spans.len() {
            return;
        }
        self.spans.shrink_to(RESERVED_ARGUMENTS);
        self.inline = Vec::new();
    }

    fn array(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        loop {
            match self.state {
                State::Start => return Ok(None),
                State::Header { remaining } => {
                    let Some(&mark) = buffer.get(self.position) else { return Ok(None) };
                    if mark != b'$' {
                        return Err(ProtocolError::ExpectedBulk(printable(mark)));
                    }
                    let line = self.line(buffer, ProtocolError::BulkLengthTooLong)?;
                    let Some((text, after)) = line else { return Ok(None) };

                    let length = parse_integer(&text[1..])
                        .and_then(|length| usize::try_from(length).ok())
                        .ok_or(ProtocolError::InvalidBulkLength)?;
                    if length > self.limits.max_bulk_bytes {
                        return Err(ProtocolError::ArgumentTooLong(self.limits.max_bulk_bytes));
                    }
                    let end = after.saturating_add(length).saturating_add(2);
                    if end > self.limits.max_request_bytes {
                        return Err(ProtocolError::RequestTooLong(self.limits.max_request_bytes));
                    }

                    self.advance_to(after);
                    self.state = State::Body { remaining, length };
                }
                State::Body { remaining, length } => {
                    let end = self.position + length;
                    match buffer.get(end..end + 2) {
                        None => return Ok(None),
                        Some(b"\r\n") => {}
                        Some(_) => return Err(ProtocolError::ExpectedLineEnd),
                    }

                    // `MAX_ADDRESSABLE_BYTES` bounds the offsets.
                    self.spans.push(Span { start: self.position as u32, end: end as u32 });
                    self.advance_to(end + 2);

                    if remaining == 1 {
                        return Ok(Some(self.finish(Source::Buffer)));
                    }
                    self.state = State::Header { remaining: remaining - 1 };
                }
            }
        }
    }

    /// Parses the argument count at the start of a request. A negative count is treated as 0.
    fn array_length(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let Some((text, after)) = self.line(buffer, ProtocolError::ArrayLengthTooLong)? else {
            return Ok(None);
        };
        let count = parse_integer(&text[1..]).ok_or(ProtocolError::InvalidArrayLength)?;
        let count = usize::try_from(count.max(0)).unwrap_or(usize::MAX);
        if count > MAX_ARGUMENTS {
            return Err(ProtocolError::InvalidArrayLength);
        }
        self.advance_to(after);
        Ok(Some(count))
    }

    /// Returns the line at the current position without its line ending, and the offset just past
    /// the line ending.
    fn line<'a>(
        &mut self,
        buffer: &'a [u8],
        too_long: ProtocolError,
    ) -> Result<Option<(&'a [u8], usize)>, ProtocolError> {
        let from = self.position.max(self.searched);
        match buffer[from..].windows(2).position(|pair| pair == b"\r\n") {
            Some(at) => Ok(Some((&buffer[self.position..from + at], from + at + 2))),
            None if buffer.len() - self.position > MAX_LINE_BYTES => Err(too_long),
            None => {
                // The last byte may be the first half of a CRLF.
                self.searched = buffer.len().saturating_sub(1).max(from);
                Ok(None)
            }
        }
    }

    fn inline(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let Some(at) = buffer[self.searched..].iter().position(|byte| *byte == b'\n') else {
            if buffer.len() > MAX_LINE_BYTES {
                return Err(ProtocolError::InlineTooLong);
            }
            self.searched = buffer.len();
            return Ok(None);
        };

        let end = self.searched + at;
        if end > MAX_LINE_BYTES {
            return Err(ProtocolError::InlineTooLong);
        }

        let line = buffer[..end].strip_suffix(b"\r").unwrap_or(&buffer[..end]);
        self.inline.clear();
        split_inline(line, &mut self.inline, &mut self.spans)?;
        self.position = end + 1;
        Ok(Some(self.finish(Source::Inline)))
    }

    fn advance_to(&mut self, position: usize) {
        debug_assert!(position >= self.position);
        self.position = position;
        self.searched = position;
    }

    fn finish(&mut self, source: Source) -> usize {
        self.state = State::Start;
        self.source = source;
        self.searched = 0;
        std::mem::take(&mut self.position)
    }
}

/// Splits an inline command at spaces. Quotes and escapes work as in Redis.
fn split_inline(
    line: &[u8],
    out: &mut Vec<u8>,
    spans: &mut Vec<Span>,
) -> Result<(), ProtocolError> {
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Ok(());
        }

        let start = out.len() as u32;
        while let Some((&first, after)) = rest.split_first() {
            match first {
                b' ' | b'\n' | b'\r' | b'\t' => break,
                b'"' => rest = unquote(after, b'"', out)?,
                b'\'' => rest = unquote(after, b'\'', out)?,
                other => {
                    out.push(other);
                    rest = after;
                }
            }
        }
        spans.push(Span { start, end: out.len() as u32 });
    }
}

/// Copies up to the closing quote, which must end the argument. Returns the rest of the line.
fn unquote<'a>(
    mut rest: &'a [u8],
    quote: u8,
    out: &mut Vec<u8>,
) -> Result<&'a [u8], ProtocolError> {
    loop {
        let (&first, after) = rest.split_first().ok_or(ProtocolError::UnbalancedQuotes)?;
        rest = after;
        if first == quote {
            return match after.first() {
                Some(next) if !next.is_ascii_whitespace() => Err(ProtocolError::UnbalancedQuotes),
                _ => Ok(after),
            };
        }

        if first != b'\\' {
            out.push(first);
            continue;
        }
        let (byte, after) = unescape(after, quote).ok_or(ProtocolError::UnbalancedQuotes)?;
        out.push(byte);
        rest = after;
    }
}

/// Decodes the escape sequence after a backslash. Returns the byte and the rest of the line.
fn unescape(rest: &[u8], quote: u8) -> Option<(u8, &[u8])> {
    if quote == b'\'' {
        // Inside single quotes, `\'` is the only escape sequence.
        return match rest.first() {
            Some(b'\'') => Some((b'\'', &rest[1..])),
            _ => Some((b'\\', rest)),
        };
    }
    if let [b'x', high, low, after @ ..] = rest
        && let Some(high) = char::from(*high).to_digit(16)
        && let Some(low) = char::from(*low).to_digit(16)
    {
        return Some(((high * 16 + low) as u8, after));
    }

    let (&first, after) = rest.split_first()?;
    let byte = match first {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    };
    Some((byte, after))
}

fn printable(byte: u8) -> char {
    if byte.is_ascii_graphic() || byte == b' ' { char::from(byte) } else { '?' }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: ParserLimits = ParserLimits { max_bulk_bytes: 1_000, max_request_bytes: 5_000 };

    /// All requests in `input`, passed to the parser in pieces of `step` bytes.
    fn parse(input: &[u8], step: usize) -> Result<Vec<Vec<Vec<u8>>>, ProtocolError> {
        let mut parser = Parser::new(LIMITS);
        let mut start = 0;
        let mut end = 0;
        let mut requests = Vec::new();
        loop {
            match parser.next(&input[start..end])? {
                Some(length) => {
                    let args = parser.args(&input[start..end]);
                    requests.push(args.iter().map(<[u8]>::to_vec).collect());
                    assert!(length > 0 && start + length <= end);
                    start += length;
                }
                None if end == input.len() => return Ok(requests),
                None => end = (end + step).min(input.len()),
            }
        }
    }

    #[track_caller]
    fn check(input: &str, expected: &[&[&str]]) {
        let expected: Vec<Vec<Vec<u8>>> = expected
            .iter()
            .map(|request| request.iter().map(|arg| arg.as_bytes().to_vec()).collect())
            .collect();
        for step in [1, 2, 3, 7, 10_000] {
            assert_eq!(parse(input.as_bytes(), step), Ok(expected.clone()), "step {step}");
        }
    }

    #[test]
    fn requests_are_parsed_in_pieces_of_any_size() {
        check("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$4\r\nPING\r\n", &[&["GET", "k"], &["PING"]]);
        check("*2\r\n$4\r\n\r\n\r\n\r\n$0\r\n\r\n", &[&["\r\n\r\n", ""]]);
        check("PING\r\n  set  a\tb \n", &[&["PING"], &["set", "a", "b"]]);
        check("*0\r\n*-1\r\n\r\nPING\n", &[&[], &[], &[], &["PING"]]);
        check("set \"a b\\x41\\n\" 'it\\'s' x\"y\"\r\n", &[&["set", "a bA\n", "it's", "xy"]]);
    }

    #[track_caller]
    fn check_error(input: &str, expected: ProtocolError) {
        for step in [1, 10_000] {
            assert_eq!(parse(input.as_bytes(), step), Err(expected.clone()), "step {step}");
        }
    }

    #[test]
    fn protocol_violations_are_rejected() {
        check_error("*x\r\n", ProtocolError::InvalidArrayLength);
        check_error("*1048577\r\n", ProtocolError::InvalidArrayLength);
        check_error("*1\r\n:1\r\n", ProtocolError::ExpectedBulk(':'));
        check_error("*1\r\n$-1\r\n", ProtocolError::InvalidBulkLength);
        check_error("*1\r\n$1001\r\n", ProtocolError::ArgumentTooLong(1000));
        check_error("*1\r\n$18446744073709551617\r\n", ProtocolError::InvalidBulkLength);
        check_error("*1\r\n$1\r\nab\r\n", ProtocolError::ExpectedLineEnd);
        check_error("set \"a\r\n", ProtocolError::UnbalancedQuotes);
        check_error("set \"a\"b\r\n", ProtocolError::UnbalancedQuotes);
        let body = format!("$1000\r\n{}\r\n", "x".repeat(1_000));
        check_error(&format!("*9\r\n{}", body.repeat(9)), ProtocolError::RequestTooLong(5_000));
        check_error(&"x".repeat(70_000), ProtocolError::InlineTooLong);
        check_error(&format!("*{}", "1".repeat(70_000)), ProtocolError::ArrayLengthTooLong);
        check_error(&format!("*1\r\n${}", "1".repeat(70_000)), ProtocolError::BulkLengthTooLong);
    }

    fn malformed_input() -> impl Strategy<Value = Vec<u8>> {
        let piece = prop_oneof![
            Just(b"*".to_vec()),
            Just(b"$".to_vec()),
            Just(b"\r\n".to_vec()),
            Just(b"\"".to_vec()),
            Just(b"*1\r\n".to_vec()),
            Just(b"$3\r\nabc\r\n".to_vec()),
            "[0-9]{1,3}".prop_map(String::into_bytes),
            proptest::collection::vec(any::<u8>(), 0..6),
        ];
        proptest::collection::vec(piece, 0..30).prop_map(|pieces| pieces.concat())
    }

    fn request() -> impl Strategy<Value = Vec<Vec<u8>>> {
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 1..6)
    }

    proptest! {
        #[test]
        fn any_input_is_parsed_equally_in_pieces_of_any_size(
            input in malformed_input(),
            step in 1usize..20,
        ) {
            prop_assert_eq!(parse(&input, step), parse(&input, usize::MAX / 2));
        }

        #[test]
        fn encoded_requests_are_parsed(
            requests in proptest::collection::vec(request(), 0..6),
            step in 1usize..50,
        ) {
            let mut input = Vec::new();
            for request in &requests {
                input.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
                for arg in request {
                    input.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
                    input.extend_from_slice(arg);
                    input.extend_from_slice(b"\r\n");
                }
            }
            prop_assert_eq!(parse(&input, step), Ok(requests));
        }
    }
}
