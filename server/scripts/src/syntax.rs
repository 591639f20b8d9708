//! Rewrites the source where Luau would run valid Lua 5.1 with a different result.

use crate::tokens::tokenize;

/// Replaces `#`. The operator `^` takes the same operand as `#` would, and `prelude.lua` makes this
/// use of it return the length without calling a metamethod.
const RAW_LENGTH: &[u8] = b" __length^";

/// Returns `None` if the source is malformed, which the compiler will then report.
pub(crate) fn to_luau(source: &[u8]) -> Option<Vec<u8>> {
    // Lua 5.1 ignores `__len` in a table's metatable. The replacement is slower, so only scripts
    // that mention it pay for that.
    let may_override_length = source.windows(5).any(|bytes| bytes == b"__len");
    let mut result = Vec::with_capacity(source.len());
    let mut copied = 0;
    for token in tokenize(source)? {
        result.extend_from_slice(&source[copied..token.start]);
        match token.text {
            b"#" if may_override_length => result.extend_from_slice(RAW_LENGTH),
            [b'"' | b'\'', ..] => copy_string(token.text, &mut result),
            text => result.extend_from_slice(text),
        }
        copied = token.end();
    }
    result.extend_from_slice(&source[copied..]);
    Some(result)
}

/// In Lua 5.1, `\u`, `\x` and `\z` just stand for the letter.
fn copy_string(mut text: &[u8], result: &mut Vec<u8>) {
    loop {
        let (bytes, rest) = match text {
            [] => return,
            [b'\\', b'u' | b'x' | b'z', ..] => text[1..].split_at(1),
            [b'\\', _, ..] => text.split_at(2),
            _ => text.split_at(1),
        };
        result.extend_from_slice(bytes);
        text = rest;
    }
}
