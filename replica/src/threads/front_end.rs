//! [`FrontEnd`], a service that runs on the replica's own thread.

use crate::client::local_client::LocalClient;
use std::fmt;
use std::os::fd::BorrowedFd;

/// A service that runs on the replica's thread, between iterations of its event loop. A typical
/// front end handles client connections. Commands and replies then pass between the service and the
/// replica without a thread switch.
///
/// The front end is dropped when the replica stops. Any proposals that have no outcome at that
/// point may have taken effect. If the front end panics, the replica stops.
///
/// # Reads, and work from other threads
///
/// Queries go through a [`crate::Handle`]. The handle only exists once the replica has started, so
/// pass it in through a `OnceLock`. Poll the [`crate::Pending`] as a future from
/// [`FrontEnd::poll`]. `Waker::noop()` is enough, because `poll` is called after the iteration that
/// answers the query. Blocking on the `Pending` fails immediately.
///
/// Other threads and timers can wake the front end through its [descriptor](FrontEnd::descriptor).
///
/// # Example
///
/// This front end proposes each one-byte datagram as a command, and sends the reply back.
///
/// ```
/// use quorate_replica::{FrontEnd, LocalClient};
/// use std::os::fd::{AsFd, BorrowedFd};
/// use std::os::unix::net::UnixDatagram;
///
/// struct Relay {
///     /// Connected and non-blocking.
///     socket: UnixDatagram,
///     commands: Vec<u8>,
/// }
///
/// impl FrontEnd for Relay {
///     fn descriptor(&self) -> Option<BorrowedFd<'_>> {
///         Some(self.socket.as_fd())
///     }
///
///     fn poll(&mut self, is_readable: bool) -> bool {
///         let mut command = [0];
///         while is_readable && self.socket.recv(&mut command).is_ok() {
///             self.commands.push(command[0]);
///         }
///         !self.commands.is_empty()
///     }
///
///     fn run(&mut self, client: &mut LocalClient) {
///         while let Some((_id, outcome)) = client.next_outcome() {
///             let _ = self.socket.send(outcome.as_deref().unwrap_or(b"failed"));
///         }
///         for command in self.commands.drain(..) {
///             client.propose(0, &[command]);
///         }
///     }
/// }
/// ```
pub trait FrontEnd: Send + 'static {
    /// A file descriptor that becomes readable when there is new work, such as an epoll instance.
    /// It wakes up an idle replica. Without a descriptor, the front end is only polled while the
    /// replica's thread is awake, which is always the case on a [dedicated
    /// core](crate::NodeOptions::dedicated_core).
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Collects events without blocking, and returns whether there is work to do.
    ///
    /// This is called after every event loop iteration and every poll in between, so it must be
    /// fast. The replica is locked during the call, and cannot vote or send heartbeats.
    ///
    /// `is_readable` is false if the descriptor has had no new input since the last call. You can
    /// then skip a system call, unless the last call left input unread.
    fn poll(&mut self, is_readable: bool) -> bool;

    /// Does some of the pending work. This is also called after each iteration for as long as
    /// `client` has outcomes. The next iteration waits for it, so it should return within a
    /// millisecond. After a second, the status reports [`crate::Problem::FrontEndSlow`].
    fn run(&mut self, client: &mut LocalClient);

    /// Called when the thread is about to block, which pauses the calls to [`FrontEnd::poll`]. A
    /// front end that polls memory must get its events some other way from now on. This must be as
    /// fast as `poll`.
    fn on_idle(&mut self) {}

    /// Returns a second front end for the standby thread, which runs the event loop while the state
    /// machine or [`FrontEnd::run`] blocks the replica's thread. Nothing takes over if the standby
    /// front end blocks too, so it should hand its work to other threads. Without a standby front
    /// end, events and outcomes wait for the replica's thread. Called once.
    ///
    /// Each outcome and each `is_readable` goes to whichever of the two front ends runs next,
    /// regardless of which one made the proposal. They must therefore share their IDs, callers and
    /// events.
    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        None
    }
}

impl fmt::Debug for dyn FrontEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FrontEnd")
    }
}
