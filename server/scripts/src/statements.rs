//! Finds the calls whose result a script discards, so that the script doesn't have to wait for
//! them.
//!
//! In a typical job queue's scripts, half of the commands are such calls, and each wait is a round
//! trip to the replica. A Luau function cannot tell whether its result is used, so we rewrite the
//! source to mark these calls:
//!
//! ```lua
//! rcall("DEL", key)    -- becomes:    do __statement(rcall)("DEL", key) end
//! ```
//!
//! `__statement` is defined in `prelude.lua`. It swaps `redis.call` for a version that queues the
//! command without waiting, and returns any other function unchanged. A `do` block is not an
//! expression, so a mistake in this module can never drop a result that is needed. The marked
//! source would simply fail to compile, and the script would run unmarked.
//!
//! Nor does a script have to wait for a call whose result is its own result. Outside of any
//! function, we therefore mark `return rcall("GET", key)` in the same way, with `__returned`.

use crate::tokens::{Token, insert, tokenize};

/// Keywords that can be followed by an expression or a name, but never by a statement.
const NO_STATEMENT_AFTER: [&str; 12] = [
    "and", "elseif", "for", "function", "if", "in", "local", "not", "or", "return", "until",
    "while",
];

/// Marks all statements of the form `name("…", …)` or `name.name("…", …)`. Also marks the script's
/// returns of such a call. Returns `None` if there are none, or if the source uses syntax that we
/// don't handle.
pub(crate) fn mark_calls(source: &[u8]) -> Option<Vec<u8>> {
    let tokens = tokenize(source)?;
    let mut insertions: Vec<(usize, &[u8])> = Vec::new();
    let mut open = Vec::new();
    // Whether each open block is a function. Luau's `if` expression has no `end`, which can only
    // make a function seem to last longer.
    let mut blocks = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            // Our tokenizer doesn't handle Luau's interpolated strings.
            b"`" | b"__statement" | b"__returned" => return None,
            b"function" => blocks.push(true),
            b"do" | b"if" | b"repeat" => blocks.push(false),
            b"end" | b"until" => drop(blocks.pop()),
            b"(" => open.push(index),
            b")" => {
                let opening = open.pop()?;
                let is_command = tokens[opening + 1].is_string();
                let Some((before, callee)) =
                    split_callee(&tokens[..opening]).filter(|_| is_command)
                else {
                    continue;
                };
                let (previous, next) = (before.last(), tokens.get(index + 1));
                if starts_statement(previous) && ends_statement(next) {
                    insertions.push((callee, b"do __statement("));
                    insertions.push((tokens[opening].start, b")"));
                    insertions.push((token.end(), b" end "));
                } else if previous.is_some_and(|it| it.text == b"return")
                    && ends_block(next)
                    && !blocks.contains(&true)
                {
                    insertions.push((callee, b"__returned("));
                    insertions.push((tokens[opening].start, b")"));
                }
            }
            _ => {}
        }
    }
    (!insertions.is_empty()).then(|| insert(source, insertions))
}

/// If `tokens` ends in `name` or `name.name`, returns the tokens before that, and its offset.
fn split_callee<'a, 'b>(tokens: &'a [Token<'b>]) -> Option<(&'a [Token<'b>], usize)> {
    let (before, first) = match tokens {
        [before @ .., table, Token { text: b".", .. }, _] => (before, table),
        [before @ .., name] => (before, name),
        [] => return None,
    };
    (is_plain_word(first) && !first.text[0].is_ascii_digit()).then_some((before, first.start))
}

/// Given the token before a name, returns whether a statement starts there. A name can never
/// continue a complete expression, so after such an expression it must start a new statement.
fn starts_statement(previous: Option<&Token<'_>>) -> bool {
    previous.is_none_or(|previous| {
        is_plain_word(previous)
            || previous.is_string()
            || matches!(previous.text, b")" | b"]" | b"}" | b";")
    })
}

fn ends_block(next: Option<&Token<'_>>) -> bool {
    next.is_none_or(|next| matches!(next.text, b";" | b"end" | b"else" | b"elseif" | b"until"))
}

/// Given the token after a call, returns whether the call is a whole statement rather than just the
/// start of one.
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

    #[test]
    fn only_calls_that_are_the_scripts_result_are_marked_as_returned() {
        for script in [
            "return <redis.call>('get', k)",
            "if x then return <f>('a') elseif y then return <f>('b'); else return <f>('c') end",
            "local function g() if x then return f('a') end return f('b') end return <f>('c', g())",
            "local function g() x = if y then 1 else 2 return f('a') end return g",
            "function g() repeat until x for k in t do end return f('a') end",
            "do return f('a') or 1 end do return f('b'), 1 end do return f('c')[1] end",
            "do return 1, f('a') end do return a.b.f('c') end return f('d') .. f('e')",
        ] {
            let source = script.replace(['<', '>'], "");
            let expected = script.replace('<', "__returned(").replace('>', ")");
            let marked = mark_calls(source.as_bytes()).unwrap_or_else(|| source.into());
            assert_eq!(String::from_utf8_lossy(&marked), expected);
        }
    }
}
