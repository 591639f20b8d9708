//! Starts a throwaway cluster that keeps its data in a temporary directory.

use crate::ClusterArgs;
use crate::load::Server;
use crate::process::{Process, unused, wait_for};
use anyhow::{Context, Result, bail};
use quorate::options::NodeOptions;
use quorate_cli::admin;
use quorate_cli::admin::init::{Grace, InitReply};
use quorate_server::config::{Followers, TimerConfig, TransportKind};
use quorate_server::local::manifest::Manifest;
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use toml::{Table, Value, toml};

/// Describes a cluster of three replicas over TCP.
pub(crate) fn manifest(args: &ClusterArgs, storage_backend: &str) -> Manifest {
    Manifest {
        replicas: 3,
        base_port: args.base_port,
        storage_backend: storage_backend.parse().unwrap_or_else(|error| panic!("{error}")),
        transport: TransportKind::Tcp,
        followers: Followers::Active,
        quiesce: true,
        timers: args.timers.config(),
    }
}

/// The protocol settings of a cluster with these timers.
pub(crate) fn settings(timers: &TimerConfig) -> NodeOptions {
    let mut config = quorate::config::Config::default();
    config.timers = timers.clone();
    config.node_options()
}

/// Creates a temporary directory on the disk under test.
pub(crate) fn directory(args: &ClusterArgs) -> Result<TempDir> {
    let base = std::path::absolute(args.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    fs::create_dir_all(&base)
        .and_then(|()| TempDir::with_prefix_in("quorate-benches-", &base))
        .with_context(|| format!("cannot create a directory in {}", base.display()))
}

/// A running cluster. Dropping it kills the processes and deletes the data.
pub(crate) struct Scratch {
    pub(crate) manifest: Manifest,
    /// Sorted by replica ID, from 1.
    pub(crate) replicas: Vec<Process>,
    /// Client address of the first leader.
    pub(crate) leader: String,
    _directory: TempDir,
}

impl Scratch {
    /// Starts a cluster and waits for a leader.
    pub(crate) fn start(args: &ClusterArgs, manifest: Manifest) -> Result<Self> {
        let directory = directory(args)?;
        let program = args.program.clone().map_or_else(std::env::current_exe, Ok)?;
        let log_path = directory.path().join("replicas.log");

        let mut replicas = Vec::new();
        for node in 1..=manifest.replicas {
            unused(manifest.client_address(node))?;
            let data = directory.path().join(format!("replica-{node}"));
            let path = data.with_extension("toml");
            fs::write(&path, config(args, &manifest, node, &data)?.to_string())?;

            let mut command = Command::new(&program);
            command.args(["--log", "warn"]);
            replicas.push(Process::serve(command, &path, &log_path)?);
        }

        wait_for("a cluster", || {
            let reply = quorate_server::admin::init(&manifest.client_address(1), Grace::Skip);
            let exists = matches!(reply, Ok(InitReply::Created(_) | InitReply::Exists(_)));
            (exists || replicas.iter_mut().any(Process::has_ended)).then_some(())
        })?;
        let leader = wait_for("a leader", || match leader(&manifest) {
            None if !replicas.iter_mut().any(Process::has_ended) => None,
            outcome => Some(outcome),
        })?;
        let Some(leader) = leader else {
            bail!("a replica did not start: {}", fs::read_to_string(log_path)?.trim());
        };
        Ok(Self { manifest, replicas, leader, _directory: directory })
    }

    pub(crate) fn replica(&mut self, node: u16) -> &mut Process {
        &mut self.replicas[usize::from(node) - 1]
    }

    /// The cluster, with the address of its current leader.
    pub(crate) fn server(&self) -> Result<Server> {
        let address = wait_for("a leader", || leader(&self.manifest))?;
        Server::among(address, &self.manifest.client_addresses(), &self.replicas)
    }
}

fn leader(manifest: &Manifest) -> Option<String> {
    admin::leader(&quorate_server::admin::at(&manifest.client_addresses()).poll())
        .map(|(address, _)| address.into())
}

/// Builds a replica's configuration. Defaults are left out, because they depend on the binary given
/// with `--program`.
fn config(args: &ClusterArgs, manifest: &Manifest, node: u16, data: &Path) -> Result<Table> {
    let member = |node: u16| {
        let (peer, client) = (manifest.peer_address(node), manifest.client_address(node));
        toml! {
            node = node
            peer = peer
            client = client
        }
    };
    let members: Vec<Table> = (1..=manifest.replicas).map(member).collect();
    let (data, storage_backend) =
        (data.display().to_string(), manifest.storage_backend.to_string());
    let mut config = toml! {
        [replica]
        node = node
        directory = data
        storage_backend = storage_backend
    };
    config.insert("member".into(), members.into());
    config.insert("timers".into(), Value::try_from(&manifest.timers)?);

    for setting in &args.settings {
        set(&mut config, setting)
            .with_context(|| format!("invalid --set {setting}: expected TABLE.KEY=VALUE"))?;
    }
    Ok(config)
}

fn set(config: &mut Table, setting: &str) -> Option<()> {
    let (name, value) = setting.split_once('=')?;
    let (table, key) = name.split_once('.')?;
    let table = config.entry(table).or_insert(Table::new().into()).as_table_mut()?;
    // A string needs no quotes.
    table.insert(key.into(), value.parse().unwrap_or_else(|_| value.into()));
    Some(())
}
