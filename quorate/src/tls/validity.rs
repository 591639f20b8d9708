//! Reads the dates and names of certificates.

use super::rustls::client::verify_server_cert_signed_by_trust_anchor;
use super::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use super::rustls::server::ParsedCertificate;
use super::rustls::{Error, RootCertStore};
use super::{TlsError, provider};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use x509_parser::prelude::{ASN1Time, GeneralName, X509Certificate};

const WEEK_SECONDS: i64 = 7 * 24 * 3600;

/// When a certificate is valid.
#[derive(Clone, Debug)]
pub(super) struct Validity {
    subject: String,
    not_before: ASN1Time,
    not_after: ASN1Time,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> X509Certificate<'a> {
    x509_parser::parse_x509_certificate(certificate).expect("`Pem` has parsed it before").1
}

fn now() -> i64 {
    UnixTime::now().as_secs().cast_signed()
}

impl Validity {
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Self {
        let certificate = parse(certificate);
        let (subject, period) = (certificate.subject().to_string(), certificate.validity());
        Self { subject, not_before: period.not_before, not_after: period.not_after }
    }

    /// Of the `cas` that `chain` depends on, the one that expires first.
    ///
    /// A bundle may hold an intermediate along with its root, and OpenSSL-based clients need both.
    /// It may also hold unrelated CAs and old certificates of a renewed CA, whose expiry doesn't
    /// matter. If none of the CAs signed the chain, we use the one that expires last.
    pub(super) fn of_ca(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Option<Self> {
        let valid_at = chain.iter().map(|der| Self::of(der).not_before.timestamp()).max()?;
        let candidates: Vec<_> = chain.iter().chain(cas).cloned().collect();
        let mut issuers: Vec<_> = cas
            .iter()
            .filter(|ca| verify(&candidates, ca, valid_at).is_ok())
            .map(Self::of)
            .collect();
        issuers.sort_by_key(Self::end);
        let newest: BTreeMap<_, _> =
            issuers.into_iter().map(|ca| (ca.subject.clone(), ca)).collect();
        let first = newest.into_values().min_by_key(Self::end);
        first.or_else(|| cas.iter().map(Self::of).max_by_key(Self::end))
    }

    /// When the certificate expires, in seconds since the Unix epoch.
    pub(super) fn end(&self) -> i64 {
        self.not_after.timestamp()
    }

    /// The seconds until the certificate expires. Negative if it already has.
    pub(super) fn seconds_left(&self) -> i64 {
        self.end() - now()
    }

    /// How many seconds before its end the renewal is overdue: a tenth of the validity period, but
    /// at most a week.
    pub(super) fn margin(&self) -> i64 {
        ((self.end() - self.not_before.timestamp()) / 10).clamp(0, WEEK_SECONDS)
    }

    /// Fails unless the certificate, which is in `file`, is valid now.
    pub(super) fn check(&self, file: &Path) -> Result<(), TlsError> {
        let (file, subject) = (file.to_owned(), self.subject.clone());
        if self.seconds_left() < 0 {
            return Err(TlsError::Expired { file, subject, date: self.not_after.to_string() });
        }
        if self.not_before.timestamp() > now() {
            return Err(TlsError::NotYetValid { file, subject, date: self.not_before.to_string() });
        }
        Ok(())
    }
}

/// Checks that `chain` leads to `ca` at the time `seconds`.
fn verify(
    chain: &[CertificateDer<'_>],
    ca: &CertificateDer<'_>,
    seconds: i64,
) -> Result<(), Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)));
    let algorithms = provider().signature_verification_algorithms.all;
    let certificate = ParsedCertificate::try_from(&chain[0])?;
    verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &chain[1..], at, algorithms)
}

/// Some host that `certificate` is valid for.
pub(super) fn any_name(certificate: &CertificateDer<'_>) -> Option<ServerName<'static>> {
    let certificate = parse(certificate);
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    names.iter().find_map(|name| match *name {
        GeneralName::DNSName(name) => name.replace('*', "any").try_into().ok(),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(Into::into)
        }
        _ => None,
    })
}
