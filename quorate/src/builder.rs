//! [`Builder`] and [`Replica`]: configures and runs a replica.

use crate::options::{Durability, MediumKind, NodeOptions};
use crate::status::Status;
use crate::{AnyStateMachine, Handle, NodeId, Pending};
use parking_lot::Mutex;
use quorate_consensus::Incarnation;
use quorate_pmem_log::{Log, LogOptions, OpenError};
use quorate_replica::{
    LeaderEligibility, Node, NodeError, OptionError, RestoreError, RestoredBackup, Runner,
};
use quorate_transport::Transport;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Default size of a log segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// Why a replica could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The options are invalid or inconsistent.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The medium does not provide the required durability.
    #[error(
        "the medium `{medium}` survives {provided}, but {required} is required: choose another \
         medium, or require less"
    )]
    Durability {
        /// The medium.
        medium: MediumKind,
        /// Its durability.
        provided: Durability,
        /// The required durability.
        required: Durability,
    },
    /// The log could not be opened.
    #[error("the log cannot be opened: {0}")]
    Log(#[from] OpenError),
    /// A backup was not restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The transport could not start. The kind is [`io::ErrorKind::AddrInUse`] for a port that is
    /// taken, for example, and the error contains its cause.
    #[error(transparent)]
    Transport(io::Error),
    /// The port for clients could not be opened.
    #[error("cannot listen for clients at {address}: {source}")]
    ClientPort {
        /// The address of [`Builder::clients`].
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A file beside the log, or that of shared memory, cannot be used.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The log does not match the options, or its state cannot be restored.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The system could not create a thread.
    #[error("cannot start the replica's thread: {0}")]
    Thread(#[from] io::Error),
}

impl StartError {
    #[doc(hidden)]
    pub fn option(option: &'static str, message: impl Into<String>) -> Self {
        Self::Options(OptionError::new(option, message))
    }

    #[cfg(feature = "tcp")]
    pub(crate) fn of_bind(error: quorate_transport_tcp::BindError) -> Self {
        use quorate_transport_tcp::BindError;
        let kind = match &error {
            BindError::InUse { .. } => io::ErrorKind::AddrInUse,
            BindError::Listen { source, .. } | BindError::Poll(source) => source.kind(),
            BindError::Options(_) => io::ErrorKind::InvalidInput,
        };
        Self::Transport(io::Error::new(kind, error))
    }
}

/// Options of a replica. Created by [`Replica::builder`].
#[derive(Debug)]
pub struct Builder {
    pub(crate) node: NodeId,
    pub(crate) members: Vec<(NodeId, String)>,
    member_data: BTreeMap<NodeId, String>,
    pub(crate) directory: Option<PathBuf>,
    medium: MediumKind,
    min_durability: Option<Durability>,
    pub(crate) segment_bytes: Option<u64>,
    pub(crate) listen: Option<String>,
    #[cfg(feature = "tcp")]
    pub(crate) secret: Option<quorate_transport_tcp::Secret>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<quorate_transport_tcp::Tls>,
    #[cfg(feature = "client")]
    pub(crate) clients: Option<String>,
    #[cfg(feature = "client")]
    pub(crate) guard: crate::remote::Guard,
    pub(crate) is_network_trusted: bool,
    pub(crate) network: Network,
    pub(crate) adjustments: Adjustments,
    pub(crate) options: Option<NodeOptions>,
    leader_eligible: Option<LeaderEligibility>,
    /// The lock only lets threads share a builder.
    pub(crate) front_end: Option<Mutex<Box<dyn crate::front_end::FrontEnd>>>,
}

/// What carries the log between the replicas. The last choice of the caller counts.
#[derive(Debug, Default)]
pub(crate) enum Network {
    #[default]
    Tcp,
    #[cfg(feature = "rdma")]
    Rdma(Device, quorate_transport_rdma::AdapterOptions),
    /// The lock only lets threads share a builder.
    #[cfg(feature = "tcp")]
    Streams(Mutex<Box<dyn crate::streams::Connector>>),
    Custom(Box<dyn Transport>),
}

/// What carries one-sided writes.
#[cfg(feature = "rdma")]
#[derive(Debug)]
pub(crate) enum Device {
    Card,
    #[cfg(feature = "shm")]
    SharedMemory(PathBuf),
}

#[cfg(feature = "rdma")]
impl Device {
    /// The functions of the device: libibverbs, or shared memory.
    pub(crate) fn verbs(&self) -> Result<quorate_transport_rdma::verbs::Library, StartError> {
        match self {
            Self::Card => quorate_transport_rdma::verbs::Library::load()
                .map_err(|error| StartError::Transport(io::Error::other(error))),
            #[cfg(feature = "shm")]
            Self::SharedMemory(file) => quorate_transport_rdma::shm::library(file)
                .map_err(|source| StartError::File { path: file.clone(), source }),
        }
    }
}

type Adjustment = Box<dyn Fn(&mut NodeOptions) + Send + Sync>;

/// Changes of the default options, in order. Each shard of a host repeats them.
#[derive(Default)]
pub(crate) struct Adjustments(pub(crate) Vec<Adjustment>);

impl std::fmt::Debug for Adjustments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Adjustments").field(&self.0.len()).finish()
    }
}

