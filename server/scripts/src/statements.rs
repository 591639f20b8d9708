//! Finds the calls whose result a script discards, so that it need not wait for them.
//!
//! Half of the commands of a queue are such calls, and each wait is a round trip to the replica.
//! A function of Luau cannot tell whether its result is used, so the source marks these calls:
//!
//! ```lua
//! rcall("DEL", key)    -- becomes:    do __statement(rcall)("DEL", key) end
//! ```
//!
//! `__statement` in `prelude.lua` replaces `redis.call`, and returns any other function as it is.
//! A block is no expression, so a mistake in this module cannot hide a result: the marked source
//! then does not compile, and the script runs without marks.

use crate::tokens::{Token, insert, tokenize};

/// The keywords that an expression or a name follows, but never a statement.
const NO_STATEMENT_AFTER: [&str; 12] = [
    "and", "elseif", "for", "function", "if", "in", "local", "not", "or", "return", "until",
    "while",
];

/// The source with marks on all statements of the form `name("…", …)` or `name.name("…", …)`.
/// `None` if it has none, or is unusual.
pub(crate) fn mark_calls(source: &[u8]) -> Option<Vec<u8>> {
    let tokens = tokenize(source)?;
    let mut insertions: Vec<(usize, &[u8])> = Vec::new();
    let mut open = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            // The tokens do not cover Luau's interpolated strings.
            b"`" | b"__statement" => return None,
            b"(" => open.push(index),
            b")" => {
                let opening = open.pop()?;
                let is_command = tokens[opening + 1].is_string();
                if is_command
                    && ends_statement(tokens.get(index + 1))
                    && let Some(start) = statement_start(&tokens[..opening])
                {
                    insertions.push((start, b"do __statement("));
                    insertions.push((tokens[opening].start, b")"));
                    insertions.push((token.end(), b" end "));
                }
            }
            _ => {}
        }
    }
    (!insertions.is_empty()).then(|| insert(source, insertions))
}

/// The offset of the name or `name.name` at the end of `tokens`, if a statement begins with it.
fn statement_start(tokens: &[Token<'_>]) -> Option<usize> {
    let (before, first) = match tokens {
        [before @ .., table, Token { text: b".", .. }, _] => (before, table),
        [before @ .., name] => (before, name),
        [] => return None,
    };

    // No expression continues with a name, so one that is complete has ended its statement.
    let is_at_start = before.last().is_none_or(|previous| {
        is_plain_word(previous)
            || previous.is_string()
            || matches!(previous.text, b")" | b"]" | b"}" | b";")
    });
    let is_name = is_plain_word(first) && !first.text[0].is_ascii_digit();
    (is_name && is_at_start).then_some(first.start)
}

/// Whether a call that `next` follows is a whole statement, and not the beginning of one.
fn ends_statement(next: Option<&Token<'_>>) -> bool {
    next.is_none_or(|next| next.is_word() || next.text == b";")
}

fn is_plain_word(token: &Token<'_>) -> bool {
    token.is_word() && !NO_STATEMENT_AFTER.iter().any(|keyword| keyword.as_bytes() == token.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_are_whole_statements_are_marked() {
        // `<` and `>` enclose the function of a marked call, and `$` ends it.
        for script in [
            "<redis.call>('del', k)$",
            "<f>('a')$<g>([[b]], (1))$; local x = 1.5 <f>('c')$ x = {} <f>('d')$",
            "if f('a') then <f>('b')$ elseif not f('c') then x = f('d') else <f>('e')$ end",
            "<f>('a', function() <g>('b')$ return g('c') end)$ -- f('d')",
            "while f('a') do repeat <f>('b')$ until f('c') or f('d') end",
            "for k in f('a') do x = {f('b'), f('c'); [1] = k .. f('d')} end",
            "f('a').x = 1 f('b')('c') f('d')\n(g)() f('e') 'f' f('g') {} f('h'):g()",
            "a.b.f('a') a:f('b') f(x) f() x = \"f('c')\" return ('d')",
        ] {
            let source = script.replace(['<', '>', '$'], "");
            let expected =
                script.replace('<', "do __statement(").replace('>', ")").replace('$', " end ");
            let marked = mark_calls(source.as_bytes()).unwrap_or_else(|| source.into());
            assert_eq!(String::from_utf8_lossy(&marked), expected);
        }
    }
}
