//! The names that a certificate is valid for: its subject alternative names (RFC 5280, 4.2.1.6).

use super::host::is_dns_name;
use anyhow::{Error, Result, bail, ensure};
use quorate::tls::read_certificates;
use rcgen::SanType;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::GeneralName;

/// A DNS name in lower case, which may start with `*.`, or an IP address in its canonical form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

impl Name {
    pub(super) fn to_san(&self) -> Result<SanType> {
        Ok(match self.0.parse() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => SanType::DnsName(self.0.as_str().try_into()?),
        })
    }
}

impl FromStr for Name {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self(ip.to_canonical().to_string()));
        }
        ensure!(
            is_dns_name(text.strip_prefix("*.").unwrap_or(text)),
            "expected a host name or an IP address, without a port"
        );
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl TryFrom<String> for Name {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the names in the first certificate of a PEM file.
///
/// # Errors
/// If there is no certificate, or it has a kind of name that we cannot issue.
pub(super) fn of_certificate(file: &Path) -> Result<Vec<Name>> {
    let chain = read_certificates(file)?;
    let (_, certificate) = parse_x509_certificate(&chain[0])?;
    let name = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(text) => text.parse(),
        GeneralName::IPAddress(bytes) if let Ok(ip) = <[u8; 4]>::try_from(bytes) => {
            IpAddr::from(ip).to_string().parse()
        }
        GeneralName::IPAddress(bytes) if let Ok(ip) = <[u8; 16]>::try_from(bytes) => {
            IpAddr::from(ip).to_string().parse()
        }
        _ => bail!("`{}` is not a host name or an IP address", name.to_string().escape_debug()),
    };
    let extension = certificate.subject_alternative_name()?;
    extension.iter().flat_map(|names| &names.value.general_names).map(name).collect()
}
