//! [`Access`]: how a command reaches a cluster's replicas, and with which credentials.

pub(crate) mod port;

use super::AdminError;
use crate::output::escape;
use crate::server::NoServer;
use quorate::admin::{BackupPart, Error, Reply, Request, json};
use quorate::status::{EVIDENCE_TIMEOUT, Report, Status};
use quorate::{HostPort, NodeId, Secret};
use serde_json::Value;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Timeout for connecting, for each write, and for optional replies. It is short so that one frozen
/// replica does not delay the report on the others.
pub const TIMEOUT: Duration = Duration::from_millis(1_000);
/// Added to the timeout of a poll at an admin port, whose handshake takes several round trips.
const HANDSHAKE_MARGIN: Duration = Duration::from_millis(1_000);
/// Timeout for a reply that the command needs in order to succeed. It allows for a busy host, and
/// for the grace period and the activation that come on top of the timeout of `init`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer than a request's own timeout we wait for its reply.
const REPLY_MARGIN: Duration = Duration::from_secs(2);
/// Timeout for the next part of a backup. The replica reports its progress every second.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of a backup, as they arrive.
pub type BackupParts = Box<dyn Iterator<Item = io::Result<BackupPart>>>;

/// How to reach a cluster's replicas. Credentials are only ever sent through this value. The
/// default has none.
#[derive(Debug, Default)]
pub struct Access {
    pub(super) carrier: Carrier,
    /// Whether a status keeps its control characters, because it is only printed as JSON.
    pub(super) is_verbatim: bool,
    /// The shard that all requests are for, if the addresses are those of hosts.
    pub(super) shard: Option<u16>,
}

/// The port that carries the requests.
#[derive(Debug)]
pub(super) enum Carrier {
    /// The admin port of any service.
    AdminPort(Secret),
    /// The server's client port.
    ClientPort(Box<dyn ClientPort>),
}

impl Default for Carrier {
    fn default() -> Self {
        Self::ClientPort(Box::new(NoServer))
    }
}

/// A server's client port, which also takes admin requests. In each method, the replica works on
/// the request for up to `timeout`, and we wait for up to `patience`.
pub trait ClientPort: std::fmt::Debug + Send + Sync {
    /// Returns the replica's answer to `request`.
    ///
    /// # Errors
    /// If there is none.
    fn request(
        &self,
        address: &str,
        request: &Request,
        timeout: Duration,
        patience: Duration,
    ) -> Result<Result<Reply, Error>, AdminError>;

    /// Returns a [`Report`] as JSON.
    ///
    /// # Errors
    /// If the replica sends none.
    fn report(
        &self,
        address: &str,
        request: &Request,
        patience: Duration,
    ) -> Result<Vec<u8>, AdminError>;

    /// Starts a backup.
    ///
    /// # Errors
    /// If the replica refuses.
    fn backup(&self, address: &str, patience: Duration) -> Result<BackupParts, AdminError>;

    /// Checks that the replica that sent `status` belongs to the selected cluster.
    ///
    /// # Errors
    /// [`AdminError::OtherCluster`].
    fn check(&self, _address: &str, _status: &Report) -> Result<(), AdminError> {
        Ok(())
    }

    /// How to start the cluster, as a suffix for an error.
    fn start_advice(&self) -> Option<String> {
        None
    }
}

impl Access {
    fn addressed(&self, request: &Request) -> Request {
        let in_shard = |id| Request::Shard { id, request: Box::new(request.clone()) };
        self.shard.map_or_else(|| request.clone(), in_shard)
    }

    /// Sends `request` to the replica at `address`, which works on it for up to `timeout`.
    ///
    /// # Errors
    /// [`AdminError::Failed`] is the replica's answer. After any other error, the request may or
    /// may not have been carried out.
    pub fn request(
        &self,
        address: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, AdminError> {
        let margin = match request {
            Request::Init { .. } | Request::BackupStored => REPLY_TIMEOUT,
            _ => REPLY_MARGIN,
        };
        let patience = timeout.saturating_add(margin);
        let outcome = match &self.carrier {
            Carrier::AdminPort(secret) => port::call(
                &port::runtime()?,
                address,
                secret,
                &self.addressed(request),
                timeout,
                patience,
            )?,
            Carrier::ClientPort(port) => port.request(address, request, timeout, patience)?,
        };
        outcome.map_err(failed)
    }

    /// Fetches the status of the replica at `address`.
    ///
    /// # Errors
    /// [`AdminError`].
    pub fn status(&self, address: &str) -> Result<Report, AdminError> {
        self.report(address, &Request::Status, TIMEOUT)
    }

    /// Like [`Self::status`], but with a longer timeout, for commands that cannot continue without
    /// this replica.
    ///
    /// # Errors
    /// [`AdminError`].
    pub fn required_status(&self, address: &str) -> Result<Report, AdminError> {
        self.report(address, &Request::Status, REPLY_TIMEOUT)
    }

    /// Like [`Self::status`], but includes the health verdict. The replica may commit a no-op write
    /// to compute it.
    pub(super) fn health(&self, address: &str) -> Result<Report, AdminError> {
        self.report(address, &Request::Health, EVIDENCE_TIMEOUT + TIMEOUT)
    }

    fn report(
        &self,
        address: &str,
        request: &Request,
        patience: Duration,
    ) -> Result<Report, AdminError> {
        let json = match &self.carrier {
            Carrier::AdminPort(secret) => {
                let runtime = port::runtime()?;
                let patience = patience + HANDSHAKE_MARGIN;
                let outcome = port::call(
                    &runtime,
                    address,
                    secret,
                    &self.addressed(request),
                    patience,
                    patience,
                )?;
                match outcome.map_err(failed)? {
                    Reply::Status(status) => json::encode_report(&status)?,
                    Reply::Host(_) => return Err(AdminError::Sharded),
                    other => return Err(unexpected(&other)),
                }
            }
            Carrier::ClientPort(port) => port.report(address, request, patience)?,
        };
        let json = if self.is_verbatim { Ok(json) } else { escape_document(&json) };
        let status =
            json.and_then(|it| json::decode_report(&it)).map_err(AdminError::unexpected)?;
        if let Carrier::ClientPort(port) = &self.carrier {
            port.check(address, &status)?;
        }
        Ok(status)
    }

    /// Requests a backup from the replica at `address`.
    ///
    /// # Errors
    /// [`AdminError`].
    pub fn backup(&self, address: &str) -> Result<BackupParts, AdminError> {
        // This gives a clear error if the credentials are wrong, or if another cluster answers.
        self.required_status(address)?;
        match &self.carrier {
            Carrier::AdminPort(secret) => {
                port::backup(address, secret, &self.addressed(&Request::Backup))
            }
            Carrier::ClientPort(port) => port.backup(address, BACKUP_TIMEOUT),
        }
    }

    /// The members in `status` whose port is known, with the address of that port.
    pub(super) fn member_addresses<'a>(&self, status: &'a Status) -> Vec<(NodeId, &'a String)> {
        match self.carrier {
            Carrier::AdminPort(_) => {
                status.admin_addresses.iter().map(|(node, address)| (*node, address)).collect()
            }
            Carrier::ClientPort(_) => status.client_addresses().collect(),
        }
    }

