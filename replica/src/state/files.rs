//! The files of a durable state machine's snapshot: how they are packed into a checkpoint image,
//! and how the receiver stores them. `pmem-log/checkpoint-format.md` specifies the format.

use rustix::io::Errno;
use std::any::Any;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

/// Set in a file's size if a list of its extents follows.
const SPARSE: u64 = 1 << 63;

/// The maximum size of each write of a received file.
const WRITE_BYTES: usize = 256 << 10;

trait ReadSeek: Read + Seek + Send + Any {}

impl<T: Read + Seek + Send + Any> ReadSeek for T {}

/// One file of a [`Snapshot`](crate::Snapshot).
pub struct SnapshotFile {
    name: String,
    contents: Contents,
}

enum Contents {
    Open(Box<dyn ReadSeek>),
    /// Only open during each read, because a database can have more files than the process may have
    /// open at once.
    Closed(PathBuf),
}

impl SnapshotFile {
    /// Creates a file from `contents`. The whole file is sent, regardless of its current position.
    /// If it is a [`File`], its holes are skipped. `name` is only meaningful to your application,
    /// and may be up to 65,535 bytes long.
    pub fn new(name: impl Into<String>, contents: impl Read + Seek + Send + 'static) -> Self {
        Self { name: name.into(), contents: Contents::Open(Box::new(contents)) }
    }

    /// Lists everything in `directory` and its subdirectories, for [`ReceivedFiles::save_all`].
    /// Each name is a relative path, and a subdirectory is an empty file whose name ends in a
    /// slash. The files are not kept open, so there can be any number of them.
    ///
    /// # Errors
    /// Fails if a directory cannot be read, or contains a symbolic link, a special file or a name
    /// that is not UTF-8.
    pub fn list(directory: impl AsRef<Path>) -> io::Result<Vec<Self>> {
        let mut files = Vec::new();
        list(&std::path::absolute(directory)?, "", &mut files)?;
        Ok(files)
    }
}

fn list(root: &Path, prefix: &str, files: &mut Vec<SnapshotFile>) -> io::Result<()> {
    let mut entries = fs::read_dir(root.join(prefix))?.collect::<io::Result<Vec<_>>>()?;
    // Sort so that identical files yield identical images, which lets a transfer switch peers.
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    for entry in entries {
        let kind = entry.file_type()?;
        match entry.file_name().to_str() {
            Some(name) if kind.is_dir() => {
                let name = format!("{prefix}{name}/");
                files.push(SnapshotFile::new(&name, io::empty()));
                list(root, &name, files)?;
            }
            Some(name) if kind.is_file() => {
                let contents = Contents::Closed(entry.path());
                files.push(SnapshotFile { name: format!("{prefix}{name}"), contents });
            }
            _ => {
                return Err(io::Error::other(format!(
                    "{} cannot be part of a snapshot, which may only contain regular files and \
                     directories with UTF-8 names",
                    entry.path().display()
                )));
            }
        }
    }
    Ok(())
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotFile").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Contents {
    fn layout(&mut self) -> io::Result<Layout> {
        match self {
            Self::Closed(path) => Layout::of(&File::open(path)?),
            Self::Open(reader) => match (&**reader as &dyn Any).downcast_ref() {
                Some(file) => Layout::of(file),
                None => reader.seek(SeekFrom::End(0)).map(Layout::dense),
            },
        }
    }

    fn read_at(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Closed(path) => File::open(path)?.read_exact_at(into, offset),
            Self::Open(reader) => {
                reader.seek(SeekFrom::Start(offset))?;
                reader.read_exact(into)
            }
        }
    }
}

/// Where a file has data.
#[derive(Default)]
struct Layout {
    size: u64,
    /// In ascending order, and none of them empty. Everything else is a hole.
    extents: Vec<Range<u64>>,
}

impl Layout {
    fn dense(size: u64) -> Self {
        Self { size, extents: (size > 0).then_some(0..size).into_iter().collect() }
    }

    /// Asks the file system for the holes, so that a thin volume is not read in full (lseek(2)).
    fn of(mut file: &File) -> io::Result<Self> {
        use rustix::fs::{SeekFrom::Data, SeekFrom::Hole, seek};

        let size = file.seek(SeekFrom::End(0))?;
        let mut extents = Vec::new();
        let mut end = 0;
        while end < size {
            let start = match seek(file, Data(end)) {
                Ok(start) => start,
                Err(Errno::NXIO) => break,
                // Block devices and a few file systems cannot report holes.
                Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(Self::dense(size)),
                Err(error) => return Err(error.into()),
            };
            end = seek(file, Hole(start))?.min(size);
            if start >= end {
                return Err(io::Error::other("a file changed while the snapshot was open"));
            }
            extents.push(start..end);
        }
        Ok(Self { size, extents })
    }

