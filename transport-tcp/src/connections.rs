//! Helpers shared by all client ports. They keep clients from using up the file descriptors that
//! the replica needs, and detect clients that have disappeared.

use rustix::process::{Resource, getrlimit};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// File descriptors reserved for the log, checkpoints and peer connections. If the process's limit
/// is less than twice this number, we reserve half of the limit instead.
const RESERVED_DESCRIPTORS: u64 = 128;

/// Idle time before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 3;
/// A connection is also closed if sent data goes unacknowledged for this long.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns how many file descriptors clients may use. Descriptors with this number or higher are
/// reserved for the replica. If there is no limit on open files, this returns the maximum value.
#[must_use]
pub fn descriptors_for_clients() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit - RESERVED_DESCRIPTORS.min(limit / 2)
}

/// Returns `true` if an accepted connection uses a file descriptor that is reserved for the
/// replica. You should close such a connection.
///
/// The kernel always assigns the lowest free number, so this works without counting open files.
#[must_use]
pub fn takes_reserved_descriptor(connection: &impl AsRawFd) -> bool {
    // Descriptors are never negative.
    connection.as_raw_fd() as u64 >= descriptors_for_clients()
}

/// Sets the socket options for an accepted client connection, so that replies are sent without
/// delay and a client whose host or network has disappeared is disconnected after two minutes. If
/// an option cannot be set, the connection still works without it.
pub fn prepare(connection: &impl AsFd) {
    let socket = socket2::SockRef::from(connection);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_tcp_user_timeout(Some(ACKNOWLEDGEMENT_TIMEOUT));
}

/// Ends a connection, or makes a listener release its port. Call this before you close a socket.
/// Closing alone has no effect while a forked child has a copy of the descriptor (see close(2)).
pub fn shut_down(socket: &impl AsFd) {
    // This only fails if the connection has already ended.
    let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn vanished_clients_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        prepare(&accepted);

        let socket = socket2::SockRef::from(&accepted);
        assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(ACKNOWLEDGEMENT_TIMEOUT));
    }

    #[test]
    fn only_the_last_descriptors_are_reserved() {
        struct Number(i32);

        impl AsRawFd for Number {
            fn as_raw_fd(&self) -> i32 {
                self.0
            }
        }

        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        assert!(limit / 2 <= descriptors_for_clients() && descriptors_for_clients() < limit);
        assert!(!takes_reserved_descriptor(&Number(3)));
        let last = i32::try_from(limit - 1).unwrap_or(i32::MAX);
        assert_eq!(
            takes_reserved_descriptor(&Number(last)),
            u64::from(last.unsigned_abs()) < limit
        );
    }
}
