//! The configuration file of `quorate serve`: the library's sections, plus `[client]` and
//! `[limits]`. Every key is documented in `docs/reference/configuration.md`.

mod check;
pub mod memory;

pub use quorate::config::{Followers, MemberConfig, TimerConfig, TransportKind};

use anyhow::{Result, anyhow, bail};
use quorate::HostPort;
use quorate::config::{self as common, ConfigError, resolve_path, units};
use quorate::options::{NodeOptions, StorageBackend};
use quorate_cli::config::{SERVICE_ADVICE, permissions, service_of};
use quorate_resp::BufferScale;
use serde::{Deserialize, Serialize};
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The server's configuration file. It dereferences to the sections that every replica has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Config {
    /// The library's sections.
    #[serde(flatten)]
    pub common: common::Config,
    /// The Redis front end.
    pub client: ClientConfig,
    /// Limits.
    pub limits: LimitConfig,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RedisSections {
    client: ClientConfig,
    limits: LimitConfig,
}

impl Deref for Config {
    type Target = common::Config;

    fn deref(&self) -> &common::Config {
        &self.common
    }
}

impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut common::Config {
        &mut self.common
    }
}

/// How a follower processes commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFollower {
    /// Forward them to the leader, and reply when they are applied at the follower.
    #[default]
    Forward,
    /// Reply with the leader's address.
    Redirect,
}

/// `[client]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientConfig {
    /// Listen address, if it differs from the member's `client` address.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen: Option<HostPort>,
    /// Listen address for clients that use Valkey's RDMA protocol. Disabled by default.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen_rdma: Option<HostPort>,
    /// Limit on the total registered memory for RDMA clients, in bytes.
    #[serde(with = "units::size")]
    pub rdma_memory_max: usize,
    /// Whether a follower should `forward` commands to the leader or `redirect` the client.
    pub on_follower: OnFollower,
    /// Maximum number of connections; by default [`CONNECTIONS_MAX`], or fewer with little memory.
    pub connections_max: Option<usize>,
    /// Maximum size of a value in a new cluster; by default 16 MiB, or less with little memory.
    #[serde(with = "units::size")]
    pub value_bytes_max: Option<usize>,
    /// Threads for client connections; 0 to choose from the available CPUs.
    pub threads: usize,
    /// Request timeout.
    #[serde(with = "units::timeout")]
    pub request_timeout: Option<Duration>,
    /// How long commands wait for an outage to end before their connections are closed.
    #[serde(with = "units::timeout")]
    pub outage_timeout: Option<Duration>,
    /// Disconnect a client after this long without a request; 0 for never.
    #[serde(with = "units::duration")]
    pub idle_timeout: Option<Duration>,
    /// ACL file that defines the users. Without it, every client has all permissions.
    pub users: Option<PathBuf>,
    /// File with the `USER:PASSWORD` that administrative commands log in with. The replica itself
    /// does not read it.
    pub admin_login_file: Option<PathBuf>,
    /// Whether clients may run Lua scripts.
    pub scripts: bool,
    /// The service name that Sentinel clients ask for.
    pub sentinel_name: String,
    /// Also listen on the client port plus this offset, as a Sentinel that needs no login.
    pub sentinel_port_offset: Option<u16>,
    /// Memory for the buffered requests and unread replies of all connections.
    #[serde(with = "units::size")]
    pub buffer_bytes_max: Option<usize>,
    /// File with the replica's certificate. TLS is disabled by default.
    pub tls_certificate: Option<PathBuf>,
    /// File of the certificate's private key.
    pub tls_key: Option<PathBuf>,
    /// File with CA certificates. If set, clients need a certificate signed by one of them.
    pub tls_ca: Option<PathBuf>,
    /// Whether clients without TLS are rejected.
    pub tls_only: bool,
}

/// The default of [`ClientConfig::connections_max`] on a large machine, as in Redis.
pub const CONNECTIONS_MAX: usize = 10_000;

/// The default for `client.outage_timeout`: a 10 s freeze, and the election that follows it.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(13);

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            listen: None,
            listen_rdma: None,
            rdma_memory_max: 64 << 20,
            on_follower: OnFollower::Forward,
            connections_max: None,
            value_bytes_max: None,
            threads: 0,
            request_timeout: None,
            outage_timeout: None,
            idle_timeout: None,
            scripts: true,
            sentinel_name: "mymaster".into(),
            sentinel_port_offset: None,
            buffer_bytes_max: None,
            users: None,
            admin_login_file: None,
            tls_certificate: None,
            tls_key: None,
            tls_ca: None,
            tls_only: true,
        }
    }
}

