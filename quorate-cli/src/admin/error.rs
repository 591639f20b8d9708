//! [`AdminError`], which says why a request got no useful reply, and what to do.

use crate::output::escape;
use quorate_resp::tls::client::{
    self, CA_VARIABLE, CERTIFICATE_VARIABLE, HandshakeError, KEY_VARIABLE, LOGIN_VARIABLE,
};
use std::io;
use std::path::PathBuf;

pub(super) const TIMED_OUT: &str = "timed out waiting for a reply";

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The connection could not be opened, or it broke.
    #[error("{0}")]
    Io(io::Error),
    /// A process accepted the connection but did not reply. It may be slow or frozen.
    #[error("{0}")]
    NoReply(String),
    /// The replica requires a login, and we have none.
    #[error("the replica requires a login: set {LOGIN_VARIABLE}=USER:PASSWORD")]
    NoLogin,
    /// The replica does not accept the login.
    #[error(
        "the replica refused the login: check the user and password in {LOGIN_VARIABLE} or, if \
         that is not set, in client.admin_login_file. The format is USER:PASSWORD. If the cluster \
         has no users, unset {LOGIN_VARIABLE}"
    )]
    WrongLogin,
    /// The user is not allowed to run the command. Holds the replica's error message.
    #[error(
        "{0}. Log in as an administrator: set {LOGIN_VARIABLE}=USER:PASSWORD to a user with +@admin"
    )]
    NoPermission(String),
    /// The login file that the configuration refers to cannot be read.
    #[error(
        "cannot read the login from {}: {error}. {}, or set {LOGIN_VARIABLE}=USER:PASSWORD",
        .file.display(),
        login_file_advice(.error)
    )]
    LoginFile {
        /// The file.
        file: PathBuf,
        /// Why it is unreadable.
        error: io::Error,
    },
    /// The replica accepts only TLS.
    #[error(
        "the replica requires TLS: set {CA_VARIABLE}=FILE to the certificate of the CA that \
         signed the replica's certificate"
    )]
    NoTls,
    /// The replica accepts only clients with a certificate.
    #[error(
        "the replica requires a client certificate: set {CERTIFICATE_VARIABLE}=FILE and \
         {KEY_VARIABLE}=FILE"
    )]
    NoCertificate,
    /// The TLS connection could not be set up, for this reason.
    #[error("{0}")]
    Tls(String),
    /// The admin secret cannot be read, or the replica does not accept it.
    #[error("{0}")]
    Secret(String),
    /// The replica has answered the request with this error.
    #[error(transparent)]
    Failed(quorate::admin::Error),
    /// The server speaks RESP but has no `QUORATE` command, like Redis or a Sentinel port.
    #[error(
        "this is not a Quorate replica's client port (it has no QUORATE command, so it may be \
         Redis or a Sentinel port): use a replica's client address"
    )]
    NotAReplica,
    /// A replica of another cluster answered on the selected cluster's port.
    #[error(
        "this replica belongs to another cluster (its data is in {}). Stop that cluster and start \
         the one in {}, or use --addr if you meant the running cluster",
        .found.display(),
        .expected.display()
    )]
    OtherCluster {
        /// The data directory of the replica that answered.
        found: PathBuf,
        /// The directory of the cluster that the user selected.
        expected: PathBuf,
    },
    /// The reply is an unexpected error, or the peer is not a compatible replica.
    #[error("{}", explain_reply(.0))]
    Reply(String),
}

fn login_file_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "Run this command as the file's owner",
        _ => "Check client.admin_login_file",
    }
}

fn explain_reply(reply: &str) -> String {
    match reply.strip_prefix('-') {
        Some("ERR max number of clients reached") => {
            "max number of clients reached: close unused connections to this replica, or raise \
             client.connections_max"
                .into()
        }
        Some(error) if error.contains("wrong number of arguments") || error.contains("Usage:") => {
            format!(
                "the server replied: {error}. If it runs an older release, use that release's \
                 `quorate` command"
            )
        }
        Some(error) => format!("the server replied: {error}"),
        None => format!(
            "unexpected reply ({reply}): check that this is a replica's address, and that the \
             replica runs the same release as this command. If it uses TLS, pass its file with \
             --config"
        ),
    }
}

impl AdminError {
    /// Whether a replica is running, but does not accept this client.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        !matches!(
            self,
            Self::Io(_) | Self::NoReply(_) | Self::Failed(_) | Self::NotAReplica | Self::Reply(_)
        )
    }

    /// Whether the message already says what to do. The I/O errors that we create have the kind
    /// `Other` and include their own advice, unlike those from the operating system.
    pub(super) fn has_advice(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() == io::ErrorKind::Other,
            Self::NoReply(reason) => reason != TIMED_OUT,
            _ => true,
        }
    }
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            _ if client::is_certificate_missing(&error) => Self::NoCertificate,
            _ if client::is_alert(&error) => Self::Tls(format!(
                "the replica is running, but refused this client ({error}). Check that the \
                 certificate in {CERTIFICATE_VARIABLE} is valid, and that client.tls_ca on that \
                 replica includes its CA"
            )),
            // Linux reports a socket timeout as "Resource temporarily unavailable".
            io::ErrorKind::WouldBlock => Self::NoReply(TIMED_OUT.into()),
            _ => Self::Io(error),
        }
    }
}

impl From<HandshakeError> for AdminError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Rejected(reason) => Self::Tls(escape(&reason)),
            HandshakeError::NoReply(reason) => Self::NoReply(reason),
        }
    }
}
