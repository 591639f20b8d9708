//! Configuring a replica with [`Builder`], and running it as a [`Replica`].

mod binding;
mod check;
#[cfg_attr(not(feature = "client"), allow(unreachable_pub, reason = "`hosting` exports it"))]
pub(crate) mod start;

pub(crate) use check::set_members;

use crate::options::{Durability, NodeOptions, StorageBackend};
use crate::paths::{absolute, check_option};
use crate::status::Status;
use crate::{AnyStateMachine, CommandFilter, Describer, Handle, NodeId, Pending, StartError};
use parking_lot::Mutex;
use quorate_ffi::thread::CpuMask;
use quorate_pmem_log::{LogOptions, SyncDriver};
use quorate_replica::threads::Hosted;
use quorate_replica::{LeaderEligibility, RestoredBackup, Served, SubscriptionFilter};
use quorate_transport::Transport;
use start::{Opened, Process, open_node};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

/// Default size of a log segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// The same for a shard. Even an empty log preallocates two segments.
pub(crate) const SHARD_SEGMENT_BYTES: u64 = 1 << 20;

/// Configures and starts a [`Replica`]. Create one with [`Replica::builder`].
///
/// Most replicas need only [`members`](Self::members), a [`directory`](Self::directory) for the log
/// and, unless they listen on loopback, a [`secret`](Self::secret). Then call
/// [`start`](Self::start) with your state machine.
#[derive(Debug)]
pub struct Builder {
    pub(crate) node: NodeId,
    pub(crate) members: Vec<(NodeId, String)>,
    pub(crate) member_data: BTreeMap<NodeId, String>,
    pub(crate) directory: Option<PathBuf>,
    storage_backend: StorageBackend,
    min_durability: Option<Durability>,
    pub(crate) segment_bytes: Option<u64>,
    pub(crate) listen: Option<String>,
    #[cfg(feature = "tcp")]
    pub(crate) secret: Option<quorate_transport_tcp::Secret>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
    #[cfg(feature = "tls")]
    pub(crate) client_tls: Option<crate::tls::Tls>,
    #[cfg(feature = "client")]
    pub(crate) clients: Option<String>,
    #[cfg(feature = "client")]
    pub(crate) client_threads: usize,
    #[cfg(feature = "client")]
    pub(crate) guard: crate::remote::Guard,
    #[cfg(feature = "client")]
    pub(crate) monitoring: Option<String>,
    #[cfg(feature = "client")]
    pub(crate) admin: crate::admin::port::AdminOptions,
    pub(crate) service_name: String,
    pub(crate) is_network_trusted: bool,
    /// The configuration keys that errors recommend in place of the builder's methods.
    #[cfg(feature = "tcp")]
    pub(crate) method_keys: &'static [(&'static str, &'static str)],
    #[cfg(feature = "rdma")]
    is_fabric_trusted: bool,
    pub(crate) network: Network,
    pub(crate) adjustments: Adjustments,
    pub(crate) options: Option<NodeOptions>,
    leader_eligible: Option<LeaderEligibility>,
    describer: Option<Describer>,
    privileged: Option<CommandFilter>,
    subscription_filter: Option<SubscriptionFilter>,
    /// The mutex is only there to make the builder `Sync`.
    pub(crate) front_end: Option<Mutex<Box<dyn crate::front_end::FrontEnd>>>,
}

/// The transport between replicas. If the caller selects several, the last one wins.
#[derive(Debug, Default)]
pub(crate) enum Network {
    #[default]
    Tcp,
    #[cfg(feature = "rdma")]
    Rdma(Device, quorate_transport_rdma::AdapterOptions),
    /// The mutex is only there to make the builder `Sync`.
    #[cfg(feature = "tcp")]
    Streams(Mutex<Box<dyn crate::streams::Connector>>),
    Custom(Box<dyn Transport>),
}

/// The device that performs one-sided writes.
#[cfg(feature = "rdma")]
#[derive(Debug)]
pub(crate) enum Device {
    Nic,
    #[cfg(feature = "shm")]
    SharedMemory(PathBuf),
}

#[cfg(feature = "rdma")]
impl Device {
    /// Loads the verbs implementation for this device: libibverbs, or our shared memory emulation.
    pub(crate) fn verbs(&self) -> Result<quorate_transport_rdma::verbs::Library, StartError> {
        match self {
            Self::Nic => quorate_transport_rdma::verbs::Library::load()
                .map_err(|error| StartError::Transport(io::Error::other(error))),
            #[cfg(feature = "shm")]
            Self::SharedMemory(file) => {
                check_option("shared_memory", file)?;
                quorate_transport_rdma::shm::library(file)
                    .map_err(|source| StartError::File { path: file.clone(), source })
            }
        }
    }
}

