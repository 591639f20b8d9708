//! A minimal Lua tokenizer, just good enough to insert text into a script (see the Lua 5.1
//! Reference Manual, section 2.1).
//!
//! `statements.rs`, `syntax.rs` and `varargs.rs` rewrite the source before it is compiled, and must
//! not mistake the contents of a string or comment for code. Nothing is validated here, because the
//! compiler does that.

/// A word, a string, `...`, or a single other byte.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token<'a> {
    pub(crate) text: &'a [u8],
    /// The offset in the source.
    pub(crate) start: usize,
}

impl Token<'_> {
    pub(crate) fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Whether it is a name, a keyword or a part of a number.
    pub(crate) fn is_word(&self) -> bool {
        is_letter(&self.text[0])
    }

    pub(crate) fn is_string(&self) -> bool {
        matches!(self.text, [b'"' | b'\'' | b'[', _, ..])
    }
}

/// Splits the source into tokens, skipping whitespace and comments. Returns `None` if a string is
/// unterminated.
pub(crate) fn tokenize(source: &[u8]) -> Option<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut start = 0;
    while start < source.len() {
        let text = &source[start..][..token_length(&source[start..])?];
        let is_space = matches!(text, [b' ' | b'\t'..=b'\r']);
        if !is_space && !text.starts_with(b"--") {
            tokens.push(Token { text, start });
        }
        start += text.len();
    }
    Some(tokens)
}

/// Inserts each text into the source at its offset. Texts with the same offset keep their order.
pub(crate) fn insert(source: &[u8], mut insertions: Vec<(usize, &[u8])>) -> Vec<u8> {
    insertions.sort_by_key(|(offset, _)| *offset);
    let mut result = Vec::new();
    let mut copied = 0;
    for (offset, text) in insertions {
        result.extend_from_slice(&source[copied..offset]);
        result.extend_from_slice(text);
        copied = offset;
    }
    result.extend_from_slice(&source[copied..]);
    result
}

fn is_letter(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Returns the length of the leading word, string, comment or `...`, or 1 for anything else.
/// Returns `None` if a string is unterminated.
fn token_length(text: &[u8]) -> Option<usize> {
    Some(match text {
        [b'.', b'.', b'.', ..] => 3,
        [b'-', b'-', rest @ ..] => {
            let line_length = || rest.iter().take_while(|byte| !b"\r\n".contains(byte)).count();
            2 + long_string_length(rest).unwrap_or_else(line_length)
        }
        [b'[', ..] => long_string_length(text).unwrap_or(1),
        [quote @ (b'"' | b'\''), ..] => {
            let mut end = 1;
            while text.get(end)? != quote {
                end += if text[end] == b'\\' { 2 } else { 1 };
            }
            end + 1
        }
        _ => text.iter().take_while(|byte| is_letter(byte)).count().max(1),
    })
}

/// The length of `[[…]]` or `[=[…]=]`, if the text begins with one.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let body = text[1 + level..].strip_prefix(b"[")?;
    let closing = [b"]", &text[1..1 + level], b"]"].concat();
    let end = body.windows(closing.len()).position(|window| window == closing);
    Some(end.map_or(text.len(), |end| end + 2 * closing.len()))
}
