//! The manifest file that describes a local cluster, stored in its data directory.

use crate::config::memory::available_bytes;
use crate::config::{Config, Followers, MemberConfig, TimerConfig, TransportKind};
use anyhow::{Context, Result};
use quorate::HostPort;
use quorate::files;
use quorate_cli::versioned::{self, Migration};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use toml::Table;

/// The changes to the manifest's format, from oldest to newest.
const MIGRATIONS: [Migration; 1] = [
    // Files of version 1 have either name.
    |table| {
        let backend = table.remove("durability");
        table.extend(backend.map(|backend| ("storage_backend".into(), backend)));
    },
];

/// A local cluster: replicas 1 to N on consecutive ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Number of replicas.
    pub replicas: u16,
    /// Client port of replica 1.
    pub base_port: u16,
    /// `file`, `dax`, `emulated` or `memory`.
    pub storage_backend: quorate::options::StorageBackend,
    /// Transport between replicas.
    pub transport: TransportKind,
    /// How followers vote.
    #[serde(default, skip_serializing_if = "is_active")]
    pub followers: Followers,
    /// Whether an idle cluster stops its heartbeats. Replicas on one machine do not need them,
    /// because a crash closes their connections.
    #[serde(skip)]
    pub quiesce: bool,
    /// Protocol timers. Like `quiesce`, they can change on every start.
    #[serde(skip)]
    pub timers: TimerConfig,
}

impl Default for Manifest {
    /// What `quorate cluster` starts without options.
    fn default() -> Self {
        Self {
            replicas: Self::REPLICAS,
            base_port: Self::BASE_PORT,
            storage_backend: quorate::options::StorageBackend::File,
            transport: TransportKind::default(),
            followers: Followers::default(),
            quiesce: true,
            timers: TimerConfig::default(),
        }
    }
}

impl Manifest {
    /// Name of the file.
    pub const FILE_NAME: &str = "cluster.toml";
    /// Name of the file with the replicas' shared secret.
    pub const SECRET_FILE_NAME: &str = "secret";
    /// Default number of replicas.
    pub const REPLICAS: u16 = 3;
    /// Default client port of replica 1.
    pub const BASE_PORT: u16 = 7000;

    /// Reads the manifest in `directory`. Returns `None` if there is no cluster.
    ///
    /// # Errors
    /// When the file is unreadable or malformed, or a newer release wrote it.
    pub fn read(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(Self::FILE_NAME);
        read_text(&path)?.map(|text| Self::parse(&path, &text)).transpose()
    }

    /// Parses `text` from the file at `path`.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self> {
        let advice = "Undo any manual edits, or choose another directory with --dir";
        versioned::parse(path, text, &MIGRATIONS, advice)
    }

    /// Writes the manifest to `directory`. In an existing file, this only replaces the settings
    /// that have changed, so that the release that created the file can still read it.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, directory: &Path) -> Result<()> {
        let path = directory.join(Self::FILE_NAME);
        let (mut file, old) = match read_text(&path)? {
            Some(text) => (text.parse()?, Table::try_from(Self::parse(&path, &text)?)?),
            None => {
                let version = (versioned::KEY.into(), versioned::newest(&MIGRATIONS).into());
                (Table::from_iter([version]), Table::new())
            }
        };
        let new = Table::try_from(self)?;
        if new == old {
            return Ok(());
        }

        file.retain(|key, _| new.contains_key(key) || !old.contains_key(key));
        file.extend(new.into_iter().filter(|(key, value)| old.get(key) != Some(value)));
        replace(&path, &file.to_string())
    }

    /// Creates the secret of the replicas, if there is none.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn create_secret(directory: &Path) -> Result<()> {
        let path = directory.join(Self::SECRET_FILE_NAME);
        if path.exists() {
            return Ok(());
        }
        let write = || {
            let mut random = [0; 32];
            fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
            let mut file = files::create(&path)?;
            file.write_all(hex::encode(random).as_bytes())?;
            files::finish(&path, &file)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Client addresses of all replicas.
    #[must_use]
    pub fn client_addresses(&self) -> Vec<String> {
        (1..=self.replicas).map(|node| self.client_address(node)).collect()
    }

    /// Client address of replica `node`.
    #[must_use]
    pub fn client_address(&self, node: u16) -> String {
        loopback(self.client_port(node)).into()
    }

    /// Peer address of replica `node`.
    #[must_use]
    pub fn peer_address(&self, node: u16) -> String {
        loopback(self.peer_port(node)).into()
    }

    /// Address of the metrics endpoint of replica `node`.
    #[must_use]
    pub fn metrics_address(&self, node: u16) -> String {
        loopback(self.metrics_port(node)).into()
    }

    /// URL of replica 1's status page. The fragment lists every replica's HTTP port, so that the
    /// page can link to the others: replicas do not know those ports.
    #[must_use]
    pub fn status_page_url(&self) -> String {
        let ports = (1..=self.replicas).map(|node| format!("{node}={}", self.metrics_port(node)));
        format!("http://{}/#{}", self.metrics_address(1), ports.collect::<Vec<_>>().join(","))
    }

    fn client_port(&self, node: u16) -> u16 {
        self.base_port + node - 1
    }

    fn peer_port(&self, node: u16) -> u16 {
        self.base_port + 99 + node
    }

    fn metrics_port(&self, node: u16) -> u16 {
        self.base_port + 199 + node
    }

    /// Configuration of replica `node`.
    #[must_use]
    pub fn config(&self, directory: &Path, node: u16) -> Config {
        let mut config = Config::default();
        config.replica.node = node;
        config.replica.directory = directory.join(format!("replica-{node}")).join("log");
        config.replica.storage_backend = self.storage_backend;
        config.replica.transport = self.transport;
        config.replica.secret_file = Some(directory.join(Self::SECRET_FILE_NAME));
        for node in 1..=self.replicas {
            let mut member = MemberConfig::new(node, loopback(self.peer_port(node)));
            member.client = Some(loopback(self.client_port(node)));
            config.members.push(member);
        }
        config.metrics.listen = Some(loopback(self.metrics_port(node)));
        config.timers = self.timers.clone();
        config.limits.process_memory_bytes = Some(available_bytes(self.replicas.into()));
        config.unstable.followers = self.followers;
        config.unstable.quiesce = Some(self.quiesce);
        config.unstable.segment_bytes = Some(quorate::options::SEGMENT_BYTES);
        config
    }
}

fn loopback(port: u16) -> HostPort {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_active(followers: &Followers) -> bool {
    *followers == Followers::Active
}

fn read_text(path: &Path) -> Result<Option<String>> {
    match quorate::text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Replaces a file atomically and durably.
pub(super) fn replace(path: &Path, text: &str) -> Result<()> {
    let written = files::create(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        files::finish(path, &file)
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// The absolute path of `chosen`, or the default directory under the user's data directory.
///
/// # Errors
/// When there is no home directory.
pub fn directory(chosen: Option<&Path>) -> Result<PathBuf> {
    if let Some(chosen) = chosen {
        // Replicas may run in another working directory.
        return std::path::absolute(chosen).context("the path given with --dir is invalid");
    }

    // XDG Base Directory Specification: the user's data, or its default under the home directory.
    let named = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = named("XDG_DATA_HOME")
        .or_else(|| named("HOME").map(|home| home.join(".local/share")))
        .context(
            "cannot choose a default data directory because there is no home directory: use --dir \
             DIR",
        )?;
    Ok(data.join("quorate").join("cluster"))
}
