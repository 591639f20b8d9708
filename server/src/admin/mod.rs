//! Carries the admin commands' requests to the server's Redis port.

mod credentials;
mod resp;
mod selection;
mod tls;

pub(crate) use selection::Selection;
pub(crate) use tls::CA_VARIABLE;

use crate::RedisServer;
use crate::config::Config;
use quorate::admin::{Error, Reply, Request};
use quorate::status::Report;
use quorate_cli::admin::init::{self, Grace, InitReply};
use quorate_cli::admin::{AdminError, BackupParts, ClientPort, Cluster};
use std::time::Duration;

/// The replicas at these client addresses. See [`Cluster::at`] for the credentials.
#[must_use]
pub fn at(addresses: &[impl AsRef<str>]) -> Cluster {
    Cluster::at(addresses, &RedisServer)
}

/// Fetches the status of the replica at a client address.
///
/// # Errors
/// [`AdminError`].
pub fn status(address: &str) -> Result<Report, AdminError> {
    at(&[address]).access.status(address)
}

/// Asks the replica at a client address to create its cluster.
///
/// # Errors
/// [`AdminError`].
pub fn init(address: &str, grace: Grace) -> Result<InitReply, AdminError> {
    init::request(&at(&[address]), address, grace)
}

/// A cluster's Redis ports.
#[derive(Debug, Default)]
pub(crate) struct RedisPort {
    /// The file that names the credentials which the environment doesn't.
    pub(crate) config: Option<Config>,
    /// The local cluster that the replicas must belong to, if any.
    pub(crate) local: Option<Selection>,
}

impl ClientPort for RedisPort {
    fn request(
        &self,
        address: &str,
        request: &Request,
        timeout: Duration,
        patience: Duration,
    ) -> Result<Result<Reply, Error>, AdminError> {
        let response = resp::send(address, self.config.as_ref(), request, timeout, patience);
        response.and_then(resp::Response::outcome).map_err(tls::explain)
    }

    fn report(
        &self,
        address: &str,
        request: &Request,
        patience: Duration,
    ) -> Result<Vec<u8>, AdminError> {
        let response = resp::send(address, self.config.as_ref(), request, patience, patience);
        response.and_then(resp::Response::document).map_err(tls::explain)
    }

    fn backup(&self, address: &str, patience: Duration) -> Result<BackupParts, AdminError> {
        let config = self.config.as_ref();
        let response = resp::send(address, config, &Request::Backup, patience, patience);
        response.and_then(resp::Response::backup).map_err(tls::explain)
    }

    fn check(&self, address: &str, status: &Report) -> Result<(), AdminError> {
        self.local.as_ref().map_or(Ok(()), |local| local.check(address, status))
    }

    fn start_advice(&self) -> Option<String> {
        self.local.as_ref().map(Selection::start_advice)
    }
}
