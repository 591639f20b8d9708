//! The settings of the front end. `Settings` come from the configuration of this replica when it
//! starts. `SizeLimits` belong to the cluster, and are read from the backend for each batch.

use crate::connection::event_loop::EventLoop;
use crate::tls::Certificates;
use crate::users::Users;
use crate::wire::parser::ParserLimits;
use std::sync::Arc;
use std::time::Duration;

/// Limits of the Redis front end.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Maximum number of open connections. Further ones get an error and are closed.
    pub max_clients: usize,
    /// Maximum number of requests per batch.
    pub max_batch_commands: usize,
    /// Maximum bytes of encoded commands per batch. A longer command forms its own batch.
    pub max_batch_bytes: usize,
    /// A connection's batches grow only while one is replicated within this time, so that a slow
    /// link does not make them time out.
    pub batch_time: Duration,
    /// Close a connection after this time without progress in sending a reply.
    pub write_timeout: Duration,
    /// Close a connection after this time without a request; `None` disables the timeout.
    pub idle_timeout: Option<Duration>,
    /// Who may connect, and what each user may do.
    pub users: Arc<Users>,
    /// Whether any user may run scripts.
    pub allows_scripts: bool,
    /// The name of the service in the replies of `SENTINEL`.
    pub sentinel_name: String,
    /// TLS; `None` for plaintext only.
    pub tls: Option<Tls>,
    /// Serves plaintext connections while they send only store commands.
    pub event_loop: Option<Arc<EventLoop>>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            max_clients: 10_000,
            max_batch_commands: 8_192,
            max_batch_bytes: 4 << 20,
            batch_time: Duration::from_secs(1),
            write_timeout: Duration::from_secs(30),
            idle_timeout: None,
            users: Arc::default(),
            allows_scripts: true,
            sentinel_name: "mymaster".into(),
            tls: None,
            event_loop: None,
        }
    }
}

/// Limits on sizes, which the cluster may change at any time: see [`crate::Backend::size_limits`].
#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// Maximum length of an argument (`proto-max-bulk-len` in Redis).
    pub max_bulk_bytes: usize,
    /// Maximum length of a request, including its framing.
    pub max_request_bytes: usize,
    /// Maximum length of an encoded command. A transaction is one command.
    pub max_command_bytes: usize,
    /// Maximum length of one backend call at the moment. It is lower on a small disk.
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
    /// The certificate of the replica.
    pub certificates: Certificates,
    /// Whether plaintext clients are rejected.
    pub is_required: bool,
}
