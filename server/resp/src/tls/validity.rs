//! Reads certificates' validity periods.

use super::{TlsError, provider};
use quorate::tls::pem::Pem;
use std::cmp::max_by_key;
use std::collections::BTreeMap;
use std::path::Path;
use std::slice;
use std::time::Duration;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};

/// Later than the last date that a certificate can state, in the year 9999.
const END_OF_TIME_SECONDS: u64 = 1 << 40;

/// A certificate's validity period, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// When the certificate becomes valid.
    pub not_before: u64,
    /// When the certificate expires.
    pub not_after: u64,
}

fn verify(chain: &[CertificateDer<'_>], roots: &RootCertStore, seconds: u64) -> Result<(), Error> {
    let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    let algorithms = provider().signature_verification_algorithms.all;
    let certificate = ParsedCertificate::try_from(&chain[0])?;
    verify_server_cert_signed_by_trust_anchor(&certificate, roots, &chain[1..], at, algorithms)
}

/// Of the CAs in `cas` that `chain` depends on, returns the validity of the one that expires first.
///
/// A bundle may hold an intermediate along with its root, and OpenSSL-based clients need both. It
/// may also hold unrelated CAs and old certificates of a renewed CA, whose expiry doesn't matter.
/// If none of the CAs signed the chain, we use the one that expires last.
pub(super) fn of_ca(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Option<Validity> {
    let valid_at = chain.iter().map(|der| Validity::of(der).not_before).max()?;
    let candidates: Vec<_> = chain.iter().chain(cas).cloned().collect();
    let mut by_subject = BTreeMap::<Vec<u8>, Validity>::new();
    for ca in cas {
        let mut roots = RootCertStore::empty();
        if roots.add(ca.clone()).and_then(|()| verify(&candidates, &roots, valid_at)).is_ok() {
            let validity = Validity::of(ca);
            let newest = by_subject.entry(roots.roots[0].subject.to_vec()).or_insert(validity);
            *newest = max_by_key(*newest, validity, |it| it.not_after);
        }
    }
    let first = by_subject.into_values().min_by_key(|validity| validity.not_after);
    first.or_else(|| cas.iter().map(Validity::of).max_by_key(|validity| validity.not_after))
}

impl Validity {
    /// Extracts a certificate's validity period. rustls has no accessor for the dates, but it
    /// includes them in its errors. We therefore verify the certificate at two times when it cannot
    /// be valid, which saves us a second X.509 parser.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Self {
        let mut validity = Self { not_before: 0, not_after: END_OF_TIME_SECONDS };
        for seconds in [0, END_OF_TIME_SECONDS] {
            let verified = verify(slice::from_ref(certificate), &RootCertStore::empty(), seconds);
            let Err(Error::InvalidCertificate(error)) = verified else { continue };
            match error {
                CertificateError::NotValidYetContext { not_before, .. } => {
                    validity.not_before = not_before.as_secs();
                }
                CertificateError::ExpiredContext { not_after, .. } => {
                    validity.not_after = not_after.as_secs();
                }
                _ => {}
            }
        }
        validity
    }

    /// The validity of the first certificate in a PEM file.
    ///
    /// # Errors
    /// The file is unreadable, or has no certificate.
    pub fn of_file(path: &Path) -> Result<Self, TlsError> {
        Ok(Self::of(&Pem::read("certificate", path.to_owned())?.certificates()?[0]))
    }

    /// The seconds until the certificate expires. Negative if it already has.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        self.not_after as i64 - UnixTime::now().as_secs() as i64
    }

    /// Whether renewal is overdue, meaning that less than a week and less than a tenth of the
    /// validity period is left.
    #[must_use]
    pub fn ends_soon(&self) -> bool {
        let margin = (self.not_after.saturating_sub(self.not_before) / 10).min(7 * 24 * 3600);
        self.seconds_left() <= margin as i64
    }
}
