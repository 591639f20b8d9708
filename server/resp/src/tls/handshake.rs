//! Test handshakes, which check whether new connections would work.
//!
//! They use the same rustls configurations as real connections, so they catch anything that the
//! other end would reject.

use super::provider;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    RootCertStore, ServerConfig, ServerConnection, SignatureScheme,
};

/// Extracts the host from `HOST:PORT`, in the form that certificates are checked against.
pub(super) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
        io::Error::other(format!(
            "cannot use TLS with {address}, because its host is not a valid DNS name or IP address"
        ))
    })
}

/// Runs a handshake between two configurations in memory.
pub(super) fn in_memory(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: ServerName<'static>,
) -> io::Result<()> {
    let mut client = ClientConnection::new(client, name).map_err(io::Error::other)?.into();
    let mut server = ServerConnection::new(server).map_err(io::Error::other)?.into();
    while transfer(&mut client, &mut server)? | transfer(&mut server, &mut client)? {}
    Ok(())
}

/// Delivers everything that `from` has to send. Returns whether there was anything.
fn transfer(from: &mut Connection, to: &mut Connection) -> io::Result<bool> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes)?;
    }
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        to.read_tls(&mut rest)?;
        to.process_new_packets().map_err(io::Error::other)?;
    }
    Ok(!bytes.is_empty())
}

/// Runs a handshake with the peer port at `address`, and closes the connection.
pub(super) async fn with_peer(client: Arc<ClientConfig>, address: &str) -> io::Result<()> {
    let socket = TcpStream::connect(address).await?;
    let mut stream = TlsConnector::from(client).connect(server_name(address)?, socket).await?;

    // In TLS 1.3 the client finishes before the server has checked the client's certificate. The
    // server then either sends an alert, or closes the connection in response to our close.
    let closed = stream.shutdown().await;
    match stream.read(&mut [0]).await {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => closed,
    }
}

/// A client configuration that trusts any CA, because our configuration doesn't say which CA the
/// Redis clients trust.
pub(super) fn redis_client() -> Result<Arc<ClientConfig>, Error> {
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
