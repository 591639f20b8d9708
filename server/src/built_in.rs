//! Tells the commands of [`quorate_cli`] about the server.

use crate::admin::{RedisPort, Selection};
use crate::config::Config;
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::node::serve;
use crate::offline::RedisCommands;
use anyhow::{Context, Result};
use quorate::AnyStateMachine;
use quorate_cli::admin::{ClientPort, Cluster};
use quorate_cli::config::{ReplicaFile, permissions};
use quorate_cli::offline::Commands;
use quorate_cli::server::Server;
use quorate_machine::KvMachine;
use quorate_store::Limits;
use std::path::Path;

/// The store for Redis clients.
#[derive(Debug)]
pub struct RedisServer;

impl Server for RedisServer {
    fn read_file(&self, path: &Path) -> Result<ReplicaFile> {
        let config = Config::read(path)?;
        let (common, local) =
            (config.with_defaults(), Selection::owner_of(&config.replica.directory));
        let port = RedisPort { config: Some(config), local };
        Ok(ReplicaFile { common, client_port: Some(Box::new(port)) })
    }

    fn check_file(&self, path: &Path) -> Result<()> {
        let config = Config::read(path)?;
        serve::check_files(&config)?;
        let client = &config.client;
        let more = [&client.users, &client.tls_certificate, &client.tls_ca, &client.tls_key];
        permissions::check_service_can_read(path, &config, &more)
    }

    fn client_port(&self) -> Box<dyn ClientPort> {
        Box::new(RedisPort::default())
    }

    fn local_cluster(&self, directory: Option<&Path>) -> Result<Cluster> {
        let directory = manifest::directory(directory)?;
        let manifest = Manifest::read(&directory)?.with_context(|| {
            format!(
                "there is no cluster in {}: pass a replica's address with --addr HOST:PORT, a \
                 configuration file with --config, or another directory with --dir",
                directory.display()
            )
        })?;
        let port = RedisPort { config: None, local: Some(Selection::new(&directory, &manifest)) };
        Ok(Cluster::at_client_ports(manifest.client_addresses(), Box::new(port)))
    }

    fn is_local_cluster_running(&self) -> Option<bool> {
        let directory = manifest::directory(None).ok().filter(|path| path.exists())?;
        Some(ClusterDirectory::is_in_use(&directory))
    }

    fn machine(&self) -> Option<Box<dyn AnyStateMachine>> {
        Some(Box::new(KvMachine::new(Limits::default())))
    }

    fn commands_of(&self, application: &str) -> Option<&dyn Commands> {
        (application == quorate_machine::NAME).then_some(&RedisCommands)
    }
}
