//! Files that get their name when they are complete.
//!
//! A caller writes to the file from `create`, and `finish` syncs and renames it. After a crash the
//! name therefore has the old content or the new, and never a part. `ACL SAVE` and the server's
//! backups are written in this way.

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
    let name = unfinished(path);
    // An existing file is removed instead of reused: what a crash or another user has left there
    // may be readable by others, or a link. Its lock shows whether a process still writes it.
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
        TryLockError::WouldBlock => {
            io::Error::new(io::ErrorKind::ResourceBusy, "another process writes it")
        }
        TryLockError::Error(error) => error,
    })
}

/// Gives the file its name, durably.
pub fn finish(path: &Path, file: &File) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(unfinished(path), path)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
