//! Loads a replica's certificate, and reloads it without a restart.
//!
//! A background task reads the files every second. It only switches to new contents if they pass a
//! test handshake. If a renewal has replaced the certificate but not yet its key, the old pair
//! therefore stays in use. A reload doesn't affect open connections, so working connections are no
//! evidence that the new files are good.

use super::validity::{self, Validity};
use super::{TlsError, handshake};
use crate::files::is_shortage;
use quorate::tls::pem::{Pem, PemError, PemFiles};
use quorate::tls::{Tls, TlsConfig};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::UnixTime;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The port that a certificate protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The port for other replicas. The same certificate identifies this replica on outgoing
    /// connections.
    Peers,
    /// The port for Redis clients.
    Clients,
}

impl Port {
    /// The full name of `key` in this port's section of the configuration.
    #[must_use]
    pub fn setting(self, key: &str) -> String {
        match self {
            Self::Peers => format!("replica.{key}"),
            Self::Clients => format!("client.{key}"),
        }
    }
}

/// The PEM files that [`Certificates`] are loaded from.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The port that uses them.
    pub port: Port,
    /// That port's advertised `HOST:PORT`. The certificate must be valid for the host.
    pub address: String,
    /// The replica's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// CA certificates. If set, the other end must present a certificate signed by one of them.
    pub ca: Option<PathBuf>,
}

/// The TLS configuration built from the files.
#[derive(Clone, Debug)]
struct Loaded {
    config: TlsConfig,
    chain: Vec<Validity>,
    ca: Option<Validity>,
}

impl CertificateFiles {
    /// Checks that the files load, that no certificate in the chain has expired, and that a
    /// handshake succeeds.
    ///
    /// # Errors
    /// The error says which file is at fault and how to fix it.
    pub fn check(&self) -> Result<(), TlsError> {
        self.load_verified(&self.read()?).map(drop)
    }

    fn load_verified(&self, contents: &PemFiles) -> Result<Loaded, TlsError> {
        let loaded = Loaded::new(contents)?;
        self.verify(contents, &loaded).map(|()| loaded)
    }

    fn verify(&self, contents: &PemFiles, loaded: &Loaded) -> Result<(), TlsError> {
        // The handshake alone would not catch an expired CA, because rustls accepts it even though
        // OpenSSL doesn't.
        let chain = loaded.chain.iter().map(|validity| (validity, &self.certificate));
        for (validity, file) in chain.chain(loaded.ca.iter().zip(&self.ca)) {
            if validity.seconds_left() < 0 {
                return Err(TlsError::Expired { file: file.clone() });
            }
            if validity.not_before > UnixTime::now().as_secs() {
                return Err(TlsError::NotYetValid { file: file.clone() });
            }
        }

        let name = handshake::server_name(&self.address).map_err(TlsError::Name)?;
        let (file, host) = (self.certificate.clone(), name.to_str().into_owned());
        let TlsConfig { client, server } = loaded.config.clone();
        match self.port {
            Port::Peers => handshake::in_memory(client, server, name)
                .map_err(|error| TlsError::RejectedByPeers { file, error, host }),
            // Clients bring their own certificates, so the test does not ask for one.
            Port::Clients => {
                handshake::in_memory(handshake::redis_client()?, contents.server(None)?, name)
                    .map_err(|error| TlsError::RejectedByClients { file, error, host })
            }
        }
    }

    fn read(&self) -> Result<PemFiles, TlsError> {
        let read = |key: &str, path: &PathBuf| Pem::read(&self.port.setting(key), path.clone());
        Ok(PemFiles {
            certificate: read("tls_certificate", &self.certificate)?,
            key: read("tls_key", &self.key)?,
            ca: self.ca.as_ref().map(|path| read("tls_ca", path)).transpose()?,
        })
    }
}

impl Loaded {
    fn new(contents: &PemFiles) -> Result<Self, TlsError> {
        let config = contents.config()?;
        let chain = contents.certificate.certificates()?;
        let cas = contents.ca.as_ref().map(Pem::certificates).transpose()?.unwrap_or_default();
        let ca = validity::of_ca(&chain, &cas);
        Ok(Self { config, chain: chain.iter().map(Validity::of).collect(), ca })
    }
}

#[derive(Debug)]
struct State {
    in_use: Loaded,
    reloads: u64,
    /// Why the files on disk fail [`CertificateFiles::check`].
    file_error: Option<String>,
}

/// The certificate that a replica presents, and those that it accepts.
#[derive(Clone, Debug)]
pub struct Certificates {
    port: Port,
    state: watch::Receiver<State>,
}

