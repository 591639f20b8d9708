//! Turns a configuration into a [`Builder`].

use super::{Config, ConfigError, Followers, TransportKind, read_secret};
use crate::options::{NodeOptions, PROTOCOL_FIRST, PROTOCOL_NEWEST};
use crate::tls::TlsFiles;
use crate::{Builder, HostPort, Replica};
use rustix::thread::{CpuSet, sched_getaffinity};
use std::path::Path;

/// With the default heartbeat, an idle cluster quiesces after one second.
const QUIESCE_AFTER_HEARTBEATS: u32 = 40;

/// The keys for the builder's methods that its errors recommend.
const METHOD_KEYS: [(&str, &str); 4] = [
    ("`Builder::secret`", "replica.secret_file"),
    ("`Builder::client_secret`", "remote.secret_file"),
    ("`Builder::tls`", "replica.tls_certificate"),
    ("call `Builder::trusted_network`", "set replica.trusted_network = true"),
];

/// An address to listen on, and the key that it comes from.
type Listen<'a> = (&'static str, &'a HostPort);

impl Builder {
    /// Configures a replica from a [configuration file](crate::config), and reads the secrets and
    /// certificates that it names. You can change the result with the other methods.
    ///
    /// # Errors
    /// As [`Config::read`] and [`Config::builder`].
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Config::read(path)?.builder()
    }
}

impl Config {
    /// Returns a builder with all of these settings. This reads the secrets and certificates.
    ///
    /// # Errors
    /// If the settings are inconsistent, or a file is unusable.
    pub fn builder(&self) -> Result<Builder, ConfigError> {
        self.check_usable()?;
        let mut builder = self.bare_builder();
        if let Some(file) = &self.replica.secret_file {
            builder = builder.secret(read_secret(file).map_err(|it| it.at("replica.secret_file"))?);
        }
        if let Some(files) = self.peer_tls_files() {
            builder = builder.tls(files.open().map_err(ConfigError::new)?);
        }
        if let Some((remote, (_, address))) = self.remote.as_ref().zip(self.remote_address()) {
            builder = builder.clients(address).client_threads(remote.threads);
            if let Some(file) = &remote.secret_file {
                let secret = read_secret(file).map_err(|it| it.at("remote.secret_file"))?;
                builder = builder.client_secret(secret);
            }
        }
        if let Some(files) = self.remote_tls_files() {
            builder = builder.client_tls(files.open().map_err(ConfigError::new)?);
        }
        if let Some((_, address)) =
            self.admin_address().filter(|_| self.admin.secret_file.is_some())
        {
            builder = builder.admin(address, self.admin_secret()?);
        }
        if let Some(address) = &self.metrics.listen {
            builder = builder.monitoring(address);
        }
        Ok(builder)
    }

    /// Returns a builder with only the members, the storage, the transport and the options. It has
    /// no credentials and no other ports, so it suits tools that work on a stopped replica.
    #[must_use]
    pub fn bare_builder(&self) -> Builder {
        let (replica, config) = (&self.replica, self.clone());
        let mut builder = Replica::builder(replica.node)
            .storage_backend(replica.storage_backend)
            .adjust(move |options| config.apply(options));
        if !replica.directory.as_os_str().is_empty() {
            builder = builder.directory(&replica.directory);
        }
        for member in &self.members {
            builder = builder.member(member.node, &member.peer);
            if let Some(client) = member.client.as_ref().filter(|client| client.port() != 0) {
                builder = builder.member_data(member.node, client);
            }
            if let Some(admin) = member.admin.as_ref().filter(|admin| admin.port() != 0) {
                builder = builder.member_admin(member.node, admin);
            }
        }
        builder.service_name = replica.service.clone().unwrap_or_default();
        builder.method_keys = &METHOD_KEYS;
        builder.segment_bytes = self.unstable.segment_bytes;
        builder.listen = replica.listen_peer.as_ref().map(String::from);
        builder.is_network_trusted = replica.trusted_network;

        match replica.transport {
            #[cfg(feature = "rdma")]
            TransportKind::Rdma if self.rdma.trusted_fabric => {
                builder.trusted_fabric().rdma_with(self.adapter_options())
            }
            #[cfg(feature = "rdma")]
            TransportKind::Rdma => builder.rdma_with(self.adapter_options()),
            #[cfg(feature = "shm")]
            TransportKind::Shm => builder.shared_memory(self.shared_memory_file()),
            TransportKind::Tcp => builder,
            // `check` refuses a transport that this build doesn't include.
            #[cfg(not(feature = "shm"))]
            _ => builder,
        }
    }

