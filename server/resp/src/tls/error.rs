//! The error type for loading and checking TLS files.

use std::io;
use std::path::PathBuf;
use tokio_rustls::rustls;

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("cannot read {}, the file for {setting}: {error}. Check the path and its permissions", .path.display())]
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
    #[error("a certificate in {file} has expired. Renew it")]
    Expired { file: PathBuf },
    #[error(
        "a certificate in {file} is not valid yet. Check the clocks of this host and of the host \
         that issued it"
    )]
    NotYetValid { file: PathBuf },
    #[error(
        "the other replicas would reject the certificate {file}: {error}. It must be valid for \
         {host}, allow the key usages serverAuth and clientAuth, and be signed by a CA in \
         replica.tls_ca"
    )]
    RejectedByPeers { file: PathBuf, error: io::Error, host: String },
    #[error(
        "clients would reject the certificate {file}: {error}. It must be valid for {host} and \
         allow the key usage serverAuth"
    )]
    RejectedByClients { file: PathBuf, error: io::Error, host: String },
    #[error("cannot use the certificate {certificate} with the key {key}: {}", key_problem(error))]
    KeyMismatch { certificate: PathBuf, key: PathBuf, error: rustls::Error },
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    #[error(transparent)]
    Name(io::Error),
}

/// Explains why rustls rejected a certificate and its key.
fn key_problem(error: &rustls::Error) -> String {
    if matches!(error, rustls::Error::InconsistentKeys(_)) {
        "they do not match. Use the key that the certificate was created with".to_owned()
    } else {
        format!("{error}. Use an X.509 certificate with an RSA, ECDSA or Ed25519 key")
    }
}
