//! Finds the configuration file if the command line doesn't name one.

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
