//! Writes a backup to a file or a stream, without ever losing an existing backup.

use anyhow::{Context, Result, bail};
use quorate::files;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Checks that the backup `new` may replace the file at `path`.
///
/// # Errors
/// See [`quorate::backup::check_replacement`].
pub fn check_replacement(path: &Path, new: File) -> io::Result<()> {
    quorate::backup::check_replacement(path, new)
}

/// Where a backup goes.
#[derive(Debug)]
pub enum Destination {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// A regular file, which is replaced when the backup is complete.
    File(PathBuf),
}

impl Destination {
    /// Opens `path`, or standard output for `-`.
    ///
    /// # Errors
    /// If it is a terminal or a directory, or another user could read the backup through it.
    pub fn of(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                bail!(
                    "refusing to write a backup to a terminal: redirect standard output, or give \
                     a file name"
                );
            }
            return Ok(Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        check_links(path, LINKS_MAX)?;
        let entry = match fs::symlink_metadata(path) {
            Ok(entry) if !entry.is_file() => entry,
            _ => return Ok(Self::File(path.into())),
        };
        if path.is_dir() {
            bail!("it is a directory: add a file name to the path");
        }
        if is_foreign(&entry) {
            bail!(
                "it is not a regular file and belongs to another user, who could read the backup: \
                 choose another path"
            );
        }
        match fs::metadata(path)?.is_file() {
            true => Ok(Self::File(path.canonicalize()?)),
            false => Ok(Self::Stream(File::options().write(true).open(path)?)),
        }
    }

    /// Where to print messages, so that they do not end up in the backup.
    pub fn messages(&self) -> Box<dyn Write> {
        match self {
            Self::Stream(_) => Box::new(io::stderr()),
            Self::File(_) => Box::new(io::stdout()),
        }
    }

    /// Calls `fill` to write the contents. A regular file is durable when this returns, and is
    /// unchanged after an error. It is only replaced if `check_replacement` allows that.
    ///
    /// # Errors
    /// If either function fails, or the file cannot be written.
    pub fn write<T>(
        self,
        check_replacement: impl FnOnce(&Path, File) -> io::Result<()>,
        fill: impl FnOnce(&mut Output<'_>) -> Result<T>,
    ) -> Result<T> {
        let path = match self {
            Self::Stream(file) => return fill(&mut Output::new(&file, false)),
            Self::File(path) => path,
        };
        let file = files::create(&path).map_err(|error| {
            let advice = match error.kind() {
                io::ErrorKind::NotFound
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::PermissionDenied => {
                    ". Check that its directory exists and is writable"
                }
                _ => "",
            };
            // The callers name the path.
            anyhow::anyhow!("{error}{advice}")
        })?;
        let filled = fill(&mut Output::new(&file, true)).and_then(|filled| {
            check_replacement(&path, File::open(files::unfinished(&path))?)?;
            files::finish(&path, &file)?;
            Ok(filled)
        });
        if filled.is_err() {
            // Report the first error. `quorate restore` rejects a partial backup anyway.
            let _ = fs::remove_file(files::unfinished(&path));
        }
        filled
    }
}

/// An open [`Destination`].
#[derive(Debug)]
pub struct Output<'a> {
    file: &'a File,
    can_rewind: bool,
    is_empty: bool,
    /// Whether the output is at fault, so that another replica would not help.
    pub has_failed: bool,
}

impl<'a> Output<'a> {
    fn new(file: &'a File, can_rewind: bool) -> Self {
        Self { file, can_rewind, is_empty: true, has_failed: false }
    }

    /// Discards a partial backup. Returns whether another attempt can succeed.
    pub fn reset(&mut self) -> bool {
        let mut file = self.file;
        let mut rewind = || file.set_len(0).and_then(|()| file.rewind()).is_ok();
        !self.has_failed && (self.is_empty || self.can_rewind && rewind())
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.is_empty &= bytes.is_empty();
        self.file.write_all(bytes).inspect_err(|_| self.has_failed = true)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Maximum number of symlinks to follow in one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// Whether `entry` belongs to another user, who may have planted it in a shared directory to read
/// the backup or to make us overwrite a file.
fn is_foreign(entry: &fs::Metadata) -> bool {
    ![0, rustix::process::geteuid().as_raw()].contains(&entry.uid())
}

/// Rejects a path that goes through another user's symlink, at any depth.
fn check_links(path: &Path, depth: u32) -> Result<()> {
    for part in path.ancestors() {
        let Ok(target) = fs::read_link(part) else { continue };
        if is_foreign(&fs::symlink_metadata(part)?) {
            bail!(
                "{} is a symlink that belongs to another user, so it is not safe to follow: \
                 choose another path",
                part.display()
            );
        }
        let depth = depth.checked_sub(1).context(
            "the backup path has too many levels of symbolic links: check it for a loop",
        )?;
        check_links(&part.with_file_name(target), depth)?;
    }
    Ok(())
}

/// A reader that copies everything it reads to a writer.
#[derive(Debug)]
pub struct Tee<R, W> {
    /// The reader.
    pub input: R,
    /// The writer.
    pub output: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(into)?;
        self.output.write_all(&into[..count])?;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_backup_is_discarded_from_a_file_but_ends_a_stream() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut output = Output::new(file.as_file(), true);
        output.write_all(b"partial").unwrap();
        assert!(output.reset());
        output.write_all(b"new").unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"new");

        let mut stream = Output::new(file.as_file(), false);
        assert!(stream.reset());
        stream.write_all(b"partial").unwrap();
        assert!(!stream.reset());
    }
}
