//! The error type for loading and checking TLS files.

use quorate::tls::pem::PemError;
use std::io;
use std::path::PathBuf;
use tokio_rustls::rustls;

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error(transparent)]
    Pem(#[from] PemError),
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
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Name(io::Error),
}
