//! Asynchronous file writes through io_uring(7), one at a time.
//!
//! The kernel reads a write's bytes long after the call that started it has returned. [`Writer`]
//! therefore copies them into a buffer of its own, which it neither changes nor frees until the
//! write has completed. That copy also gives them the alignment that `O_DIRECT` requires.

use io_uring::{IoUring, opcode, types};
use std::fmt;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// The size limit of a write.
pub const WRITE_BYTES_MAX: usize = 32 << 10;

#[repr(align(4096))]
struct Buffer([u8; WRITE_BYTES_MAX]);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Idle,
    InFlight,
    /// The submission queue holds an entry that the kernel has not taken. Entering the ring again
    /// would start that write, possibly on a descriptor that is now another file.
    Refused,
}

/// Writes to files without blocking. Its descriptor is readable while a completion is waiting.
///
/// The kernel delivers a completion through the thread that started the write. That can interrupt a
/// system call of this thread with `EINTR`, and the write may be cancelled if the thread exits.
pub struct Writer {
    ring: IoUring,
    /// A `Vec` of one, because moving a `Box` would invalidate the kernel's pointer into it.
    buffer: ManuallyDrop<Vec<Buffer>>,
    state: State,
}

impl Writer {
    /// Creates a ring.
    ///
    /// # Errors
    /// If the kernel lacks io_uring or forbids it, as most container runtimes do.
    pub fn new() -> io::Result<Self> {
        let ring = IoUring::builder().dontfork().build(1)?;
        let buffer = ManuallyDrop::new(vec![Buffer([0; WRITE_BYTES_MAX])]);
        Ok(Self { ring, buffer, state: State::Idle })
    }

    /// Starts to write `bytes` to `file` at `offset`. The caller may close the file at once.
    ///
    /// # Errors
    /// If a write is in flight, if `bytes` exceeds [`WRITE_BYTES_MAX`], or if the kernel refuses
    /// the submission, which is permanent. Nothing is written in any of these cases.
    pub fn start(&mut self, file: BorrowedFd<'_>, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.state != State::Idle {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let copy = self.buffer[0].0.get_mut(..bytes.len()).ok_or(io::ErrorKind::InvalidInput)?;
        copy.copy_from_slice(bytes);
        let write = opcode::Write::new(types::Fd(file.as_raw_fd()), copy.as_ptr(), copy.len() as _);

        // SAFETY: the entry's buffer and descriptor must stay valid while the kernel uses them. The
        // buffer is only changed in the state `Idle`, and only freed when no write is in flight.
        // The kernel takes its own reference to the file in the `submit` below, while `file` is
        // borrowed. If it does not take the entry then, the ring is never entered again.
        unsafe { self.ring.submission().push(&write.offset(offset).build()) }
            .map_err(io::Error::other)?;
        let submitted = self.ring.submit();
        if self.ring.submission().is_empty() {
            self.state = State::InFlight;
            return Ok(());
        }
        self.state = State::Refused;
        Err(submitted.err().unwrap_or_else(|| io::ErrorKind::WouldBlock.into()))
    }

    /// Returns the result of the write once it has completed. This makes no system call.
    pub fn poll(&mut self) -> Option<io::Result<usize>> {
        let result = self.ring.completion().next()?.result();
        self.state = State::Idle;
        Some(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)))
    }

    /// Blocks until no write is in flight, or [`Writer::poll`] has its result.
    ///
    /// # Errors
    /// If the kernel refuses to wait. The write is then still in flight.
    pub fn wait(&mut self) -> io::Result<()> {
        while self.state == State::InFlight && self.ring.completion().is_empty() {
            match self.ring.submit_and_wait(1) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Otherwise the kernel may still read the buffer, so we leak it.
        if self.wait().is_ok() {
            drop(std::mem::take(&mut *self.buffer));
        }
    }
}

impl AsFd for Writer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("state", &self.state).finish_non_exhaustive()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    fn writer() -> Option<Writer> {
        Writer::new().inspect_err(|_| quorate_support::skip("io_uring is not available")).ok()
    }

    #[test]
    fn one_write_is_in_flight_until_dropped() {
        let Some(mut writer) = writer() else { return };
        let file = tempfile::tempfile().unwrap();
        assert!(writer.start(file.as_fd(), 0, &[0; WRITE_BYTES_MAX + 1]).is_err());
        writer.start(file.try_clone().unwrap().as_fd(), 8, b"first").unwrap();
        assert!(writer.start(file.as_fd(), 8, b"later").is_err());
        drop(writer);

        let mut written = [0; 5];
        file.read_exact_at(&mut written, 8).unwrap();
        assert_eq!(&written, b"first");
    }

    #[test]
    fn failed_write_reports_its_error() {
        let Some(mut writer) = writer() else { return };
        let file = tempfile::NamedTempFile::new().unwrap();
        writer.start(File::open(file.path()).unwrap().as_fd(), 0, b"bytes").unwrap();
        writer.wait().unwrap();
        assert_eq!(writer.poll().unwrap().unwrap_err().raw_os_error(), Some(libc::EBADF));

        writer.start(file.as_fd(), 0, b"bytes").unwrap();
        writer.wait().unwrap();
        assert_eq!(writer.poll().unwrap().unwrap(), 5);
    }
}
