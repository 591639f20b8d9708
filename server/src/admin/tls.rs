//! The client side of TLS, for the admin commands.

use quorate::tls::{ClientTls, TlsError, server_name};
use quorate_cli::admin::AdminError;
use quorate_cli::output::escape;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, Error, InvalidMessage,
    StreamOwned,
};

/// The environment variable that holds the path to the trusted CAs. Setting it enables TLS.
pub(crate) const CA_VARIABLE: &str = "QUORATE_TLS_CA";
/// The environment variable that holds the path to the client certificate.
pub(super) const CERTIFICATE_VARIABLE: &str = "QUORATE_TLS_CERTIFICATE";
/// The environment variable that holds the path to the client certificate's key.
pub(super) const KEY_VARIABLE: &str = "QUORATE_TLS_KEY";

/// The environment variable that holds `USER:PASSWORD`, or just the password for the `default`
/// user.
pub(super) const LOGIN_VARIABLE: &str = "QUORATE_AUTH";

/// A connection with or without TLS.
pub(super) trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

/// The PEM files of a client.
#[derive(Clone, Debug)]
pub(super) struct ClientFiles {
    /// The CAs that it trusts.
    pub(super) ca: PathBuf,
    /// Its certificate and key, if the replica requires one.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
}

impl ClientFiles {
    fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let tls = match &self.identity {
            Some((certificate, key)) => ClientTls::from_files(certificate, key, &self.ca)?,
            None => ClientTls::from_ca_file(&self.ca)?,
        };
        Ok(tls.config())
    }
}

/// The error for a replica that accepts only TLS.
pub(super) fn required() -> AdminError {
    AdminError::Refused(format!(
        "the replica requires TLS: set {CA_VARIABLE}=FILE to the certificate of the CA that signed \
         the replica's certificate"
    ))
}

/// The two sides' settings are incompatible, so retrying won't help.
fn refused(reason: impl ToString) -> AdminError {
    AdminError::Refused(escape(&reason.to_string()))
}

/// Performs the TLS handshake with the replica at `address`. Without `files`, the connection stays
/// plaintext.
pub(super) fn secure(
    mut stream: TcpStream,
    address: &str,
    files: Option<&ClientFiles>,
) -> Result<Box<dyn Stream>, AdminError> {
    let Some(files) = files else { return Ok(Box::new(stream)) };
    let config = files.load().map_err(refused)?;
    let name = server_name(address).map_err(refused)?;

    let mut connection = ClientConnection::new(config, name).map_err(|error| {
        refused(format!(
            "cannot start TLS: {error}. This happened in the local TLS library, before the \
             handshake began. If it persists, please report it as a bug"
        ))
    })?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).map_err(|error| handshake_error(&error, files))?;
    }
    Ok(Box::new(StreamOwned::new(connection, stream)))
}

fn handshake_error(error: &io::Error, files: &ClientFiles) -> AdminError {
    // rustls reports its own errors as `InvalidData`, and passes socket errors through.
    if error.kind() != io::ErrorKind::InvalidData {
        // A replica without TLS may also stay silent, because it is waiting for the rest of what it
        // takes to be a request.
        return AdminError::NoReply(format!(
            "no reply to the TLS handshake. The replica may be hung or restarting, or it may not \
             use TLS although {CA_VARIABLE} or the configuration says that it does. Check that it \
             responds, and that it has client.tls_certificate set"
        ));
    }
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    if let Some(Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) = cause {
        let advice = "the replica's certificate has expired. Renew it, for example with `quorate setup \
             --renew`. The replica loads the new files without a restart";
        return refused(advice);
    }
    let reason = match cause {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the reply was not TLS. Check the address, and that the replica has \
             client.tls_certificate set"
                .to_owned()
        }
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => format!(
            "the replica's certificate is not signed by a CA in {}. To use another CA file, set \
             {CA_VARIABLE}",
            files.ca.display()
        ),
        Some(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
            format!("{error}. Connect with a host name or address that the certificate lists")
        }
        Some(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {
            "the replica's certificate is not valid yet. Check the clocks of this host and of the \
             host that issued it"
                .to_owned()
        }
        _ => format!("{error}. Check the address, and the TLS certificates on both ends"),
    };
    refused(format!("the TLS handshake failed: {reason}"))
}

/// Explains an alert from the replica. In TLS 1.3, a client only learns in this way, and after its
/// handshake, that the replica does not accept its certificate.
pub(super) fn explain(error: AdminError) -> AdminError {
    let AdminError::Io(cause) = &error else { return error };
    match cause.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => refused(format!(
            "the replica requires a client certificate: set {CERTIFICATE_VARIABLE}=FILE and \
             {KEY_VARIABLE}=FILE"
        )),
        Some(Error::AlertReceived(_)) => refused(format!(
            "the replica is running, but refused this client ({cause}). Check that the certificate \
             in {CERTIFICATE_VARIABLE} is valid, and that client.tls_ca on that replica includes \
             its CA"
        )),
        _ => error,
    }
}
