//! Replication over any byte stream, such as Unix sockets, QUIC or your application's own port.
//!
//! Implement the two required methods of [`Connector`] and pass it to [`Builder::connector`].
//! Quorate adds framing, authentication, TLS and reconnection on top of your streams, exactly as it
//! does for TCP, which is just another connector.
//!
//! Here is the connector from the `unix_sockets` example:
//!
//! ```
#![doc = include_str!("unix_connector.rs")]
//! # fn main() {}
//! ```
//!
//! [`TcpStream`] and [`UnixStream`] already implement [`ByteStream`]. They are mio's non-blocking
//! types, because the standard library's `connect` could block the replica. Use `from_std` to
//! convert a socket that is already connected. For async streams such as QUIC's, use `AsyncStream`
//! (with the `tokio` feature). For anything else, implement the trait with [`Readiness::waker`].

#[cfg(feature = "tokio")]
mod async_stream;

use crate::StartError;
use crate::builder::{Builder, Network};
use parking_lot::Mutex;
use quorate_transport::Transport;
use quorate_transport_tcp::{StreamOptions, StreamTransport};

#[cfg(feature = "tokio")]
pub use async_stream::AsyncStream;
pub use quorate_transport_tcp::net::{TcpListener, TcpStream, UnixListener, UnixStream};
pub use quorate_transport_tcp::{ByteStream, Connector, Readiness, Target};

impl Builder {
    /// Connects to other replicas through `connector` instead of TCP. Member addresses are passed
    /// to the connector unchanged.
    ///
    /// Quorate cannot tell who is able to reach a connector, so [`Builder::start`] requires
    /// [`Builder::secret`], TLS or [`Builder::trusted_network`]. With TLS, each address must have
    /// the form `HOST` or `HOST:PORT`, and the member's certificate must be valid for that host.
    ///
    /// If you call more than one of `connector`, `transport`, `rdma` and `shared_memory`, the last
    /// call wins.
    #[must_use]
    pub fn connector(mut self, connector: impl Connector) -> Self {
        self.network = Network::Streams(Mutex::new(Box::new(connector)));
        self
    }

    /// Fails if the connector would accept unauthenticated connections.
    pub(crate) fn check_connector_exposure(&self) -> Result<(), StartError> {
        if self.is_authenticated() || self.is_network_trusted {
            return Ok(());
        }
        Err(self.refusal(
            "secret",
            "refusing to use a connector without authentication, because anyone who can connect \
             could change the replicated state: set `Builder::secret` (generate one with `openssl \
             rand -hex 32`) or `Builder::tls`, or call `Builder::trusted_network`",
        ))
    }

    pub(crate) fn stream_transport(
        &self,
        connector: Mutex<Box<dyn Connector>>,
    ) -> Result<Box<dyn Transport>, StartError> {
        if self.listen.is_some() {
            return Err(StartError::option(
                "listen",
                "`listen` has no effect with a connector, which does its own listening: remove \
                 `listen`",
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
            let text = format!(
                "replica {} is not among the members: add it to the member list, or correct its ID",
                self.node
            );
            return Err(StartError::option("members", text));
        }
        if self.secret.as_ref().is_some_and(|secret| !secret.is_long_enough()) {
            return Err(StartError::option(
                "secret",
                "the secret has fewer than 16 bytes: generate one with `openssl rand -hex 32`",
            ));
        }

        let peers = self.members.iter().filter(|(node, _)| *node != self.node).cloned().collect();
        let mut options = StreamOptions::new(self.node, listen, peers, 0);
        options.secret = self.secret.clone();
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            options.tls = Some(tls.current.clone());
        }
        Ok(options)
    }
}
