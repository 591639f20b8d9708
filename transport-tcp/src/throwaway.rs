//! TLS 1.3 without certificates, for connections that a [`Secret`](crate::Secret) authenticates.
//!
//! The listener signs the handshake with a key that it has just generated, and the dialer accepts
//! any key. That alone would let a relay sit in the middle, with one TLS session to each end. So
//! both ends then prove the secret over the session's channel binding (RFC 9266). A relay cannot
//! make its two sessions share a binding, so a proof that it passes on is wrong.
//!
//! External pre-shared keys would save that step, but rustls doesn't have them, and their binder
//! would let a passive observer test guesses of the secret.

use crate::{TlsConfig, provider};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CipherSuite, ClientConfig, ConnectionCommon, DigitallySignedStruct, Error, PeerIncompatible,
    ServerConfig, SignatureScheme,
};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

/// Returns this process's configuration. A connection that uses it is unauthenticated until both
/// ends have proved the secret over its [`channel_binding`].
///
/// # Errors
/// Fails if the kernel provides no random numbers.
pub fn config() -> io::Result<&'static TlsConfig> {
    static CONFIG: OnceLock<TlsConfig> = OnceLock::new();
    if let Some(config) = CONFIG.get() {
        return Ok(config);
    }
    let config = generate().map_err(io::Error::other)?;
    Ok(CONFIG.get_or_init(|| config))
}

/// The name to dial with. Nothing checks it, and an IP address is not sent.
#[must_use]
pub fn server_name() -> ServerName<'static> {
    Ipv4Addr::UNSPECIFIED.into()
}

/// Returns a value that only the two ends of this TLS session know.
///
/// # Errors
/// Fails until the handshake is complete.
pub fn channel_binding<Side>(tls: &ConnectionCommon<Side>) -> io::Result<[u8; 32]> {
    tls.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(&[]))
        .map_err(io::Error::other)
}

fn generate() -> Result<TlsConfig, Error> {
    let mut provider = Arc::unwrap_or_clone(provider());
    // Prefer the fastest cipher. The key exchange is no stronger than it anyway.
    provider.cipher_suites.sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let provider = Arc::new(provider);

    let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
        .map_err(|_| Error::FailedToGetRandomBytes)?;
    let key = PrivatePkcs8KeyDer::from(key.as_ref().to_vec());
    let key = provider.key_provider.load_private_key(key.into())?;
    let public = key.public_key().ok_or_else(|| Error::General("no public key".into()))?.to_vec();
    let key = Arc::new(CertifiedKey::new(vec![public.into()], key));
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)));
    server.send_tls13_tickets = 0;

    let verifier = Arc::new(AnyKey(provider.signature_verification_algorithms));
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    client.resumption = Resumption::disabled();
    Ok(TlsConfig { client: Arc::new(client), server: Arc::new(server) })
}

/// Accepts any raw public key (RFC 7250) that has signed the handshake.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