type Adjustment = Box<dyn Fn(&mut NodeOptions) + Send + Sync>;

/// Changes to the default options, in order. We keep the closures because a host has other
/// defaults.
#[derive(Default)]
pub(crate) struct Adjustments(pub(crate) Vec<Adjustment>);

impl std::fmt::Debug for Adjustments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Adjustments").field(&self.0.len()).finish()
    }
}

/// A running replica.
///
/// Start one with [`Replica::builder`], and send it requests through [`Replica::handle`]. Dropping
/// a `Replica` stops it.
#[derive(Debug)]
pub struct Replica {
    pub(crate) process: Process,
    handle: Handle,
    cpus: CpuMask,
}

impl Replica {
    /// Returns a builder for the replica with ID `node`, which must be in `1..=65535`.
    #[must_use]
    pub fn builder(node: impl Into<NodeId>) -> Builder {
        Builder {
            node: node.into(),
            member_data: BTreeMap::new(),
            members: Vec::new(),
            directory: None,
            storage_backend: StorageBackend::File,
            min_durability: None,
            segment_bytes: None,
            listen: None,
            #[cfg(feature = "tcp")]
            secret: None,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            client_tls: None,
            #[cfg(feature = "client")]
            clients: None,
            #[cfg(feature = "client")]
            client_threads: 0,
            #[cfg(feature = "client")]
            guard: crate::remote::Guard::default(),
            #[cfg(feature = "client")]
            monitoring: None,
            #[cfg(feature = "client")]
            admin: crate::admin::port::AdminOptions::default(),
            service_name: String::new(),
            is_network_trusted: false,
            #[cfg(feature = "tcp")]
            method_keys: &[],
            #[cfg(feature = "rdma")]
            is_fabric_trusted: false,
            network: Network::Tcp,
            adjustments: Adjustments::default(),
            options: None,
            leader_eligible: None,
            describer: None,
            privileged: None,
            subscription_filter: None,
            front_end: None,
        }
    }

    /// Returns a handle for proposing commands and running queries.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns the replica's status, which may be up to 50 ms old.
    #[must_use]
    pub fn status(&self) -> Status {
        self.handle.status()
    }

    /// Returns the replica's metrics in the Prometheus text format. See [`Handle::metrics`].
    #[must_use]
    pub fn metrics(&self) -> String {
        self.handle.metrics()
    }

    /// Returns the address that [`crate::Client`]s connect to, or `None` if the replica has no
    /// client port.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn clients_address(&self) -> Option<std::net::SocketAddr> {
        self.process.clients_address()
    }

    /// Returns `true` if the replica's thread is running. The thread exits only when you call
    /// [`Replica::stop`] or when it panics.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.process.driver.is_running() && !self.handle.is_stopped()
    }

    /// Waits, without a timeout, until this replica can serve requests. See [`Handle::ready`].
    #[must_use]
    pub fn ready(&self) -> Pending<()> {
        self.handle().ready()
    }

    /// Stops the replica. A leader first hands over, and then requests that are still in flight
    /// fail. The replica takes a checkpoint, so that its next start replays no command.
    ///
    /// This blocks for up to [`NodeOptions::stop_timeout`], and until the state machine has
    /// returned from its current call and has been dropped. In async code, use
    /// [`Replica::shutdown`] instead.
    pub fn stop(mut self) {
        self.process.driver.stop();
    }

    /// Stops the replica like [`Replica::stop`], but without blocking the calling thread. The
    /// replica stops even if you drop the future.
    pub fn shutdown(self) -> impl Future<Output = ()> + Send {
        let (ended, pending) = quorate_replica::Responder::channel();
        let cpus = self.cpus;
        let stop = move || {
            self.stop();
            drop(ended);
        };
        // If the thread cannot be spawned, the closure is dropped here, which also stops the
        // replica.
        drop(cpus.for_new_threads(|| quorate_ffi::thread::spawn("quorate-stop", stop)));
        async move { drop(pending.await) }
    }
}

