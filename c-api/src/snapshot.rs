//! Represents snapshots as directories, as RocksDB and most other C libraries do.

use quorate::durable::{ReceivedFiles, Snapshot, SnapshotFile};
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

/// A path in the scratch directory. Whatever is there is deleted when this is dropped.
pub(crate) struct Directory(PathBuf);

impl Directory {
    /// Deletes what a crash may have left at `path`, and does not create anything.
    pub(crate) fn reserve(path: PathBuf) -> io::Result<Self> {
        if path.try_exists()? {
            fs::remove_dir_all(&path)?;
        }
        Ok(Self(path))
    }

    pub(crate) fn c_path(&self) -> io::Result<CString> {
        Ok(CString::new(self.0.as_os_str().as_bytes())?)
    }

    /// Creates the directory with the received files. Its contents are durable when this returns.
    pub(crate) fn receive(&self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        fs::create_dir(&self.0)?;
        let mut directories = vec![self.0.clone()];
        while let Some(name) = files.next_file()? {
            // A backup may come from an untrusted source, so guard against path traversal.
            if !Path::new(&name).components().all(|part| matches!(part, Component::Normal(_))) {
                return Err(io::Error::other(format!(
                    "the snapshot contains the unsafe path {name:?}, which could escape its \
                     directory; the backup or the peer that sent it cannot be trusted. Use \
                     another backup, or check that peer for tampering"
                )));
            }
            let path = self.0.join(&name);
            if name.ends_with('/') {
                fs::create_dir(&path)?;
                directories.push(path);
            } else {
                let mut file = File::create_new(path)?;
                io::copy(files, &mut file)?;
                file.sync_all()?;
            }
        }
        directories.into_iter().try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// Lists everything below `prefix`. A subdirectory is an empty file whose name ends in a slash.
    fn list(&self, prefix: &str, files: &mut Vec<SnapshotFile>) -> io::Result<()> {
        for entry in fs::read_dir(self.0.join(prefix))? {
            let entry = entry?;
            let (path, metadata) = (entry.path(), entry.metadata()?);
            match entry.file_name().to_str() {
                Some(name) if metadata.is_dir() => {
                    let name = format!("{prefix}{name}/");
                    files.push(SnapshotFile::new(&name, io::empty()));
                    self.list(&name, files)?;
                }
                Some(name) if metadata.is_file() => {
                    let file = ClosedFile { path, size: metadata.len(), offset: 0 };
                    files.push(SnapshotFile::new(format!("{prefix}{name}"), file));
                }
                _ => {
                    let problem = "cannot be part of a snapshot, which may only contain regular files and \
                         directories with UTF-8 names";
                    return Err(io::Error::other(format!("{} {problem}", path.display())));
                }
            }
        }
        Ok(())
    }
}

impl Snapshot for Directory {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        if !self.0.is_dir() {
            return Err(io::Error::other(
                "the `snapshot` callback reported success, but did not create its directory: it \
                 must create `directory` with a copy of the last commit",
            ));
        }
        let mut files = Vec::new();
        self.list("", &mut files).map(|()| files)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // The next `reserve` retries, and reports the error.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A file that is only open during each read, because a database can have more files than the
/// process may have open at once.
struct ClosedFile {
    path: PathBuf,
    size: u64,
    offset: u64,
}

impl Read for ClosedFile {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = File::open(&self.path)?.read_at(into, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for ClosedFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.size.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.offset.checked_add_signed(delta),
        };
        self.offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}
