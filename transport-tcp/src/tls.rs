//! TLS between replicas, with rustls.

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use std::fmt;
use std::io;
use std::sync::Arc;

/// The cryptographic algorithms that Quorate uses. Pass them to rustls if you build your own
/// [`TlsConfig`].
#[must_use]
#[expect(deprecated, reason = "the provider with post-quantum algorithms needs cmake to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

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

impl TlsConfig {
    /// Starts the session of a dialer, which knows the peer's name, or else that of a listener.
    pub(crate) fn session(&self, peer: Option<ServerName<'static>>) -> io::Result<Connection> {
        let session = match peer {
            Some(name) => ClientConnection::new(Arc::clone(&self.client), name).map(Into::into),
            None => ServerConnection::new(Arc::clone(&self.server)).map(Into::into),
        };
        session.map_err(io::Error::other)
    }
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