impl Builder {
    /// Sets the members' peer addresses. The members get the IDs 1, 2, 3 and so on, in this order.
    #[must_use]
    pub fn members(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let numbered = (1..).zip(addresses);
        self.members = numbered.map(|(node, at)| (NodeId(node), at.into())).collect();
        self
    }

    /// Adds a member with its peer address.
    ///
    /// For a new cluster, list every member, because [`Handle::init`] creates the cluster from this
    /// list. A replica that joins an existing cluster only needs to list itself and some of the
    /// current members. No two may have the same address, so leave out a member that this replica
    /// replaces at its address. To listen on a wildcard such as `0.0.0.0`, use [`Builder::listen`].
    #[must_use]
    pub fn member(mut self, node: impl Into<NodeId>, address: impl Into<String>) -> Self {
        self.members.push((node.into(), address.into()));
        self
    }

    /// Attaches application data to a member, usually the address that its clients connect to.
    ///
    /// Every replica can look up the data in the `client` field of [`Status::addresses`], starting
    /// with the cluster's first configuration. As with peer addresses, pass the same values to all
    /// initial members. Members that join later receive them through replication. To set the data
    /// for a new member, or to change it, use [`Handle::change_member`].
    #[must_use]
    pub fn member_data(mut self, node: impl Into<NodeId>, data: impl Into<String>) -> Self {
        self.member_data.insert(node.into(), data.into());
        self
    }