/// A running replica. Dropping it stops it.
#[derive(Debug)]
pub struct Replica {
    /// Dropped first, so that its clients are disconnected before the replica stops.
    #[cfg(feature = "client")]
    listener: Option<crate::remote::Listener>,
    runner: Runner,
}

impl Replica {
    /// Configures the replica with the ID `node`, 1..=65535.
    #[must_use]
    pub fn builder(node: impl Into<NodeId>) -> Builder {
        Builder {
            node: node.into(),
            member_data: BTreeMap::new(),
            members: Vec::new(),
            directory: None,
            medium: MediumKind::File,
            min_durability: None,
            segment_bytes: None,
            listen: None,
            #[cfg(feature = "tcp")]
            secret: None,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "client")]
            clients: None,
            #[cfg(feature = "client")]
            guard: crate::remote::Guard::default(),
            is_network_trusted: false,
            network: Network::Tcp,
            adjustments: Adjustments::default(),
            options: None,
            leader_eligible: None,
            front_end: None,
        }
    }

    /// A handle for proposals and queries.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.runner.handle()
    }

    /// The current status, up to 50 ms old.
    #[must_use]
    pub fn status(&self) -> Status {
        self.runner.handle().status()
    }

    /// The metrics for Prometheus: see [`Handle::metrics`].
    #[must_use]
    pub fn metrics(&self) -> String {
        self.runner.handle().metrics()
    }

    /// Address of the port for [`crate::Client`]s, if there is one.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn clients_address(&self) -> Option<std::net::SocketAddr> {
        self.listener.as_ref().map(crate::remote::Listener::address)
    }

    /// Whether the replica's thread is running. It ends with [`Replica::stop`], or with a panic.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.runner.is_running()
    }

    /// Resolves when this replica serves requests, however long that takes: see [`Handle::ready`].
    #[must_use]
    pub fn ready(&self) -> Pending<()> {
        self.handle().ready()
    }

    /// Stops the replica and blocks until its state machine has returned from its last call and
    /// is dropped. Requests in flight fail.
    pub fn stop(mut self) {
        self.runner.stop();
    }

    /// The same as [`Replica::stop`] for async code. The replica also stops if the future is
    /// dropped.
    pub fn shutdown(self) -> impl Future<Output = ()> + Send {
        let (ended, pending) = Pending::channel();
        let stop = move || {
            self.stop();
            drop(ended);
        };
        // Without a thread, the closure is dropped here, and the replica with it.
        drop(quorate_ffi::thread::spawn("quorate-stop", stop));
        async move { drop(pending.await) }
    }
}

impl Builder {
    /// Peer addresses of the members, which get the IDs 1, 2, …
    #[must_use]
    pub fn members(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let numbered = (1..).zip(addresses);
        self.members = numbered.map(|(node, at)| (NodeId(node), at.into())).collect();
        self
    }

