//! The certificate of a replica, and how it is replaced without a restart.

use super::{Pem, mismatch, provider};
use quorate::tls::{Tls, TlsConfig};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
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
}

/// The contents of the files.
#[derive(Debug, PartialEq, Eq)]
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
    pub fn check(&self) -> Result<(), String> {
        self.read()?.config().map(drop)
    }

    fn read(&self) -> Result<Contents, String> {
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
    fn config(&self) -> Result<TlsConfig, String> {
        Ok(TlsConfig { client: self.client()?, server: self.server()? })
    }

    /// For connections to other replicas.
    fn client(&self) -> Result<Arc<ClientConfig>, String> {
        let roots =
            self.ca.as_ref().map_or_else(|| Ok(RootCertStore::empty().into()), Pem::roots)?;
        ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_client_auth_cert(self.certificate.certificates()?, self.key.key()?)
            .map(Arc::new)
            .map_err(|error| mismatch(&self.certificate, &self.key, &error))
    }

    fn server(&self) -> Result<Arc<ServerConfig>, String> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match &self.ca {
            None => builder.with_no_client_auth(),
            Some(ca) => {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(ca.roots()?, provider()).build();
                builder.with_client_cert_verifier(verifier.map_err(|error| error.to_string())?)
            }
        };
        builder
            .with_single_cert(self.certificate.certificates()?, self.key.key()?)
            .map(Arc::new)
            .map_err(|error| mismatch(&self.certificate, &self.key, &error))
    }
}

/// The certificate that a replica presents, and those that it accepts.
#[derive(Clone, Debug)]
pub struct Certificates {
    config: watch::Receiver<TlsConfig>,
}

impl Certificates {
    /// Reads the files, and then checks them for changes until the runtime ends.
    ///
    /// # Errors
    /// A text with the file and what to do.
    pub fn open(files: CertificateFiles) -> Result<Self, String> {
        let (certificates, reloader) = Reloader::new(files)?;
        tokio::spawn(reloader.run());
        Ok(certificates)
    }

    /// Accepts a connection with the present certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.config.borrow().server).into()
    }

    /// The same for connections between replicas.
    pub fn between_replicas(self) -> Tls {
        Tls::new(move || self.config.borrow().clone())
    }
}

/// Replaces the configuration when the files change.
#[derive(Debug)]
struct Reloader {
    files: CertificateFiles,
    /// The result of the last check.
    seen: Result<Contents, String>,
    config: watch::Sender<TlsConfig>,
}

impl Reloader {
    fn new(files: CertificateFiles) -> Result<(Certificates, Self), String> {
        let contents = files.read()?;
        let (sender, config) = watch::channel(contents.config()?);
        Ok((Certificates { config }, Self { files, seen: Ok(contents), config: sender }))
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
        if found == self.seen {
            return;
        }
        match found.as_ref().map_err(Clone::clone).and_then(Contents::config) {
            Ok(config) => {
                self.config.send_replace(config);
                tracing::info!("new connections use the changed TLS certificate");
            }
            Err(error) => tracing::warn!("the TLS certificate is not replaced: {error}"),
        }
        self.seen = found;
    }
}
