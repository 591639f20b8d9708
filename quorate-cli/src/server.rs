//! [`Server`]: what the commands need from a server that is built into the same program.

use crate::admin::{AdminError, BackupParts, ClientPort, Cluster};
use crate::config::{ReplicaFile, SERVICE_ADVICE};
use crate::offline::Commands;
use anyhow::{Result, bail};
use quorate::AnyStateMachine;
use quorate::admin::{Error, Reply, Request};
use std::path::Path;
use std::time::Duration;

/// An application with its own configuration sections, client port and local clusters.
pub trait Server {
    /// Reads and checks the server's configuration file.
    ///
    /// # Errors
    /// If the file is invalid, or is meant for another program.
    fn read_file(&self, path: &Path) -> Result<ReplicaFile>;

    /// Like [`Server::read_file`], but also checks the files and addresses that it names.
    ///
    /// # Errors
    /// If the server would not start with it.
    fn check_file(&self, path: &Path) -> Result<()> {
        self.read_file(path).map(drop)
    }

    /// The client port, with the credentials in the environment.
    fn client_port(&self) -> Box<dyn ClientPort>;

    /// The local cluster in `directory`, or else the default one.
    ///
    /// # Errors
    /// If there is none.
    fn local_cluster(&self, directory: Option<&Path>) -> Result<Cluster>;

    /// Whether the default local cluster is running. `None` if it doesn't exist.
    fn is_local_cluster_running(&self) -> Option<bool> {
        None
    }

    /// An empty state machine, by which the server's directories and backups are recognized.
    fn machine(&self) -> Option<Box<dyn AnyStateMachine>> {
        None
    }

    /// Describes the logged commands of `application`, if that is the server.
    fn commands_of(&self, _application: &str) -> Option<&dyn Commands> {
        None
    }
}

/// Stands in for the server in a program that has only the commands.
#[derive(Debug)]
pub struct NoServer;

impl Server for NoServer {
    fn read_file(&self, path: &Path) -> Result<ReplicaFile> {
        quorate::config::Config::read(path)?;
        bail!(
            "{} names no service, and this program was built without the server. {SERVICE_ADVICE}",
            path.display()
        )
    }

    fn client_port(&self) -> Box<dyn ClientPort> {
        Box::new(Self)
    }

    fn local_cluster(&self, _: Option<&Path>) -> Result<Cluster> {
        bail!(
            "no cluster is selected: pass a replica's configuration file with --config, or set \
             QUORATE_CONFIG. This program was built without the server and its local clusters"
        )
    }
}

fn no_secret<T>() -> Result<T, AdminError> {
    Err(AdminError::Credentials(
        "there is no admin secret: pass --admin-secret-file, or a configuration file with --config. \
         This program was built without the server, so it only uses admin ports"
            .into(),
    ))
}

impl ClientPort for NoServer {
    fn request(
        &self,
        _: &str,
        _: &Request,
        _: Duration,
        _: Duration,
    ) -> Result<Result<Reply, Error>, AdminError> {
        no_secret()
    }

    fn report(&self, _: &str, _: &Request, _: Duration) -> Result<Vec<u8>, AdminError> {
        no_secret()
    }

    fn backup(&self, _: &str, _: Duration) -> Result<BackupParts, AdminError> {
        no_secret()
    }
}
