//! TLS files for programs that connect to replicas.

use super::pem::Pem;
use super::rustls::ClientConfig;
use super::validity::Validity;
use super::{TlsError, config};
use crate::paths::absolute;
use parking_lot::Mutex;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// A client's TLS settings, from PEM files.
///
/// The files are read again for each new connection, so a renewal needs no restart. If they have
/// become unusable, the client logs a warning and keeps using the last good ones.
#[derive(Clone)]
pub struct ClientTls {
    files: Files,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug)]
struct Files {
    ca: PathBuf,
    /// The certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(PartialEq, Eq)]
struct Contents {
    ca: Pem,
    identity: Option<(Pem, Pem)>,
}

struct State {
    contents: Contents,
    config: Arc<ClientConfig>,
    /// The last error, so that retries don't repeat its warning.
    logged: Option<String>,
}

impl ClientTls {
    /// Trusts the CAs in `ca`, and presents `certificate` to the replicas.
    ///
    /// # Errors
    /// Fails if a file is unusable, the key doesn't match, or the certificate has expired.
    pub fn from_files(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Result<Self, TlsError> {
        let identity = Some((absolute(certificate.into()), absolute(key.into())));
        Self::open(Files { ca: absolute(ca.into()), identity })
    }

    /// Trusts the CAs in `ca`, and presents no certificate.
    ///
    /// # Errors
    /// Fails if the file is unusable.
    pub fn from_ca_file(ca: impl Into<PathBuf>) -> Result<Self, TlsError> {
        Self::open(Files { ca: absolute(ca.into()), identity: None })
    }

    fn open(files: Files) -> Result<Self, TlsError> {
        let contents = files.read()?;
        let state = State { config: contents.load()?, contents, logged: None };
        Ok(Self { files, state: Arc::new(Mutex::new(state)) })
    }

    /// Reads the files, and returns the configuration for a new connection.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        let mut state = self.state.lock();
        let error = self.reload(&mut state).err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != state.logged) {
            tracing::warn!("the TLS files are unusable, so the old ones stay in use: {error}");
        }
        state.logged = error;
        Arc::clone(&state.config)
    }

    fn reload(&self, state: &mut State) -> Result<(), TlsError> {
        let contents = self.files.read()?;
        if contents != state.contents {
            state.config = contents.load()?;
            state.contents = contents;
        }
        Ok(())
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("ClientTls").field(&self.files).finish()
    }
}

impl Files {
    fn read(&self) -> Result<Contents, TlsError> {
        let identity = match &self.identity {
            Some((certificate, key)) => Some((
                Pem::read("the client certificate", certificate)?,
                Pem::read("the client key", key)?,
            )),
            None => None,
        };
        Ok(Contents { ca: Pem::read("the CA", &self.ca)?, identity })
    }
}

impl Contents {
    fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let roots = config::roots(&self.ca)?;
        let Some((certificate, key)) = &self.identity else { return config::client(None, roots) };
        let identity = config::identity(certificate, key)?;
        identity.cert.iter().try_for_each(|der| Validity::of(der).check(&certificate.file))?;
        config::client(Some(identity), roots)
    }
}
