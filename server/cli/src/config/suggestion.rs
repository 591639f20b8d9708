//! Suggestions for an unknown key. Serde exposes the known keys only in its error message.

use super::Config;

/// The unknown key in an error, followed by the keys that were expected in its place.
fn keys_in(error: &toml::de::Error) -> impl Iterator<Item = &str> {
    let keys = error.message().strip_prefix("unknown field").unwrap_or_default();
    keys.split('`').skip(1).step_by(2)
}

/// The keys of the table that `header` opens, or the names of all tables if it is empty.
pub(super) fn known_keys(header: &str) -> Vec<String> {
    let error = toml::from_str::<Config>(&format!("{header}\nunknown = 0")).err();
    error.iter().flat_map(keys_in).skip(1).map(String::from).collect()
}

/// The error's message, with the key that was probably meant.
pub(super) fn explain(error: &toml::de::Error) -> String {
    let suggestion = suggest(error).unwrap_or_default();
    format!("{error}{suggestion}").trim_end().to_owned()
}

fn suggest(error: &toml::de::Error) -> Option<String> {
    let mut keys = keys_in(error);
    let unknown = keys.next()?;

    let mut tables = known_keys("");
    tables.retain(|table| known_keys(&format!("[{table}]")).iter().any(|key| key == unknown));
    if !tables.is_empty() {
        return Some(format!("`{unknown}` belongs under [{}]", tables.join("] or [")));
    }

    let distance = |key: &&str| strsim::damerau_levenshtein(unknown, key);
    let is_similar =
        |key: &&str| distance(key) <= 2 || key.contains(unknown) || unknown.contains(key);
    Some(format!("did you mean `{}`?", keys.filter(is_similar).min_by_key(distance)?))
}
