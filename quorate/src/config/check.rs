//! Checks a configuration, and reports errors in terms of the file's keys.

use super::{Config, ConfigError, Followers, TransportKind, is_default};
use crate::HostPort;
use crate::options::{NodeOptions, StorageBackend};
use std::time::Duration;

/// The shortest `stall_timeout`. A NIC retries for about this long before it reports an error.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// The key of each option that [`NodeOptions::check`] can refuse.
const KEYS: [(&str, &str); 18] = [
    ("heartbeat_interval", "timers.heartbeat"),
    ("election_timeout_min", "timers.election_timeout"),
    ("clock_drift_ppm", "timers.clock_drift_ppm"),
    ("request_timeout", "timers.request_timeout"),
    ("campaign_delay_max", "timers.campaign_delay_max"),
    ("command_bytes_max", "replica.command_bytes_max"),
    ("event_bytes_max", "replica.event_bytes_max"),
    ("ring_bytes", "replica.ring_bytes"),
    ("window_slots_max", "replica.window_slots_max"),
    ("checkpoint_log_bytes", "checkpoints.log_bytes"),
    ("checkpoint_replay_time", "checkpoints.replay_time"),
    ("checkpoint_bytes_per_second", "checkpoints.bytes_per_second"),
    ("checkpoints_kept", "checkpoints.keep"),
    ("history_bytes", "checkpoints.history_bytes"),
    ("log_tail_bytes", "checkpoints.log_tail_bytes"),
    ("batch_bytes_max", "unstable.batch_bytes_max"),
    ("window_bytes_max", "unstable.window_bytes_max"),
    ("spin", "unstable.spin"),
];

impl TransportKind {
    /// Checks that this build includes the transport.
    ///
    /// # Errors
    /// If it does not. The message lists the alternatives.
    pub fn check(self) -> Result<(), ConfigError> {
        match self {
            Self::Rdma if !cfg!(feature = "rdma") => bail!(
                "this build does not include RDMA: remove this option to use only TCP, or build \
                 with the feature `rdma`"
            ),
            Self::Shm if !cfg!(feature = "shm") => bail!(
                "this build does not include shared memory: use tcp, or build with the feature \
                 `shm`"
            ),
            Self::Tcp | Self::Rdma | Self::Shm => Ok(()),
        }
    }
}

impl Config {
    /// Whether this is only for a [`Client`](crate::Client): it has `[remote]`, but neither
    /// `replica.node` nor anything else that shows that it is a replica's.
    #[must_use]
    pub fn is_for_client(&self) -> bool {
        let Self { replica, remote, admin, metrics, .. } = self;
        let is_replica = replica.node != 0 || replica.secret_file.is_some();
        let listens = !is_default(admin) || !is_default(metrics);
        !is_replica && !listens && remote.as_ref().is_some_and(|remote| remote.listen.is_none())
    }

    /// Checks that the values are valid and consistent, and that each has an effect. This reads no
    /// file and resolves no host name.
    ///
    /// # Errors
    /// If a value is invalid. The message gives the key and says what to write instead.
    pub fn check(&self) -> Result<(), ConfigError> {
        let Self { replica, rdma, checkpoints, .. } = self;
        if self.is_for_client() {
            self.check_values()?;
            return replica.transport.check().map_err(|error| error.at("replica.transport"));
        }
        self.check_usable()?;
        if replica.transport == TransportKind::Tcp && !is_default(rdma) {
            bail!(
                "[rdma] has no effect with the TCP transport: set replica.transport = \"rdma\", \
                 or remove the section"
            );
        }
        if replica.transport != TransportKind::Shm && replica.shared_memory_file.is_some() {
            bail!(
                "replica.shared_memory_file has no effect without transport = \"shm\": remove it"
            );
        }
        let has_history = checkpoints.history.is_some_and(|history| !history.is_zero());
        if has_history && replica.storage_backend == StorageBackend::Memory {
            bail!("checkpoints.history has no effect with storage_backend = \"memory\": remove it");
        }
        Ok(())
    }

