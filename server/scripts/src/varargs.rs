//! Emulates the implicit `arg` table in vararg functions. Redis provides it through Lua 5.1's
//! `LUA_COMPAT_VARARG`, but Luau does not. The qless job queue depends on it.

use crate::tokens::{insert, tokenize};

/// The declaration that we insert at the start of a function body. It contains no newline, so line
/// numbers in errors stay correct.
const TABLE: &[u8] = b" local arg = {n = _G.select('#', ...), ...};";
/// The declaration for a function whose body uses `...`. In Lua 5.1 its `arg` is nil.
const NIL: &[u8] = b" local arg;";

/// A function whose `end` we have not reached yet.
#[derive(Default)]
struct Function {
    /// The offset just after its parameter list.
    body: Option<usize>,
    declaration: Option<&'static [u8]>,
    /// The number of open blocks inside it that close with `end`.
    blocks: usize,
}

/// Declares `arg` in every vararg function that uses the name. Returns `None` if the source is
/// malformed, which the compiler will then report.
pub(crate) fn declare_arg(source: &[u8]) -> Option<Vec<u8>> {
    let mut open: Vec<Function> = Vec::new();
    let mut insertions = Vec::new();
    let mut last_use = None;
    for token in tokenize(source)? {
        let offset = token.end();
        match (token.text, open.last_mut()) {
            (b"arg", _) => last_use = Some(offset),
            (b"function", _) => open.push(Function::default()),
            (b"...", Some(function)) if function.body.is_none() => {
                function.declaration = Some(TABLE)
            }
            (b"...", Some(function)) => function.declaration = Some(NIL),
            (b")", Some(function)) if function.body.is_none() => function.body = Some(offset),
            // `for` and `while` open their block with `do`, and `repeat` closes without `end`.
            (b"do" | b"if", Some(function)) => function.blocks += 1,
            (b"end", Some(function)) if function.blocks > 0 => function.blocks -= 1,
            (b"end", Some(function)) => {
                if last_use > function.body {
                    insertions.extend(function.body.zip(function.declaration));
                }
                open.pop();
            }
            _ => {}
        }
    }
    Some(insert(source, insertions))
}
