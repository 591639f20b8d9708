//! [`StartError`], which explains why a replica failed to start.

use crate::options::{Durability, StorageBackend};
use quorate_pmem_log::OpenError;
use quorate_replica::{NodeError, OptionError, RestoreError};
use std::io;
use std::path::PathBuf;

/// The error returned when a replica fails to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The options are invalid or inconsistent.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The storage backend is less durable than
    /// [`Builder::min_durability`](crate::Builder::min_durability) requires.
    #[error(
        "the `{storage_backend}` storage backend is not durable enough: its durability is \
         '{provided}', but '{required}' is required. Choose another backend, or lower \
         `min_durability`"
    )]
    Durability {
        /// The configured storage backend.
        storage_backend: StorageBackend,
        /// The durability that this backend provides.
        provided: Durability,
        /// The required durability.
        required: Durability,
    },
    /// The log could not be opened.
    #[error("cannot open the log: {0}")]
    Log(#[from] OpenError),
    /// A backup could not be restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The transport could not start. The error's kind tells you why, for example
    /// [`io::ErrorKind::AddrInUse`] if the port is taken, and it wraps the underlying cause.
    #[error(transparent)]
    Transport(io::Error),
    /// The client port could not be opened.
    #[error("cannot listen for clients at {address}: {source}{}", listen_advice(.source))]
    ClientPort {
        /// The address that was passed to [`Builder::clients`](crate::Builder::clients).
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The monitoring port could not be opened.
    #[error("cannot listen for metrics at {address}: {source}{}", listen_advice(.source))]
    MonitoringPort {
        /// The address that was passed to [`Builder::monitoring`](crate::Builder::monitoring).
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The admin port could not be opened.
    #[error("cannot listen for admin requests at {address}: {source}{}", listen_advice(.source))]
    AdminPort {
        /// The address that was passed to [`Builder::admin`](crate::Builder::admin).
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A file other than the log could not be used, such as a shard's member list or the shared
    /// memory file.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The log does not match the options, or its state cannot be restored.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The operating system could not create a thread.
    #[error("cannot start the replica's thread: {0}{advice}", advice = thread_advice(.0))]
    Thread(#[from] io::Error),
}

fn listen_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => ". Choose another port, or stop the process that uses it",
        io::ErrorKind::AddrNotAvailable => ". Choose an IP address of this host",
        io::ErrorKind::PermissionDenied => ". Choose a port that this user is allowed to open",
        _ => "",
    }
}

fn thread_advice(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(_) => ". Check the limits on threads, open files and memory for this process",
        None => "",
    }
}

impl StartError {
    pub(crate) fn option(option: &'static str, message: impl Into<String>) -> Self {
        Self::Options(OptionError::new(option, message))
    }

    #[cfg(feature = "tcp")]
    pub(crate) fn of_bind(error: quorate_transport_tcp::BindError) -> Self {
        use quorate_transport_tcp::BindError;
        let kind = match &error {
            BindError::InUse { .. } => io::ErrorKind::AddrInUse,
            BindError::Listen { source, .. } | BindError::Poll(source) => source.kind(),
            BindError::Options(_) => io::ErrorKind::InvalidInput,
        };
        Self::Transport(io::Error::new(kind, error))
    }
}