    /// Returns the header that precedes the file's data in an image.
    fn header(&self, name: &str) -> io::Result<Vec<u8>> {
        let length = u16::try_from(name.len()).map_err(|_| {
            io::Error::other(
                "a snapshot file's name is longer than 65,535 bytes; use a shorter name",
            )
        })?;
        let mut header = [&length.to_le_bytes(), name.as_bytes()].concat();
        let mut put = |word: u64| header.extend(word.to_le_bytes());
        if self.extents == Self::dense(self.size).extents {
            put(self.size);
        } else {
            put(self.size | SPARSE);
            put(self.extents.len() as u64);
            for extent in &self.extents {
                put(extent.start);
                put(extent.end);
            }
        }
        Ok(header)
    }

    /// Reads the rest of a header, after the name.
    fn read(image: &mut dyn Read) -> io::Result<Self> {
        let mut word = || {
            let mut bytes = [0; 8];
            image.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        let size = word()?;
        if size & SPARSE == 0 {
            return Ok(Self::dense(size));
        }

        let size = size & !SPARSE;
        // Grow the list as it arrives, so that a corrupt count cannot cause a huge allocation.
        let mut extents = Vec::new();
        let mut previous_end = 0;
        for _ in 0..word()? {
            let extent = word()?..word()?;
            if extent.start < previous_end || extent.is_empty() || extent.end > size {
                let what = "the snapshot is corrupt: a file has an invalid list of extents";
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            previous_end = extent.end;
            extents.push(extent);
        }
        Ok(Self { size, extents })
    }
}

/// Presents files as one image that can be read at any offset, without ever storing that image.
pub(crate) struct PackedFiles {
    /// The files' headers and contents.
    sources: Vec<Contents>,
    /// The parts of the image, in order.
    spans: Vec<Span>,
}

/// A range of the image that comes from one source.
struct Span {
    in_image: Range<u64>,
    source: usize,
    /// Where the range starts in that source.
    offset: u64,
}

impl PackedFiles {
    /// The image consists of `beginning`, followed by the files.
    pub(crate) fn new(beginning: Vec<u8>, files: Vec<SnapshotFile>) -> io::Result<Self> {
        let mut packed = Self { sources: Vec::new(), spans: Vec::new() };
        packed.push_bytes(beginning);
        for SnapshotFile { name, mut contents } in files {
            let layout = contents.layout().map_err(|error| {
                io::Error::new(error.kind(), format!("cannot read the file {name:?}: {error}"))
            })?;
            packed.push_bytes(layout.header(&name)?);
            packed.push(contents, layout);
        }
        Ok(packed)
    }

    fn push_bytes(&mut self, bytes: Vec<u8>) {
        let layout = Layout::dense(bytes.len() as u64);
        self.push(Contents::Open(Box::new(Cursor::new(bytes))), layout);
    }

    fn push(&mut self, contents: Contents, layout: Layout) {
        let source = self.sources.len();
        self.sources.push(contents);
        for extent in layout.extents {
            let in_image = self.bytes()..self.bytes() + (extent.end - extent.start);
            self.spans.push(Span { in_image, source, offset: extent.start });
        }
    }

    /// The size of the image.
    pub(crate) fn bytes(&self) -> u64 {
        self.spans.last().map_or(0, |span| span.in_image.end)
    }

    /// Fills `into` from `offset` on. The range must lie within the image.
    pub(crate) fn read_at(&mut self, mut offset: u64, mut into: &mut [u8]) -> io::Result<()> {
        let first = self.spans.partition_point(|span| span.in_image.end <= offset);
        for span in &self.spans[first..] {
            if into.is_empty() {
                break;
            }
            let count = (span.in_image.end - offset).min(into.len() as u64);
            let (piece, rest) = into.split_at_mut(count as usize);
            self.sources[span.source].read_at(span.offset + offset - span.in_image.start, piece)?;
            offset += count;
            into = rest;
        }
        Ok(())
    }
}

/// A snapshot's files, in the order of [`Snapshot::files`](crate::Snapshot::files), with their
/// checksums verified.
///
/// Store all of them with [`save_all`](Self::save_all). Alternatively, call
/// [`next_file`](Self::next_file) to move to each file, and then [`save`](Self::save) it or use
/// [`Read`], which returns zeros for its holes.
pub struct ReceivedFiles<'a> {
    image: &'a mut dyn Read,
    /// The current file.
    layout: Layout,
    /// How much of that file has been consumed.
    offset: u64,
    /// The index of its first extent that ends after `offset`.
    extent: usize,
}

impl ReceivedFiles<'_> {
    /// Moves to the next file and returns its name, or `None` after the last file.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read from this replica's disk.
    pub fn next_file(&mut self) -> io::Result<Option<String>> {
        self.for_each_piece(|_, _| Ok(()))?;
        let mut length = [0; 2];
        if self.image.read(&mut length[..1])? == 0 {
            return Ok(None);
        }
        self.image.read_exact(&mut length[1..])?;
        let mut name = vec![0; usize::from(u16::from_le_bytes(length))];
        self.image.read_exact(&mut name)?;

        self.layout = Layout::read(self.image)?;
        (self.offset, self.extent) = (0, 0);
        String::from_utf8(name).map(Some).map_err(io::Error::other)
    }

