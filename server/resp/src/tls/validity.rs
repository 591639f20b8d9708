//! The time for which certificates are valid.

use super::provider;
use std::time::Duration;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};

/// Later than the last date that a certificate can state, in the year 9999.
const END_OF_TIME_SECONDS: u64 = 1 << 40;

/// When a chain of certificates is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The latest start among them.
    pub not_before: u64,
    /// The earliest end among them.
    pub not_after: u64,
}

impl Validity {
    /// rustls has no accessor for the dates, but its errors state them. So each certificate is
    /// verified at two times at which it cannot be valid, which saves a second parser of X.509.
    pub(super) fn of(chain: &[CertificateDer<'_>]) -> Self {
        let mut validity = Self { not_before: 0, not_after: END_OF_TIME_SECONDS };
        let algorithms = provider().signature_verification_algorithms.all;
        let roots = RootCertStore::empty();
        for certificate in chain.iter().filter_map(|der| ParsedCertificate::try_from(der).ok()) {
            for seconds in [0, END_OF_TIME_SECONDS] {
                let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
                let verified = verify_server_cert_signed_by_trust_anchor(
                    &certificate,
                    &roots,
                    &[],
                    at,
                    algorithms,
                );
                let Err(Error::InvalidCertificate(error)) = verified else { continue };
                match error {
                    CertificateError::NotValidYetContext { not_before, .. } => {
                        validity.not_before = validity.not_before.max(not_before.as_secs());
                    }
                    CertificateError::ExpiredContext { not_after, .. } => {
                        validity.not_after = validity.not_after.min(not_after.as_secs());
                    }
                    _ => {}
                }
            }
        }
        validity
    }

    /// Seconds until the end; negative after it.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        self.not_after as i64 - UnixTime::now().as_secs() as i64
    }

    /// Whether the renewal is overdue: less than a week is left, and less than a tenth of the time.
    #[must_use]
    pub fn ends_soon(&self) -> bool {
        let margin = (self.not_after.saturating_sub(self.not_before) / 10).min(7 * 24 * 3600);
        self.seconds_left() <= margin as i64
    }
}
