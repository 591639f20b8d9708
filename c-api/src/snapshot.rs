//! The scratch directory, which holds the snapshots that are being sent or installed.

use std::ffi::CString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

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

    /// Runs `fill`, and meanwhile keeps the directory's size in `progress`. A callback cannot
    /// report progress itself, and a receiver takes a long silence for a hang.
    pub(crate) fn watch<T>(&self, progress: &AtomicU64, fill: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let measure = move || {
                while ended.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    progress.store(used_bytes(&self.0), Ordering::Relaxed);
                }
                progress.store(0, Ordering::Relaxed);
            };
            // The thread inherits our signal mask and CPU affinity. The snapshot works without it.
            let thread = std::thread::Builder::new().name("quorate-measure".into());
            let _ = thread.spawn_scoped(scope, measure);
            let _running = running;
            fill()
        })
    }

    pub(crate) fn c_path(&self) -> io::Result<CString> {
        Ok(CString::new(self.0.as_os_str().as_bytes())?)
    }
}

/// The disk space of everything below `directory`, ignoring whatever cannot be read.
fn used_bytes(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => used_bytes(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

impl Drop for Directory {
    fn drop(&mut self) {
        // The next `reserve` retries, and reports the error.
        let _ = fs::remove_dir_all(&self.0);
    }
}
