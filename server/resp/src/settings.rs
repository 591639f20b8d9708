//! The front end's settings. `Settings` is read from this replica's configuration at startup.
//! `SizeLimits` is cluster-wide, so it is fetched from the backend for each batch.

use crate::users::Users;
use crate::wire::parser::ParserLimits;
use quorate::sockets::Limits;
use std::sync::Arc;
use std::time::Duration;

/// The Redis front end's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Maximum number of open connections. Any further connections get an error and are closed.
    pub max_clients: usize,
    /// Maximum number of requests per batch.
    pub max_batch_commands: usize,
    /// Maximum bytes of encoded commands per batch. A longer command forms its own batch.
    pub max_batch_bytes: usize,
    /// A connection's batches only keep growing while each one replicates within this time, so that
    /// they don't time out on a slow link.
    pub batch_time: Duration,
    /// After this time, the replica renews the deadline of a write that is still in flight.
    pub request_timeout: Duration,
    /// Close a connection after this time without progress in sending a reply.
    pub write_timeout: Duration,
    /// Close a connection after this time without a request; `None` disables the timeout.
    pub idle_timeout: Option<Duration>,
    /// Who may connect, and what each user may do.
    pub users: Arc<Users>,
    /// Whether any user may run scripts.
    pub allows_scripts: bool,
    /// The service name used in `SENTINEL` replies.
    pub sentinel_name: String,
    /// TLS; `None` for plaintext only.
    pub tls: Option<Tls>,
    /// What `CONFIG SET loglevel` changes; `None` if the process has no log.
    pub log_filter: Option<Arc<dyn LogFilter>>,
}

impl Settings {
    /// The limits on the client port's connections.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let connections_max = self.max_clients;
        Limits { connections_max, pending_max: connections_max, has_login_timeout: true }
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            max_clients: 10_000,
            max_batch_commands: 8_192,
            max_batch_bytes: 4 << 20,
            batch_time: Duration::from_secs(1),
            request_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(30),
            idle_timeout: None,
            users: Arc::default(),
            allows_scripts: true,
            sentinel_name: "mymaster".into(),
            tls: None,
            log_filter: None,
        }
    }
}

/// The filter that decides which events the process logs.
pub trait LogFilter: std::fmt::Debug + Send + Sync {
    /// Returns the filter in the form in which it was set.
    fn get(&self) -> String;

    /// Replaces the filter.
    ///
    /// # Errors
    /// If the filter is malformed or can match nothing, says what it should look like.
    fn set(&self, filter: &str) -> Result<(), String>;
}

/// Size limits, which the cluster may change at any time. See [`crate::Backend::size_limits`].
#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// Maximum length of an argument (`proto-max-bulk-len` in Redis).
    pub max_bulk_bytes: usize,
    /// Maximum length of a request, including its framing.
    pub max_request_bytes: usize,
    /// Maximum length of an encoded command. A transaction is one command.
    pub max_command_bytes: usize,
    /// The current maximum size of one backend call. It is lower if a disk is small.
    pub max_call_bytes: usize,
}

impl Default for SizeLimits {
    fn default() -> Self {
        Self {
            max_bulk_bytes: 8 << 20,
            max_request_bytes: 16 << 20,
            max_command_bytes: 8 << 20,
            max_call_bytes: usize::MAX,
        }
    }
}

impl SizeLimits {
    pub(crate) fn parser_limits(&self) -> ParserLimits {
        ParserLimits {
            max_bulk_bytes: self.max_bulk_bytes,
            max_request_bytes: self.max_request_bytes,
        }
    }
}

/// TLS on the client port.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The replica's certificate.
    pub certificates: quorate::tls::Tls,
    /// Whether plaintext clients are rejected.
    pub is_required: bool,
}
