//! Reads a secret from a file.

use super::ConfigError;
use crate::{Secret, text};
use std::io::ErrorKind;
use std::path::Path;

const CREATE_ADVICE: &str =
    "Copy it from another replica, or for a new cluster, create it with `openssl rand -hex 32`";

/// Reads a file with one secret, or with two on separate lines during a rotation.
///
/// Text is read as by [`text::read`], and white space at the end of a line doesn't count. The file
/// may also hold random bytes.
///
/// # Errors
/// If the file is unreadable, has more lines or a comment, or a secret is too short.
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
    let lines = text.as_ref().map_or(&*bytes, String::as_bytes).split(|byte| *byte == b'\n');
    let lines: Vec<_> = lines.map(<[u8]>::trim_ascii_end).filter(|it| !it.is_empty()).collect();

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
    is_written.then_some(text)
}
