//! Reading the text files that people write: configurations, secrets, users and certificates.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The largest file that [`read`] accepts.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark. No line of the result starts with
/// such a mark, even if `cat` has joined several files, and lines end with `\n` instead of `\r\n`.
///
/// # Errors
/// Fails if the file cannot be read, is not text, or is larger than [`FILE_BYTES_MAX`].
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&read_bytes(path.as_ref())?)
}

/// The first half of [`read`], for a file that may also be binary.
pub(crate) fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let message = format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// The second half of [`read`].
pub(crate) fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte order mark is often valid UTF-8, with a NUL after each letter.
    if is_malformed || text.contains('\0') {
        let message = "the file is not text in UTF-8, or in UTF-16 with a byte order mark";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let lines = text.split_inclusive(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}'));
    Ok(lines.collect::<String>().replace("\r\n", "\n"))
}

/// Like [`read`], for a format in which only ASCII counts. Comments may be in an encoding such as
/// Latin-1, whose other letters become U+FFFD.
pub(crate) fn read_ascii(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(path)?;
    decode(&bytes).or_else(|error| match bytes.iter().copied().any(is_binary) {
        true => Err(error),
        false => decode(String::from_utf8_lossy(&bytes).as_bytes()),
    })
}

/// Whether `byte` is a control character that text doesn't have.
pub(crate) fn is_binary(byte: u8) -> bool {
    byte.is_ascii_control() && !byte.is_ascii_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_saved(bytes: impl IntoIterator<Item = u8>) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, Vec::from_iter(bytes)).unwrap();
        read(&file)
    }

    #[test]
    fn every_saved_form_gives_the_same_text() {
        for saved in ["\u{feff}a\nü\n", "\u{feff}a\r\nü\r\n", "\u{feff}a\r\n\u{feff}ü\n"] {
            let units = || saved.encode_utf16();
            assert_eq!(read_saved(saved.bytes()).unwrap(), "a\nü\n");
            assert_eq!(read_saved(units().flat_map(u16::to_le_bytes)).unwrap(), "a\nü\n");
            assert_eq!(read_saved(units().flat_map(u16::to_be_bytes)).unwrap(), "a\nü\n");
        }
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused() {
        for bytes in [&b"caf\xe9"[..], b"a\0b\0"] {
            assert_eq!(read_saved(bytes.to_vec()).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert_eq!(read("/dev/zero").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
