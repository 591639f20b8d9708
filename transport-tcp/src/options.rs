//! The transport's options, errors and counters.

use crate::{Secret, Tls};
use quorate_consensus::NodeId;
use std::io;
use std::net::SocketAddr;

/// Options for a [`crate::TcpTransport`].
pub type TcpOptions = StreamOptions<SocketAddr>;

/// Options for a [`crate::StreamTransport`].
#[derive(Clone, Debug)]
pub struct StreamOptions<L> {
    /// ID of this replica.
    pub local: NodeId,
    /// Where to accept connections from replicas with higher IDs. This is a boxed
    /// [`crate::Connector`], or a listen address for TCP. Port 0 picks a free port, which
    /// [`crate::StreamTransport::local_addr`] returns.
    pub listen: L,
    /// The peers and their addresses (`host:port` for TCP). A peer with an empty address is not
    /// dialed until you call [`crate::StreamTransport::set_peer_address`].
    pub peers: Vec<(NodeId, String)>,
    /// Cluster ID, or 0 if it is not known yet ([`quorate_transport::Transport::set_cluster`]).
    pub cluster: u64,
    /// The secret that this replica and its peers use to authenticate each other. It also encrypts
    /// their connections. With `None`, any process that can reach the port can act as a peer.
    pub secret: Option<Secret>,
    /// The certificates for TLS. Either all replicas have them or none does.
    pub tls: Option<Tls>,
}

impl<L> StreamOptions<L> {
    /// Creates options with neither a secret nor TLS.
    #[must_use]
    pub const fn new(local: NodeId, listen: L, peers: Vec<(NodeId, String)>, cluster: u64) -> Self {
        Self { local, listen, peers, cluster, secret: None, tls: None }
    }
}

/// The error returned by [`crate::StreamTransport::new`] and [`crate::StreamTransport::bind`].
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is in use.
    #[error(
        "cannot listen on {address}: it is in use. Stop the process that uses it (`ss -ltnp` \
         shows which one), or configure another address"
    )]
    InUse {
        /// The listen address.
        address: SocketAddr,
    },
    /// Listening failed for another reason.
    #[error("cannot listen on {address}: {source}{}", listen_advice(address.port(), source))]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// Polling or a background thread could not be set up.
    #[error("cannot start the transport: {0}. Check the limits on open files and threads")]
    Poll(#[from] io::Error),
    /// The options are invalid.
    #[error("invalid options: {0}")]
    Options(String),
}

/// What to do about a [`BindError::Listen`], if the cause is known.
fn listen_advice(port: u16, error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => ". Use an IP address that belongs to this host",
        io::ErrorKind::PermissionDenied if (1..1024).contains(&port) => {
            ". Ports below 1024 need root or CAP_NET_BIND_SERVICE, so choose a higher port"
        }
        _ => "",
    }
}

/// Counters since the transport was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Statistics {
    /// Frames queued: writes, messages and acknowledgements.
    pub frames_sent: u64,
    /// Frames received, counted by their headers.
    pub frames_received: u64,
    /// System calls that wrote data.
    pub write_calls: u64,
    /// System calls that read data.
    pub read_calls: u64,
    /// Bytes written to sockets.
    pub bytes_sent: u64,
    /// Bytes read from sockets.
    pub bytes_received: u64,
    /// Connections that were rejected or did not complete the handshake.
    pub refused: u64,
    /// Calls to `park` that timed out without an event.
    pub timeouts: u64,
}