    /// Checks everything that would stop a replica from working as intended.
    pub(super) fn check_usable(&self) -> Result<(), ConfigError> {
        let Self { replica, rdma, .. } = self;
        self.check_members()?;
        self.check_values()?;
        replica.transport.check().map_err(|error| error.at("replica.transport"))?;
        self.check_followers().map_err(|error| error.at("unstable.followers"))?;
        let is_rdma = replica.transport == TransportKind::Rdma;
        if rdma.required && !is_rdma {
            bail!(
                "RDMA is required, but not selected: set replica.transport = \"rdma\", or remove \
                 rdma.required"
            );
        }

        let files = [&replica.tls_certificate, &replica.tls_key, &replica.tls_ca];
        if ![0, 3].contains(&files.into_iter().flatten().count()) {
            bail!(
                "TLS between replicas is only partly configured: set all of \
                 replica.tls_certificate, replica.tls_key and replica.tls_ca, or none of them"
            );
        }
        if is_rdma && replica.tls_certificate.is_some() && !rdma.trusted_fabric {
            bail!(
                "TLS between replicas is configured, but RDMA would carry the log in clear text: \
                 set replica.transport = \"tcp\", or set rdma.trusted_fabric = true if nobody else \
                 can read or write on the RDMA fabric"
            );
        }
        self.check_remote_and_admin()?;
        self.check_node_options()
    }

    /// The checks that involve only one key each.
    pub(super) fn check_values(&self) -> Result<(), ConfigError> {
        let Self { replica, rdma, unstable, .. } = self;
        if let Some(core) = replica.dedicated_core.filter(|_| self.dedicated_cpu().is_none()) {
            bail!(
                "replica.dedicated_core is {core}, but this process does not have that many CPUs: \
                 use -1 for the last CPU"
            );
        }
        if replica.protocol_max == Some(0) {
            bail!("replica.protocol_max must be at least 1");
        }
        if rdma.device.as_ref().is_some_and(|list| list.trim_matches([',', ' ']).is_empty()) {
            bail!("rdma.device names no device: remove it to use all of them");
        }
        if rdma.port == Some(0) {
            bail!("rdma.port is 0, but a device's ports count from 1");
        }
        if let Some(timeout) = rdma.stall_timeout.filter(|it| *it < STALL_TIMEOUT_MIN) {
            bail!(
                "rdma.stall_timeout is {timeout:?}, which is too short: use {STALL_TIMEOUT_MIN:?} \
                 or more"
            );
        }
        // The log itself only checks this when it is opened.
        let fits = |bytes: &u64| (16 << 10..=1 << 30).contains(bytes) && bytes.is_multiple_of(4096);
        if let Some(bytes) = unstable.segment_bytes.filter(|bytes| !fits(bytes)) {
            bail!(
                "unstable.segment_bytes: {bytes} is not a valid segment size: use a multiple of \
                 4096 from 16 KiB to 1 GiB"
            );
        }
        Ok(())
    }

