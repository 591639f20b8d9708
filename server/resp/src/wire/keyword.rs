//! Matches keywords in requests, such as options and subcommands.

/// Whether `text` is the keyword, ignoring case.
pub(crate) fn is(text: &[u8], keyword: &str) -> bool {
    text.eq_ignore_ascii_case(keyword.as_bytes())
}
