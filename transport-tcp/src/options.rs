//! Options, errors and counters of the transport.

use crate::{Secret, Tls};
use quorate_consensus::NodeId;
use std::io;
use std::net::SocketAddr;

/// Options of a [`crate::TcpTransport`].
pub type TcpOptions = StreamOptions<SocketAddr>;

/// Options of a [`crate::StreamTransport`].
#[derive(Clone, Debug)]
pub struct StreamOptions<L> {
    /// ID of this replica.
    pub local: NodeId,
    /// Where replicas with higher IDs connect: a boxed [`crate::Connector`], or the listen address
    /// for TCP. Port 0 selects a free port; see [`crate::StreamTransport::local_addr`].
    pub listen: L,
    /// The peers with their addresses, for TCP `host:port`. A peer with an empty address is not
    /// dialed until [`crate::StreamTransport::set_peer_address`].
    pub peers: Vec<(NodeId, String)>,
    /// Cluster ID, or 0 if it is not known yet ([`quorate_transport::Transport::set_cluster`]).
    pub cluster: u64,
    /// The secret that peers must prove, and this replica proves to them. `None`: any process that
    /// reaches the port can act as a peer.
    pub secret: Option<Secret>,
    /// TLS; `None` for plaintext. All replicas must have the same.
    pub tls: Option<Tls>,
}

impl<L> StreamOptions<L> {
    /// Options without a secret and TLS.
    #[must_use]
    pub const fn new(local: NodeId, listen: L, peers: Vec<(NodeId, String)>, cluster: u64) -> Self {
        Self { local, listen, peers, cluster, secret: None, tls: None }
    }
}

/// Error of [`crate::StreamTransport::new`] and [`crate::StreamTransport::bind`].
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is in use.
    #[error(
        "cannot listen on {address}: it is in use. Stop the program that uses it (`ss -ltnp` \
         lists it), or configure another address"
    )]
    InUse {
        /// The listen address.
        address: SocketAddr,
    },
    /// Listening failed for another reason.
    #[error("cannot listen on {address}: {source}. Check that it is an address of this machine")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// Polling could not be set up.
    #[error("cannot poll sockets: {0}")]
    Poll(#[from] io::Error),
    /// The options are invalid.
    #[error("invalid options: {0}")]
    Options(String),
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
    /// Connections that were rejected or did not complete the greeting.
    pub refused: u64,
    /// Waits in `park` that no event has ended.
    pub timeouts: u64,
}
