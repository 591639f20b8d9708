//! The error type for loading and checking TLS files.

use super::rustls::{self, CertificateError};
use std::io;
use std::path::PathBuf;

/// Why TLS files cannot be used. The message names the file, the cause and the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("cannot read {file}, the file for {setting}: {error}. {}", read_advice(error))]
    Read { setting: String, file: PathBuf, error: io::Error },
    #[error("cannot use the PEM block at line {line} of {file}: {reason}")]
    Block { file: PathBuf, line: usize, reason: String },
    #[error("{file} contains no valid certificate. It must be a PEM file")]
    NoCertificate { file: PathBuf },
    #[error(
        "{file} contains no valid certificate, only a private key. Check whether the paths are \
         swapped"
    )]
    KeyForCertificate { file: PathBuf },
    #[error("{file} contains no valid private key. It must be a PEM file without a passphrase")]
    NoKey { file: PathBuf },
    #[error(
        "{file} contains no valid private key, only a certificate. Check whether the paths are \
         swapped"
    )]
    CertificateForKey { file: PathBuf },
    #[error(
        "the private key in {file} {reason}. Use an ECDSA key on P-256 or P-384, an Ed25519 key, \
         or an RSA key of 2048 to 4096 bits"
    )]
    UnsupportedKey { file: PathBuf, reason: String },
    #[error(
        "the private key in {file} lacks its uncompressed public point, as keys from Java's \
         keytool do. Convert it with `openssl ec -in FILE -conv_form uncompressed -out NEW_FILE`"
    )]
    NoPublicPoint { file: PathBuf },
    #[error(
        "cannot use the certificate {certificate} with the key {key}: they do not match. Use the \
         key that the certificate was created with"
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    #[error(
        "the chain in {file} is in the wrong order: the key belongs to certificate number \
         {position}. Put that one first, followed by its intermediates"
    )]
    ChainOrder { file: PathBuf, position: usize },
    #[error("cannot use a certificate in {file}: {}", explain(error))]
    InvalidCertificate { file: PathBuf, error: rustls::Error },
    #[error("a certificate in {file} has expired ({subject:?}, on {date}). Renew it")]
    Expired { file: PathBuf, subject: String, date: String },
    #[error(
        "a certificate in {file} is not valid yet ({subject:?}, before {date}). Check the clocks \
         of this host and of the host that issued it"
    )]
    NotYetValid { file: PathBuf, subject: String, date: String },
    #[error(
        "the certificate {file} has no host name or IP address among its subject alternative \
         names. Have it issued again with the replica's address there, because the common name \
         does not count"
    )]
    NoNames { file: PathBuf },
    #[error(
        "the other replicas would reject the certificate {file}: {}. It must be valid for {host}, \
         allow the key usages serverAuth and clientAuth, and be signed by a CA in replica.tls_ca",
        explain(error)
    )]
    RejectedByPeers { file: PathBuf, error: rustls::Error, host: String },
    #[error(
        "clients would reject the certificate {file}: {}. It must be valid for {host} and allow \
         the key usage serverAuth",
        explain(error)
    )]
    RejectedByClients { file: PathBuf, error: rustls::Error, host: String },
    #[error(
        "cannot use TLS with {address}, because its host is not a valid DNS name or IP address"
    )]
    Name { address: String },
    #[error("cannot start the thread that reloads the TLS files: {0}. Check the limit on threads")]
    Thread(io::Error),
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}

fn read_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::InvalidData => {
            "It must be a PEM file, so save it as UTF-8. Convert DER with `openssl x509 -inform \
             der` or `openssl pkey -inform der`, and PKCS #12 with `openssl pkcs12 -nodes`"
        }
        _ => "Check the path and its permissions",
    }
}

/// Puts into words the errors for which rustls only prints the name of a variant.
fn explain(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(cause) = error else { return error.to_string() };
    let reason = match cause {
        CertificateError::UnknownIssuer => {
            "its issuer is not among the CAs, or an intermediate certificate is missing"
        }
        CertificateError::BadSignature => "it was not signed with the key of the CA that it names",
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "its chain has a signature of an unsupported kind, such as SHA-1, or ECDSA with P-521 \
             or SHA-512"
        }
        // rustls does not export the type of these causes.
        CertificateError::Other(other) => match other.to_string().as_str() {
            "CaUsedAsEndEntity" => "it is a CA certificate, which cannot identify a host",
            "UnsupportedCertVersion" => {
                "it is an X.509 version 1 certificate, which has no subject alternative names"
            }
            _ => return error.to_string(),
        },
        _ => return error.to_string(),
    };
    reason.to_owned()
}