    /// Sets the directory that holds the log. This is required unless you use
    /// [`StorageBackend::Memory`]. A relative path is resolved now, so the process may change its
    /// working directory later. [`Builder::start`] refuses a path that starts with `~` or `$`,
    /// because only a shell expands those.
    #[must_use]
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(absolute(directory.into()));
        self
    }

    /// Sets the log's storage backend. The default is [`StorageBackend::File`].
    #[must_use]
    pub fn storage_backend(mut self, storage_backend: StorageBackend) -> Self {
        self.storage_backend = storage_backend;
        self
    }

    /// Makes [`Builder::start`] fail if the storage backend provides less than this durability.
    #[must_use]
    pub fn min_durability(mut self, durability: Durability) -> Self {
        self.min_durability = Some(durability);
        self
    }

    /// Sets the size of each log segment file. The default is 64 MiB. A command that doesn't fit in
    /// a segment gets a file of its own.
    #[must_use]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.segment_bytes = Some(bytes);
        self
    }

    /// Sets the address to listen on for peers. You only need this if it differs from the replica's
    /// address in the member list.
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Sets the secret that replicas use to authenticate each other. It also encrypts their
    /// connections, with TLS 1.3 and without certificates. RDMA carries the log in clear text.
    ///
    /// The secret must be the same on all replicas and contain at least 16 random bytes. A replica
    /// that listens on anything other than loopback needs a secret, TLS or
    /// [`Builder::trusted_network`]. To rotate the secret without downtime, see
    /// [`crate::Secret::or`].
    #[cfg(feature = "tcp")]
    #[must_use]
    pub fn secret(mut self, secret: impl Into<crate::Secret>) -> Self {
        self.secret = Some(secret.into());
        self
    }

    /// Allows the replica to listen on a non-loopback address without a secret or TLS.
    ///
    /// Any process that can reach the replica's ports can then act as a member or a client, so use
    /// this only on a network that you fully control.
    #[must_use]
    pub fn trusted_network(mut self) -> Self {
        self.is_network_trusted = true;
        self
    }

    /// Allows TLS together with [`Builder::rdma`].
    ///
    /// The NIC writes the log into the followers' memory in clear text, so call this only if nobody
    /// else can read or write on the RDMA fabric.
    #[cfg(feature = "rdma")]
    #[must_use]
    pub fn trusted_fabric(mut self) -> Self {
        self.is_fabric_trusted = true;
        self
    }

    /// Enables TLS with certificates for connections between replicas and from `Client`s. If one
    /// replica in a cluster uses it, all of them must. With RDMA, it requires `trusted_fabric`.
    /// See [`Tls::from_files`](crate::tls::Tls::from_files).
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: crate::tls::Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Opens a port for [`crate::Client`]s in other processes.
    ///
    /// If you pass port 0, the operating system picks a free port, which
    /// [`Replica::clients_address`] returns. The port requires [`Builder::client_secret`] or TLS if
    /// it listens on a non-loopback address, or if the replica has a secret. A replica that uses
    /// `rdma` or `shared_memory` offers the same transport to its clients (see
    /// [`crate::client::ClientNetwork`]).
    ///
    /// The replica announces this address to its peers, so a client that reaches one member learns
    /// about the others and can fail over. A wildcard such as `0.0.0.0` is replaced by the host of
    /// the replica's peer address, and nothing is announced with port 0. If clients must use a
    /// different address, set it with [`Builder::member_data`], which takes precedence.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn clients(mut self, address: impl Into<String>) -> Self {
        self.clients = Some(address.into());
        self
    }

    /// Uses a custom transport instead of TCP.
    ///
    /// The transport is responsible for authenticating its peers, so [`Builder::start`] fails if
    /// you also set `secret`, `tls` or `listen`. If you call more than one of `transport`,
    /// `connector`, `rdma` and `shared_memory`, the last call wins.
    #[must_use]
    pub fn transport(mut self, transport: Box<dyn Transport>) -> Self {
        self.network = Network::Custom(transport);
        self
    }

    /// Replicates over RDMA, using the device that owns the listen address.
    ///
    /// TCP is still used to set up connections, and to talk to peers that don't have RDMA. If this
    /// host has no RDMA device, the replica falls back to TCP until one appears, and reports the
    /// fallback in its status. To forbid that, set
    /// [`AdapterOptions::required`](crate::rdma::AdapterOptions::required), or run the program with
    /// `QUORATE_REQUIRE_RDMA=1` in its environment.
    #[cfg(feature = "rdma")]
    #[must_use]
    pub fn rdma(self) -> Self {
        self.rdma_with(quorate_transport_rdma::AdapterOptions::default())
    }

    /// Like [`Builder::rdma`], but lets you choose the device, port and class of service, size the
    /// buffer pool, or forbid the fallback to TCP.
    #[cfg(feature = "rdma")]
    #[must_use]
    pub fn rdma_with(mut self, adapter: quorate_transport_rdma::AdapterOptions) -> Self {
        self.network = Network::Rdma(Device::Nic, adapter);
        self
    }

    /// Replicates through shared memory, using one-sided writes between processes on the same host.
    ///
    /// The processes must run as the same user, in the same PID and network namespaces, and pass
    /// the same `file`. The file is created if it doesn't exist, and is best placed on a tmpfs such
    /// as `/dev/shm`. Both the log and protocol messages go through shared memory. TCP is still
    /// used to set up connections and to reach all other peers.
    ///
    /// This allows the user's processes to access each other's memory, even if the kernel would
    /// restrict that by default (`kernel.yama.ptrace_scope` set to 1).
    #[cfg(feature = "shm")]
    #[must_use]
    pub fn shared_memory(mut self, file: impl Into<PathBuf>) -> Self {
        self.network =
            Network::Rdma(Device::SharedMemory(absolute(file.into())), Default::default());
        self
    }

    /// Changes individual limits and timeouts, and leaves the others as they are.
    ///
    /// ```
    /// # use quorate::Replica;
    /// # use std::time::Duration;
    /// let timeout = Duration::from_secs(2);
    /// let builder = Replica::builder(1).adjust(move |options| options.request_timeout = timeout);
    /// ```
    #[must_use]
    pub fn adjust(mut self, change: impl Fn(&mut NodeOptions) + Send + Sync + 'static) -> Self {
        self.adjustments.0.push(Box::new(change));
        self
    }

    /// Sets a callback that decides whether this replica may be the leader.
    ///
    /// `is_eligible` is called on the replica's thread, about fifty times per second, or ten while
    /// the replica is idle. While it returns `false`, the replica doesn't start elections, and it
    /// hands over leadership if it is the leader. If the callback panics, the replica is eligible.
    #[must_use]
    pub fn leader_eligible(
        mut self,
        is_eligible: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        self.leader_eligible = Some(LeaderEligibility::new(is_eligible));
        self
    }

    /// Sets a function that names a slow or failing command in the status and the logs.
    ///
    /// Commands may contain secrets, so by default only a command's length is shown, and for a
    /// typed state machine also its enum variant. The name is cut off after 200 bytes, and omitted
    /// if the function panics.
    #[must_use]
    pub fn describer(mut self, describe: Describer) -> Self {
        self.describer = Some(describe);
        self
    }

    /// Sets a filter for commands that only a replica's own process may propose. Set the same
    /// filter on every replica that has a client port.
    ///
    /// If the filter returns `true` or panics, the remote client gets
    /// [`crate::Reason::Privileged`] and the command never enters the log.
    #[must_use]
    pub fn privileged_commands(mut self, is_privileged: CommandFilter) -> Self {
        self.privileged = Some(is_privileged);
        self
    }

    /// Lets a [`Client`](crate::Client) subscribe to a topic only if `allows` returns true for its
    /// [principal](crate::Context::principal) and the topic. Otherwise its feed fails with
    /// [`crate::Reason::Forbidden`]. By default, every client can subscribe to every topic.
    ///
    /// `allows` runs on a thread that serves many clients, so it must not block. It is asked again
    /// after each MiB of events, and when the client reconnects.
    #[must_use]
    pub fn allow_subscriptions(
        mut self,
        allows: impl Fn(Option<&str>, &str) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.subscription_filter = Some(SubscriptionFilter(Arc::new(allows)));
        self
    }

    /// Runs your service's event loop on the replica's thread, which saves two thread switches per
    /// command. This is not available for shards.
    #[must_use]
    pub fn front_end(mut self, front_end: impl crate::front_end::FrontEnd) -> Self {
        self.front_end = Some(Mutex::new(Box::new(front_end)));
        self
    }

    /// Pins the replica's thread to the given CPU core, where it busy-polls instead of sleeping.
    /// See [`NodeOptions::dedicated_core`]. This is not available for shards.
    #[must_use]
    pub fn dedicated_core(self, core: usize) -> Self {
        self.adjust(move |options| options.dedicated_core = Some(core))
    }

    /// Replaces all limits and timeouts at once. To change only a few, use [`Builder::adjust`].
    #[must_use]
    pub fn options(mut self, options: NodeOptions) -> Self {
        self.options = Some(options);
        self
    }

    /// Starts the replica on its own threads, which inherit the calling thread's CPU affinity.
    ///
    /// A replica with an empty directory doesn't belong to a cluster yet, and never creates one
    /// automatically. It waits until a member of an existing cluster contacts it, or until you
    /// create a new cluster with [`Handle::init`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the options are invalid, the log cannot be opened or restored,
    /// or the transport or a port cannot be set up.
    #[cfg_attr(not(feature = "rdma"), expect(unused_mut, reason = "only for passive followers"))]
    pub fn start(mut self, machine: impl AnyStateMachine) -> Result<Replica, StartError> {
        let options = self.node_options()?;
        if let Some(node) =
            self.member_data.keys().find(|it| !options.internal.contacts.contains(it))
        {
            let message = format!(
                "`member_data` is set for replica {node}, which is not among the members: add it \
                 as a member, or remove that `member_data` call"
            );
            return Err(StartError::option("member_data", message));
        }
        if options.unstable.passive {
            self.check_passive()?;
        }

        let mut handle = None;
        let process = self.launch(&options.clone(), |transport, log| {
            let node = open_node(options, &log, transport, SyncDriver::Thread, Box::new(machine))?;
            let served = Served::Replica(handle.insert(node.handle()).clone());
            let clock_start = Instant::now();
            Ok(Opened::new(served, Hosted::new(node, clock_start), clock_start))
        })?;
        let handle = handle.expect("the replica was opened");
        Ok(Replica { process, handle, cpus: CpuMask::current() })
    }

    /// Restores a backup from [`Handle::backup`] into this replica's empty directory.
    ///
    /// Call this before the replica's first start. [`Handle::init`] then creates a new cluster with
    /// the restored state. The other members can either restore the same backup or start empty. If
    /// you use a durable state machine, its storage must be empty on every member.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or the directory cannot be used. In that case, the directory
    /// is left empty.
    pub fn restore(&self, backup: impl io::Read) -> Result<RestoredBackup, StartError> {
        crate::backup::restore(backup, std::slice::from_ref(self))
    }

    /// Whether connections are authenticated with a secret or a certificate.
    pub(crate) fn is_authenticated(&self) -> bool {
        let mut settings = std::iter::empty::<bool>().chain([
            #[cfg(feature = "tcp")]
            self.secret.is_some(),
            #[cfg(feature = "tls")]
            self.tls.is_some(),
        ]);
        settings.any(|is_set| is_set)
    }

    /// Fails if `address` would expose an unauthenticated port beyond loopback.
    #[cfg(feature = "tcp")]
    fn check_exposure(&self, address: std::net::SocketAddr) -> Result<(), StartError> {
        let is_local = address.ip().to_canonical().is_loopback();
        if is_local || self.is_authenticated() || self.is_network_trusted {
            return Ok(());
        }
        Err(self.refusal(
            "secret",
            format!(
                "refusing to listen on {address} without authentication, because anyone who can \
                 connect could change the replicated state: set `Builder::secret` (generate one \
                 with `openssl rand -hex 32`) or `Builder::tls`, or call \
                 `Builder::trusted_network`"
            ),
        ))
    }

    /// Builds the transport for a replica or for a host of shards.
    fn take_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        match self.network {
            Network::Custom(_) => {}
            #[cfg(feature = "tcp")]
            Network::Streams(_) => self.check_connector_exposure()?,
            #[cfg(feature = "tcp")]
            _ => {
                self.check_addresses()?;
                self.check_exposure(self.listen_address()?)?;
            }
            #[cfg(not(feature = "tcp"))]
            Network::Tcp => {}
        }
        self.open_transport()
    }

    /// Builds the transport that [`Builder::start`] would use, so that you can benchmark it or run
    /// the conformance suite against it.
    ///
    /// # Errors
    /// Fails if the options are invalid, the device is missing, or the address cannot be bound.
    pub fn build_transport(mut self) -> Result<Box<dyn Transport>, StartError> {
        self.open_transport()
    }

    fn open_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        match std::mem::take(&mut self.network) {
            Network::Custom(_) if self.is_authenticated() || self.listen.is_some() => {
                Err(StartError::option(
                    "transport",
                    "`secret`, `tls` and `listen` have no effect on a custom `transport`: \
                     configure them in the transport itself, or use `connector` if it is a byte \
                     stream",
                ))
            }
            Network::Custom(transport) => Ok(transport),
            #[cfg(feature = "tcp")]
            Network::Streams(connector) => self.stream_transport(connector),
            network => {
                self.network = network;
                self.bind_transport()
            }
        }
    }

    pub(crate) fn node_options(&self) -> Result<NodeOptions, StartError> {
        let mut options = self.options.clone().unwrap_or_default();
        options.internal.node = self.node;
        set_members(&mut options, &self.members, &self.member_data)?;
        options.internal.describer = self.describer;
        options.internal.privileged = self.privileged;
        options.internal.subscription_filter.clone_from(&self.subscription_filter);

        let limit = crate::members::Configuration::ADDRESS_BYTES_MAX;
        if self.member_data.values().any(|data| data.len() > limit) {
            let message =
                format!("`member_data` is too long: the limit is {limit} bytes per member");
            return Err(StartError::option("member_data", message));
        }
        #[cfg(feature = "client")]
        {
            options.internal.client_address = self.announced_client_address();
        }

        for change in &self.adjustments.0 {
            change(&mut options);
        }
        if let Some(eligibility) = &self.leader_eligible {
            options.internal.leader_eligible = eligibility.clone();
        }
        let factor = crate::test_host::TimeoutFactor::from_environment();
        factor.map_err(|text| StartError::option("environment", text))?.apply(&mut options);
        options.internal.check_identity()?;
        options.check()?;
        Ok(options)
    }

    pub(crate) fn log_options(&self) -> Result<LogOptions, StartError> {
        let provided = self.storage_backend.durability();
        if let Some(required) = self.min_durability.filter(|required| *required > provided) {
            return Err(StartError::Durability {
                storage_backend: self.storage_backend,
                provided,
                required,
            });
        }

        let directory = match (&self.directory, self.storage_backend) {
            (Some(directory), _) if !directory.as_os_str().is_empty() => {
                check_option("directory", directory)?;
                directory.clone()
            }
            (_, StorageBackend::Memory) => PathBuf::new(),
            (_, storage_backend) => {
                let text = format!(
                    "the `{storage_backend}` storage backend needs a directory for the log: set \
                     `directory`"
                );
                return Err(StartError::option("directory", text));
            }
        };
        let segment_bytes = self.segment_bytes.unwrap_or(SEGMENT_BYTES);
        Ok(LogOptions { directory, medium: self.storage_backend, node: self.node, segment_bytes })
    }
}

#[cfg(feature = "tcp")]
pub(crate) fn resolve(
    option: &'static str,
    address: &str,
) -> Result<std::net::SocketAddr, StartError> {
    quorate_transport_tcp::listen_addresses(address).map(|addresses| addresses[0]).map_err(
        |error| {
            StartError::option(option, format!("cannot resolve '{address}' as HOST:PORT: {error}"))
        },
    )
}
