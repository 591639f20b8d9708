//! TLS between replicas, with rustls.

use crate::ByteStream;
use crate::encrypted::Encrypted;
use crate::stream::Stream;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use std::fmt;
use std::io;
use std::sync::Arc;

/// The rustls configurations for outgoing and incoming connections.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// Used when this replica connects to replicas with lower IDs.
    pub client: Arc<ClientConfig>,
    /// Used when replicas with higher IDs connect to this one. Unless you also configure a secret,
    /// it must require a client certificate. Each certificate must be valid for its replica's
    /// address.
    pub server: Arc<ServerConfig>,
}

/// The TLS settings for a transport. Each new connection fetches the current configuration, so you
/// can rotate certificates without a restart.
#[derive(Clone)]
pub struct Tls(Arc<dyn Fn() -> TlsConfig + Send + Sync>);

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tls")
    }
}

impl Tls {
    /// Creates the settings from a function that returns the current configuration. The function
    /// must not block.
    pub fn new(config: impl Fn() -> TlsConfig + Send + Sync + 'static) -> Self {
        Self(Arc::new(config))
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> TlsConfig {
        (self.0)()
    }

    /// Wraps an outgoing connection. The peer's certificate must be valid for `host`.
    pub(crate) fn connect(&self, socket: Box<dyn ByteStream>, host: &str) -> io::Result<Stream> {
        let name = server_name(host)?;
        let connection = ClientConnection::new((self.0)().client, name);
        let connection = connection.map_err(io::Error::other)?;
        Ok(Stream::Encrypted(Box::new(Encrypted::new(socket, connection.into()))))
    }

    /// Wraps an incoming connection.
    pub(crate) fn accept(&self, socket: Box<dyn ByteStream>) -> io::Result<Stream> {
        let connection = ServerConnection::new((self.0)().server);
        let connection = connection.map_err(io::Error::other)?;
        Ok(Stream::Encrypted(Box::new(Encrypted::new(socket, connection.into()))))
    }
}

/// The name that the certificate of a peer at `host` must contain.
pub(crate) fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "\"{host}\" is not a host name that a certificate can contain: with TLS, each \
                 address must be HOST or HOST:PORT"
            ),
        )
    })
}
