//! A service that runs on the thread of a replica.

use crate::client::local_client::LocalClient;
use std::fmt;
use std::os::fd::BorrowedFd;

/// A service, for example an event loop for client connections, that runs between the turns of a
/// replica, on its thread. A command then reaches the replica, and its reply the service, without a
/// thread switch.
///
/// The front end is dropped when the replica stops. Proposals without an outcome may have taken
/// effect then. A panic of the front end stops the replica.
pub trait FrontEnd: Send + 'static {
    /// A descriptor that becomes readable when there is new work, for example that of an epoll
    /// instance. It ends the wait of an idle replica. Without one, the front end is polled only
    /// while the thread runs: always on a [dedicated core](crate::NodeOptions::dedicated_core).
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Collects events without blocking. Returns whether there is work. Follows each turn, and each
    /// poll between two turns, so it must be short.
    ///
    /// `is_readable` is false if the descriptor has had no new input since the last call. That
    /// saves a system call, unless the last call left input behind.
    fn poll(&mut self, is_readable: bool) -> bool;

    /// Does some of the work. Also called when `client` has new outcomes. The next turn waits for
    /// it, so it should return within a millisecond. It must not wait for the replica.
    fn run(&mut self, client: &mut LocalClient);

    /// A front end for the standby thread, which runs the turns while the state machine or
    /// [`FrontEnd::run`] occupies the replica's thread. It should pass its work to other threads:
    /// nothing watches it. Without one, events and outcomes wait for the replica's thread. Called
    /// once.
    ///
    /// Each outcome, and each `is_readable`, goes to the one of the two that runs next, whichever
    /// has made the proposal. They must therefore share their IDs, callers and events.
    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        None
    }
}

impl fmt::Debug for dyn FrontEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FrontEnd")
    }
}
