//! Print macros that don't panic.
//!
//! The standard library's macros panic when the output is closed, for example by `| head`. These
//! versions drop the remaining output and let the command continue. They shadow the standard macros
//! throughout this crate, but any file in `quorate-server` that prints has to import them.

use std::fmt::Arguments;
use std::io::Write;

/// Writes `text` immediately, ignoring errors.
pub fn print(mut output: impl Write, text: Arguments<'_>) {
    let _ = output.write_fmt(text).and_then(|()| output.flush());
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
