//! Resolves the paths in a configuration file.
//!
//! Relative paths are resolved against the file's directory, so the output of `quorate setup` works
//! both in place and after it is copied to `/etc/quorate`.

use super::{Config, ConfigError};
use std::path::{Path, PathBuf};

const PACKAGED_CONFIG_DIRECTORY: &str = "/etc/quorate";
/// The only directory that the packaged systemd unit can write to.
pub const PACKAGED_STATE_DIRECTORY: &str = "/var/lib/quorate";

/// Makes `path`, the value of `key`, absolute. `base` is the directory of the configuration file.
///
/// # Errors
/// If `path` is empty, or starts with `~` or `$`, which only a shell would expand.
pub fn resolve_path(key: &str, base: &Path, path: &mut PathBuf) -> Result<(), ConfigError> {
    crate::paths::check(key, path).map_err(ConfigError)?;
    *path = std::path::absolute(base.join(&path)).map_err(|it| ConfigError::new(it).at(key))?;
    Ok(())
}

impl Config {
    /// Resolves the paths for a configuration in `file`, and fills in the default data directory.
    pub(super) fn locate(&mut self, file: &Path) -> Result<(), ConfigError> {
        let file = std::path::absolute(file).map_err(ConfigError::new)?;
        let base = file.parent().unwrap_or(&file);
        if self.replica.directory.as_os_str().is_empty() {
            self.replica.directory = state_directory(base).join("log");
        }
        self.resolve_paths(base)
    }

    pub(super) fn resolve_paths(&mut self, base: &Path) -> Result<(), ConfigError> {
        let Self { replica, remote, admin, .. } = self;
        let directory = Some(&mut replica.directory).filter(|it| !it.as_os_str().is_empty());
        let mut paths = vec![
            ("replica.directory", directory),
            ("replica.shared_memory_file", replica.shared_memory_file.as_mut()),
            ("replica.secret_file", replica.secret_file.as_mut()),
            ("replica.tls_certificate", replica.tls_certificate.as_mut()),
            ("replica.tls_key", replica.tls_key.as_mut()),
            ("replica.tls_ca", replica.tls_ca.as_mut()),
            ("admin.secret_file", admin.secret_file.as_mut()),
        ];
        if let Some(remote) = remote {
            paths.extend([
                ("remote.secret_file", remote.secret_file.as_mut()),
                ("remote.tls_certificate", remote.tls_certificate.as_mut()),
                ("remote.tls_key", remote.tls_key.as_mut()),
                ("remote.tls_ca", remote.tls_ca.as_mut()),
            ]);
        }
        for (key, path) in paths {
            path.map(|path| resolve_path(key, base, path)).transpose()?;
        }
        Ok(())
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
