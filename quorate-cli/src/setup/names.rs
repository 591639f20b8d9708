//! The names that a certificate is valid for: its subject alternative names (RFC 5280, 4.2.1.6).

use super::host::is_dns_name;
use anyhow::{Context, Error, Result, bail, ensure};
use rcgen::SanType;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use yasna::models::TaggedDerValue;
use yasna::{ASN1Result, BERReader, Tag};

const SUBJECT_ALT_NAME: [u64; 4] = [2, 5, 29, 17];
/// The tag of a certificate's extensions (RFC 5280, 4.1).
const EXTENSIONS: u64 = 3;
/// The tags of two kinds of `GeneralName`.
const DNS_NAME: u64 = 2;
const IP_ADDRESS: u64 = 7;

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
pub(super) fn of_certificate(text: &str) -> Result<Vec<Name>> {
    let blocks = pem::parse_many(text)?;
    let certificate = blocks.iter().find(|block| block.tag() == "CERTIFICATE");
    let certificate = certificate.context("it contains no certificate")?;
    let name = |name: &TaggedDerValue| match (name.tag().tag_number, name.value()) {
        (DNS_NAME, text) => String::from_utf8_lossy(text).parse(),
        (IP_ADDRESS, bytes) if let Ok(ip) = <[u8; 4]>::try_from(bytes) => {
            IpAddr::from(ip).to_string().parse()
        }
        (IP_ADDRESS, bytes) if let Ok(ip) = <[u8; 16]>::try_from(bytes) => {
            IpAddr::from(ip).to_string().parse()
        }
        (_, bytes) => bail!("`{}` is not a host name or an IP address", bytes.escape_ascii()),
    };
    general_names(certificate.contents())?.iter().map(name).collect()
}

fn general_names(certificate: &[u8]) -> ASN1Result<Vec<TaggedDerValue>> {
    let sequence =
        |reader: BERReader<'_, '_>| reader.collect_sequence_of(|it| it.read_tagged_der());
    let mut fields = yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|certificate| {
            let fields = sequence(certificate.next())?;
            let _signature = (certificate.next().read_der()?, certificate.next().read_der()?);
            Ok(fields)
        })
    })?;
    let Some(extensions) = fields.pop_if(|it| it.tag() == Tag::context(EXTENSIONS)) else {
        return Ok(Vec::new());
    };

    let extensions = yasna::parse_der(extensions.value(), |reader| {
        reader.collect_sequence_of(|reader| {
            reader.read_sequence(|extension| {
                let id = extension.next().read_oid()?;
                let _is_critical = extension.read_optional(|it| it.read_bool())?;
                Ok((id, extension.next().read_bytes()?))
            })
        })
    })?;
    match extensions.iter().find(|(id, _)| *id.components() == SUBJECT_ALT_NAME) {
        Some((_, names)) => yasna::parse_der(names, sequence),
        None => Ok(Vec::new()),
    }
}
