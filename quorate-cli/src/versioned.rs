//! Reads the TOML files that only our own commands write, in any version that they have had.
//!
//! A file states its version in the key `version`, and has version 1 without it. To change a
//! format, append a [`Migration`] to its list.

use anyhow::{Result, anyhow, bail};
use serde::de::DeserializeOwned;
use std::path::Path;
use toml::Table;

/// The key that holds a file's version.
pub const KEY: &str = "version";

/// Converts a file from one version to the next. The first in a list converts from version 1.
pub type Migration = fn(&mut Table);

/// The version that a file has after all of `migrations`.
pub fn newest(migrations: &[Migration]) -> i64 {
    migrations.len() as i64 + 1
}

/// Parses `text` from the file at `path`. If it is malformed, the error ends with `advice`.
pub fn parse<T: DeserializeOwned>(
    path: &Path,
    text: &str,
    migrations: &[Migration],
    advice: &str,
) -> Result<T> {
    let malformed = |what: &str| anyhow!("cannot parse {}: {what}. {advice}", path.display());
    let mut table = text.parse::<Table>().map_err(|error| malformed(error.message()))?;
    let version = table.remove(KEY).map_or(Some(1), |version| version.as_integer());
    let Some(version @ 1..) = version else {
        return Err(malformed("`version` is not a positive number"));
    };

    let newest = newest(migrations);
    if version > newest {
        bail!(
            "{} has version {version}, but this release only reads versions up to {newest}. \
             Nothing was changed. Run the newer release that wrote it",
            path.display()
        );
    }
    migrations[version as usize - 1..].iter().for_each(|migrate| migrate(&mut table));
    table.try_into().map_err(|error: toml::de::Error| malformed(error.message()))
}
