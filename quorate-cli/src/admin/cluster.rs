//! [`Cluster`]: the replicas that a command administers, and how the user selects them.

use super::access::{Access, Carrier, ClientPort};
use super::{AdminError, Poll, newest};
use crate::arguments::{ClusterAddressArgs, CredentialArgs};
use crate::config::ReplicaFile;
use crate::config::location::{self, PACKAGED_CONFIG};
use crate::server::Server;
use crate::shards::Placement;
use anyhow::{Context, Result, bail, ensure};
use quorate::Secret;
use quorate::config::read_secret;
use quorate::status::Status;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// How long a poll waits for the remaining replicas after the first one has replied.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The cluster that a command administers.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The addresses of some or all of its replicas.
    pub addresses: Vec<String>,
    /// How to reach them.
    pub access: Arc<Access>,
}

impl Cluster {
    /// The cluster that the command line selects. `positional` addresses take precedence.
    ///
    /// # Errors
    /// When a file cannot be read, or there is no cluster in the directory.
    pub fn select(
        args: &ClusterAddressArgs,
        positional: &[String],
        server: &dyn Server,
    ) -> Result<Self> {
        if let Some(placement) = &args.shard.placement {
            return Ok(Self::of_shard(placement));
        }
        let secret_file = args.admin_secret_file.clone();
        let addresses = if positional.is_empty() { &args.addr } else { positional };
        if !addresses.is_empty() {
            let credentials =
                CredentialArgs { admin_secret_file: secret_file, ..CredentialArgs::default() };
            return Self::with_credentials(addresses, &credentials, server);
        }
        // We read the variable ourselves, because clap would treat it like `--config` and report a
        // conflict with `--addr` and `--dir`.
        let default = || if args.is_empty() { default_config(server) } else { None };
        if let Some(path) = &args.config.clone().or_else(default) {
            return Self::from_file(path, secret_file.as_deref(), server);
        }
        server.local_cluster(args.dir.as_deref())
    }

    /// The members that a configuration file lists, with its credentials. `secret_file` replaces
    /// the file's admin secret.
    ///
    /// # Errors
    /// When a file cannot be read, or the members have no port for admin requests.
    pub fn from_file(path: &Path, secret_file: Option<&Path>, server: &dyn Server) -> Result<Self> {
        Self::from_file_for(&[], path, secret_file, server)
    }

    /// Like [`Cluster::from_file`]. A server may have both kinds of port, so `wanted` has the
    /// addresses that the user has named.
    fn from_file_for(
        wanted: &[String],
        path: &Path,
        secret_file: Option<&Path>,
        server: &dyn Server,
    ) -> Result<Self> {
        let mut config = ReplicaFile::read(path, server)?;
        let addresses: Vec<String> = config.admin_addresses().iter().map(String::from).collect();
        let clients = config.client_addresses();
        let wants_clients = addresses.is_empty() || clients.iter().any(|at| wanted.contains(at));
        if let Some(port) = config.client_port.take().filter(|_| wants_clients) {
            return Ok(Self::at_client_ports(clients, port));
        }
        let path = path.display();
        ensure!(
            !addresses.is_empty() || !wanted.is_empty(),
            "{path} has no address for administration: set `admin` in each [[member]] table and \
             `secret_file` under [admin], and restart the replicas. If the file is for the Redis \
             server, run `quorate config check` on it"
        );
        let secret_file =
            secret_file.or(config.admin.secret_file.as_deref()).with_context(|| {
                format!("{path} has no admin.secret_file: set it, or pass --admin-secret-file")
            })?;
        Self::at_admin_ports(addresses, secret_file)
    }

    /// The server's replicas at these client addresses.
    #[must_use]
    pub fn at_client_ports(addresses: Vec<String>, port: Box<dyn ClientPort>) -> Self {
        Self::new(addresses, Carrier::ClientPort(port))
    }

    /// The replicas at `addresses`, with the credentials that the command line names.
    ///
    /// # Errors
    /// When a file cannot be read, or it lists one of `addresses` as a service's client address.
    pub fn with_credentials(
        addresses: &[String],
        credentials: &CredentialArgs,
        server: &dyn Server,
    ) -> Result<Self> {
        if let Some(placement) = &credentials.shard.placement {
            return Ok(Self::of_shard(placement));
        }
        let path = credentials.config.clone().unwrap_or_else(location::default_file);
        // A pipe can only be read once.
        if path.is_file()
            && let Ok(config) = ReplicaFile::read(&path, server)
        {
            refuse_client_addresses(addresses, &config)?;
        }
        let cluster = match (&credentials.config, credentials.admin_secret_file.as_deref()) {
            (Some(path), secret_file) => Self::from_file_for(addresses, path, secret_file, server)?,
            (None, Some(file)) => Self::at_admin_ports(Vec::new(), file)?,
            (None, None) => return Ok(Self::at(addresses, server)),
        };
        Ok(Self { addresses: addresses.to_vec(), ..cluster })
    }

    /// The replicas at `addresses`. This uses the credentials in the default configuration file,
    /// but only if that lists one of the addresses, so that they never go to another cluster.
    #[must_use]
    pub fn at(addresses: &[impl AsRef<str>], server: &dyn Server) -> Self {
        let addresses: Vec<String> = addresses.iter().map(|at| at.as_ref().to_owned()).collect();
        let is_listed = |known: &Self| addresses.iter().any(|at| known.addresses.contains(at));
        let known = Self::from_file_for(&addresses, &location::default_file(), None, server);
        match known.ok().filter(is_listed) {
            Some(known) => Self { addresses, ..known },
            None => Self::at_client_ports(addresses, server.client_port()),
        }
    }