    /// What messages call the port's address.
    pub(super) fn address_kind(&self) -> &'static str {
        match self.carrier {
            Carrier::AdminPort(_) => "admin",
            Carrier::ClientPort(_) => "client",
        }
    }

    /// Whether the replicas are known to be the server's.
    pub(crate) fn is_server(&self) -> bool {
        matches!(self.carrier, Carrier::ClientPort(_))
    }

    /// Appended to errors that don't say what to check.
    pub(super) fn check_advice(&self) -> String {
        let kind = self.address_kind();
        format!(
            ". Is the replica up and reachable, and is this its {kind} address (not its peer \
             address)?"
        )
    }

    /// Appended to an error if no replica answers.
    pub(super) fn start_advice(&self) -> String {
        self.local_advice().unwrap_or_else(|| self.check_advice())
    }

    /// The same, if the cluster is a local one.
    pub(super) fn local_advice(&self) -> Option<String> {
        let Carrier::ClientPort(port) = &self.carrier else { return None };
        port.start_advice()
    }
}

fn failed(error: Error) -> AdminError {
    AdminError::Failed(match error {
        Error::Rejected(reason) => Error::Rejected(escape(&reason)),
        Error::TryAgain(reason) => Error::TryAgain(escape(&reason)),
        Error::InProgress(reason) => Error::InProgress(escape(&reason)),
        Error::NotLeader(_) => error,
    })
}

/// The error for a reply that does not fit its request.
pub(super) fn unexpected(reply: &Reply) -> AdminError {
    AdminError::unexpected(format!("{reply:?}"))
}

fn escape_document(json: &[u8]) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(&escape_json(serde_json::from_slice(json)?))?)
}

/// Escapes the control characters in all strings and keys.
fn escape_json(json: Value) -> Value {
    match json {
        Value::String(text) => escape(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_json).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (escape(&key), escape_json(value))).collect()
        }
        other => other,
    }
}

/// Opens a connection to a `HOST:PORT` address.
///
/// # Errors
/// If the name doesn't resolve, or none of its addresses accepts.
pub fn dial(address: &str) -> io::Result<TcpStream> {
    let address: HostPort = address.parse().map_err(io::Error::other)?;
    let resolved = address.to_string().to_socket_addrs().map_err(|error| {
        io::Error::other(format!("{error}; check the host name, and that the host is up"))
    })?;
    connect(resolved)
}

/// Connects to the first of a host's addresses that accepts. A name such as `localhost` often has
/// both an IPv6 and an IPv4 address, while the replica listens on only one of them.
fn connect(addresses: impl IntoIterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    // The resolver lists the most promising address first, so its error is the most useful.
    let mut first_error = None;
    for address in addresses {
        match TcpStream::connect_timeout(&address, TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    let unresolved = "the host name does not resolve to any address; check its spelling and DNS";
    Err(first_error.unwrap_or_else(|| io::Error::other(unresolved)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_host_is_tried() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // Nothing can listen on port 0.
        let closed = SocketAddr::new(open.ip(), 0);
        assert_eq!(connect([closed, open]).unwrap().peer_addr().unwrap(), open);
        assert!(connect([closed]).is_err());
    }

    #[test]
    fn control_characters_in_replies_are_escaped() {
        let error = failed(Error::Rejected("\x1b[2K\rfine".into()));
        assert_eq!(error.to_string(), r"\u{1b}[2K\rfine");
        let json = escape_json(serde_json::json!({ "a\n": ["\u{9b}", 1] }));
        assert_eq!(json, serde_json::json!({ r"a\n": [r"\u{9b}", 1] }));
    }
}
