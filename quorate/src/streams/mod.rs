//! Replication over any byte stream: Unix sockets, QUIC, or a port of the application.
//!
//! Implement the two methods of [`Connector`] and pass it to [`Builder::connector`]. Its streams
//! get the framing, the secret, the TLS and the reconnection of TCP, which is a connector itself.
//!
//! This connector is that of the example `unix_sockets`:
//!
//! ```
#![doc = include_str!("unix_connector.rs")]
//! # fn main() {}
//! ```
//!
//! [`TcpStream`] and [`UnixStream`] are [`ByteStream`]s already. They are the non-blocking types of
//! mio, because `connect` of the standard library can block the replica; `from_std` converts a
//! connected socket. `AsyncStream` (feature `tokio`) adapts an async stream, such as QUIC's. Any
//! other stream implements the trait with [`Readiness::waker`].

#[cfg(feature = "tokio")]
mod async_stream;

use crate::builder::{Builder, Network, StartError};
use parking_lot::Mutex;
use quorate_transport::Transport;
use quorate_transport_tcp::{StreamOptions, StreamTransport};

#[cfg(feature = "tokio")]
pub use async_stream::AsyncStream;
pub use quorate_transport_tcp::net::{TcpListener, TcpStream, UnixListener, UnixStream};
pub use quorate_transport_tcp::{ByteStream, Connector, Readiness, Target};

impl Builder {
    /// Connects the replicas through the streams of `connector` instead of TCP. It receives the
    /// addresses of the members unchanged. Of this method, `transport`, `rdma` and `shared_memory`,
    /// the last call counts.
    ///
    /// The library cannot determine which processes reach a connector. [`Builder::start`] therefore
    /// requires [`Builder::secret`], TLS or [`Builder::trusted_network`]. With TLS, an address has
    /// the form `HOST` or `HOST:PORT`, and the member's certificate names that host.
    #[must_use]
    pub fn connector(mut self, connector: impl Connector) -> Self {
        self.network = Network::Streams(Mutex::new(Box::new(connector)));
        self
    }

    /// Refuses a connector that anything might use.
    pub(crate) fn check_connector_exposure(&self) -> Result<(), StartError> {
        if self.is_authenticated() || self.is_network_trusted {
            return Ok(());
        }
        Err(StartError::option(
            "secret",
            "anything that reaches the connector could change the replicated state: set \
             `Builder::secret` (`openssl rand -hex 32` creates one) or `Builder::tls`, or call \
             `Builder::trusted_network`",
        ))
    }

    pub(crate) fn stream_transport(
        &self,
        connector: Mutex<Box<dyn Connector>>,
    ) -> Result<Box<dyn Transport>, StartError> {
        if self.listen.is_some() {
            return Err(StartError::option(
                "listen",
                "`listen` has no effect on a connector, which listens itself: omit `listen`",
            ));
        }
        let connector = connector.into_inner();
        match StreamTransport::new(self.stream_options(connector)?) {
            Ok(transport) => Ok(Box::new(transport)),
            Err(error) => Err(StartError::of_bind(error)),
        }
    }

    /// The options for TCP or a connector.
    pub(crate) fn stream_options<L>(&self, listen: L) -> Result<StreamOptions<L>, StartError> {
        if !self.members.iter().any(|(node, _)| *node == self.node) && self.listen.is_none() {
            let text = format!("replica {} is not among the members", self.node);
            return Err(StartError::option("members", text));
        }
        if self.secret.as_ref().is_some_and(|secret| !secret.is_long_enough()) {
            return Err(StartError::option(
                "secret",
                "the secret has fewer than 16 bytes: `openssl rand -hex 32` creates one",
            ));
        }

        let peers = self.members.iter().filter(|(node, _)| *node != self.node).cloned().collect();
        let mut options = StreamOptions::new(self.node, listen, peers, 0);
        options.secret = self.secret.clone();
        #[cfg(feature = "tls")]
        options.tls.clone_from(&self.tls);
        Ok(options)
    }
}