    fn at_admin_ports(addresses: Vec<String>, secret_file: &Path) -> Result<Self> {
        Ok(Self::new(addresses, Carrier::AdminPort(read_secret(secret_file)?)))
    }

    fn new(addresses: Vec<String>, carrier: Carrier) -> Self {
        Self { addresses, access: Arc::new(Access { carrier, ..Access::default() }) }
    }

    /// The replicas of one shard.
    pub(crate) fn of_shard(Placement { id, addresses, secret }: &Placement) -> Self {
        let carrier = Carrier::AdminPort(secret.clone());
        let access = Access { carrier, is_verbatim: false, shard: Some(*id) };
        Self { addresses: addresses.clone(), access: Arc::new(access) }
    }

    /// The secret of the admin ports, which is the only way to reach hosts of shards.
    pub(crate) fn admin_secret(&self) -> Result<&Secret> {
        match &self.access.carrier {
            Carrier::AdminPort(secret) => Ok(secret),
            Carrier::ClientPort(_) => bail!(
                "only your own service can have shards: pass one of its hosts' configuration files \
                 with --config, or its admin secret with --admin-secret-file"
            ),
        }
    }

    /// Fetches the status at all addresses concurrently.
    #[must_use]
    pub fn poll(&self) -> Vec<Poll> {
        self.poll_until(&self.addresses, None)
    }

    /// Fetches the status of all members, including those that only the replicas know about.
    #[must_use]
    pub fn poll_members(&self) -> Vec<Poll> {
        let started = Instant::now();
        let mut polls = self.poll();
        loop {
            let discovered = newest(&polls).map(|status| self.unpolled(&polls, status));
            let Some(discovered) = discovered.filter(|found| !found.is_empty()) else {
                return polls;
            };
            // If DNS is slow, these polls will be too, so allow the time that the earlier ones
            // took.
            let deadline = Instant::now() + started.elapsed() + STRAGGLER_TIMEOUT;
            polls.extend(self.poll_until(&discovered, Some(deadline)));
        }
    }

    /// The new addresses of the members in `status` that have not replied.
    fn unpolled(&self, polls: &[Poll], status: &Status) -> Vec<String> {
        let mut members = self.access.member_addresses(status);
        members.retain(|(node, address)| {
            let has_replied = |poll: &Poll| poll.reachable().is_some_and(|it| it.node == *node);
            !polls.iter().any(|poll| poll.address == **address || has_replied(poll))
        });
        members.into_iter().map(|(_, address)| address.clone()).collect()
    }

    /// Fetches the status of all replicas concurrently, and gives up on them at `deadline`.
    ///
    /// Without a deadline, this waits for the first successful reply, and then gives the other
    /// replicas [`STRAGGLER_TIMEOUT`] more. A fixed timeout would fail on every replica if DNS is
    /// slow, and having no timeout would let one hung DNS lookup block the command.
    fn poll_until(&self, addresses: &[String], mut deadline: Option<Instant>) -> Vec<Poll> {
        let (sender, results) = mpsc::channel();
        let mut polls = Vec::new();
        for (index, address) in addresses.iter().cloned().enumerate() {
            let late = io::Error::other(
                "timed out: the host may be down, or the DNS lookup may be hanging",
            );
            polls.push(Poll {
                address: address.clone(),
                status: Err(AdminError::Io(late)),
                access: Arc::clone(&self.access),
            });
            let (sender, access) = (sender.clone(), Arc::clone(&self.access));
            std::thread::spawn(move || drop(sender.send((index, access.status(&address)))));
        }
        drop(sender);

        let left = |at: Instant| at.saturating_duration_since(Instant::now());
        while let Ok((index, status)) = results.recv_timeout(deadline.map_or(Duration::MAX, left)) {
            if status.is_ok() {
                deadline.get_or_insert(Instant::now() + STRAGGLER_TIMEOUT);
            }
            polls[index].status = status;
        }
        polls
    }
}

/// Only the server takes admin requests on its client port.
fn refuse_client_addresses(addresses: &[String], config: &ReplicaFile) -> Result<()> {
    if config.client_port.is_some() {
        return Ok(());
    }
    for member in config.members.iter().filter(|member| member.client != member.admin) {
        if let Some(client) = member.client.as_ref().map(String::from)
            && addresses.contains(&client)
        {
            let admin = member.admin.as_ref().map_or_default(|admin| format!(", {admin}"));
            bail!(
                "{client} is the client address of replica {}, but this command needs its admin \
                 address{admin}",
                member.node
            );
        }
    }
    Ok(())
}

/// The configuration file to use when no cluster is specified. `None` selects the local cluster.
fn default_config(server: &dyn Server) -> Option<PathBuf> {
    location::from_environment().or_else(|| {
        let is_running = server.is_local_cluster_running();
        let prefers_packaged = match std::fs::metadata(PACKAGED_CONFIG) {
            // A running `quorate cluster` takes precedence, even if the package is installed.
            Ok(_) => is_running != Some(true),
            // If this user has no local cluster, pick the unreadable file so that they see the
            // permission error.
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied && is_running.is_none(),
        };
        prefers_packaged.then(|| PACKAGED_CONFIG.into())
    })
}
