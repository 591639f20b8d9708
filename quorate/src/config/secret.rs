//! Reads a secret from a file.

use super::ConfigError;
use crate::{Secret, text};
use std::io::ErrorKind;
use std::path::Path;

const CREATE_ADVICE: &str =
    "Copy it from another replica, or for a new cluster, create it with `openssl rand -hex 32`";

/// Reads a file with one secret, or with two on separate lines during a rotation.
///
/// Text is read as by [`text::read`], and white space around a line doesn't count. The file may
/// also hold random bytes.
///
/// # Errors
/// If the file is unreadable, has more lines, a comment or garbled text, or a secret is too short.
pub fn read_secret(file: impl AsRef<Path>) -> Result<Secret, ConfigError> {
    let path = file.as_ref().display();
    let bytes = text::read_bytes(file.as_ref()).map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::NotFound => CREATE_ADVICE,
            ErrorKind::PermissionDenied => {
                "Fix the owner or mode of the file and its directory, so that this user can read it"
            }
            _ => "Check the path",
        };
        ConfigError(format!("cannot read the secret from {path}: {error}. {advice}"))
    })?;
    let text = as_text(&bytes);
    let lines: Vec<&[u8]> = match &text {
        Some(text) if text.contains('\u{feff}') => bail!(
            "{path} has a byte order mark in the middle of a line, so two files were probably \
             joined: put each secret on a line of its own"
        ),
        Some(text) => text.split(['\n', '\r']).map(|line| line.trim().as_bytes()).collect(),
        None if is_wide_text(&bytes) => bail!(
            "{path} seems to be in UTF-16 without a byte order mark, or to mix encodings, as after \
             appending a line with `>>`: save all of it as UTF-8"
        ),
        None => bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end).collect(),
    };
    let lines = Vec::from_iter(lines.into_iter().filter(|line| !line.is_empty()));

    let encoding = match text {
        Some(_) => "",
        None => ". It is not text in UTF-8, or in UTF-16 with a byte order mark",
    };
    // A comment would be accepted as a secret, and is easy to guess.
    if lines.len() > 2 || lines.iter().any(|line| line.starts_with(b"#")) {
        bail!(
            "{path} is not a valid secret file: it must contain one secret, or two on separate \
             lines, and no comments{encoding}"
        );
    }
    let secret = lines.into_iter().map(Secret::new).reduce(Secret::or);
    secret.filter(Secret::is_long_enough).ok_or_else(|| {
        ConfigError(format!(
            "the secret in {path} is shorter than {} bytes (each line counts as one \
             secret){encoding}. {CREATE_ADVICE}",
            Secret::BYTES_MIN
        ))
    })
}

/// Decodes `bytes`, unless they are a binary secret.
fn as_text(bytes: &[u8]) -> Option<String> {
    let text = text::decode(bytes).ok()?;
    // Random bytes that happen to start with a byte order mark are often valid UTF-16.
    let is_written = str::from_utf8(bytes).is_ok() || text.is_ascii() || text.ends_with('\n');
    (is_written && !text.bytes().any(text::is_binary)).then_some(text)
}

/// Whether `bytes`, which are not text as a whole, were partly written as UTF-16 or UTF-32. The
/// chance of this is below one in a billion for random bytes.
fn is_wide_text(bytes: &[u8]) -> bool {
    // The alphabets from Latin to Arabic have a high byte of at most 6.
    let is_letter = |unit: &[u8]| unit[0].is_ascii_graphic() && unit[1..].iter().all(|it| *it <= 6);
    let has_word = |width| bytes.windows(7 * width).any(|run| run.chunks(width).all(is_letter));
    let is_plain = |byte: &u8| *byte == 0 || byte.is_ascii() && !text::is_binary(*byte);
    let after_mark = bytes.strip_prefix(b"\xff\xfe").or(bytes.strip_prefix(b"\xfe\xff"));
    has_word(2) || has_word(4) || after_mark.is_some_and(|rest| rest.iter().all(is_plain))
}
