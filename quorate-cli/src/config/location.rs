//! Locates the configuration file and resolves the paths in it.
//!
//! Relative paths are resolved against the file's directory, so the output of `quorate setup` works
//! both in place and after it is copied to `/etc/quorate`.

use super::Config;
use std::path::{Path, PathBuf};

/// Environment variable that sets the default configuration file.
pub const CONFIG_VARIABLE: &str = "QUORATE_CONFIG";
/// The configuration file of the packaged service.
pub const PACKAGED_CONFIG: &str = "/etc/quorate/replica.toml";
const PACKAGED_CONFIG_DIRECTORY: &str = "/etc/quorate";
/// The only directory that the packaged service can write to.
pub(super) const PACKAGED_STATE_DIRECTORY: &str = "/var/lib/quorate";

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

impl Config {
    /// Makes all paths absolute, and fills in the default data directory. `base` is the absolute
    /// path of the directory with the configuration file.
    pub(super) fn resolve_paths(&mut self, base: &Path) {
        let Self { replica, client, .. } = self;
        if replica.directory.as_os_str().is_empty() {
            replica.directory = state_directory(base).join("log");
        }
        let files = [
            &mut replica.secret_file,
            &mut replica.tls_certificate,
            &mut replica.tls_key,
            &mut replica.tls_ca,
            &mut client.users,
            &mut client.admin_login_file,
            &mut client.tls_certificate,
            &mut client.tls_key,
            &mut client.tls_ca,
        ];
        for path in files.into_iter().flatten().chain([&mut replica.directory]) {
            *path = base.join(&path);
        }
    }
}

/// The default data location for a replica whose configuration file is in `base`.
fn state_directory(base: &Path) -> PathBuf {
    // Canonicalize, so that every way of writing the path leads to the same data directory.
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    match real(base).strip_prefix(real(Path::new(PACKAGED_CONFIG_DIRECTORY))) {
        Ok(below) => Path::new(PACKAGED_STATE_DIRECTORY).join(below),
        Err(_) => base.to_owned(),
    }
}