/// `[limits]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitConfig {
    /// The memory that this replica may use. Defaults to the cgroup limit or the host's RAM. The
    /// defaults of the other limits are derived from it.
    #[serde(with = "units::size")]
    pub process_memory_bytes: Option<u64>,
    /// Initial limit on the size of the data set in a new cluster; 0 for no limit.
    #[serde(with = "units::size")]
    pub dataset_bytes_max: Option<u64>,
}

impl LimitConfig {
    /// The factor by which buffers are scaled down to fit `process_memory_bytes`.
    #[must_use]
    pub fn scale(&self) -> BufferScale {
        self.process_memory_bytes.map_or_else(BufferScale::default, BufferScale::new)
    }
}

/// Size of a command without its value: key, options, framing.
pub const COMMAND_OVERHEAD_BYTES: usize = 256 << 10;
/// The allowed range for the value size limit. At the minimum, a client can still log in and raise
/// the limit. At the maximum, a command and its overhead still fit in one message between replicas.
pub const VALUE_BYTES_RANGE: RangeInclusive<usize> =
    1024..=quorate_resp::wire::parser::HIGHEST_BULK_LIMIT;
/// A ring is sized to hold two commands, within these bounds. We cap it because RDMA pins rings in
/// memory, and a value that does not fit can be sent in fragments.
const RING_BYTES_RANGE: RangeInclusive<usize> = 4 << 20..=16 << 20;
/// Minimum size of the in-flight window and of the cache for slow followers, even if memory is
/// scarce.
const LOG_BUFFER_BYTES_MIN: usize = 4 << 20;
/// While a single command runs, request timeouts are paused and the leader keeps its role for up to
/// this long. This covers the longest script that the default `command-time-limit` allows.
const EXECUTION_GRACE: Duration = Duration::from_secs(180);

impl Config {
    /// Reads and checks a file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// If the file is unreadable, or as [`Config::parse`] and [`Config::check`].
    pub fn read(path: &Path) -> Result<Self> {
        let (common, RedisSections { client, limits }) =
            common::Config::read_with(path).map_err(|error| explain_file(path, &error))?;
        let mut config = Self { common, client, limits };
        let checked = config.client.resolve_paths(path).and_then(|()| config.check());
        checked.map_err(|error| anyhow!("{}: {error:#}", path.display()))?;
        Ok(config)
    }

    /// See [`permissions::check_keys_are_private`].
    ///
    /// # Errors
    /// If a private key, secret or login is accessible to every user.
    pub fn check_keys_are_private(&self) -> Result<()> {
        permissions::check_keys_are_private(
            self,
            &[&self.client.tls_key, &self.client.admin_login_file],
        )
    }

    /// Logs a warning if the users file, which may hold only hashes, is accessible to every user.
    pub fn warn_about_open_users(&self) {
        if let Some(Err(error)) = self.client.users.as_deref().map(permissions::check_is_private) {
            tracing::warn!("{error}");
        }
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// Reports the first error with its line number, and suggests the closest match for an unknown
    /// key.
    pub fn parse(text: &str) -> Result<Self> {
        let (common, RedisSections { client, limits }) =
            common::Config::parse_with(text).map_err(|error| explain(&error))?;
        Ok(Self { common, client, limits })
    }

    /// The value size limit for a new cluster. The default fits a 10 MB job in base64, which is how
    /// Celery sends it. With less than 4 GiB of memory the default is lower, because each internal
    /// queue may exceed its limit by one value.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        let by_memory = self.limits.scale().of(48 << 20).clamp(8 << 20, 16 << 20);
        self.client.value_bytes_max.unwrap_or(by_memory)
    }

    /// The address at which clients reach the member with this ID.
    #[must_use]
    pub fn client_address(&self, node: u16) -> Option<&HostPort> {
        self.member(node)?.client.as_ref()
    }

    /// The address to listen on for Redis clients, and the key that it comes from.
    ///
    /// # Errors
    /// If this replica has none, which [`Config::check`] rules out.
    pub fn client_port(&self) -> Result<(&'static str, &HostPort)> {
        match (&self.client.listen, self.client_address(self.replica.node)) {
            (Some(address), _) => Ok(("client.listen", address)),
            (None, Some(address)) => Ok(("member.client", address)),
            (None, None) => bail!("replica {} has no client address", self.replica.node),
        }
    }

    /// The address of the Sentinel port, if there is one.
    ///
    /// # Errors
    /// If the offset doesn't lead to a port of its own.
    pub fn sentinel_port(&self) -> Result<Option<HostPort>> {
        let Some(offset) = self.client.sentinel_port_offset else { return Ok(None) };
        let (_, client) = self.client_port()?;
        match client.port().checked_add(offset).filter(|_| offset > 0) {
            Some(port) => Ok(Some(client.with_port(port))),
            None => bail!(
                "cannot open the Sentinel port, {offset} ports above {client}: \
                 client.sentinel_port_offset must be greater than 0, and the client port plus the \
                 offset must not exceed 65535"
            ),
        }
    }

