//! [`TlsError`].

use super::client::{CA_VARIABLE, CERTIFICATE_VARIABLE, KEY_VARIABLE};
use std::io;
use std::path::PathBuf;
use tokio_rustls::rustls;

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("{setting}: cannot read {}: {error}", .path.display())]
    Read { setting: String, path: PathBuf, error: io::Error },
    #[error("{} has no valid certificate: use a PEM file", .path.display())]
    NoCertificate { path: PathBuf },
    #[error("{path} has no valid private key: use a PEM file without a password")]
    NoKey { path: PathBuf },
    #[error("{}: {error}", .path.display())]
    InvalidCa { path: PathBuf, error: rustls::Error },
    #[error("the certificate {file} has expired: renew it")]
    Expired { file: PathBuf },
    #[error("the certificate {file} is not valid yet: check the clocks")]
    NotYetValid { file: PathBuf },
    #[error(
        "the other replicas would reject the certificate {file}: {error}. It must name {}, and \
         be signed by a CA in {}",
        .name, .ca.display()
    )]
    Untrusted { file: PathBuf, error: Box<rustls::Error>, name: String, ca: PathBuf },
    #[error(
        "the replica requires TLS, and the password would be sent without it: set \
         {CA_VARIABLE}=FILE to the CA of its certificate"
    )]
    PlaintextLogin,
    #[error("set both {CERTIFICATE_VARIABLE} and {KEY_VARIABLE}, or neither")]
    IncompleteIdentity,
    #[error(
        "cannot use the certificate {certificate} with the key {key}: {error}. Use the key that \
         the certificate was created with"
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf, error: rustls::Error },
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    #[error(transparent)]
    Name(#[from] rustls::pki_types::InvalidDnsNameError),
}
