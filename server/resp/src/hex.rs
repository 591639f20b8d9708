//! Hexadecimal digits.

use std::fmt::Write;

/// Two lower-case digits for each byte.
pub fn encode(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// The bytes of exactly `2 * N` digits.
pub fn decode<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    // The digits are checked here, because `from_str_radix` would also accept a plus sign.
    if text.len() != 2 * N || !text.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut bytes = [0; N];
    for (byte, digits) in bytes.iter_mut().zip(text.as_chunks::<2>().0) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digits_are_decoded() {
        assert_eq!(encode(&[0, 0xab]), "00ab");
        assert_eq!(decode(b"00aB"), Some([0, 0xab]));
        for invalid in ["00a", "00abc0", "00+b", "00 b"] {
            assert_eq!(decode::<2>(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
