//! The certificate authority of `quorate setup`.

use super::Name;
use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use sha2::{Digest, Sha256};
use std::path::Path;
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The lifetime of the CA certificate, which also caps the lifetime of replica certificates.
pub const CA_DAYS: u16 = 3650;
/// Certificates are backdated by this much, for hosts whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3600);

/// A CA. Everything in its certificate except the dates is derived from its key. This lets us sign
/// without parsing the certificate, and makes a renewed certificate interchangeable with the old
/// one.
pub(super) struct Authority {
    key: KeyPair,
}

impl Authority {
    pub(super) fn new(key: KeyPair) -> Self {
        Self { key }
    }

    fn params(&self) -> Result<CertificateParams> {
        // A unique name lets clients trust the CAs of several clusters at once.
        let id = hex::encode(&Sha256::digest(self.key.public_key_raw())[..8]);
        let mut params = params(&format!("Quorate CA {id}"), CA_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }

    /// A new certificate for the CA itself, in PEM.
    pub(super) fn certificate(&self) -> Result<String> {
        Ok(self.params()?.self_signed(&self.key)?.pem())
    }

    /// A new certificate for replica `node`, in PEM.
    pub(super) fn issue(
        &self,
        node: u16,
        names: &[Name],
        key: &KeyPair,
        days: u16,
    ) -> Result<String> {
        let mut params = params(&format!("Quorate replica {node}"), days)?;
        params.subject_alt_names = names.iter().map(Name::to_san).collect::<Result<_>>()?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A replica both accepts connections and dials its peers.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // Python 3.13 and later require this extension.
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &Issuer::new(self.params()?, &self.key))?.pem())
    }
}

/// For how many more days the first certificate in `file` is valid, counting a part of a day.
pub(super) fn days_left(file: &Path) -> Result<i64> {
    let chain = quorate::tls::read_certificates(file)?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&chain[0])?;
    Ok(certificate.validity().time_to_expiration().map_or(0, |left| left.whole_days() + 1))
}

fn params(common_name: &str, days: u16) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // The default serial number is derived from the key, so it would repeat after a renewal.
    params.serial_number = Some(quorate::random().into());
    let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed()?;
    params.not_before = now - BACKDATING;
    params.not_after = now + DAY * days.into();
    Ok(params)
}
