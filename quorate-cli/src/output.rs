//! Print macros that don't panic.
//!
//! The standard library's macros panic when the output is closed, for example by `| head`. These
//! versions drop the remaining output and let the command continue. They shadow the standard macros
//! throughout this crate, but any file in `quorate-server` that prints has to import them.

pub use quorate::escape;
use std::fmt::Arguments;
use std::io::Write;

/// Writes `text` immediately, ignoring errors.
pub fn print(mut output: impl Write, text: Arguments<'_>) {
    let _ = output.write_fmt(text).and_then(|()| output.flush());
}

/// Escapes the unprintable characters that JSON allows in a string, without changing its value.
#[must_use]
pub fn escape_in_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        match character != '\n' && quorate::is_unprintable(character) {
            true => escaped += &format!("\\u{:04x}", u32::from(character)),
            false => escaped.push(character),
        }
    }
    escaped
}

/// Like [`std::print`], but never panics.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => {
        $crate::output::print(std::io::stdout().lock(), format_args!($($text)*))
    };
}

/// Like [`std::println`], but never panics.
#[macro_export]
macro_rules! println {
    ($($text:tt)*) => {
        $crate::output::print(
            std::io::stdout().lock(),
            format_args!("{}\n", format_args!($($text)*)),
        )
    };
}

/// Like [`std::eprintln`], but never panics.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::print(
            std::io::stderr().lock(),
            format_args!("{}\n", format_args!($($text)*)),
        )
    };
}

/// Formats a count with its noun, such as "1 key" or "2 keys".
pub fn quantity(count: impl std::fmt::Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

/// A table cell that may be empty.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}
