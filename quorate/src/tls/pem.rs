//! Reads certificates and keys from PEM files.
//!
//! rustls's own reader skips whatever it doesn't recognize, so a bundle could lose a CA without any
//! sign. We therefore find the blocks here, and pass them to rustls one at a time.

use super::TlsError;
use super::rustls::pki_types::pem::PemObject;
use super::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};

const CERTIFICATE: &str = "CERTIFICATE";
const DAMAGED: &str = "its contents are damaged or incomplete. Copy it again";
const UNFINISHED: &str = "it has no matching END line, so it was probably cut off. Copy it again";

/// Returns the certificates in a PEM file. There is at least one.
///
/// # Errors
/// Fails if the file has no certificate, or has a block that cannot be read.
pub fn read_certificates(file: impl AsRef<Path>) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    Pem::read("a certificate", file.as_ref())?.certificates()
}

/// A PEM file and its contents.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pem {
    pub(super) file: PathBuf,
    text: String,
}

/// What is between a BEGIN line and its END line.
struct Block {
    label: String,
    /// The number of the BEGIN line.
    line: usize,
    body: String,
}

impl Block {
    fn is_key(&self) -> bool {
        self.label.ends_with("PRIVATE KEY")
    }

    fn decode<T: PemObject>(&self) -> Option<T> {
        let Self { label, body, .. } = self;
        let text = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
        T::from_pem_slice(text.as_bytes()).ok()
    }
}

impl Pem {
    /// Reads a file. `setting` says what it is for, in case that fails.
    pub(super) fn read(setting: &str, file: &Path) -> Result<Self, TlsError> {
        let file = file.to_owned();
        match crate::text::read_ascii(&file) {
            Ok(text) => Ok(Self { file, text }),
            Err(error) => Err(TlsError::Read { setting: setting.into(), file, error }),
        }
    }

    /// The certificates in the file. There is at least one.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let blocks = self.blocks()?;
        let mut certificates = Vec::new();
        for block in &blocks {
            let reason = match block.label.as_str() {
                CERTIFICATE => match block.decode().filter(is_x509) {
                    Some(certificate) => {
                        certificates.push(certificate);
                        continue;
                    }
                    None => DAMAGED,
                },
                // One file may hold both the chain and its key.
                "EC PARAMETERS" | "DH PARAMETERS" => continue,
                _ if block.is_key() => continue,
                "TRUSTED CERTIFICATE" => {
                    "it is a TRUSTED CERTIFICATE, which only OpenSSL reads. Convert it with \
                     `openssl x509 -in FILE`"
                }
                "PKCS7" => {
                    "it is a PKCS #7 bundle. Convert it with `openssl pkcs7 -print_certs -in FILE`"
                }
                "X509 CRL" => "it is a revocation list, which would not be enforced. Remove it",
                label => &format!("it is labelled {label:?} instead of {CERTIFICATE:?}"),
            };
            return Err(self.error(block.line, reason));
        }

        let file = self.file.clone();
        match certificates.is_empty() {
            false => Ok(certificates),
            true if blocks.iter().any(Block::is_key) => Err(TlsError::KeyForCertificate { file }),
            true => Err(TlsError::NoCertificate { file }),
        }
    }

    /// The first private key in the file.
    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let blocks = self.blocks()?;
        let Some(block) = blocks.iter().find(|block| block.is_key()) else {
            let file = self.file.clone();
            return Err(match blocks.iter().any(|block| block.label == CERTIFICATE) {
                true => TlsError::CertificateForKey { file },
                false => TlsError::NoKey { file },
            });
        };
        let reason = match block.label.as_str() {
            label if label == "ENCRYPTED PRIVATE KEY" || block.body.contains("4,ENCRYPTED") => {
                "the key is encrypted. Remove its passphrase with `openssl pkey -in FILE`"
            }
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => match block.decode() {
                Some(key) => return Ok(key),
                None => DAMAGED,
            },
            label => &format!("it is labelled {label:?}, but must be a PKCS #8 \"PRIVATE KEY\""),
        };
        Err(self.error(block.line, reason))
    }

    /// Finds all blocks. Other text is allowed between them, unless it looks like part of one.
    fn blocks(&self) -> Result<Vec<Block>, TlsError> {
        let mut blocks = Vec::new();
        let mut open: Option<Block> = None;
        for (line, number) in self.text.split(['\n', '\r']).zip(1..) {
            // `cat` leaves byte order marks in the middle, and joins an END line that lacks a
            // newline to the next file's BEGIN line.
            let line = line.replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN");
            for line in line.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
                match (&mut open, label(line, "-----BEGIN "), label(line, "-----END ")) {
                    (None, Some(label), _) => {
                        open = Some(Block { label: label.into(), line: number, body: "".into() });
                    }
                    (None, ..) if let Some(reason) = hidden_block(line) => {
                        return Err(self.error(number, reason));
                    }
                    (None, ..) => {}
                    (Some(block), _, Some(label)) if label == block.label => {
                        blocks.extend(open.take());
                    }
                    (Some(block), ..) if line.contains("-----") => {
                        return Err(self.error(block.line, UNFINISHED));
                    }
                    (Some(block), ..) => block.body.push_str(line),
                }
            }
        }
        open.map_or(Ok(blocks), |block| Err(self.error(block.line, UNFINISHED)))
    }

    fn error(&self, line: usize, reason: &str) -> TlsError {
        TlsError::Block { file: self.file.clone(), line, reason: reason.into() }
    }
}

/// The label of a BEGIN or END line.
fn label<'a>(line: &'a str, start: &str) -> Option<&'a str> {
    line.strip_prefix(start)?.strip_suffix("-----").filter(|label| !label.contains("-----"))
}

/// If `line` is outside of all blocks but looks like part of one, says why that is unreadable.
fn hidden_block(line: &str) -> Option<&'static str> {
    let markers = ["--BEG", "--END", "BEGIN CERTIFICATE", "END CERTIFICATE"];
    // Every certificate of 256 bytes or more starts like this in base64.
    let is_body = line.starts_with("MII") && line.len() >= 64;
    if is_body || markers.iter().any(|marker| line.contains(marker)) {
        return Some(
            "its BEGIN line is missing or damaged. That line must look like `-----BEGIN \
             CERTIFICATE-----`, with nothing else on it",
        );
    }
    // This is `----` in UTF-8, when it is read as UTF-16.
    if line.contains("\u{2d2d}\u{2d2d}") {
        return Some("it is in UTF-8, but the file starts in UTF-16. Save all parts as UTF-8");
    }
    // This is `-----BEGIN` in base64, as in a Kubernetes Secret.
    line.starts_with("LS0tLS1CRUdJT")
        .then_some("the whole block is encoded in base64. Decode it with `base64 -d`")
}

fn is_x509(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(rest, _)| rest.is_empty())
}
