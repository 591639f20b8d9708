//! Finds the one name in a client's certificate that identifies its owner.
//!
//! Applications base permissions on that name, so we never guess between several. A wrong guess,
//! such as the container `Users` in Active Directory's subjects, would merge different users.

use super::rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{Any, Oid, Tag, oid};
use x509_parser::oid_registry::{
    OID_DOMAIN_COMPONENT, OID_X509_COMMON_NAME, OID_X509_COUNTRY_NAME, OID_X509_ORGANIZATION_NAME,
    OID_X509_ORGANIZATIONAL_UNIT, OID_X509_SERIALNUMBER,
};
use x509_parser::prelude::{GeneralName, RelativeDistinguishedName, X509Certificate};

/// The attributes with which a subject begins, if it goes from the general to the specific.
const CONTAINERS: [Oid<'static>; 4] = [
    OID_DOMAIN_COMPONENT,
    OID_X509_COUNTRY_NAME,
    OID_X509_ORGANIZATION_NAME,
    OID_X509_ORGANIZATIONAL_UNIT,
];
/// The common name, and the attributes that tell apart users who share one. The last is `UID`.
const IDENTIFIERS: [Oid<'static>; 3] =
    [OID_X509_COMMON_NAME, OID_X509_SERIALNUMBER, oid!(0.9.2342.19200300.100.1.1)];

/// Returns the most specific common name, or without any the alternative name. `None` if the name
/// is missing or unclear.
pub(crate) fn principal(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = match certificate.subject().iter_common_name().next() {
        Some(_) => common_name(certificate.subject().iter().collect())?,
        None => alternative_name(&certificate)?,
    };
    // C would cut a name off at a NUL.
    (!name.is_empty() && !name.contains(char::is_control)).then_some(name)
}

fn common_name(mut subject: Vec<&RelativeDistinguishedName<'_>>) -> Option<String> {
    let has = |part: &RelativeDistinguishedName<'_>, kinds: &[Oid<'_>]| {
        part.iter().any(|attribute| kinds.contains(attribute.attr_type()))
    };
    let begins_with_container = has(subject.first()?, &CONTAINERS);
    let mut is_ordered = begins_with_container && !has(subject.last()?, &CONTAINERS);
    // Some CAs encode a subject in the order in which LDAP prints it.
    if !begins_with_container && has(subject.last()?, &[OID_DOMAIN_COMPONENT]) {
        subject.reverse();
        is_ordered = true;
    }

    // If the order is unknown, any of the common names may be the most specific one.
    let mut named = (0..subject.len()).filter(|at| has(subject[*at], &[OID_X509_COMMON_NAME]));
    let from = if is_ordered { named.next_back()? } else { named.next()? };

    let attributes = subject[from..].iter().flat_map(|part| part.iter());
    let identifiers = attributes.filter(|it| IDENTIFIERS.contains(it.attr_type()));
    sole(identifiers.map(|it| decode(it.attr_value())))?
}

/// The SPIFFE ID, which may come with DNS names that workloads share. Otherwise the only DNS name
/// or URI.
fn alternative_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    let names = names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some(*name),
        _ => None,
    });
    let spiffe_id = sole(names.clone().filter(|name| name.starts_with("spiffe://")));
    spiffe_id.or_else(|| sole(names)).map(str::to_owned)
}

/// The value that all items have, if there is one.
fn sole<T: PartialEq>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.all(|item| item == first).then_some(first)
}

/// Decodes any of ASN.1's string types that a name may have.
fn decode(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::Utf8String
        | Tag::PrintableString
        | Tag::Ia5String
        | Tag::NumericString
        | Tag::VisibleString => String::from_utf8(value.data.into()).ok(),
        // In practice this is Latin-1, which is also how OpenSSL reads it.
        Tag::TeletexString => Some(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => String::from_utf16be(value.data).ok(),
        Tag::UniversalString => {
            let (units, []) = value.data.as_chunks() else { return None };
            units.iter().map(|unit| char::from_u32(u32::from_be_bytes(*unit))).collect()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair, SanType};

    fn principal_of(subject: Vec<(DnType, DnValue)>, names: &[&str]) -> Option<String> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        subject.into_iter().for_each(|(kind, value)| params.distinguished_name.push(kind, value));
        params.subject_alt_names = Vec::from_iter(names.iter().map(|&name| {
            let kind = if name.contains(':') { SanType::URI } else { SanType::DnsName };
            kind(name.try_into().unwrap())
        }));
        principal(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
    }

    /// `rcgen` keeps one value per type, so `cn` stands for a second common name.
    fn parse(subject: &str) -> Vec<(DnType, DnValue)> {
        let kind = |name| match name {
            "CN" => DnType::CommonName,
            "cn" => DnType::CustomDnType(vec![2, 5, 4, 3]),
            "DC" => DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]),
            "UID" => DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 1]),
            "email" => DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]),
            _ => DnType::OrganizationName,
        };
        let parts = subject.split('/').filter_map(|part| part.split_once('='));
        parts.map(|(name, value)| (kind(name), value.into())).collect()
    }

    #[test]
    fn most_specific_name_counts() {
        for subject in [
            "CN=ana",
            "CN=ana/O=example",
            "DC=example/CN=Users/cn=ana",
            "DC=example/CN=Users/cn=ana/email=ana@example.com",
            "CN=ana/cn=Users/DC=example",
            "O=example/CN=ana/UID=ana",
        ] {
            let found = principal_of(parse(subject), &["example.com"]);
            assert_eq!(found.as_deref(), Some("ana"), "{subject}");
        }
    }

    #[test]
    fn unclear_name_is_refused() {
        for subject in [
            "CN=ana/cn=Users",
            "CN=Users/cn=ana/O=example",
            "DC=example/CN=ana/cn=Users/O=example",
            "DC=example/CN=Users/UID=ana",
            "CN=",
            "CN=ana\0ben",
        ] {
            assert_eq!(principal_of(parse(subject), &["example.com"]), None, "{subject}");
        }
    }

    #[test]
    fn alternative_name_must_be_unique() {
        let of = |names| principal_of(parse("O=example"), names);
        assert_eq!(of(&["ana.example"]).unwrap(), "ana.example");
        assert_eq!(of(&["all.example", "spiffe://example/ana"]).unwrap(), "spiffe://example/ana");
        assert_eq!(of(&["all.example", "ana.example"]), None);
        assert_eq!(of(&[]), None);
    }

    #[test]
    fn every_encoding_is_read() {
        let of = |value| principal_of(vec![(DnType::CommonName, value)], &["example.com"]).unwrap();
        assert_eq!(of(DnValue::BmpString("Zoë".try_into().unwrap())), "Zoë");
        assert_eq!(of(DnValue::UniversalString("Zoë".try_into().unwrap())), "Zoë");
        assert_eq!(of(DnValue::TeletexString("Zoe".try_into().unwrap())), "Zoe");
        assert_eq!(decode(&Any::from_tag_and_data(Tag::TeletexString, b"Zo\xeb")).unwrap(), "Zoë");
    }
}