    /// Stores the unread part of the current file in a new file at `path`, with mode 0600 and with
    /// its holes. The contents are durable when this returns, but the directory entry is not.
    ///
    /// # Errors
    /// Fails if `path` exists, or if a disk fails or is full. The new file is then removed.
    pub fn save(&mut self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = path.as_ref();
        let file = create_private(path).map_err(|error| cannot_store(path, &error))?;
        self.write_to(&file).and_then(|()| file.sync_all()).map_err(|error| {
            let _ = fs::remove_file(path);
            cannot_store(path, &error)
        })
    }

    /// Creates `directory`, and stores all remaining files in it under their names, as listed by
    /// [`SnapshotFile::list`]. Files get mode 0600 and keep their holes, and directories get mode
    /// 0700. Everything is durable when this returns.
    ///
    /// # Errors
    /// Fails if `directory` exists, if a name points outside of it, or if a disk fails or is full.
    /// The new directory is then removed.
    pub fn save_all(&mut self, directory: impl AsRef<Path>) -> io::Result<()> {
        let directory = directory.as_ref();
        create_private_directory(directory).map_err(|error| cannot_store(directory, &error))?;
        self.fill(directory).map_err(|error| {
            let _ = fs::remove_dir_all(directory);
            cannot_store(directory, &error)
        })
    }

    fn fill(&mut self, directory: &Path) -> io::Result<()> {
        // syncfs(2) only reports the write errors that happen after the descriptor was opened.
        let handle = File::open(directory)?;
        while let Some(name) = self.next_file()? {
            // A backup may come from an untrusted source, so guard against path traversal.
            if !Path::new(&name).components().all(|part| matches!(part, Component::Normal(_))) {
                return Err(io::Error::other(format!(
                    "it contains the unsafe path {name:?}, which could escape its directory; the \
                     backup or the peer that sent it cannot be trusted. Use another backup, or \
                     check that peer for tampering"
                )));
            }
            let path = directory.join(&name);
            if name.ends_with('/') {
                create_private_directory(&path)?;
            } else {
                self.write_to(&create_private(&path)?)?;
            }
        }
        // An fsync of each file would wait for the disk once per file.
        rustix::fs::syncfs(&handle)?;
        // Unlike syncfs, this makes every file system flush the disk's write cache.
        handle.sync_all()
    }

    fn write_to(&mut self, file: &File) -> io::Result<()> {
        let start = self.offset;
        file.set_len(self.layout.size - start)?;
        self.for_each_piece(|offset, piece| file.write_all_at(piece, offset - start))
    }

    /// Consumes the rest of the current file, and passes on each piece of data with its offset.
    fn for_each_piece(
        &mut self,
        mut consume: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut piece = Vec::new();
        while let Some(extent) = self.layout.extents.get(self.extent) {
            let offset = self.offset.max(extent.start);
            piece.resize((extent.end - offset).min(WRITE_BYTES as u64) as usize, 0);
            self.offset = offset;
            self.read_exact(&mut piece)?;
            consume(offset, &piece)?;
        }
        self.offset = self.layout.size;
        Ok(())
    }
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

fn cannot_store(path: &Path, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            ". The disk needs space for a whole copy of the state next to the old one"
        }
        _ => "",
    };
    let path = path.display();
    io::Error::new(error.kind(), format!("cannot store the snapshot in {path}: {error}{advice}"))
}

impl Read for ReceivedFiles<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Layout { size, extents } = &self.layout;
        let data = extents.get(self.extent).cloned().unwrap_or(*size..*size);
        let is_hole = self.offset < data.start;
        let end = if is_hole { data.start } else { data.end };
        let mut count = (end - self.offset).min(into.len() as u64) as usize;
        if count == 0 {
            return Ok(0);
        }

        if is_hole {
            into[..count].fill(0);
        } else {
            count = self.image.read(&mut into[..count])?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        self.offset += count as u64;
        if self.offset == data.end {
            self.extent += 1;
        }
        Ok(count)
    }
}

impl std::fmt::Debug for ReceivedFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReceivedFiles").finish_non_exhaustive()
    }
}

/// Builds the part of a snapshot's image that contains `files`, in memory. This is for
/// `quorate-test`; a replica reads the same bytes block by block.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn pack_files(files: &mut [SnapshotFile]) -> io::Result<Vec<u8>> {
    let mut image = Vec::new();
    for SnapshotFile { name, contents } in files {
        let layout = contents.layout()?;
        image.extend(layout.header(name)?);
        for extent in layout.extents {
            let start = image.len();
            image.resize(start + (extent.end - extent.start) as usize, 0);
            contents.read_at(extent.start, &mut image[start..])?;
        }
    }
    Ok(image)
}

/// Reads the files in `image`, which was built by [`pack_files`].
pub fn unpack_files(image: &mut dyn Read) -> ReceivedFiles<'_> {
    ReceivedFiles { image, layout: Layout::default(), offset: 0, extent: 0 }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests;
