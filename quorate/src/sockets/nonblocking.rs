//! Calls on a non-blocking socket that no runtime watches.

use std::io;
use std::net::TcpStream;
use std::task::Poll;
use tokio::io::ReadBuf;

/// Reads once, without registering a waker. Returns whether there may be more to read.
pub(crate) fn read_once(stream: &TcpStream, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<bool>> {
    pending_if_blocked(quorate_ffi::socket::receive(stream, buffer))
        .map_ok(|_| buffer.remaining() == 0)
}

pub(crate) fn pending_if_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}
