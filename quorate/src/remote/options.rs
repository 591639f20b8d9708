//! A [`Client`](super::client::Client)'s options.

use crate::test_host::TimeoutFactor;
use quorate_consensus::Nanos;
use std::time::Duration;

/// The replica that a [`Client`](crate::Client) wants to be connected to. It moves there whenever
/// it can, even while requests are in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Prefer {
    /// The leader, which answers commands and linearizable queries soonest.
    #[default]
    Leader,
    /// One of [`ClientOptions::addresses`], for example to keep readers and subscribers on a
    /// learner. The client only uses other replicas while none of those can serve it.
    Given,
}

/// The transport that a [`Client`](crate::Client) prefers.
///
/// Every connection starts over TCP and is then upgraded. It stays on TCP if the replica or the
/// client doesn't support the faster transport, and for as long as the upgrade keeps failing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ClientNetwork {
    /// Use TCP only.
    #[default]
    Tcp,
    /// Use RDMA with replicas that enable `Builder::rdma`. iWARP devices that don't support RDMA
    /// write with immediate data fall back to TCP. With `QUORATE_REQUIRE_RDMA=1` in its
    /// environment, the client sends no request over TCP.
    #[cfg(feature = "rdma")]
    Rdma,
    /// Use shared memory with replicas that run on the same host, as the same user, and pass the
    /// same file to `Builder::shared_memory`. This allows the processes to access each other's
    /// memory.
    #[cfg(feature = "shm")]
    SharedMemory(std::path::PathBuf),
}

/// Options for a [`Client`](crate::Client).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The client addresses ([`crate::Builder::clients`]) of some or all replicas. The client also
    /// discovers the addresses that members publish.
    pub addresses: Vec<String>,
    /// Which replica to use. The default is the leader.
    pub prefer: Prefer,
    /// The ID of the only cluster to talk to ([`crate::status::Status::cluster`]). By default this
    /// is the first cluster that the client reaches. A restore or a recovery creates a new ID,
    /// because acknowledged writes may be missing, so create a new client afterwards.
    pub cluster: Option<u64>,
    /// The name of the only application to talk to ([`crate::StateMachine::application_name`]). By
    /// default this is any. A typed client checks the name and the commands without this option.
    pub application_name: Option<String>,
    /// The shard to use, if the addresses belong to `quorate-shards` hosts. The client skips hosts
    /// on which the shard is not open. The default is `None`. To use several shards, leave this
    /// unset and call [`Client::shard`](crate::Client::shard).
    pub shard: Option<u16>,
    /// The timeout for each request, including retries. A request that times out is reported as
    /// rejected if it definitely was not executed, and as unknown otherwise. The default is 10 s,
    /// and [`Client::with_timeout`](crate::Client::with_timeout) overrides it.
    pub timeout: Duration,
    /// How long the oldest request may go unanswered, before the client fails over to the next
    /// replica that it can reach. The default is 1.5 s. The timeout doubles with each such
    /// failover, until a reply arrives in time. The client leaves sooner if another replica reports
    /// a new leader. Connecting may take two thirds of this time, and at least a second.
    pub response_timeout: Duration,
    /// How long a session may go without a command before the cluster closes it. The client then
    /// opens a new one automatically. A command that is retried after its session was closed has an
    /// unknown outcome. The default is 10 minutes.
    pub session_idle: Duration,
    /// The transport to use. The default is TCP. The secret and TLS also apply over RDMA and shared
    /// memory.
    pub network: ClientNetwork,
    /// How long the client busy-polls for a reply, to avoid the cost of a wake-up. The default is
    /// 100 µs. Over TCP, only a lone caller polls, for four times as long, and only while
    /// replies come that soon.
    pub spin: Duration,
    /// The traffic class for RDMA packets in both directions. By default, the host's setting
    /// applies.
    pub traffic_class: Option<u8>,
    /// The client secret ([`crate::Builder::client_secret`]), if the replicas require one. It also
    /// encrypts the connection.
    pub secret: Option<crate::Secret>,
    /// The TLS files, if the replicas use TLS. Their certificates must be valid for the hosts in
    /// `addresses`.
    #[cfg(feature = "tls")]
    pub tls_files: Option<crate::tls::ClientTls>,
    /// A TLS configuration of your own, which takes precedence over `tls_files`.
    #[cfg(feature = "tls")]
    pub tls: Option<std::sync::Arc<crate::tls::rustls::ClientConfig>>,
    /// The file that `secret` was read from, and what it held then.
    #[cfg(feature = "config")]
    pub(super) secret_file: Option<(std::path::PathBuf, crate::Secret)>,
    /// Set for a [side connection](super::sides).
    pub(super) is_side: bool,
}

impl ClientOptions {
    /// Returns the default options for a client that connects to `addresses`.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            addresses: addresses.into_iter().map(Into::into).collect(),
            prefer: Prefer::Leader,
            cluster: None,
            application_name: None,
            shard: None,
            timeout: Duration::from_secs(10),
            response_timeout: Duration::from_millis(1_500),
            session_idle: Duration::from_secs(600),
            network: ClientNetwork::Tcp,
            spin: quorate_replica::SPIN,
            traffic_class: None,
            secret: None,
            #[cfg(feature = "tls")]
            tls_files: None,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "config")]
            secret_file: None,
            is_side: false,
        }
    }

    /// Sets [`secret`](Self::secret) from a file. The client reads that again whenever it connects,
    /// so it follows a rotation. While the file is unusable, it keeps the secret that it has.
    ///
    /// # Errors
    /// See [`crate::config::read_secret`].
    #[cfg(feature = "config")]
    pub fn read_secret(
        &mut self,
        file: impl AsRef<std::path::Path>,
    ) -> Result<(), crate::config::ConfigError> {
        let secret = crate::config::read_secret(&file)?;
        // The process may change its directory.
        self.secret_file = std::path::absolute(file).ok().zip(Some(secret.clone()));
        self.secret = Some(secret);
        Ok(())
    }

    /// Reads the secret's file again, unless the application has set another secret.
    pub(super) fn reread_secret(&mut self) {
        #[cfg(feature = "config")]
        if let Some((file, secret)) = &self.secret_file
            && self.secret.as_ref() == Some(secret)
        {
            let _ = self.read_secret(file.clone());
        }
    }

    pub(super) fn lengthen_default_timeouts(&mut self, factor: TimeoutFactor) {
        let default = Self::new([""]);
        factor.lengthen(&mut self.timeout, default.timeout);
        factor.lengthen(&mut self.response_timeout, default.response_timeout);
    }
}

pub(super) fn nanos(duration: Duration) -> Nanos {
    Nanos(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}
