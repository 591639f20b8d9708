//! A local cluster's directory, locked so that only one command uses it at a time.

use crate::local::manifest::Manifest;
use anyhow::{Context, Result, bail};
use quorate::files;
use quorate_cli::setup::ownership;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A marker file that exists from when the directory is created until the cluster is initialized.
/// We can't infer this from empty logs, because logs are also empty after they were lost.
const NEW_FILE_NAME: &str = "new";

/// A locked directory.
#[derive(Debug)]
pub struct ClusterDirectory {
    /// The directory's path.
    pub path: PathBuf,
    /// Whether it contained no cluster when it was locked.
    pub(crate) is_new: bool,
    /// Directories that were created for this one, the innermost first.
    created: Vec<PathBuf>,
    _lock: File,
}

impl ClusterDirectory {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// # Errors
    /// When another command uses the directory, or another user controls it.
    pub fn lock(path: PathBuf) -> Result<Self> {
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let created = path.ancestors().take_while(is_missing).map(Path::to_owned).collect();
        let create = || DirBuilder::new().recursive(true).mode(0o755).create(&path);
        ownership::check(&path)?;
        let open = || create().and_then(|()| File::open(&path));
        let lock = open().map_err(|error| {
            anyhow::anyhow!(
                "cannot create or open {}: {error}. Choose a writable directory with --dir",
                path.display()
            )
        })?;

        // The replicas adopt a secret that is already there. This also checks the directory again,
        // which another user may have created in the meantime.
        ownership::check(&path.join(Manifest::SECRET_FILE_NAME))?;

        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!(
                "another `quorate cluster` is already using {}: stop it, or choose another \
                 directory with --dir",
                path.display()
            ),
            // Some file systems don't support locks. There we rely on each log to detect a second
            // replica.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        let is_new = !path.join(Manifest::FILE_NAME).exists() && replicas(&path).is_empty();
        Ok(Self { path, is_new, created, _lock: lock })
    }

    /// Whether a command has locked the directory at `path`.
    pub(crate) fn is_in_use(path: &Path) -> bool {
        let is_locked =
            |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        File::open(path).is_ok_and(is_locked)
    }

    /// Records durably that this directory's cluster still has to be initialized.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn request_init(&self) -> Result<()> {
        let path = self.path.join(NEW_FILE_NAME);
        let written = files::create(&path).and_then(|file| files::finish(&path, &file));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Whether this directory's cluster still has to be initialized.
    pub(crate) fn needs_init(&self) -> bool {
        self.path.join(NEW_FILE_NAME).exists()
    }

    /// Records durably that the cluster exists.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub(crate) fn on_initialized(&self) -> Result<()> {
        if !self.needs_init() {
            return Ok(());
        }
        let path = self.path.join(NEW_FILE_NAME);
        let removed = fs::remove_file(&path).and_then(|()| File::open(&self.path)?.sync_all());
        removed.with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Removes everything that a failed first start created. Does nothing if a replica has created
    /// a log, now or earlier.
    pub fn discard(&self) {
        let replicas = replicas(&self.path);
        let has_log = |home: &PathBuf| home.join("log").join("superblock").exists();
        if !self.is_new || replicas.iter().any(has_log) {
            return;
        }

        // Ignore errors, because leftovers don't prevent the next start.
        for home in replicas {
            let _ = fs::remove_dir_all(home);
        }
        for file in [Manifest::FILE_NAME, Manifest::SECRET_FILE_NAME, NEW_FILE_NAME] {
            let _ = fs::remove_file(self.path.join(file));
        }
        for directory in &self.created {
            let _ = fs::remove_dir(directory);
        }
    }
}

/// The directories of replicas.
fn replicas(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_replica = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.strip_prefix("replica-").is_some_and(|node| node.parse::<u16>().is_ok())
    };
    entries.map(|entry| entry.path()).filter(is_replica).collect()
}