    /// The replica's options.
    #[must_use]
    pub fn node_options(&self) -> NodeOptions {
        let mut options = NodeOptions::default();
        self.apply(&mut options);
        options
    }

    /// Changes only the options that are configured, because shards have other defaults.
    fn apply(&self, options: &mut NodeOptions) {
        let Self { replica, timers, checkpoints, unstable, .. } = self;
        let protocol = replica.protocol_max.map(|max| max.clamp(PROTOCOL_FIRST, PROTOCOL_NEWEST));
        replace(&mut options.protocol, protocol);
        replace(&mut options.priority, replica.priority);
        replace(&mut options.readmit, replica.readmit.map(Some));
        replace(&mut options.dedicated_core, self.dedicated_cpu().map(Some));
        replace(&mut options.command_bytes_max, replica.command_bytes_max);
        options.event_bytes_max = replica.event_bytes_max.or(options.event_bytes_max);
        replace(&mut options.ring_bytes, replica.ring_bytes);
        replace(&mut options.window_slots_max, replica.window_slots_max);

        replace(&mut options.heartbeat_interval, timers.heartbeat);
        replace(&mut options.election_timeout_min, timers.election_timeout);
        replace(&mut options.lease, timers.lease);
        replace(&mut options.clock_drift_ppm, timers.clock_drift_ppm);
        replace(&mut options.request_timeout, timers.request_timeout);
        replace(&mut options.execution_grace, timers.execution_grace);
        replace(&mut options.stop_timeout, timers.stop_timeout);
        replace(&mut options.campaign_delay_max, timers.campaign_delay_max);

        replace(&mut options.checkpoint_log_bytes, checkpoints.log_bytes);
        replace(&mut options.checkpoint_replay_time, checkpoints.replay_time);
        replace(&mut options.checkpoint_bytes_per_second, checkpoints.bytes_per_second);
        replace(&mut options.checkpoints_kept, checkpoints.keep);
        replace(&mut options.history, checkpoints.history);
        replace(&mut options.history_bytes, checkpoints.history_bytes);
        if let Some(bytes @ 1..) = checkpoints.log_bytes {
            options.log_tail_bytes = options.log_tail_bytes.min(bytes / 4);
        }
        replace(&mut options.log_tail_bytes, checkpoints.log_tail_bytes);

        let expert = &mut options.unstable;
        let heartbeats = unstable.quiesce.map(|on| if on { QUIESCE_AFTER_HEARTBEATS } else { 0 });
        replace(&mut expert.quiesce_after_heartbeats, heartbeats);
        expert.passive |= unstable.followers == Followers::Passive;
        replace(&mut expert.spin, unstable.spin);
        replace(&mut expert.batch_bytes_max, unstable.batch_bytes_max);
        replace(&mut expert.window_bytes_max, unstable.window_bytes_max);
        replace(&mut expert.cache_bytes_max, unstable.cache_bytes_max);
        replace(&mut expert.checkpoint_slots, unstable.checkpoint_slots);
    }

    /// Resolves `replica.dedicated_core` to a CPU number. Negative values exist because Kubernetes
    /// assigns CPUs when a container starts, so a configuration file can't know their numbers.
    pub(super) fn dedicated_cpu(&self) -> Option<usize> {
        let core = self.replica.dedicated_core?;
        if core >= 0 {
            return Some(core.unsigned_abs());
        }
        let allowed = sched_getaffinity(None).ok()?;
        (0..CpuSet::MAX_CPU).rev().filter(|it| allowed.is_set(*it)).nth(core.unsigned_abs() - 1)
    }

