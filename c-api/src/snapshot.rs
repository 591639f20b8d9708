//! The scratch directory, which holds the snapshots that are being sent or installed.

use std::ffi::CString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub(crate) struct Scratch(PathBuf);

impl Scratch {
    /// Creates the directory if necessary. It is private, because it holds copies of the database.
    pub(crate) fn create(path: &str) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        fs::canonicalize(path).map(Self)
    }

    pub(crate) fn outgoing(&self) -> io::Result<Directory> {
        Directory::reserve(self.0.join("quorate-outgoing"))
    }

    pub(crate) fn incoming(&self) -> io::Result<Directory> {
        Directory::reserve(self.0.join("quorate-incoming"))
    }

    /// Deletes the snapshots that a crash may have left behind. No snapshot may be in use.
    pub(crate) fn clear(&self) {
        for error in [self.outgoing(), self.incoming()].into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "snapshots will fail until you delete this directory");
        }
    }
}

/// A path in the scratch directory. Whatever is there is deleted when this is dropped.
pub(crate) struct Directory(PathBuf);

impl Directory {
    /// Deletes whatever is at `path`, and does not create anything.
    fn reserve(path: PathBuf) -> io::Result<Self> {
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(io::Error::other(format!("cannot delete {}: {error}", path.display())))
            }
            _ => Ok(Self(path)),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn c_path(&self) -> io::Result<CString> {
        Ok(CString::new(self.0.as_os_str().as_bytes())?)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // The next `reserve` retries, and reports the error.
        let _ = fs::remove_dir_all(&self.0);
    }
}
