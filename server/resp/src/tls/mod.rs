//! TLS for client connections and between replicas, based on rustls.
//!
//! [`Certificates`] holds a replica's certificates. The `client` module is used by the CLI's
//! administrative commands.

mod certificates;
pub mod client;
mod error;
mod handshake;
mod validity;

pub use certificates::{CertificateFiles, Certificates, Port};
pub use error::TlsError;
pub use validity::Validity;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The cryptographic algorithms for TLS with clients and between replicas.
#[must_use]
#[expect(deprecated, reason = "the provider with post-quantum algorithms needs cmake to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A PEM file and its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pem {
    path: PathBuf,
    text: Vec<u8>,
}

impl Pem {
    /// Reads a file. `setting` is the configuration key to mention if that fails.
    fn read(setting: &str, path: PathBuf) -> Result<Self, TlsError> {
        match fs::read(&path) {
            Ok(text) => Ok(Self { path, text }),
            Err(error) => Err(TlsError::Read { setting: setting.into(), path, error }),
        }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.text).collect();
        certificates
            .ok()
            .filter(|found| !found.is_empty())
            .ok_or_else(|| TlsError::NoCertificate { path: self.path.clone() })
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.text).map_err(|_| {
            let path = self.path.clone();
            TlsError::NoKey { path }
        })
    }

    /// The certificates as trusted CAs.
    fn roots(&self) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots
                .add(certificate)
                .map_err(|error| TlsError::InvalidCa { path: self.path.clone(), error })?;
        }
        Ok(Arc::new(roots))
    }
}

fn mismatch(certificate: &Pem, key: &Pem, error: tokio_rustls::rustls::Error) -> TlsError {
    TlsError::KeyMismatch { certificate: certificate.path.clone(), key: key.path.clone(), error }
}
