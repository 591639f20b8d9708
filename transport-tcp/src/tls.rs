//! TLS between replicas, with rustls.

use crate::ByteStream;
use crate::encrypted::Encrypted;
use crate::stream::Stream;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use std::fmt;
use std::io;
use std::sync::Arc;

/// The configuration of both ends of a connection.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// For connections to replicas with lower IDs.
    pub client: Arc<ClientConfig>,
    /// For connections of replicas with higher IDs. It must require a client certificate, unless
    /// there is a secret. The certificate must name the address of its replica.
    pub server: Arc<ServerConfig>,
}

/// TLS for all connections of a transport. Each new connection uses the present configuration.
#[derive(Clone)]
pub struct Tls(Arc<dyn Fn() -> TlsConfig + Send + Sync>);

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tls")
    }
}

impl Tls {
    /// `config` returns the present configuration without blocking.
    pub fn new(config: impl Fn() -> TlsConfig + Send + Sync + 'static) -> Self {
        Self(Arc::new(config))
    }

    /// The present configuration.
    #[must_use]
    pub fn config(&self) -> TlsConfig {
        (self.0)()
    }

    /// The dialing end. `host` must be in the certificate of the peer.
    pub(crate) fn connect(&self, socket: Box<dyn ByteStream>, host: &str) -> io::Result<Stream> {
        let name = server_name(host)?;
        let connection = ClientConnection::new((self.0)().client, name);
        let connection = connection.map_err(io::Error::other)?;
        Ok(Stream::Encrypted(Box::new(Encrypted::new(socket, connection.into()))))
    }

    /// The listening end.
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
                "a certificate cannot name \"{host}\": with TLS, an address is HOST or HOST:PORT"
            ),
        )
    })
}
