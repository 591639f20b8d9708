//! Writes files atomically.
//!
//! Call `create` to get a temporary file, write to it, and then call `finish` to fsync it and
//! rename it into place. After a crash, the path has either the old contents or the new ones, never
//! a partial file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Returns the temporary path that is used while `path` is being written.
pub fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("unfinished")
}

/// Creates the [`unfinished`] file, readable only by its owner.
///
/// # Errors
/// Returns an I/O error, or `ResourceBusy` if another process is writing the same file.
pub fn create(path: &Path) -> io::Result<File> {
    let name = unfinished(path);
    // Remove an existing file rather than reusing it. A file left by a crash or by another user
    // could be readable by others, or could be a link. Its lock tells us whether a process is still
    // writing it.
    if fs::symlink_metadata(&name).is_ok_and(|left| left.is_file()) {
        File::open(&name).map_or(Ok(()), |left| lock(&left))?;
    }
    match fs::remove_file(&name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let file = File::options().write(true).create_new(true).mode(0o600).open(&name)?;
    lock(&file)?;
    Ok(file)
}

fn lock(file: &File) -> io::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::new(
            io::ErrorKind::ResourceBusy,
            "another process is writing the same file. Wait for it to finish, or use another \
                 path",
        ),
        TryLockError::Error(error) => error,
    })
}

/// Fsyncs the file and durably renames it to `path`.
///
/// # Errors
/// Returns an I/O error.
pub fn finish(path: &Path, file: &File) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(unfinished(path), path)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
