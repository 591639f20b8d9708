//! However a PEM file was saved, it gives the clean file's result or an error that names the cause.

use super::{HOUR, Volume, YEAR, authority, issue, now};
use quorate::tls::rustls::pki_types::CertificateDer;
use quorate::tls::{TlsFiles, read_certificates};
use std::fs;

fn read(bytes: impl AsRef<[u8]>) -> Result<Vec<CertificateDer<'static>>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    read_certificates(&file).map_err(|error| error.to_string())
}

fn check(identity: [String; 2], ca: &str) -> Result<(), String> {
    let volume = Volume::new(identity, ca);
    let [certificate, key, ca] = volume.paths();
    TlsFiles::peers(certificate, key, ca).check().map_err(|error| error.to_string())
}

fn prefix_lines(prefix: &str, text: &str) -> String {
    text.lines().map(|line| format!("{prefix}{line}\n")).collect()
}

/// Ways to save one file of a bundle that lose nothing.
const HARMLESS: [fn(&str) -> String; 9] = [
    |text| format!("\u{feff}{text}"),
    |text| text.replace('\n', "\r\n"),
    |text| text.replace('\n', "\r"),
    |text| text.replace('\n', " \t\n\n"),
    |text| text.trim_end().to_owned(),
    |text| format!("\u{feff}{}", text.trim_end()),
    |text| prefix_lines("    ", text),
    |text| format!("Bag Attributes\n    friendlyName: Zürich\n----------\n{text}"),
    |text| prefix_lines("# ", &authority("retired").pem()) + text,
];

#[test]
fn bundle_keeps_every_certificate() {
    let (east, west) = (authority("east"), authority("west"));
    let expected = Ok(vec![east.der().clone(), west.der().clone()]);
    for save in HARMLESS {
        let bundle = save(&east.pem()) + &save(&west.pem());
        assert_eq!(read(&bundle), expected, "{bundle}");
    }
    let files = [east.pem(), west.pem()].map(|text| format!("\u{feff}{text}")).concat();
    assert_eq!(read(Vec::from_iter(files.encode_utf16().flat_map(u16::to_le_bytes))), expected);
}

#[test]
fn comments_may_be_in_latin_1() {
    let ca = authority("ca");
    let bundle = [b"# Z\xfcrich\n", ca.pem().as_bytes(), b"subject=Gen\xe8ve\n"].concat();
    assert_eq!(read(bundle), Ok(vec![ca.der().clone()]));
}

#[test]
fn key_is_read_in_every_form() {
    let ca = authority("ca");
    let [certificate, key] = issue(&ca, "127.0.0.1", now() + YEAR);
    for save in HARMLESS {
        assert_eq!(check([certificate.clone(), save(&key)], &ca.pem()), Ok(()));
    }
    let combined = key + &certificate;
    assert_eq!(check([combined.clone(), combined], &ca.pem()), Ok(()));
}

#[test]
fn unreadable_block_is_never_skipped() {
    let (good, other) = (authority("east").pem(), authority("west"));
    let text = other.pem();
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    for (damaged, cause) in [
        (lines[..3].concat(), "cut off"),
        (lines[1..].concat(), "BEGIN line is missing"),
        (lines[1..lines.len() - 1].concat(), "BEGIN line is missing"),
        ([&lines[..2], &lines[3..]].concat().concat(), "damaged or incomplete"),
        (text.replacen("MII", "M*I", 1), "damaged or incomplete"),
        (format!("#{text}"), "BEGIN line is missing"),
        (prefix_lines("> ", &text), "BEGIN line is missing"),
        (text.replace("-----", "——-"), "BEGIN line is missing"),
        (text.replace('\n', " ") + "\n", "with nothing else on it"),
        (text.replace('\n', "\\n") + "\n", "with nothing else on it"),
        ("LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUI=\n".into(), "base64 -d"),
        (text.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "openssl x509"),
        (text.replace("CERTIFICATE", "PKCS7"), "openssl pkcs7"),
        (text.replace("CERTIFICATE", "X509 CRL"), "revocation list"),
        (text.replace("CERTIFICATE", "CERTIFICATE REQUEST"), "CERTIFICATE REQUEST"),
    ] {
        for bundle in [damaged.clone() + &good, good.clone() + &damaged] {
            let error = read(&bundle).expect_err(&bundle);
            assert!(error.contains(cause), "{error}\n{bundle}");
        }
    }
    for der in [other.der().to_vec(), [good.as_bytes(), other.der()].concat()] {
        assert!(read(der).unwrap_err().contains("Convert DER"));
    }
}

/// PowerShell's `>` writes UTF-16, and appending UTF-8 to that often gives valid UTF-16.
#[test]
fn mixed_encodings_are_refused() {
    let first = format!("\u{feff}{}", authority("east").pem());
    for padding in ["", "\n"] {
        let mut bundle = Vec::from_iter(first.encode_utf16().flat_map(u16::to_le_bytes));
        bundle.extend(padding.bytes().chain(authority("west").pem().bytes()));
        bundle.resize(bundle.len().next_multiple_of(2), b'\n');
        assert!(read(bundle).unwrap_err().contains("the file starts in UTF-16"));
    }
}

#[test]
fn errors_name_the_cause() {
    let ca = authority("ca");
    let [certificate, key] = issue(&ca, "127.0.0.1", now() + YEAR);
    let with_key = |key: String| [certificate.clone(), key];
    let legacy_header = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n";
    for (identity, cause) in [
        ([ca.pem() + &certificate, key.clone()], "wrong order"),
        ([key.clone(), certificate.clone()], "swapped"),
        (with_key(certificate.clone()), "swapped"),
        (with_key(String::new()), "no valid private key"),
        (with_key(ca.key().serialize_pem()), "they do not match"),
        (with_key(include_str!("p521.key").into()), "uses P-521"),
        (with_key(include_str!("no_point.key").into()), "lacks its uncompressed public point"),
        (with_key(key.replace("PRIVATE", "ENCRYPTED PRIVATE")), "the key is encrypted"),
        (with_key(key.replacen("KEY-----\n", legacy_header, 1)), "the key is encrypted"),
        (issue(&ca, "127.0.0.1", now() - HOUR), "has expired"),
        (issue(&authority("other"), "127.0.0.1", now() + YEAR), "issuer is not among the CAs"),
        ([ca.pem(), ca.key().serialize_pem()], "subject alternative names"),
    ] {
        let error = check(identity, &ca.pem()).expect_err(cause);
        assert!(error.contains(cause), "{error}");
    }
}
