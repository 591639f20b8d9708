//! [`SideFile`], a small checksummed file that a replica keeps next to its log.
//!
//! Recovery ignores these files, in every release, so they need no new log format. Each holds the
//! length of its contents (u64), their checksum (u64), the contents, and zeros up to a page.

use crate::format::u64_at;
use crate::medium::{Area, Medium, read_around_errors};
use quorate_consensus::checksum;
use std::io;
use std::sync::Arc;

const HEADER_BYTES: usize = 16;
const PAGE_BYTES: usize = 4096;
/// A longer file is corrupt.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// An open side file.
#[derive(Debug)]
pub struct SideFile {
    area: Arc<dyn Area>,
}

impl SideFile {
    /// Creates or replaces the file `name`. The change is atomic, and durable when this returns.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn create(medium: &dyn Medium, name: &str, contents: &[u8]) -> io::Result<Self> {
        let bytes = frame(contents);
        let unfinished = format!("{name}.new");
        let area = medium.create(&unfinished, bytes.len().next_multiple_of(PAGE_BYTES) as u64)?;
        area.write(0, &bytes)?;
        area.persist(0, bytes.len() as u64)?;
        medium.rename(&unfinished, name)?;
        Ok(Self { area })
    }

    /// Opens the file `name` and returns its contents too, unless it is missing or corrupt.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn open(medium: &dyn Medium, name: &str) -> io::Result<Option<(Self, Vec<u8>)>> {
        if !medium.names()?.iter().any(|found| found == name) {
            return Ok(None);
        }
        let area = medium.open(name)?;
        let mut bytes = vec![0; area.bytes().min(FILE_BYTES_MAX) as usize];
        read_around_errors(area.as_ref(), &mut bytes)?;

        let contents = unframe(&bytes).map(<[u8]>::to_vec);
        if contents.is_none() {
            let path = medium.path(name);
            tracing::warn!(?path, "the file is corrupt, so it is ignored. Check the disk");
        }
        Ok(contents.map(|contents| (Self { area }, contents)))
    }

    /// Prepares a write in place. It must fit into a sector, which a crash cannot tear on a disk.
    pub(crate) fn overwrite(&self, contents: &[u8]) -> Overwrite {
        debug_assert!(HEADER_BYTES + contents.len() <= 512);
        Overwrite { area: Arc::clone(&self.area), bytes: frame(contents) }
    }
}

/// New contents for a side file. See [`crate::Log::overwrite`].
pub(crate) struct Overwrite {
    area: Arc<dyn Area>,
    bytes: Vec<u8>,
}

impl Overwrite {
    pub(crate) fn run(self) {
        if let Err(error) = self.area.write(0, &self.bytes) {
            tracing::debug!(%error, "cannot update a file next to the log");
        }
    }
}

fn frame(contents: &[u8]) -> Vec<u8> {
    let header = [contents.len() as u64, checksum::of(contents)].map(u64::to_le_bytes);
    [header.as_flattened(), contents].concat()
}

fn unframe(bytes: &[u8]) -> Option<&[u8]> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let contents = rest.get(..usize::try_from(u64_at(header, 0)).ok()?)?;
    (checksum::of(contents) == u64_at(header, 8)).then_some(contents)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::medium::MappedMedium;

    #[test]
    fn contents_are_whole_or_absent() {
        let medium = MappedMedium::memory();
        let read = || SideFile::open(&medium, "side").unwrap().map(|(_, contents)| contents);
        assert_eq!(read(), None);

        SideFile::create(&medium, "side", &[7; 5000]).unwrap();
        assert_eq!(read().unwrap(), [7; 5000]);
        let file = SideFile::create(&medium, "side", b"first").unwrap();
        file.overwrite(b"second").run();
        assert_eq!(read().unwrap(), b"second");

        file.area.write(16, b"corrupt!").unwrap();
        assert_eq!(read(), None);
    }
}
