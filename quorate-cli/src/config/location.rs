//! Finds the configuration file if the command line doesn't name one.

use anyhow::{Context, Result};
use std::path::PathBuf;

/// Environment variable that sets the default configuration file.
pub const CONFIG_VARIABLE: &str = "QUORATE_CONFIG";
/// The configuration file of the packaged service.
pub const PACKAGED_CONFIG: &str = "/etc/quorate/replica.toml";

/// The file in [`CONFIG_VARIABLE`], if that is set.
#[must_use]
pub fn from_environment() -> Option<PathBuf> {
    std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The file in [`CONFIG_VARIABLE`], or else [`PACKAGED_CONFIG`].
#[must_use]
pub fn default_file() -> PathBuf {
    from_environment().unwrap_or(PACKAGED_CONFIG.into())
}

/// The files in `named`, or else the one in [`CONFIG_VARIABLE`]. A restore writes to a data
/// directory, so it never falls back to [`PACKAGED_CONFIG`].
///
/// # Errors
/// If there is neither.
pub fn restore_targets(named: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if !named.is_empty() {
        return Ok(named.to_vec());
    }
    let file = from_environment().context(
        "there is nowhere to restore to: pass a replica's configuration file with --config, or set \
         QUORATE_CONFIG. For a local cluster of the Redis server, pass --dir",
    )?;
    Ok(vec![file])
}
