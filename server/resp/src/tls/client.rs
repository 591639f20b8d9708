//! TLS for administrative commands, configured by environment variables.

use super::TlsError;
use super::{Pem, mismatch, provider};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{AlertDescription, ClientConfig, ClientConnection, Error, StreamOwned};

/// Environment variable with the file of trusted CAs. Its presence enables TLS.
pub const CA_VARIABLE: &str = "QUORATE_TLS_CA";
/// Environment variable with the file of the client's certificate.
pub const CERTIFICATE_VARIABLE: &str = "QUORATE_TLS_CERTIFICATE";
/// Environment variable with the file of the key for it.
pub const KEY_VARIABLE: &str = "QUORATE_TLS_KEY";

/// Environment variable with `USER:PASSWORD`, or the password of the user `default`.
pub const LOGIN_VARIABLE: &str = "QUORATE_AUTH";

/// Checks that no password would go in plaintext to a replica that is known to have TLS. Only a
/// command that reads the replica's configuration knows that; a bare address does not tell.
///
/// # Errors
/// A text with what to do.
pub fn check_login_is_encrypted() -> Result<(), TlsError> {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if is_set(LOGIN_VARIABLE) && !is_set(CA_VARIABLE) {
        return Err(TlsError::PlaintextLogin);
    }
    Ok(())
}

/// A connection with or without TLS.
pub trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

/// Reads the file that an environment variable names.
fn variable(name: &str) -> Result<Option<Pem>, TlsError> {
    let path = std::env::var_os(name).filter(|path| !path.is_empty());
    path.map(|path| Pem::read(name, PathBuf::from(path))).transpose()
}

/// The configuration of the environment; `None` without TLS.
fn config() -> Result<Option<ClientConfig>, TlsError> {
    let Some(ca) = variable(CA_VARIABLE)? else { return Ok(None) };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(ca.roots()?);

    let config = match (variable(CERTIFICATE_VARIABLE)?, variable(KEY_VARIABLE)?) {
        (None, None) => builder.with_no_client_auth(),
        (Some(certificate), Some(key)) => builder
            .with_client_auth_cert(certificate.certificates()?, key.key()?)
            .map_err(|error| mismatch(&certificate, &key, error))?,
        _ => return Err(TlsError::IncompleteIdentity),
    };
    Ok(Some(config))
}

/// Why there is no TLS connection, as a text with what to do.
#[derive(Debug)]
pub enum HandshakeError {
    /// The settings of the two sides do not fit, so another attempt would fail, too.
    Rejected(String),
    /// The connection timed out or ended: the replica may be slow, or about to restart.
    NoReply(String),
}

/// Makes the TLS handshake with the replica at `address`, if the environment enables TLS.
///
/// # Errors
/// [`HandshakeError`].
pub fn secure(mut stream: TcpStream, address: &str) -> Result<Box<dyn Stream>, HandshakeError> {
    let Some(config) = config().map_err(|error| HandshakeError::Rejected(error.to_string()))?
    else {
        return Ok(Box::new(stream));
    };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|error| HandshakeError::Rejected(format!("{host}: {error}")))?;

    let mut connection = ClientConnection::new(Arc::new(config), name)
        .map_err(|error| HandshakeError::Rejected(format!("cannot start TLS: {error}")))?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).map_err(|error| handshake_error(&error))?;
    }
    Ok(Box::new(StreamOwned::new(connection, stream)))
}

fn handshake_error(error: &io::Error) -> HandshakeError {
    // rustls reports its own errors as invalid data, and passes on those of the socket.
    if error.kind() != io::ErrorKind::InvalidData {
        // A replica without TLS can be silent, too: it waits for the rest of a request.
        return HandshakeError::NoReply(format!(
            "no reply to the TLS handshake; if the replica has no client.tls_certificate, unset \
             {CA_VARIABLE}"
        ));
    }
    HandshakeError::Rejected(format!(
        "the TLS handshake failed: {error}. Check that the replica has client.tls_certificate, \
         that it names this address, and that {CA_VARIABLE} is its CA"
    ))
}

/// Whether the replica ended the connection because the client presented no certificate.
pub fn is_certificate_missing(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause == Some(&Error::AlertReceived(AlertDescription::CertificateRequired))
}
