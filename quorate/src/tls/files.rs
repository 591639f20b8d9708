//! Loads a port's TLS files, and tests them.

use super::pem::Pem;
use super::rustls::RootCertStore;
use super::rustls::pki_types::ServerName;
use super::rustls::sign::CertifiedKey;
use super::validity::{Validity, any_name};
use super::{TlsConfig, TlsError, config, handshake};
use crate::paths::absolute;
use std::path::PathBuf;
use std::sync::Arc;

/// The port that a certificate protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Peers,
    Clients,
    /// A client port whose files are named under `[remote]`.
    #[cfg_attr(not(feature = "config"), expect(dead_code, reason = "only a file has sections"))]
    Remote,
}

impl Port {
    /// The full name of `key` in this port's section of a configuration file.
    pub(super) fn setting(self, key: &str) -> String {
        match self {
            Self::Peers => format!("replica.{key}"),
            Self::Clients => format!("client.{key}"),
            Self::Remote => format!("remote.{key}"),
        }
    }
}

/// The PEM files of one of a replica's ports.
///
/// The certificate file holds the replica's certificate, followed by any intermediates. The key
/// must not be encrypted. Relative paths are resolved at once, and symbolic links on each reload.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    pub(super) port: Port,
    certificate: PathBuf,
    key: PathBuf,
    pub(super) ca: Option<PathBuf>,
    /// The certificate must be valid for the host in each of these.
    pub(super) addresses: Vec<String>,
}

/// What the files contain.
#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    certificate: Pem,
    key: Pem,
    ca: Option<Pem>,
}

/// The TLS configuration built from the files.
pub(super) struct Loaded {
    pub(super) config: TlsConfig,
    identity: Arc<CertifiedKey>,
    chain: Vec<Validity>,
    ca: Option<Validity>,
}

impl TlsFiles {
    /// The files for [`Builder::tls`](crate::Builder::tls). Replicas both accept and open
    /// connections with this certificate, and the other end needs one from a CA in `ca`.
    pub fn peers(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Self {
        Self { port: Port::Peers, ..Self::clients(certificate, key, Some(ca.into())) }
    }

    /// The files for `Builder::client_tls`. With `ca`, each client needs a certificate from one of
    /// the CAs in that file.
    pub fn clients(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: Option<PathBuf>,
    ) -> Self {
        Self {
            port: Port::Clients,
            certificate: absolute(certificate.into()),
            key: absolute(key.into()),
            ca: ca.map(absolute),
            addresses: Vec::new(),
        }
    }

    /// Makes errors, logs and metrics name the keys of `[remote]`.
    #[cfg(feature = "config")]
    pub(crate) fn of_remote_section(self) -> Self {
        Self { port: Port::Remote, ..self }
    }

    /// Also tests that the certificate is valid for the host in `address`, which is `HOST:PORT`. A
    /// replica adds its own peer address when it starts.
    #[must_use]
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.addresses.push(address.into());
        self
    }

    /// Checks that the files load, that no certificate in the chain has expired, and that a
    /// handshake succeeds.
    ///
    /// # Errors
    /// The error says which file is at fault and how to fix it.
    pub fn check(&self) -> Result<(), TlsError> {
        self.test(&Loaded::new(&self.read()?)?)
    }

    pub(super) fn read(&self) -> Result<Contents, TlsError> {
        let read = |key: &str, path: &PathBuf| Pem::read(&self.port.setting(key), path);
        Ok(Contents {
            certificate: read("tls_certificate", &self.certificate)?,
            key: read("tls_key", &self.key)?,
            ca: self.ca.as_ref().map(|path| read("tls_ca", path)).transpose()?,
        })
    }

    /// Checks that the other end would accept `loaded`.
    pub(super) fn test(&self, loaded: &Loaded) -> Result<(), TlsError> {
        // The handshake alone would not catch an expired CA, because rustls accepts it even though
        // OpenSSL doesn't.
        let chain = loaded.chain.iter().map(|validity| (validity, &self.certificate));
        for (validity, file) in chain.chain(loaded.ca.iter().zip(&self.ca)) {
            validity.check(file)?;
        }

        let any_name = any_name(&loaded.identity.cert[0]);
        let any_name =
            any_name.ok_or_else(|| TlsError::NoNames { file: self.certificate.clone() })?;
        if self.addresses.is_empty() {
            return self.handshake(loaded, any_name);
        }
        let mut addresses = self.addresses.iter();
        addresses.try_for_each(|address| self.handshake(loaded, handshake::server_name(address)?))
    }

    fn handshake(&self, loaded: &Loaded, name: ServerName<'static>) -> Result<(), TlsError> {
        let (file, host) = (self.certificate.clone(), name.to_str().into_owned());
        let TlsConfig { client, server } = loaded.config.clone();
        match self.port {
            Port::Peers => handshake::in_memory(client, server, name)
                .map_err(|error| TlsError::RejectedByPeers { file, error, host }),
            // Clients bring their own certificates, so the test does not ask for one.
            Port::Clients | Port::Remote => {
                let server = config::server(Arc::clone(&loaded.identity), None)?;
                handshake::in_memory(handshake::trusting_client()?, server, name)
                    .map_err(|error| TlsError::RejectedByClients { file, error, host })
            }
        }
    }
}

impl Loaded {
    pub(super) fn new(contents: &Contents) -> Result<Self, TlsError> {
        let identity = config::identity(&contents.certificate, &contents.key)?;
        let roots = contents.ca.as_ref().map(config::roots).transpose()?;
        let trusted = roots.clone().unwrap_or_else(|| RootCertStore::empty().into());
        let config = TlsConfig {
            client: config::client(Some(Arc::clone(&identity)), trusted)?,
            server: config::server(Arc::clone(&identity), roots)?,
        };
        let cas = contents.ca.as_ref().map(Pem::certificates).transpose()?.unwrap_or_default();
        let ca = Validity::of_ca(&identity.cert, &cas);
        Ok(Self { config, chain: identity.cert.iter().map(Validity::of).collect(), identity, ca })
    }

    /// Whichever expires first, out of the replica's own certificate, the intermediates and the CA.
    /// Also returns the key that points to its file.
    pub(super) fn first_to_expire(&self) -> (&'static str, &Validity) {
        let chain = self.chain.iter().map(|validity| ("tls_certificate", validity));
        let all = chain.chain(self.ca.iter().map(|validity| ("tls_ca", validity)));
        all.min_by_key(|(_, validity)| validity.end()).expect("a chain is not empty")
    }

    /// Whether a renewal is overdue. An issuer that expires before the replica's certificate is due
    /// at least as early as that certificate would be.
    pub(super) fn expires_soon(&self) -> bool {
        let (_, first) = self.first_to_expire();
        first.seconds_left() <= first.margin().max(self.chain[0].margin())
    }
}
