//! Linux socket options that neither `socket2` nor `rustix` wraps, and reads into a `BufMut`.

use bytes::BufMut;
use libc::{c_int, socklen_t};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// Whether the kernel may enlarge a socket's buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Autotuning {
    /// Both buffers grow with the connection's throughput, up to `tcp_rmem` and `tcp_wmem`.
    On,
    /// Only the send buffer grows.
    SendOnly,
    /// Both buffers keep their size.
    Off,
}

/// The kernel memory of a socket in bytes, including the overhead of each packet.
#[derive(Clone, Copy, Debug)]
pub struct SocketMemory {
    /// Data that has arrived but has not been read.
    pub unread: usize,
    /// The size of the receive buffer.
    pub receive_buffer: usize,
    /// Data that has been written but not acknowledged.
    pub undelivered: usize,
    /// The size of the send buffer.
    pub send_buffer: usize,
}

/// Sets `SO_BUF_LOCK`. This is the only way to turn autotuning back on after `SO_RCVBUF` or
/// `SO_SNDBUF` has turned it off.
///
/// # Errors
/// Fails before Linux 5.14.
pub fn set_autotuning(socket: impl AsFd, autotuning: Autotuning) -> io::Result<()> {
    const SEND: c_int = 1;
    const RECEIVE: c_int = 2;
    let locks = match autotuning {
        Autotuning::On => 0,
        Autotuning::SendOnly => RECEIVE,
        Autotuning::Off => SEND | RECEIVE,
    };
    set(socket, libc::SO_BUF_LOCK, locks)
}

/// Sets `SO_RCVLOWAT`, the number of bytes that make a socket readable.
///
/// # Errors
/// Returns the error from setsockopt(2).
pub fn set_receive_low_water(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    set(socket, libc::SO_RCVLOWAT, c_int::try_from(bytes).unwrap_or(c_int::MAX))
}

/// Reads `SO_MEMINFO`.
///
/// # Errors
/// Fails before Linux 4.12.
pub fn memory(socket: impl AsFd) -> io::Result<SocketMemory> {
    let words: [u32; 6] = get(socket, libc::SOL_SOCKET, libc::SO_MEMINFO)?;
    let word = |index: c_int| words[index as usize] as usize;
    Ok(SocketMemory {
        unread: word(libc::SK_MEMINFO_RMEM_ALLOC),
        receive_buffer: word(libc::SK_MEMINFO_RCVBUF),
        undelivered: word(libc::SK_MEMINFO_WMEM_QUEUED),
        send_buffer: word(libc::SK_MEMINFO_SNDBUF),
    })
}

/// Returns the smoothed round-trip time from `TCP_INFO`.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn round_trip_time(socket: impl AsFd) -> io::Result<Duration> {
    const INDEX: usize = std::mem::offset_of!(libc::tcp_info, tcpi_rtt) / size_of::<u32>();
    let words: [u32; INDEX + 1] = get(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    Ok(Duration::from_micros(words[INDEX].into()))
}

/// Reads once into the spare capacity of `buffer`, without zeroing it first. Returns the length.
///
/// # Errors
/// Those of recv(2).
#[inline]
pub fn receive(socket: impl AsFd, buffer: &mut impl BufMut) -> io::Result<usize> {
    // SAFETY: nothing may write uninitialized bytes to this slice, and only the kernel writes.
    let space = unsafe { buffer.chunk_mut().as_uninit_slice_mut() };
    let (_, length) = rustix::net::recv(socket, space, rustix::net::RecvFlags::empty())?;
    // SAFETY: this many bytes of the chunk must be initialized, and the kernel has written them.
    unsafe { buffer.advance_mut(length) };
    Ok(length)
}

fn set(socket: impl AsFd, option: c_int, value: c_int) -> io::Result<()> {
    let (descriptor, length) = (socket.as_fd().as_raw_fd(), size_of::<c_int>() as socklen_t);
    let value = (&raw const value).cast();
    // SAFETY: The kernel reads `length` bytes at `value`, which is a local of that size.
    let result = unsafe { libc::setsockopt(descriptor, libc::SOL_SOCKET, option, value, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reads the first `N` words of an option.
fn get<const N: usize>(socket: impl AsFd, level: c_int, option: c_int) -> io::Result<[u32; N]> {
    let mut words = [0; N];
    let (descriptor, mut length) = (socket.as_fd().as_raw_fd(), size_of_val(&words) as socklen_t);
    let start = words.as_mut_ptr().cast();
    // SAFETY: The kernel writes at most `length` bytes at `start`, which is a local of that size.
    // Every bit pattern is a valid `u32`.
    let result = unsafe { libc::getsockopt(descriptor, level, option, start, &raw mut length) };
    if result == 0 { Ok(words) } else { Err(io::Error::last_os_error()) }
}
