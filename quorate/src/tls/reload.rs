//! Reloads a port's TLS files without a restart.
//!
//! A thread reads the files every second. It only switches to new contents if they pass a test
//! handshake. If a renewal has replaced the certificate but not yet its key, the old pair therefore
//! stays in use. A reload doesn't affect open connections, so working connections are no evidence
//! that the new files are good.

use super::files::{Contents, Loaded, Port};
use super::{Tls, TlsConfig, TlsError, TlsFiles};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// TLS files, and the configuration that was last loaded from them.
pub(super) struct Watched {
    pub(super) port: Port,
    #[cfg(feature = "client")]
    pub(super) has_ca: bool,
    /// Locked while the files are read, which may block.
    source: Mutex<Source>,
    state: Mutex<State>,
    /// Dropping this ends the thread.
    _keep_running: mpsc::Sender<()>,
}

struct Source {
    files: TlsFiles,
    in_use: Contents,
    /// Whether `in_use` is known to pass the test.
    has_passed: bool,
}

#[derive(Clone)]
pub(super) struct State {
    pub(super) in_use: Arc<Loaded>,
    /// How many times `in_use` has been replaced.
    pub(super) reloads: u64,
    /// Why the files on disk fail [`TlsFiles::check`]. A restart would load them anyway.
    pub(super) file_error: Option<String>,
}

impl TlsFiles {
    /// Loads the files, and reloads them whenever they change, until the last clone of the result
    /// is dropped. New files are only used once they pass [`TlsFiles::check`].
    ///
    /// If the first files load but fail that check, they are used anyway, and the replica reports a
    /// problem. There is no older certificate to fall back to, and it may still be able to vote.
    ///
    /// # Errors
    /// Fails if the files cannot be read or parsed, or if the key doesn't match the certificate.
    pub fn open(self) -> Result<Tls, TlsError> {
        let contents = self.read()?;
        let in_use = Arc::new(Loaded::new(&contents)?);
        let file_error = self.test(&in_use).err().map(|error| error.to_string());
        let (sender, dropped) = mpsc::channel();
        let watched = Arc::new(Watched {
            port: self.port,
            #[cfg(feature = "client")]
            has_ca: self.ca.is_some(),
            source: Source { files: self, in_use: contents, has_passed: file_error.is_none() }
                .into(),
            state: State { in_use, reloads: 0, file_error }.into(),
            _keep_running: sender,
        });
        let weak = Arc::downgrade(&watched);
        quorate_ffi::thread::spawn("quorate-tls", move || watch(&weak, &dropped))
            .map_err(TlsError::Thread)?;
        Ok(Tls::watching(watched))
    }
}

fn watch(watched: &Weak<Watched>, dropped: &mpsc::Receiver<()>) {
    while dropped.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout)
        && let Some(watched) = watched.upgrade()
    {
        watched.refresh(&mut watched.source.lock());
    }
}

impl Watched {
    pub(super) fn state(&self) -> State {
        self.state.lock().clone()
    }

    pub(super) fn config(&self) -> TlsConfig {
        self.state.lock().in_use.config.clone()
    }

    /// From now on, also tests that the certificate is valid for the host in `address`.
    pub(super) fn add_address(&self, address: &str) {
        let mut source = self.source.lock();
        if !source.files.addresses.iter().any(|known| known == address) {
            source.files.addresses.push(address.to_owned());
            source.has_passed = false;
            self.refresh(&mut source);
        }
    }

    fn refresh(&self, source: &mut Source) {
        match self.reload(source) {
            // This says nothing about the files.
            Err(TlsError::Read { error, .. })
                if let Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) =
                    Errno::from_io_error(&error) => {}
            reloaded => self.state.lock().file_error = reloaded.err().map(|it| it.to_string()),
        }
    }

    /// Reloads the files if they have changed. We compare contents, because a copied file may keep
    /// its old modification time. Rejected files are retried, because a certificate may simply not
    /// have been valid yet.
    fn reload(&self, source: &mut Source) -> Result<(), TlsError> {
        let contents = source.files.read()?;
        if contents == source.in_use && source.has_passed {
            return Ok(());
        }
        let loaded = Loaded::new(&contents)?;
        source.files.test(&loaded)?;
        source.has_passed = true;
        if contents != source.in_use {
            source.in_use = contents;
            let reloads = self.state().reloads + 1;
            *self.state.lock() = State { in_use: Arc::new(loaded), reloads, file_error: None };
            tracing::info!(
                setting = self.port.setting("tls_certificate"),
                "reloaded the TLS files, which new connections will use from now on"
            );
        }
        Ok(())
    }
}
