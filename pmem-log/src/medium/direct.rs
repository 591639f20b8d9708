//! The `file` backend's [`DirectWriter`]: `O_DIRECT` and `O_DSYNC` writes through io_uring.

use super::{Area, DirectWriter};
use quorate_ffi::uring::{WRITE_BYTES_MAX, Writer};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct UringWriter {
    ring: Writer,
    file: Option<OwnedFd>,
}

impl UringWriter {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { ring: Writer::new()?, file: None })
    }

    fn close(&mut self) {
        // A forked child may have a copy of the descriptor, which would keep the lock.
        if self.ring.wait().is_ok()
            && let Some(file) = self.file.take()
        {
            let _ = flock(file, FlockOperation::Unlock);
        }
    }
}

impl DirectWriter for UringWriter {
    fn bytes_max(&self) -> usize {
        WRITE_BYTES_MAX
    }

    fn open(&mut self, area: &Arc<dyn Area>) -> io::Result<()> {
        self.close();
        let buffered = area.descriptor().ok_or(io::ErrorKind::Unsupported)?;
        // A duplicate would share its flags, and the file's name may have been replaced.
        let path = format!("/proc/self/fd/{}", buffered.as_raw_fd());
        let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::DSYNC | OFlags::CLOEXEC;
        let file = rustix::fs::open(path, flags, Mode::empty())?;
        // See `FileMedium::await_direct_writes`.
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        self.file = Some(file);
        Ok(())
    }

    fn start(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        self.ring.start(file.as_fd(), offset, bytes)
    }

    fn poll(&mut self) -> Option<io::Result<usize>> {
        self.ring.poll()
    }

    fn wait(&mut self) -> io::Result<()> {
        self.ring.wait()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.ring.as_fd())
    }
}

impl Drop for UringWriter {
    fn drop(&mut self) {
        self.close();
    }
}