    /// Adds a member with its peer address. [`Handle::init`] creates a cluster of these members. A
    /// replica for an existing cluster needs itself and some members of that cluster.
    #[must_use]
    pub fn member(mut self, node: impl Into<NodeId>, address: impl Into<String>) -> Self {
        self.members.push((node.into(), address.into()));
        self
    }

    /// Sets what the application wants to find out about a member, usually its address for clients.
    /// [`Status::addresses`] shows it as `client`, from the first configuration on. Pass the same
    /// values to all initial members, as with their peer addresses; later ones get them replicated.
    /// [`Handle::change_member`] sets that of a new member, or changes one.
    #[must_use]
    pub fn member_data(mut self, node: impl Into<NodeId>, data: impl Into<String>) -> Self {
        self.member_data.insert(node.into(), data.into());
        self
    }

    /// Directory of the log. Not necessary for [`MediumKind::Memory`].
    #[must_use]
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Medium of the log. [`MediumKind::File`] by default.
    #[must_use]
    pub fn medium(mut self, medium: MediumKind) -> Self {
        self.medium = medium;
        self
    }

    /// Required durability: [`Builder::start`] fails if the medium does not provide it.
    #[must_use]
    pub fn min_durability(mut self, durability: Durability) -> Self {
        self.min_durability = Some(durability);
        self
    }