impl Certificates {
    /// Loads the files, and keeps watching them for changes until the runtime shuts down.
    ///
    /// If the files load but fail the test handshake, they are used anyway and [`Self::file_error`]
    /// reports the problem. There is no older certificate to fall back to, and the replica may
    /// still be able to vote.
    ///
    /// # Errors
    /// Fails if the files cannot be read or parsed, or if the key doesn't match the certificate.
    pub fn open(files: CertificateFiles) -> Result<Self, TlsError> {
        let contents = files.read()?;
        let in_use = Loaded::new(&contents)?;
        let file_error = files.verify(&contents, &in_use).err().map(|error| error.to_string());
        let (sender, state) = watch::channel(State { in_use, reloads: 0, file_error });
        let port = files.port;
        tokio::spawn(Reloader { files, in_use: contents, state: sender }.run());
        Ok(Self { port, state })
    }

    /// The port that uses these certificates.
    #[must_use]
    pub fn port(&self) -> Port {
        self.port
    }

    /// Returns an acceptor that uses the current certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.state.borrow().in_use.config.server).into()
    }

    /// Explains why the files on disk are unusable, if they are. A restart would load them anyway.
    #[must_use]
    pub fn file_error(&self) -> Option<String> {
        self.state.borrow().file_error.clone()
    }

    /// How many times the files have been reloaded since startup.
    #[must_use]
    pub fn reloads(&self) -> u64 {
        self.state.borrow().reloads
    }

    /// Returns whichever certificate in use expires first, out of the replica's own, the
    /// intermediates and the CA. Also returns the setting that points to its file.
    #[must_use]
    pub fn first_to_expire(&self) -> (String, Validity) {
        let Loaded { chain, ca, .. } = &self.state.borrow().in_use;
        let own = ("tls_certificate", chain[0]);
        let issuers = chain[1..].iter().map(|validity| ("tls_certificate", *validity));
        let issuers = issuers.chain(ca.map(|validity| ("tls_ca", validity)));
        let (key, first) =
            issuers.fold(
                own,
                |first, next| if next.1.not_after < first.1.not_after { next } else { first },
            );
        // An issuer that expires before the replica's certificate should trigger a warning just as
        // early as that certificate would.
        let lifetime = own.1.not_after.saturating_sub(own.1.not_before);
        let not_before = first.not_before.min(first.not_after.saturating_sub(lifetime));
        (self.port.setting(key), Validity { not_before, ..first })
    }

    /// Runs a handshake with the replica whose peer port is at `address`. It has no timeout.
    ///
    /// # Errors
    /// `InvalidData` if either end rejects the other's certificate. Any other kind is a network
    /// error, and says nothing about the certificates.
    pub async fn handshake_with_peer(&self, address: &str) -> io::Result<()> {
        let client = Arc::clone(&self.state.borrow().in_use.config.client);
        handshake::with_peer(client, address).await
    }

    /// Converts this into the TLS configuration for connections between replicas.
    pub fn between_replicas(self) -> Tls {
        Tls::new(move || self.state.borrow().in_use.config.clone())
    }
}

/// Replaces the configuration when the files change.
#[derive(Debug)]
struct Reloader {
    files: CertificateFiles,
    in_use: PemFiles,
    state: watch::Sender<State>,
}

impl Reloader {
    async fn run(mut self) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            // Reading a file may block.
            let checked = spawn_blocking(move || {
                let file_error = match self.reload() {
                    Err(TlsError::Pem(PemError::Read { error, .. })) if is_shortage(&error) => {
                        return self;
                    }
                    reloaded => reloaded.err().map(|error| error.to_string()),
                };
                self.state.send_modify(|state| state.file_error = file_error);
                self
            });
            let Ok(reloader) = checked.await else { return };
            self = reloader;
        }
    }

    /// Reloads the files if they have changed. We compare contents, because a copied file may keep
    /// its old modification time. Rejected files are retried, because a certificate may simply not
    /// have been valid yet.
    fn reload(&mut self) -> Result<(), TlsError> {
        let contents = self.files.read()?;
        if contents == self.in_use && self.state.borrow().file_error.is_none() {
            return Ok(());
        }
        let loaded = self.files.load_verified(&contents)?;
        if contents != self.in_use {
            self.in_use = contents;
            self.state.send_modify(|state| {
                state.in_use = loaded;
                state.reloads += 1;
            });
            let setting = self.files.port.setting("tls_certificate");
            tracing::info!(
                setting,
                "reloaded the TLS files, which new connections will use from now on"
            );
        }
        Ok(())
    }
}
