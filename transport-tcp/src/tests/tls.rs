//! Encrypted connections. The certificates in `certificates/` are for these tests only.

use super::{A, B, Running, options, until};
use crate::rustls::pki_types::pem::PemObject;
use crate::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use crate::rustls::server::WebPkiClientVerifier;
use crate::rustls::{ClientConfig, RootCertStore, ServerConfig};
use crate::{TcpOptions, TcpTransport, Tls, TlsConfig};
use quorate_consensus::NodeId;
use quorate_transport::{Transport, conformance};
use std::sync::Arc;

const CA: &[u8] = include_bytes!("certificates/ca.crt");
/// A certificate that the CA signed, and its key.
pub(super) const REPLICA: [&[u8]; 2] =
    [include_bytes!("certificates/replica.crt"), include_bytes!("certificates/replica.key")];
/// A certificate of another CA.
pub(super) const OTHER: [&[u8]; 2] =
    [include_bytes!("certificates/other.crt"), include_bytes!("certificates/other.key")];

pub(super) fn tls([certificate, key]: [&'static [u8]; 2]) -> Tls {
    let provider = crate::provider();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(CA).unwrap()).unwrap();
    let roots = Arc::new(roots);
    let chain = || vec![CertificateDer::from_pem_slice(certificate).unwrap()];
    let key = || PrivateKeyDer::from_pem_slice(key).unwrap();

    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(Arc::clone(&roots))
        .with_client_auth_cert(chain(), key());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(chain(), key());
    let config = TlsConfig { client: Arc::new(client.unwrap()), server: Arc::new(server.unwrap()) };
    Tls::new(move || config.clone())
}

#[test]
#[ignore = "very slow"]
fn long_conformance_of_encrypted_connections() {
    let mut build = |count: u16| {
        let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let mut ends: Vec<TcpTransport> = Vec::new();
        for local in &ids {
            let others: Vec<NodeId> = ids.iter().copied().filter(|peer| peer != local).collect();
            let mut options = options(*local, &others, 7);
            // A replica dials its peers with lower IDs, but also checks the others' certificates
            // against their addresses.
            options.peers.iter_mut().for_each(|(_, address)| *address = "127.0.0.1:1".into());
            for ((_, address), end) in options.peers.iter_mut().zip(&ends) {
                *address = end.local_addr().to_string();
            }
            options.tls = Some(tls(REPLICA));
            ends.push(TcpTransport::bind(options).unwrap());
        }
        ends.into_iter().map(|end| Box::new(end) as Box<dyn Transport>).collect()
    };
    conformance::run(&mut build).assert_passed();
}

#[test]
fn peers_without_a_certificate_of_the_ca_for_their_host_are_rejected() {
    let connect = |a: Option<Tls>, b: Option<Tls>| {
        // The certificate is signed by the right CA, but for a different host.
        let options_a =
            TcpOptions { tls: a, peers: vec![(B, "127.0.0.9:1".into())], ..options(A, &[], 7) };
        let mut a = Running::new(TcpTransport::bind(options_a).unwrap());
        let peers = vec![(A, a.transport.local_addr().to_string())];
        let options_b = TcpOptions { peers, tls: b, ..options(B, &[], 7) };
        let mut b = Running::new(TcpTransport::bind(options_b).unwrap());
        until("the connection was refused", || {
            a.turn();
            b.turn();
            a.transport.statistics().refused > 2
        });
        assert!(a.epochs().is_empty(), "the peer was accepted");
        b.transport.status(A).last_error
    };
    let error = connect(Some(tls(REPLICA)), Some(tls(OTHER)));
    assert!(error.contains("UnknownCA") || error.contains("connection"), "{error}");
    let error = connect(Some(tls(OTHER)), Some(tls(REPLICA)));
    assert!(error.contains("invalid peer certificate"), "{error}");
    connect(Some(tls(REPLICA)), Some(tls(REPLICA)));
    connect(Some(tls(REPLICA)), None);
    connect(None, Some(tls(REPLICA)));
}
