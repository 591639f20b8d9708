//! The certificate of a replica, and how it is replaced without a restart.
//!
//! A task reads the files at an interval. New contents are used only if they load and are valid, so
//! a renewal that has replaced the certificate but not yet its key leaves the old pair in use. Open
//! connections are not affected.

use super::TlsError;
use super::{Pem, Validity, mismatch, provider};
use quorate::tls::{Tls, TlsConfig};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

/// Interval between two checks of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The files of [`Certificates`], in PEM.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The section of the configuration that names them.
    pub section: &'static str,
    /// Certificate of the replica, followed by intermediate ones.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Certificates of CAs. If set, the other end needs a certificate that one of them signed.
    pub ca: Option<PathBuf>,
    /// Between replicas: the host of this one. Its peers require that the certificate names it, and
    /// that `ca` has signed it.
    pub host: Option<String>,
}

/// The contents of the files.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Contents {
    certificate: Pem,
    key: Pem,
    ca: Option<Pem>,
}

impl CertificateFiles {
    /// Checks that the files can be used.
    ///
    /// # Errors
    /// A text with the file and what to do.
    pub fn check(&self) -> Result<(), TlsError> {
        let contents = self.read()?;
        contents.load()?;
        self.verify(&contents)
    }

    /// Checks that the other end of a connection would accept the certificate now.
    fn verify(&self, contents: &Contents) -> Result<(), TlsError> {
        let chain = contents.certificate.certificates()?;
        let file = self.certificate.clone();
        let validity = Validity::of(&chain);
        if validity.seconds_left() < 0 {
            return Err(TlsError::Expired { file });
        }
        if validity.not_before > UnixTime::now().as_secs() {
            return Err(TlsError::NotYetValid { file });
        }

        let Some((host, ca)) = self.host.clone().zip(contents.ca.as_ref()) else { return Ok(()) };
        let verifier = WebPkiServerVerifier::builder_with_provider(ca.roots()?, provider()).build();
        let name = ServerName::try_from(host)?;
        let verifier = verifier?;
        let verified =
            verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| TlsError::Untrusted {
            file,
            error: error.into(),
            name: name.to_str().into(),
            ca: ca.path.clone(),
        })
    }

    fn read(&self) -> Result<Contents, TlsError> {
        let read =
            |key: &str, path: &PathBuf| Pem::read(&format!("{}.{key}", self.section), path.clone());
        Ok(Contents {
            certificate: read("tls_certificate", &self.certificate)?,
            key: read("tls_key", &self.key)?,
            ca: self.ca.as_ref().map(|path| read("tls_ca", path)).transpose()?,
        })
    }
}

impl Contents {
    fn load(&self) -> Result<(TlsConfig, Validity), TlsError> {
        let config = TlsConfig { client: self.client()?, server: self.server()? };
        Ok((config, Validity::of(&self.certificate.certificates()?)))
    }

    /// For connections to other replicas.
    fn client(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let roots =
            self.ca.as_ref().map_or_else(|| Ok(RootCertStore::empty().into()), Pem::roots)?;
        ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(self.certificate.certificates()?, self.key.key()?)
            .map(Arc::new)
            .map_err(|error| mismatch(&self.certificate, &self.key, error))
    }

    fn server(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let builder = match &self.ca {
            None => builder.with_no_client_auth(),
            Some(ca) => {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(ca.roots()?, provider()).build();
                builder.with_client_cert_verifier(verifier?)
            }
        };
        builder
            .with_single_cert(self.certificate.certificates()?, self.key.key()?)
            .map(Arc::new)
            .map_err(|error| mismatch(&self.certificate, &self.key, error))
    }
}

/// The certificate that a replica presents, and those that it accepts.
#[derive(Clone, Debug)]
pub struct Certificates {
    config: watch::Receiver<(TlsConfig, Validity)>,
}

impl Certificates {
    /// Reads the files, and then checks them for changes until the runtime ends.
    ///
    /// # Errors
    /// A text with the file and what to do.
    pub fn open(files: CertificateFiles) -> Result<Self, TlsError> {
        let (certificates, reloader) = Reloader::new(files)?;
        tokio::spawn(reloader.run());
        Ok(certificates)
    }

    /// Accepts a connection with the present certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.config.borrow().0.server).into()
    }

    /// When the present certificate is valid.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.config.borrow().1
    }

    /// TLS for connections between replicas.
    pub fn between_replicas(self) -> Tls {
        Tls::new(move || self.config.borrow().0.clone())
    }
}

/// Replaces the configuration when the files change.
#[derive(Debug)]
struct Reloader {
    files: CertificateFiles,
    /// The result of the last check.
    seen: Option<Contents>,
    is_refused: bool,
    config: watch::Sender<(TlsConfig, Validity)>,
}

impl Reloader {
    fn new(files: CertificateFiles) -> Result<(Certificates, Self), TlsError> {
        let contents = files.read()?;
        let (sender, config) = watch::channel(contents.load()?);
        // At the start this is only a warning: a replica whose certificate its clients would reject
        // can still vote.
        if let Err(error) = files.verify(&contents) {
            tracing::warn!("{error}");
        }
        Ok((
            Certificates { config },
            Self { files, seen: Some(contents), is_refused: false, config: sender },
        ))
    }

    async fn run(mut self) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            // Reading a file may block.
            let checked = spawn_blocking(move || {
                self.check();
                self
            });
            let Ok(reloader) = checked.await else { return };
            self = reloader;
        }
    }

    /// Compares contents, since a copied file may keep its old modification time.
    fn check(&mut self) {
        let found = self.files.read();
        let is_known = found.as_ref().ok() == self.seen.as_ref();
        if is_known && !self.is_refused {
            return;
        }
        // Refused files are tried again: a certificate may not have been valid yet.
        let load = |contents: &Contents| self.files.verify(contents).and_then(|()| contents.load());
        self.seen = found.as_ref().ok().cloned();
        let loaded = found.and_then(|contents| load(&contents));
        self.is_refused = loaded.is_err();
        match loaded {
            Ok(config) => {
                self.config.send_replace(config);
                tracing::info!("new connections use the changed TLS certificate");
            }
            Err(_) if is_known => {}
            Err(error) => tracing::warn!("the TLS certificate is not replaced: {error}"),
        }
    }
}
