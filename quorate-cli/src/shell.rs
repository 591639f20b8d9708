//! Quoting for commands that an operator will paste into a shell.

use std::path::Path;

/// Quotes `path` as a single word for a POSIX shell.
#[must_use]
pub fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = |character: char| {
        character.is_alphanumeric() || matches!(character, '/' | '.' | '-' | '_' | '+' | ',' | ':')
    };
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_quoted() {
        let quoted = |path: &str| quoted(Path::new(path));
        assert_eq!(quoted("/var/lib/replica-1.toml"), "/var/lib/replica-1.toml");
        assert_eq!(quoted("/my data/a"), "'/my data/a'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert_eq!(quoted("$(x)~"), "'$(x)~'");
        assert_eq!(quoted(""), "''");
    }
}
