//! Builds TLS configurations from PEM files, for the server and the C API.

#![allow(clippy::missing_errors_doc, reason = "each `PemError` names the file and its fault")]

use crate::TlsConfig;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

/// Why PEM files cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum PemError {
    #[error(
        "cannot read {}, the file for {setting}: {error}. Check the path and its permissions",
        .path.display()
    )]
    Read { setting: String, path: PathBuf, error: io::Error },
    #[error("{} contains no valid certificate. It must be a PEM file", .path.display())]
    NoCertificate { path: PathBuf },
    #[error("{path} contains no valid private key. It must be a PEM file without a passphrase")]
    NoKey { path: PathBuf },
    #[error(
        "{} contains an invalid CA certificate: {error}. Replace it with the CA's X.509 \
         certificate in PEM format",
        .path.display()
    )]
    InvalidCa { path: PathBuf, error: rustls::Error },
    #[error("cannot use the certificate {certificate} with the key {key}: {}", key_problem(error))]
    KeyMismatch { certificate: PathBuf, key: PathBuf, error: rustls::Error },
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// Explains why rustls rejected a certificate and its key.
fn key_problem(error: &rustls::Error) -> String {
    if matches!(error, rustls::Error::InconsistentKeys(_)) {
        "they do not match. Use the key that the certificate was created with".to_owned()
    } else {
        format!("{error}. Use an X.509 certificate with an RSA, ECDSA or Ed25519 key")
    }
}

/// The cryptographic algorithms for TLS with clients and between replicas.
#[must_use]
#[expect(deprecated, reason = "the provider with post-quantum algorithms needs cmake to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A PEM file and its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pem {
    path: PathBuf,
    text: Vec<u8>,
}

impl Pem {
    /// Reads a file. `setting` is the configuration key to mention if that fails.
    pub fn read(setting: &str, path: PathBuf) -> Result<Self, PemError> {
        match fs::read(&path) {
            Ok(text) => Ok(Self { path, text }),
            Err(error) => Err(PemError::Read { setting: setting.into(), path, error }),
        }
    }

    /// The certificates in the file. There is at least one.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.text).collect();
        certificates
            .ok()
            .filter(|found| !found.is_empty())
            .ok_or_else(|| PemError::NoCertificate { path: self.path.clone() })
    }

    /// The first private key in the file.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, PemError> {
        PrivateKeyDer::from_pem_slice(&self.text).map_err(|_| {
            let path = self.path.clone();
            PemError::NoKey { path }
        })
    }

    /// The certificates as trusted CAs.
    pub fn roots(&self) -> Result<Arc<RootCertStore>, PemError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots
                .add(certificate)
                .map_err(|error| PemError::InvalidCa { path: self.path.clone(), error })?;
        }
        Ok(Arc::new(roots))
    }
}

/// The error for a certificate and key that rustls has rejected.
#[must_use]
pub fn mismatch(certificate: &Pem, key: &Pem, error: rustls::Error) -> PemError {
    PemError::KeyMismatch { certificate: certificate.path.clone(), key: key.path.clone(), error }
}

/// The files that identify a replica, and those that it trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemFiles {
    /// The replica's certificate, followed by any intermediate certificates.
    pub certificate: Pem,
    /// Its private key.
    pub key: Pem,
    /// CA certificates. If set, the other end must present a certificate signed by one of them.
    pub ca: Option<Pem>,
}

impl PemFiles {
    /// Builds the configurations for connections between replicas.
    pub fn config(&self) -> Result<TlsConfig, PemError> {
        Ok(TlsConfig { client: self.client()?, server: self.server(self.ca.as_ref())? })
    }

    /// Builds the configuration for outgoing connections to other replicas.
    fn client(&self) -> Result<Arc<ClientConfig>, PemError> {
        let roots =
            self.ca.as_ref().map_or_else(|| Ok(RootCertStore::empty().into()), Pem::roots)?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(self.certificate.certificates()?, self.key.key()?)
            .map_err(|error| mismatch(&self.certificate, &self.key, error))?;
        // A resumed session skips the certificate checks, and would hide a problem until a restart.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Builds the configuration for incoming connections. With `ca`, it requires a client
    /// certificate.
    pub fn server(&self, ca: Option<&Pem>) -> Result<Arc<ServerConfig>, PemError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let builder = match ca {
            None => builder.with_no_client_auth(),
            Some(ca) => {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(ca.roots()?, provider()).build();
                builder.with_client_cert_verifier(verifier?)
            }
        };
        builder
            .with_single_cert(self.certificate.certificates()?, self.key.key()?)
            .map(Arc::new)
            .map_err(|error| mismatch(&self.certificate, &self.key, error))
    }
}
