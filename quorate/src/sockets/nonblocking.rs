//! [`Reader`] reads from a non-blocking socket that no runtime watches.

use std::io::{self, Read};
use std::net::TcpStream;
use std::task::{Poll, ready};
use tokio::io::ReadBuf;

/// The minimum and maximum read size. We have to zero the buffer before reading, so it should be
/// small enough to stay in the CPU cache.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 256 << 10;

/// Adapts the size of each read to recent ones, so that we don't zero more bytes than needed.
#[derive(Debug)]
pub(crate) struct Reader {
    read_bytes: usize,
}

impl Default for Reader {
    fn default() -> Self {
        Self { read_bytes: READ_BYTES_MAX }
    }
}

impl Reader {
    /// Reads once, without registering a waker. Returns whether there may be more to read.
    pub(crate) fn read(
        &mut self,
        mut stream: &TcpStream,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let space = buffer.initialize_unfilled_to(buffer.remaining().min(self.read_bytes));
        let length = ready!(pending_if_blocked(stream.read(space)))?;
        let is_full = length == space.len();
        let next = (2 * length).max(self.read_bytes / 8 * 7);
        self.read_bytes = next.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        buffer.advance(length);
        Poll::Ready(Ok(is_full))
    }
}

pub(crate) fn pending_if_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}
