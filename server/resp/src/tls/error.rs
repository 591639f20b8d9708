//! [`TlsError`].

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
    #[error("a certificate in {file} has expired: renew it")]
    Expired { file: PathBuf },
    #[error("a certificate in {file} is not valid yet: check the clocks")]
    NotYetValid { file: PathBuf },
    #[error(
        "the other replicas would reject the certificate {file}: {error}. It must name {host}, \
         allow the key usages serverAuth and clientAuth, and be signed by a CA in replica.tls_ca"
    )]
    RejectedByPeers { file: PathBuf, error: io::Error, host: String },
    #[error(
        "clients would reject the certificate {file}: {error}. It must name {host}, and allow the \
         key usage serverAuth"
    )]
    RejectedByClients { file: PathBuf, error: io::Error, host: String },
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
    Name(io::Error),
}
