//! TLS for clients and between replicas, with rustls.
//!
//! [`Certificates`] are those of a replica. The module `client` is for administrative commands.

mod certificates;
pub mod client;
mod validity;

pub use certificates::{CertificateFiles, Certificates};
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
    /// Reads a file. `setting` names it in the error.
    fn read(setting: &str, path: PathBuf) -> Result<Self, String> {
        match fs::read(&path) {
            Ok(text) => Ok(Self { path, text }),
            Err(error) => Err(format!("{setting}: cannot read {}: {error}", path.display())),
        }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.text).collect();
        certificates.ok().filter(|found| !found.is_empty()).ok_or_else(|| {
            format!("{} has no valid certificate: use a PEM file", self.path.display())
        })
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        PrivateKeyDer::from_pem_slice(&self.text).map_err(|_| {
            let path = self.path.display();
            format!("{path} has no valid private key: use a PEM file without a password")
        })
    }

    /// The certificates as trusted CAs.
    fn roots(&self) -> Result<Arc<RootCertStore>, String> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots.add(certificate).map_err(|error| format!("{}: {error}", self.path.display()))?;
        }
        Ok(Arc::new(roots))
    }
}

/// The text for a certificate and a key that cannot be used together.
fn mismatch(certificate: &Pem, key: &Pem, error: &impl ToString) -> String {
    format!(
        "cannot use the certificate {} with the key {}: {}. Use the key that the certificate was \
         created with",
        certificate.path.display(),
        key.path.display(),
        error.to_string()
    )
}