    /// The library's sections, with the server's defaults in place of the library's.
    #[must_use]
    pub fn with_defaults(&self) -> common::Config {
        let mut common = self.common.clone();
        let common::Config { replica, timers, checkpoints, unstable, .. } = &mut common;
        let (options, scale) = (self.common.node_options(), self.limits.scale());

        timers.request_timeout = timers.request_timeout.or(self.client.request_timeout);
        timers.execution_grace.get_or_insert(EXECUTION_GRACE);
        let command_bytes = self.value_bytes_max().saturating_add(COMMAND_OVERHEAD_BYTES);
        replica.command_bytes_max = Some(command_bytes);
        let (min, max) = RING_BYTES_RANGE.into_inner();
        let ring_bytes = command_bytes.saturating_mul(2).min(scale.of(max));
        replica.ring_bytes.get_or_insert(ring_bytes.max(min).next_multiple_of(64));

        let scaled = || scale.of(options.unstable.window_bytes_max).max(LOG_BUFFER_BYTES_MIN);
        let window_bytes = *unstable.window_bytes_max.get_or_insert_with(scaled);
        // The cache and the log tail both serve lagging followers, the cache being the faster tier.
        unstable.cache_bytes_max.get_or_insert(window_bytes.min(options.log_tail_bytes as usize));

        // Someone who lowers `log_bytes` wants to save disk space, and a history would defeat that.
        // The other storage backends use some kind of memory, which is too scarce for one.
        let small = 1..NodeOptions::default().checkpoint_log_bytes;
        let saves_space =
            small.contains(&options.checkpoint_log_bytes) && checkpoints.history_bytes.is_none();
        if replica.storage_backend == StorageBackend::File && !saves_space {
            checkpoints.history.get_or_insert(Duration::from_hours(1));
        }
        common
    }

    /// The replica's options.
    #[must_use]
    pub fn node_options(&self) -> NodeOptions {
        self.with_defaults().node_options()
    }
}

impl ClientConfig {
    /// Resolves the paths for a configuration in `file`.
    fn resolve_paths(&mut self, file: &Path) -> Result<()> {
        let base = file.parent().unwrap_or(file);
        for (key, path) in [
            ("client.users", &mut self.users),
            ("client.admin_login_file", &mut self.admin_login_file),
            ("client.tls_certificate", &mut self.tls_certificate),
            ("client.tls_key", &mut self.tls_key),
            ("client.tls_ca", &mut self.tls_ca),
        ] {
            path.as_mut().map(|path| resolve_path(key, base, path)).transpose()?;
        }
        Ok(())
    }
}

/// Like [`explain`], but also recognizes files that are not meant for the server.
fn explain_file(path: &Path, error: &ConfigError) -> anyhow::Error {
    let is_manifest =
        |text: String| toml::from_str::<crate::local::manifest::Manifest>(&text).is_ok();
    if path.is_file() && quorate::text::read(path).is_ok_and(is_manifest) {
        return anyhow!(
            "{} belongs to `quorate cluster`, and is not a replica's configuration file. To use \
             that cluster, pass its directory with --dir instead. To create configuration files \
             for `quorate serve`, run `quorate setup`",
            path.display()
        );
    }
    match service_of(path) {
        Some(name) => check::foreign_file(&name).context(path.display().to_string()),
        None => explain(error),
    }
}

/// Adds advice for someone who is used to Redis, or who has a service of their own.
fn explain(error: &ConfigError) -> anyhow::Error {
    let message = error.to_string();
    let advice = [
        (
            "field `maxmemory`",
            "`maxmemory` is a Redis setting: use `dataset_bytes_max` under [limits]",
        ),
        (
            "field `requirepass`",
            "`requirepass` is a Redis setting: put passwords in a users file, and set `users` \
             under [client]",
        ),
        ("must be TOML", "A redis.conf does not work"),
        ("expected `client` or `limits`", SERVICE_ADVICE),
    ];
    let has_suggestion = message.contains("did you mean") || message.contains("belongs under");
    match advice.into_iter().find(|(sign, _)| message.contains(sign)) {
        Some((_, SERVICE_ADVICE)) if has_suggestion => anyhow!(message),
        Some((_, advice)) => anyhow!("{message}\n{advice}"),
        None => anyhow!(message),
    }
}

#[cfg(test)]
mod tests;
