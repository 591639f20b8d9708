//! Suggestions for a syntax error or an unknown key. Serde exposes the known keys only in its error
//! message.

use super::{Config, ConfigError};
use serde::de::DeserializeOwned;
use toml::de::DeTable;

/// The unknown key in an error, followed by the keys that were expected in its place.
fn keys_in(error: &toml::de::Error) -> impl Iterator<Item = &str> {
    let keys = error.message().strip_prefix("unknown field").unwrap_or_default();
    keys.split('`').skip(1).step_by(2)
}

/// The keys of the table that `header` opens, or the names of all tables if it is empty.
pub(super) fn known_keys<T: DeserializeOwned>(header: &str) -> Vec<String> {
    let error = toml::from_str::<T>(&format!("{header}\nunknown = 0")).err();
    error.iter().flat_map(keys_in).skip(1).map(String::from).collect()
}

/// The same for the library's sections.
pub(super) fn library_keys(header: &str) -> Vec<String> {
    known_keys::<Config>(header)
}

/// The error's message, with the key that was probably meant. `T` has the application's sections.
pub(super) fn explain<T: DeserializeOwned>(error: &toml::de::Error) -> String {
    let suggestion = suggest::<T>(error).unwrap_or_default();
    let text = error.to_string().replace(error.message(), &without_rust_types(error.message()));
    format!("{text}{suggestion}").trim_end().to_owned()
}

/// The message of a syntax error in `text`, with advice for the common mistakes.
pub(super) fn explain_syntax(error: &toml::de::Error, text: &str) -> String {
    if let Some((letter, name)) = error.span().and_then(|span| look_alike(text, span.start)) {
        let code = u32::from(letter);
        return format!(
            "{error}this line has {name} (U+{code:04X}), as text from a web page or a word \
             processor often does. Type the line again"
        );
    }
    let found = error.span().and_then(|span| text.get(span));
    let advice = if error.message().starts_with("duplicate key") && found == Some("member") {
        "start each member's table with [[member]], in double brackets"
    } else if error.message().starts_with("key with no value") {
        "the file must be TOML, with `key = value` lines. `quorate setup` generates a valid file"
    } else if ["invalid boolean", "invalid float"].iter().any(|it| error.message().starts_with(it))
    {
        // TOML mistakes an unquoted `tcp` for a misspelled `true`, and an IP address for a number.
        "if this value is a word or an address, put it in double quotes"
    } else {
        ""
    };
    format!("{error}{advice}").trim_end().to_owned()
}

/// Finds a character that is invisible or looks like TOML's syntax, on the line that has `offset`.
fn look_alike(text: &str, offset: usize) -> Option<(char, &'static str)> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[start..].split(['\n', '#']).next()?;
    line.chars().filter(|letter| !letter.is_ascii()).find_map(|letter| {
        let name = match letter {
            '\u{a0}' | '\u{202f}' => "a no-break space",
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                "an invisible character"
            }
            '\u{2018}'..='\u{201f}' => "a typographic quote",
            _ if letter.is_whitespace() => "a non-ASCII space",
            _ => return None,
        };
        Some((letter, name))
    })
}

/// Rewords a Serde message in TOML's terms.
pub(super) fn without_rust_types(message: &str) -> String {
    let message = message.replace("unknown variant", "unknown value");
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message };
    let expected = match expected {
        "u8" => "an integer from 0 to 255",
        "u16" => "an integer from 0 to 65535",
        "u32" => "an integer from 0 to 4294967295",
        "u64" | "usize" => "a non-negative integer",
        "i32" | "i64" | "isize" => "an integer",
        "a sequence" => "an array, such as [[member]] tables",
        _ if expected.starts_with("struct ") => "a table",
        _ => expected,
    };
    format!("{found}, expected {expected}")
}

fn suggest<T: DeserializeOwned>(error: &toml::de::Error) -> Option<String> {
    let mut keys = keys_in(error);
    let unknown = keys.next()?;

    let sections =
        [sections_with(library_keys, unknown), sections_with(known_keys::<T>, unknown)].concat();
    if !sections.is_empty() {
        return Some(format!("`{unknown}` belongs under [{}]", sections.join("] or [")));
    }

    let distance = |key: &&str| strsim::damerau_levenshtein(unknown, key);
    let is_similar =
        |key: &&str| distance(key) <= 2 || key.contains(unknown) || unknown.contains(key);
    Some(format!("did you mean `{}`?", keys.filter(is_similar).min_by_key(distance)?))
}

/// The sections that have this key, given a function such as [`known_keys`].
fn sections_with(keys_of: fn(&str) -> Vec<String>, key: &str) -> Vec<String> {
    let mut sections = keys_of("");
    sections.retain(|section| keys_of(&format!("[{section}]")).iter().any(|it| it == key));
    sections
}

/// Refuses a section of the application if it looks like a misspelling of one of ours, which would
/// otherwise be ignored.
pub(super) fn check_section_names(sections: &DeTable<'_>, text: &str) -> Result<(), ConfigError> {
    for (name, section) in sections {
        let lower = name.get_ref().to_lowercase();
        let keys = || section.get_ref().as_table().into_iter().flat_map(DeTable::keys);
        let is_meant = |known: &String| {
            let distance = strsim::damerau_levenshtein(&lower, known);
            // This matches `timeouts` to `timers`, but not `admin_page` to `admin`.
            let has_same_stem = lower.starts_with(&known[..4]) && !lower.starts_with(known);
            let has_its_keys = || {
                let its_keys = library_keys(&format!("[{known}]"));
                keys().next().is_some() && keys().all(|key| its_keys.contains(&key.to_string()))
            };
            distance <= 1 || (distance == 2 || has_same_stem) && has_its_keys()
        };
        if let Some(known) = library_keys("").into_iter().find(is_meant) {
            let line = 1 + text[..name.span().start].matches('\n').count();
            bail!(
                "line {line}: unknown section `{name}`: did you mean `{known}`? If the section is \
                 your application's own, give it a less similar name"
            );
        }
    }
    Ok(())
}
