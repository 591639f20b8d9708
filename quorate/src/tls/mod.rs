//! TLS with certificates, between replicas and for clients.
//!
//! ```no_run
//! use quorate::Replica;
//! use quorate::tls::Tls;
//!
//! let tls = Tls::from_files("replica.crt", "replica.key", "ca.crt")?;
//! let builder = Replica::builder(1).tls(tls);
//! # Ok::<(), quorate::tls::TlsError>(())
//! ```
//!
//! The replica reloads these files when they change, and reports a problem if a certificate is
//! about to expire or a renewal has gone wrong. Clients use [`ClientTls`]. If your keys are not in
//! files, pass your own [`rustls`] configurations to [`Tls::new`].

mod client;
mod config;
mod error;
mod files;
mod handshake;
mod monitor;
mod pem;
#[cfg(feature = "client")]
mod principal;
mod reload;
mod validity;

pub use client::ClientTls;
pub use error::TlsError;
pub use files::TlsFiles;
pub use handshake::server_name;
pub(crate) use monitor::Monitor;
pub use pem::read_certificates;
#[cfg(feature = "client")]
pub(crate) use principal::principal;
pub use quorate_transport_tcp::{TlsConfig, provider, rustls};

use crate::Builder;
use crate::status::Problem;
use reload::Watched;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// The TLS settings of a port. Each new connection fetches the current configuration, so you can
/// rotate certificates without a restart.
#[derive(Clone)]
pub struct Tls {
    pub(crate) current: quorate_transport_tcp::Tls,
    watched: Option<Arc<Watched>>,
}

impl Tls {
    /// Loads a replica's certificate, its key and the trusted CAs from PEM files, and reloads them
    /// when they change. This is short for [`TlsFiles::peers`] and [`TlsFiles::open`].
    ///
    /// # Errors
    /// Fails if the files cannot be read or parsed, or if the key doesn't match the certificate.
    pub fn from_files(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Result<Self, TlsError> {
        TlsFiles::peers(certificate, key, ca).open()
    }

    /// Creates the settings from a function that returns the current configuration. The function
    /// must not block. Renewing these certificates in time is up to you.
    pub fn new(config: impl Fn() -> TlsConfig + Send + Sync + 'static) -> Self {
        Self { current: quorate_transport_tcp::Tls::new(config), watched: None }
    }

    fn watching(watched: Arc<Watched>) -> Self {
        let files = Arc::clone(&watched);
        Self { watched: Some(watched), ..Self::new(move || files.config()) }
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> TlsConfig {
        self.current.config()
    }

    /// Returns whether a certificate expires soon, and whether the files on disk are unusable. A
    /// replica reports these problems itself for the settings that its builder was given.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        self.watched.as_ref().map(|files| files.problems()).unwrap_or_default()
    }

    /// Whether clients may be asked for a certificate.
    #[cfg(feature = "client")]
    pub(crate) fn may_authenticate(&self) -> bool {
        self.watched.as_ref().is_none_or(|files| files.has_ca)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tls")
    }
}

impl Builder {
    /// Sets the TLS settings of the client port, which otherwise uses those of [`Builder::tls`].
    /// See [`TlsFiles::clients`].
    ///
    /// If your application serves its clients itself, pass that port's settings, and the replica
    /// reports their problems and expiry too.
    #[must_use]
    pub fn client_tls(mut self, tls: Tls) -> Self {
        self.client_tls = Some(tls);
        self
    }
}