    /// Size of a log segment. 64 MiB by default. A larger command gets a file of its own.
    #[must_use]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.segment_bytes = Some(bytes);
        self
    }

    /// Listen address for peers, if it differs from the member's address.
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Sets the secret with which the replicas of the cluster authenticate each other: the same for
    /// all, with at least 16 random bytes. Beyond loopback a replica needs a secret, TLS, or
    /// [`Builder::trusted_network`]. [`crate::Secret::or`] changes it without an outage.
    #[cfg(feature = "tcp")]
    #[must_use]
    pub fn secret(mut self, secret: impl Into<crate::Secret>) -> Self {
        self.secret = Some(secret.into());
        self
    }

    /// Allows a replica without a secret and without TLS to listen on other addresses than
    /// loopback. Any process that reaches its ports can then act as a member or a client.
    #[must_use]
    pub fn trusted_network(mut self) -> Self {
        self.is_network_trusted = true;
        self
    }

    /// Encrypts the connections between replicas, and those of `Client`s. All replicas of the
    /// cluster must do so.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: crate::tls::Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Opens a port for [`crate::Client`]s in other processes. With port 0 the system chooses one:
    /// see [`Replica::clients_address`]. Beyond loopback, and at a replica with a secret, it needs
    /// [`Builder::client_secret`] or TLS. A replica with `rdma` or `shared_memory` also serves
    /// clients that way: see [`crate::client::ClientNetwork`].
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

    /// Transport to use instead of TCP. Of this method, `connector`, `rdma` and `shared_memory`,
    /// the last call counts. The transport authenticates its peers itself: [`Builder::start`] fails
    /// if `secret`, `tls` or `listen` is set.
    #[must_use]
    pub fn transport(mut self, transport: Box<dyn Transport>) -> Self {
        self.network = Network::Custom(transport);
        self
    }

    /// Replicates over RDMA, with the device of the listening address. The setup of connections,
    /// and peers without RDMA, use TCP. So does a replica without a device, until it has one.
    /// Its status reports that.
    #[cfg(feature = "rdma")]
    #[must_use]
    pub fn rdma(self) -> Self {
        self.rdma_with(quorate_transport_rdma::AdapterOptions::default())
    }

    /// [`Builder::rdma`] with another device, port or class of service, or with registered memory
    /// for [`crate::Handle::propose_with`].
    #[cfg(feature = "rdma")]
    #[must_use]
    pub fn rdma_with(mut self, adapter: quorate_transport_rdma::AdapterOptions) -> Self {
        self.network = Network::Rdma(Device::Card, adapter);
        self
    }

    /// Replicates the log by one-sided writes between processes of this machine. They run as the
    /// same user, in the same PID and network namespaces, and pass the same `file`, preferably on
    /// tmpfs (`/dev/shm`), which is created if it is missing. Messages use it, too. The setup, and
    /// all other peers, use TCP.
    ///
    /// Processes of this user may access each other's memory then, also where the kernel restricts
    /// it by default (`kernel.yama.ptrace_scope` 1).
    #[cfg(feature = "shm")]
    #[must_use]
    pub fn shared_memory(mut self, file: impl Into<PathBuf>) -> Self {
        self.network = Network::Rdma(Device::SharedMemory(file.into()), Default::default());
        self
    }

    /// Changes limits and timers.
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

    /// Whether this replica is eligible as leader. `is_eligible` runs about fifty times per second
    /// on the replica's thread. While it returns false, the replica does not campaign, and
    /// transfers leadership if it is the leader. A panic counts as true.
    #[must_use]
    pub fn leader_eligible(
        mut self,
        is_eligible: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        self.leader_eligible = Some(LeaderEligibility::new(is_eligible));
        self
    }

    /// Runs your service on the replica's thread, which saves two thread switches per command. Not
    /// available for shards.
    #[must_use]
    pub fn front_end(mut self, front_end: impl crate::front_end::FrontEnd) -> Self {
        self.front_end = Some(Mutex::new(Box::new(front_end)));
        self
    }

    /// Pins the replica's thread to this processor, where it polls without a pause: see
    /// [`NodeOptions::dedicated_core`]. Not available for shards.
    #[must_use]
    pub fn dedicated_core(self, core: usize) -> Self {
        self.adjust(move |options| options.dedicated_core = Some(core))
    }

    /// Sets all limits and timers at once; [`Builder::adjust`] changes some of them.
    #[must_use]
    pub fn options(mut self, options: NodeOptions) -> Self {
        self.options = Some(options);
        self
    }

    /// Starts the replica on its own thread.
    ///
    /// A replica with an empty directory belongs to no cluster, and creates none by itself. It
    /// waits until a member of its cluster reaches it, or until [`Handle::init`] creates a new one.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(mut self, machine: impl AnyStateMachine) -> Result<Replica, StartError> {
        let options = self.node_options()?;
        if let Some(node) =
            self.member_data.keys().find(|it| !options.internal.contacts.contains(it))
        {
            let message = format!("replica {node} has data, but is not among the members");
            return Err(StartError::option("member_data", message));
        }
        if options.passive {
            self.check_passive()?;
        }

        let transport = self.take_transport()?;
        let waker = transport.waker();
        let wake = Arc::new(move || waker.wake());
        let (log, recovered) = Log::open(&self.log_options()?, Incarnation(crate::random()), wake)?;
        #[cfg(feature = "client")]
        let options = self.with_client_address(options);
        let spin = options.spin;
        let node = Node::new(options, transport, log, recovered, Box::new(machine))?;
        #[cfg(feature = "client")]
        let listener = match &self.clients {
            Some(address) => Some(self.listen_for_clients(address, node.handle())?),
            None => None,
        };
        let front_end = self.front_end.map(Mutex::into_inner);
        #[cfg(feature = "client")]
        let front_end = front_end.or_else(|| listener.as_ref()?.front_end());
        Ok(Replica {
            #[cfg(feature = "client")]
            listener,
            runner: Runner::start_with(node, spin, front_end)?,
        })
    }

    /// Writes a backup of [`Handle::backup`] into the empty directory of this replica, before its
    /// first start. [`Handle::init`] then creates a new cluster with that state. The other members
    /// may have restored the same backup, or be empty. The storage of a durable state
    /// machine must be empty at every member.
    ///
    /// # Errors
    /// If the backup is damaged, or the directory cannot be used. That is empty again then.
    pub fn restore(&self, backup: impl io::Read) -> Result<RestoredBackup, StartError> {
        crate::backup::restore(backup, std::slice::from_ref(self))
    }

    /// Whether connections prove a secret or a certificate.
    pub(crate) fn is_authenticated(&self) -> bool {
        let mut settings = std::iter::empty::<bool>().chain([
            #[cfg(feature = "tcp")]
            self.secret.is_some(),
            #[cfg(feature = "tls")]
            self.tls.is_some(),
        ]);
        settings.any(|is_set| is_set)
    }

    /// Refuses a port beyond loopback that anything could use.
    #[cfg(feature = "tcp")]
    fn check_exposure(&self, address: std::net::SocketAddr) -> Result<(), StartError> {
        let is_local = address.ip().to_canonical().is_loopback();
        if is_local || self.is_authenticated() || self.is_network_trusted {
            return Ok(());
        }
        Err(StartError::option(
            "secret",
            format!(
                "anything that reaches {address} could change the replicated state: set \
             `Builder::secret` (`openssl rand -hex 32` creates one) or `Builder::tls`, or call \
             `Builder::trusted_network`"
            ),
        ))
    }

    /// The transport for a replica or a host.
    pub(crate) fn take_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        match self.network {
            Network::Custom(_) => {}
            #[cfg(feature = "tcp")]
            Network::Streams(_) => self.check_connector_exposure()?,
            #[cfg(feature = "tcp")]
            _ => self.check_exposure(self.listen_address()?)?,
            #[cfg(not(feature = "tcp"))]
            Network::Tcp => {}
        }
        self.open_transport()
    }

    /// The transport that [`Builder::start`] would use, to measure it or to run the conformance
    /// suite on it.
    ///
    /// # Errors
    /// Invalid options, no device, or the address cannot be bound.
    pub fn build_transport(mut self) -> Result<Box<dyn Transport>, StartError> {
        self.open_transport()
    }

    fn open_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        match std::mem::take(&mut self.network) {
            Network::Custom(_) if self.is_authenticated() || self.listen.is_some() => {
                Err(StartError::option(
                    "transport",
                    "`secret`, `tls` and `listen` have no effect on the transport that `transport` \
                     sets: configure them there, or use `connector` for a byte stream",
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
        self.node_options_among(&self.members)
    }

    pub(crate) fn node_options_among(
        &self,
        named: &[(NodeId, String)],
    ) -> Result<NodeOptions, StartError> {
        let mut members: Vec<NodeId> = named.iter().map(|(node, _)| *node).collect();
        members.sort_unstable();
        if members.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(StartError::option("members", "two members have the same ID"));
        }

        let mut options = self.options.clone().unwrap_or_default();
        options.internal.node = self.node;
        options.internal.contacts = members;
        options.internal.seed = crate::random();

        let limit = crate::members::Configuration::ADDRESS_BYTES_MAX;
        if self.member_data.values().any(|data| data.len() > limit) {
            let message = format!("the data of a member must have at most {limit} bytes");
            return Err(StartError::option("member_data", message));
        }
        let address = |(node, peer): &(NodeId, String)| crate::members::Address {
            node: *node,
            peer: peer.clone(),
            client: self.member_data.get(node).cloned().unwrap_or_default(),
        };
        options.internal.addresses = named.iter().map(address).collect();

        for change in &self.adjustments.0 {
            change(&mut options);
        }
        if let Some(eligibility) = &self.leader_eligible {
            options.internal.leader_eligible = eligibility.clone();
        }
        options.check_identity()?;
        options.check()?;
        Ok(options)
    }

    pub(crate) fn log_options(&self) -> Result<LogOptions, StartError> {
        let provided = self.medium.durability();
        if let Some(required) = self.min_durability.filter(|required| *required > provided) {
            return Err(StartError::Durability { medium: self.medium, provided, required });
        }

        let directory = match (&self.directory, self.medium) {
            (Some(directory), _) => directory.clone(),
            (None, MediumKind::Memory) => PathBuf::new(),
            (None, medium) => {
                let text = format!("the medium `{medium}` needs a directory");
                return Err(StartError::option("directory", text));
            }
        };
        let segment_bytes = self.segment_bytes.unwrap_or(SEGMENT_BYTES);
        Ok(LogOptions { directory, medium: self.medium, node: self.node, segment_bytes })
    }

    #[cfg(feature = "tcp")]
    fn listen_address(&self) -> Result<std::net::SocketAddr, StartError> {
        let own = self.members.iter().find(|(node, _)| *node == self.node);
        let listen = self.listen.as_ref().or(own.map(|(_, address)| address));
        let listen = listen.ok_or_else(|| {
            StartError::option("members", format!("replica {} is not among the members", self.node))
        })?;
        resolve(if self.listen.is_some() { "listen" } else { "members" }, listen)
    }

    /// The selection of the RDMA device: by the listen address, or by the address of the member if
    /// the replica listens on all addresses. `None` without RDMA.
    ///
    /// # Errors
    /// [`StartError::Options`] if the listen address is invalid.
    #[cfg(feature = "rdma")]
    pub fn rdma_options(
        &self,
    ) -> Result<Option<quorate_transport_rdma::AdapterOptions>, StartError> {
        let Network::Rdma(_, adapter) = &self.network else { return Ok(None) };
        let own = self.members.iter().find(|(node, _)| *node == self.node);
        let own = own.and_then(|(_, address)| resolve("members", address).ok());
        let candidates = [Some(self.listen_address()?), own].into_iter().flatten();
        let selected = candidates.map(|address| address.ip()).find(|ip| !ip.is_unspecified());
        let address = adapter.address.or(selected);
        Ok(Some(quorate_transport_rdma::AdapterOptions { address, ..adapter.clone() }))
    }

    /// Binds TCP, with RDMA if it is selected.
    #[cfg(feature = "tcp")]
    fn bind_transport(&self) -> Result<Box<dyn Transport>, StartError> {
        use quorate_transport_tcp::TcpTransport;
        let options = self.stream_options(self.listen_address()?)?;

        #[cfg(feature = "rdma")]
        if let Network::Rdma(device, _) = &self.network
            && let Some(adapter) = self.rdma_options()?
        {
            use quorate_transport_rdma::{RdmaOptions, RdmaTransport};
            let options = RdmaOptions { tcp: options, adapter };
            return match RdmaTransport::bind(&device.verbs()?, options) {
                Ok(transport) => Ok(Box::new(transport)),
                Err(quorate_transport_rdma::StartError::Tcp(error)) => {
                    Err(StartError::of_bind(error))
                }
                Err(error) => Err(StartError::Transport(io::Error::other(error))),
            };
        }

        Ok(Box::new(TcpTransport::bind(options).map_err(StartError::of_bind)?))
    }

    /// Checks that this replica can be a passive follower (decision 23, B6): its log is in memory.
    /// The transport then proves the fence of its device.
    #[cfg(feature = "rdma")]
    fn check_passive(&mut self) -> Result<(), StartError> {
        use quorate_transport_rdma::proof::FenceProof;
        if self.medium != MediumKind::Memory {
            return Err(StartError::option(
                "passive",
                format!(
                    "passive followers vote with their memory alone, and the medium `{}` is more \
                 durable: use `memory`, or omit `passive`",
                    self.medium
                ),
            ));
        }

        // The provider of a custom transport is responsible for its fence.
        if let Network::Custom(_) = self.network {
            return Ok(());
        }
        let Network::Rdma(_, adapter) = &mut self.network else {
            return Err(StartError::option(
                "passive",
                "passive followers require RDMA: select a device (`Builder::rdma`), or omit \
                 `passive`",
            ));
        };

        adapter.fence_proof =
            self.directory.clone().map_or(FenceProof::Required, FenceProof::StoredIn);
        Ok(())
    }

    #[cfg(not(feature = "rdma"))]
    fn check_passive(&self) -> Result<(), StartError> {
        Err(StartError::option(
            "passive",
            "passive followers require RDMA: omit `passive`, or build with the feature `rdma`",
        ))
    }

    /// Fails: this build has no transport.
    #[cfg(not(feature = "tcp"))]
    fn bind_transport(&self) -> Result<Box<dyn Transport>, StartError> {
        Err(StartError::option(
            "transport",
            "this build does not include TCP: set a transport, or build with the feature `tcp`",
        ))
    }
}

#[cfg(feature = "tcp")]
pub(crate) fn resolve(
    option: &'static str,
    address: &str,
) -> Result<std::net::SocketAddr, StartError> {
    quorate_transport_tcp::listen_addresses(address).map(|addresses| addresses[0]).map_err(
        |error| {
            StartError::option(
                option,
                format!("the address '{address}' is invalid ({error}): expected HOST:PORT"),
            )
        },
    )
}
