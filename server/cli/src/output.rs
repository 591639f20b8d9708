//! Printing without a panic.
//!
//! The macros of the standard library panic when the output is closed, for example by `| head`.
//! With the macros here, the rest of the output is lost, and the command continues. They replace
//! the others in this crate. A file of `quorate-server` that prints must import them.

use std::fmt::Arguments;
use std::io::Write;

/// Writes `text` at once, or drops it.
pub fn print(mut output: impl Write, text: Arguments<'_>) {
    let _ = output.write_fmt(text).and_then(|()| output.flush());
}

/// [`std::print`] without its panic.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => {
        $crate::output::print(std::io::stdout().lock(), format_args!($($text)*))
    };
}

/// [`std::println`] without its panic.
#[macro_export]
macro_rules! println {
    ($($text:tt)*) => {
        $crate::output::print(
            std::io::stdout().lock(),
            format_args!("{}\n", format_args!($($text)*)),
        )
    };
}

/// [`std::eprintln`] without its panic.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::print(
            std::io::stderr().lock(),
            format_args!("{}\n", format_args!($($text)*)),
        )
    };
}
