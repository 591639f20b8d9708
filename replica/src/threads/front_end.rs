//! Client connections that are served on the thread of a replica.

use std::fmt::Debug;
use std::os::fd::AsFd;

/// An event loop for client connections that runs between the turns of a replica, on its thread. A
/// command then reaches the replica, and its reply the socket, without a thread switch.
///
/// The descriptor, for example that of an epoll instance, must become readable when there is new
/// work. Work that a turn causes needs no such signal: [`FrontEnd::poll`] follows each turn, on the
/// same thread.
pub trait FrontEnd: AsFd + Debug + Send + Sync {
    /// Collects events without blocking. Returns whether there is work.
    ///
    /// `is_readable` is false if the descriptor has had no new input since the last call. That
    /// saves a system call, unless the last call left input behind.
    fn poll(&self, is_readable: bool) -> bool;

    /// Does some of the work on this thread. The next turn waits for it, so it should return within
    /// a millisecond.
    fn run(&self);

    /// Passes the work to other threads. Replaces [`FrontEnd::run`] while the replica's thread is
    /// occupied, and may be called while that still runs.
    fn delegate(&self);
}