    /// Host names are not resolved, because a member's may only appear in DNS once it has started.
    fn check_members(&self) -> Result<(), ConfigError> {
        match self.replica.node {
            0 => bail!("replica.node is missing: set `node` under [replica] to this replica's ID"),
            node if self.member(node).is_none() => bail!(
                "replica.node is {node}, but no [[member]] has this ID: correct replica.node, or \
                 add a [[member]] table for this replica"
            ),
            _ => {}
        }

        let mut seen: Vec<(u16, &str, &HostPort)> = Vec::new();
        for member in &self.members {
            let node = member.node;
            if seen.iter().any(|(other, ..)| *other == node) {
                bail!("two [[member]] tables have node = {node}: give each member a unique ID");
            }
            let optional = [("client", &member.client), ("admin", &member.admin)];
            let optional = optional.into_iter().filter_map(|(key, at)| Some((key, at.as_ref()?)));
            for (key, address) in [("peer", &member.peer)].into_iter().chain(optional) {
                if key == "peer" && address.port() == 0 && self.members.len() > 1 {
                    bail!(
                        "member.peer of replica {node} is {address}, but its peers cannot connect \
                         to port 0: use a port from 1 to 65535"
                    );
                }
                let is_taken = |(_, other_key, other): &&(u16, &str, &HostPort)| {
                    // The builder knows when members may share a client address.
                    let may_share = address.port() == 0 || [key, *other_key] == ["client"; 2];
                    !may_share && other.is_same_endpoint(address)
                };
                match seen.iter().find(is_taken) {
                    Some((other, other_key, _)) if *other_key == key => bail!(
                        "replicas {other} and {node} have the same {key} address, {address}: give \
                         each its own"
                    ),
                    Some((other, other_key, _)) => bail!(
                        "member.{other_key} of replica {other} and member.{key} of replica {node} \
                         are both {address}: give each its own port"
                    ),
                    None => seen.push((node, key, address)),
                }
            }
        }
        self.bare_builder().check_addresses().map_err(ConfigError::new)
    }

    fn check_remote_and_admin(&self) -> Result<(), ConfigError> {
        if self.admin_address().is_some() && self.admin.secret_file.is_none() {
            bail!(
                "the admin port needs a secret of its own: set admin.secret_file, and create that \
                 file with `openssl rand -hex 32`"
            );
        }
        if self.admin.secret_file.is_some() && self.admin_address().is_none() {
            bail!(
                "admin.secret_file has no effect without an address: set admin.listen, or `admin` \
                 in this replica's [[member]] table"
            );
        }
        let Some(remote) = &self.remote else { return Ok(()) };
        if self.remote_address().is_none() {
            bail!("[remote] needs an address: set `client` in this replica's [[member]] table");
        }
        let has_certificate = remote.tls_certificate.is_some();
        if has_certificate != remote.tls_key.is_some()
            || !has_certificate && remote.tls_ca.is_some()
        {
            bail!(
                "TLS for remote clients is only partly configured: on a replica, set both \
                 remote.tls_certificate and remote.tls_key"
            );
        }
        Ok(())
    }

    /// Checks that the follower mode is compatible with the transport and the storage backend.
    ///
    /// # Errors
    /// If it is not. The message says what to change.
    pub fn check_followers(&self) -> Result<(), ConfigError> {
        let Self { replica, unstable, .. } = self;
        if unstable.followers == Followers::Active {
            return Ok(());
        }
        if replica.transport == TransportKind::Tcp {
            bail!(
                "passive followers require transport = \"rdma\" or \"shm\": change the transport, or \
             set followers = \"active\""
            );
        }
        let reason = match replica.storage_backend {
            StorageBackend::Memory => return Ok(()),
            StorageBackend::Dax => "DAX memory cannot be registered with the RDMA device",
            StorageBackend::Emulated => "a vote must survive a crash of all processes",
            _ => "a vote must survive power failure",
        };
        bail!(
            "passive followers vote as soon as an entry is in their RAM, so they cannot be used with \
         storage_backend = \"{}\" ({reason}): set storage_backend = \"memory\" or followers = \
         \"active\"",
            replica.storage_backend
        )
    }

    fn check_node_options(&self) -> Result<(), ConfigError> {
        let options = self.node_options();
        let Err(error) = options.check() else { return Ok(()) };
        let NodeOptions {
            heartbeat_interval: heartbeat, election_timeout_min: timeout, lease, ..
        } = options;
        if error.option == "lease" {
            bail!(
                "timers.lease is {lease:?}: it must be between three heartbeats ({:?}) and \
                 timers.election_timeout ({timeout:?}), or 0 to disable leases",
                3 * heartbeat
            );
        }
        let reword = |text: String, (name, key): &(&str, &str)| text.replace(name, key);
        Err(ConfigError(KEYS.iter().fold(error.message, reword)))
    }
}