    pub(super) fn peer_address(&self) -> Option<Listen<'_>> {
        let listen = self.replica.listen_peer.as_ref().map(|it| ("replica.listen_peer", it));
        listen.or(Some(("member.peer", &self.member(self.replica.node)?.peer)))
    }

    pub(super) fn remote_address(&self) -> Option<Listen<'_>> {
        let listen = self.remote.as_ref()?.listen.as_ref().map(|it| ("remote.listen", it));
        listen.or_else(|| Some(("member.client", self.member(self.replica.node)?.client.as_ref()?)))
    }

    pub(super) fn admin_address(&self) -> Option<Listen<'_>> {
        let listen = self.admin.listen.as_ref().map(|it| ("admin.listen", it));
        listen.or_else(|| Some(("member.admin", self.member(self.replica.node)?.admin.as_ref()?)))
    }

    pub(crate) fn admin_secret(&self) -> Result<crate::Secret, ConfigError> {
        let Some(file) = &self.admin.secret_file else {
            bail!("there is no admin secret: set `secret_file` under [admin]");
        };
        read_secret(file).map_err(|it| it.at("admin.secret_file"))
    }

    /// The members' admin addresses. If none is listed, this is the replica's own `admin.listen`.
    #[must_use]
    pub fn admin_addresses(&self) -> Vec<HostPort> {
        let listed: Vec<_> = self.members.iter().filter_map(|it| it.admin.clone()).collect();
        match self.admin.listen.as_ref().zip(self.member(self.replica.node)) {
            Some((listen, own)) if listed.is_empty() => {
                let host = if listen.is_wildcard() { &own.peer } else { listen };
                vec![host.with_port(listen.port())]
            }
            _ => listed,
        }
    }

    fn peer_tls_files(&self) -> Option<TlsFiles> {
        let replica = self.replica.clone();
        let files = TlsFiles::peers(replica.tls_certificate?, replica.tls_key?, replica.tls_ca?);
        Some(files.address(&self.member(replica.node)?.peer))
    }

    fn remote_tls_files(&self) -> Option<TlsFiles> {
        let remote = self.remote.clone()?;
        let files = TlsFiles::clients(remote.tls_certificate?, remote.tls_key?, remote.tls_ca);
        let address = self.member(self.replica.node)?.client.as_ref();
        Some(address.into_iter().fold(files.of_remote_section(), TlsFiles::address))
    }

    /// Runs every check of a replica's start that needs neither its ports nor its data directory.
    /// Certificates are checked more strictly, so that an expired one is an error. `own_ports` has
    /// the addresses that the application listens on, each with its key.
    ///
    /// # Errors
    /// If a replica could not start with this configuration, or its peers would reject it.
    pub fn check_start(&self, own_ports: &[(&str, HostPort)]) -> Result<(), ConfigError> {
        self.check_host(own_ports)?;
        self.peer_tls_files().iter().try_for_each(TlsFiles::check).map_err(ConfigError::new)?;
        self.remote_tls_files().iter().try_for_each(TlsFiles::check).map_err(ConfigError::new)?;
        self.builder()?.check().map_err(ConfigError::new)
    }

    #[cfg(feature = "rdma")]
    fn adapter_options(&self) -> crate::rdma::AdapterOptions {
        let rdma = &self.rdma;
        crate::rdma::AdapterOptions {
            device: rdma.device.clone(),
            port: rdma.port,
            address: rdma.address,
            stall: rdma.stall_timeout,
            required: rdma.required,
            traffic_class: rdma.traffic_class,
            buffer_pool_bytes: rdma.buffer_pool_bytes,
            ..crate::rdma::AdapterOptions::default()
        }
    }

    #[cfg(feature = "shm")]
    pub(super) fn shared_memory_file(&self) -> std::path::PathBuf {
        self.replica.shared_memory_file.clone().unwrap_or_else(default_shared_memory_file)
    }
}

/// Replaces a default by the configured value, if there is one.
fn replace<T>(default: &mut T, configured: Option<T>) {
    if let Some(value) = configured {
        *default = value;
    }
}

/// The file shared by all of this user's replicas. Its name includes the PID namespace, because we
/// can't reach processes in another namespace, such as a container. It also includes the layout
/// version, because the file survives upgrades. Replicas that end up with different files use TCP.
#[cfg(feature = "shm")]
fn default_shared_memory_file() -> std::path::PathBuf {
    use std::os::unix::fs::MetadataExt;
    let user = rustix::process::getuid().as_raw();
    // Without `/proc` the name does not matter: opening the file reads the same link, and fails.
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(0, |file| file.ino());
    format!("/dev/shm/quorate-{user}-{namespace}-{}", quorate_transport_rdma::shm::FORMAT).into()
}
