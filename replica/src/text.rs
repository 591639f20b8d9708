//! Keeps text from an application or another process from forging lines or controlling a terminal.

/// Whether `character` ends a line, controls a terminal, or reorders the text around it.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the [unprintable](is_unprintable) characters. Backslashes stay, so text that passes
/// through here twice is only escaped once.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match is_unprintable(character) {
            true => escaped.extend(character.escape_default()),
            false => escaped.push(character),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_name_stays_on_its_line() {
        let identity = crate::ApplicationIdentity::new(crate::MachineKind::C, Some("a\nb"), "", 1);
        assert_eq!(identity.to_string(), r"`a\nb` (a C or C++ state machine)");
    }

    #[test]
    fn only_unprintable_characters_change() {
        let escaped = escape("ü\\\n\x1b\u{9b}\u{2028}\u{202e}");
        assert_eq!(escaped, r"ü\\n\u{1b}\u{9b}\u{2028}\u{202e}");
        assert_eq!(escape(&escaped), escaped);
    }
}
