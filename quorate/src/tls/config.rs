//! Builds rustls configurations from the contents of PEM files.

use super::pem::Pem;
use super::rustls::client::Resumption;
use super::rustls::pki_types::PrivateKeyDer;
use super::rustls::server::WebPkiClientVerifier;
use super::rustls::sign::{CertifiedKey, SingleCertAndKey};
use super::rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use super::{TlsError, provider};
use std::sync::Arc;

/// Kinds of keys that OpenSSL generates and *ring* lacks, with their object identifiers in DER.
const UNSUPPORTED_KEYS: [(&str, &[u8]); 6] = [
    ("P-521", b"\x06\x05\x2b\x81\x04\x00\x23"),
    ("P-224", b"\x06\x05\x2b\x81\x04\x00\x21"),
    ("secp256k1", b"\x06\x05\x2b\x81\x04\x00\x0a"),
    ("Brainpool", b"\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01"),
    ("Ed448", b"\x06\x03\x2b\x65\x71"),
    ("RSA-PSS", b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a"),
];

/// The object identifiers of P-256 and P-384, each with the start of an uncompressed public point
/// in DER. The point is optional in a private key, but *ring* needs it.
const CURVES: [(&[u8], &[u8]); 2] = [
    (b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", b"\x03\x42\x00\x04"),
    (b"\x06\x05\x2b\x81\x04\x00\x22", b"\x03\x62\x00\x04"),
];

/// Loads a certificate chain and its key, and checks that they belong together.
pub(super) fn identity(certificate: &Pem, key: &Pem) -> Result<Arc<CertifiedKey>, TlsError> {
    let (chain, der) = (certificate.certificates()?, key.key()?);
    let signer = provider().key_provider.load_private_key(der.clone_key());
    let signer = signer.map_err(|_| unsupported_key(key, &der))?;
    let identity = CertifiedKey::new(chain, Arc::clone(&signer));

    let file = certificate.file.clone();
    match identity.keys_match() {
        Ok(()) => Ok(Arc::new(identity)),
        Err(Error::InconsistentKeys(_)) => {
            let matches =
                |der| CertifiedKey::new(vec![der], Arc::clone(&signer)).keys_match().is_ok();
            Err(match identity.cert.into_iter().position(matches) {
                Some(index) => TlsError::ChainOrder { file, position: index + 1 },
                None => TlsError::KeyMismatch { certificate: file, key: key.file.clone() },
            })
        }
        Err(error) => Err(TlsError::InvalidCertificate { file, error }),
    }
}

fn unsupported_key(key: &Pem, der: &PrivateKeyDer<'_>) -> TlsError {
    let mentions = |id: &[u8]| der.secret_der().windows(id.len()).any(|bytes| bytes == id);
    if CURVES.iter().any(|(curve, point)| mentions(curve) && !mentions(point)) {
        return TlsError::NoPublicPoint { file: key.file.clone() };
    }
    let reason = match UNSUPPORTED_KEYS.iter().find(|(_, id)| mentions(id)) {
        Some((kind, _)) => format!("uses {kind}, which is not supported"),
        None => "has an unsupported size or type, or is damaged".to_owned(),
    };
    TlsError::UnsupportedKey { file: key.file.clone(), reason }
}

/// Loads the trusted CAs.
pub(super) fn roots(ca: &Pem) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in ca.certificates()? {
        roots
            .add(certificate)
            .map_err(|error| TlsError::InvalidCertificate { file: ca.file.clone(), error })?;
    }
    Ok(Arc::new(roots))
}

/// Builds the configuration for outgoing connections.
pub(super) fn client(
    identity: Option<Arc<CertifiedKey>>,
    roots: Arc<RootCertStore>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match identity {
        Some(it) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(it))),
        None => builder.with_no_client_auth(),
    };
    // A resumed session skips the certificate checks, and would hide a problem until a restart.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds the configuration for incoming connections. With `roots`, it requires a client
/// certificate.
pub(super) fn server(
    identity: Arc<CertifiedKey>,
    roots: Option<Arc<RootCertStore>>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder =
        ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = match roots {
        None => builder.with_no_client_auth(),
        Some(roots) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
            builder
                .with_client_cert_verifier(verifier.map_err(|it| Error::General(it.to_string()))?)
        }
    };
    Ok(Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))))
}
