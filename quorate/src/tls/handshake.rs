//! Test handshakes, which check whether new connections would work.
//!
//! They use the same rustls configurations as real connections, so they catch anything that the
//! other end would reject.

use super::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use super::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use super::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use super::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use super::rustls::server::ParsedCertificate;
use super::rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    RootCertStore, ServerConfig, ServerConnection, SignatureScheme, StreamOwned,
};
use super::{TlsError, provider};
use crate::HostPort;
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// How long a peer may take to accept the connection, and for each reply.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Extracts the host from `HOST:PORT`, in the form that certificates are checked against.
///
/// # Errors
/// Fails if the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> Result<ServerName<'static>, TlsError> {
    // A connector may have addresses without a port.
    let parsed = HostPort::parse_listen(address);
    ServerName::try_from(parsed.as_ref().map_or(address, HostPort::host).to_owned())
        .map_err(|_| TlsError::Name { address: address.into() })
}

/// Runs a handshake between two configurations in memory.
pub(super) fn in_memory(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: ServerName<'static>,
) -> Result<(), Error> {
    let mut client = ClientConnection::new(client, name)?.into();
    let mut server = ServerConnection::new(server)?.into();
    while transfer(&mut client, &mut server)? | transfer(&mut server, &mut client)? {}
    Ok(())
}

/// Delivers everything that `from` has to send. Returns whether there was anything.
fn transfer(from: &mut Connection, to: &mut Connection) -> Result<bool, Error> {
    let general = |error: io::Error| Error::General(error.to_string());
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).map_err(general)?;
    }
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        to.read_tls(&mut rest).map_err(general)?;
        to.process_new_packets()?;
    }
    Ok(!bytes.is_empty())
}

/// Runs a handshake with the peer port at `address`, and closes the connection.
///
/// The error is `InvalidData` if either end rejects the other's certificate. Any other kind is a
/// network error, and says nothing about the certificates.
pub(super) fn with_peer(
    client: Arc<ClientConfig>,
    name: ServerName<'static>,
    address: SocketAddr,
) -> io::Result<()> {
    let mut socket = TcpStream::connect_timeout(&address, PEER_TIMEOUT)?;
    socket.set_read_timeout(Some(PEER_TIMEOUT))?;
    socket.set_write_timeout(Some(PEER_TIMEOUT))?;
    let mut session = ClientConnection::new(client, name).map_err(io::Error::other)?;
    while session.is_handshaking() {
        session.complete_io(&mut socket)?;
    }

    // In TLS 1.3 the client finishes before the server has checked the client's certificate. The
    // server then either sends an alert, or closes the connection in response to our close.
    session.send_close_notify();
    let closed = session.write_tls(&mut socket).and_then(|_| socket.shutdown(Shutdown::Write));
    match StreamOwned::new(session, socket).read(&mut [0]) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => closed,
    }
}

/// A client configuration that trusts any CA, because our configuration doesn't say which CA the
/// clients trust.
pub(super) fn trusting_client() -> Result<Arc<ClientConfig>, Error> {
    let verifier = AnyIssuer(provider().signature_verification_algorithms);
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// Checks everything about a certificate except its issuer. Never used on a network connection.
#[derive(Debug)]
struct AnyIssuer(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyIssuer {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        let roots = RootCertStore::empty();
        // rustls checks the dates and the key usage before it looks for the issuer. `Other` means a
        // self-signed certificate that is its own CA, which OpenSSL-based clients accept.
        match verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], now, self.0.all)
        {
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::Other(_),
            )) => {}
            verified => verified?,
        }
        verify_server_name(&certificate, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
