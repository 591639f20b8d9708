//! Files that get their name when they are complete.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The name of a file until it is complete.
pub fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("unfinished")
}

/// Creates the [`unfinished`] file, readable only by its owner.
///
/// # Errors
/// An I/O error, or `ResourceBusy` while another process writes the same file.
pub fn create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    let options = options.write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(unfinished(path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process writes it"));
        }
        Err(TryLockError::Error(error)) => return Err(error),
    }
    file.set_len(0)?;
    Ok(file)
}

/// Gives the file its name, durably.
pub fn finish(path: &Path, file: &File) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(unfinished(path), path)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
