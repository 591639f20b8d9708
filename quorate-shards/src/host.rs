//! [`Host`], which runs many replicated state machines in one process.

use crate::keeper::{Factory, Keeper};
use crate::leaders;
use crate::opener::Opener;
use quorate::hosting::{Opened, Process, Template};
use quorate::options::NodeOptions;
use quorate::status::{HostReport, Problem};
use quorate::{AnyStateMachine, Builder, Handle, NodeId, StartError};
use quorate_replica::{Budgets, Served};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

/// How many bytes of events a shard retains by default, and all shards of a host together.
const SHARD_EVENT_BYTES: usize = 4 << 20;
const HOST_EVENT_BYTES: usize = 256 << 20;

/// Sets defaults that are small enough to run a thousand shards in one process.
/// [`Builder::options`] and [`Builder::adjust`] override them.
fn shard_options(options: &mut NodeOptions) {
    options.command_bytes_max = 256 << 10;
    options.unstable.batch_bytes_max = 64 << 10;
    options.ring_bytes = 512 << 10;
    options.unstable.window_bytes_max = 4 << 20;
    options.window_slots_max = 1024;
    options.unstable.cache_bytes_max = 1 << 20;
    options.checkpoint_log_bytes = 8 << 20;
    options.log_tail_bytes = 2 << 20;

    // When all shards are active, a heartbeat waits for every other shard to run, on both hosts.
    options.heartbeat_interval = Duration::from_millis(100);
    options.election_timeout_min = Duration::from_millis(500);
    // Randomize elections, or a single host would take over all the shards that a crashed host led.
    options.campaign_delay_max = Duration::from_millis(100);
    options.unstable.quiesce_after_heartbeats = 2;
}

/// Runs many replicated state machines, called shards, in one process.
///
/// Each shard has its own log, leader and sessions, and fails independently. All shards share one
/// event loop thread, a few fsync threads, and the connections to other hosts. It is up to your
/// application to decide which keys go to which shard.
///
/// Start a host with [`Host::start_with`], and it owns its shards. Use [`Host::start`] if your
/// program decides which shards to open and where their leaders are. You can share a host between
/// threads, and open and close shards concurrently. Dropping it stops all shards.
#[derive(Debug)]
pub struct Host {
    /// Keeps the thread running that spreads the leaders, if the host owns its shards.
    leaders: Option<Sender<()>>,
    process: Process,
    opener: Arc<Opener>,
}

impl Host {
    /// Starts a host that owns its shards. It reopens those in its directory, and spreads their
    /// leaders over their hosts. The `quorate` command and [`quorate::admin::Hosts`] create, move,
    /// restore and delete them, through the [admin port](Builder::admin).
    ///
    /// `factory` returns the state machine for a shard's ID, in its initial state. If that has its
    /// own storage, it belongs in the directory that is passed along, which the host deletes with
    /// the replica. Create the directory if you need it.
    ///
    /// The limits in `builder` apply to each shard separately, and their defaults are much smaller
    /// than for a single replica. Only `event_bytes_max` and `checkpoint_bytes_per_second` are for
    /// all shards together.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the options are invalid or not supported for shards, if the
    /// transport, a port or a thread cannot be started, or if none of the stored shards can be
    /// opened. If only some cannot, the host starts, and its [health](Host::health) names them.
    pub fn start_with<F>(builder: Builder, factory: F) -> Result<Self, StartError>
    where
        F: Fn(u16, &Path) -> io::Result<Box<dyn AnyStateMachine>> + Send + Sync + 'static,
    {
        Self::launch(builder, Some(Box::new(factory)))
    }

    /// Starts a host with no open shards, which leaves it to your program to [open](Host::open)
    /// them after each start, to place their leaders and to delete their files. A value that you
    /// set for `event_bytes_max` applies to each shard.
    ///
    /// # Errors
    /// As for [`Host::start_with`].
    pub fn start(builder: Builder) -> Result<Self, StartError> {
        Self::launch(builder, None)
    }

    fn launch(mut builder: Builder, factory: Option<Box<Factory>>) -> Result<Self, StartError> {
        let mut template = Template::new(&mut builder, shard_options)?;
        let (options, is_owner) = (&mut template.options, factory.is_some());
        let event_bytes = match options.event_bytes_max {
            None => HOST_EVENT_BYTES,
            Some(bytes) if is_owner => bytes,
            Some(_) => usize::MAX,
        };
        options.event_bytes_max.get_or_insert(SHARD_EVENT_BYTES);
        options.internal.budgets = Some(Budgets::new(event_bytes));

        let (options, mut shared) = (options.clone(), None);
        let process = builder.launch(&options, |transport, root| {
            let (opener, scheduler) = Opener::new(template, transport, root)?;
            let opener = shared.insert(Arc::new(opener));
            let served = Served::Host(opener.shards.clone());
            let mut opened = Opened::new(served, scheduler, opener.clock_start);
            if let Some(factory) = factory {
                opened.owner = Some(Arc::new(Keeper::start(Arc::clone(opener), factory)?));
            }
            Ok(opened)
        })?;
        let opener = shared.expect("the host was opened");
        let spread = || leaders::spread(opener.shards.clone(), options.priority);
        Ok(Self { leaders: is_owner.then(spread).transpose()?, process, opener })
    }

    /// Starts this host's replica of shard `id`, which must be in `0..=16383`.
    ///
    /// The shard's log is stored in the subdirectory `shard-ID`. If there is no log yet, the
    /// replica waits until it joins the shard's existing members or until you create the shard with
    /// [`Handle::init`], just like a single replica. If the log was previously opened with a
    /// [`ShardBuilder`], the members given there are used again.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the replica cannot start, or if the shard is already open on
    /// this host.
    pub fn open(&self, id: u16, machine: impl AnyStateMachine) -> Result<Handle, StartError> {
        self.shard(id).open(machine)
    }

    /// Returns a builder for opening shard `id` (`0..=16383`) with its own list of members.
    #[must_use]
    pub fn shard(&self, id: u16) -> ShardBuilder<'_> {
        ShardBuilder { host: self, id, members: Vec::new() }
    }

    /// Returns the handle for shard `id`, or `None` if it is not open on this host.
    #[must_use]
    pub fn handle(&self, id: u16) -> Option<Handle> {
        self.opener.shards.get(id)
    }

    /// Returns the shards that are open on this host, ordered by ID.
    #[must_use]
    pub fn shards(&self) -> Vec<(u16, Handle)> {
        self.opener.shards.running()
    }

    /// Checks the host, and returns one verdict for all of its shards. This is what `quorate
    /// status` shows. It commits an empty write in about one shard per peer, and judges the others
    /// by their status. It needs no particular async runtime.
    pub async fn health(&self) -> HostReport {
        self.opener.shards.health().await
    }

    /// Returns the host's metrics in the Prometheus text format: sums, including those from each
    /// shard's [`Handle::add_metrics`], and a few series per shard. This wakes no idle shard.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.opener.shards.metrics()
    }

    /// Adds your own problems to the host's verdict, as [`Handle::report_problems`] does for a
    /// replica. Other hosts don't learn of them.
    pub fn report_problems(&self, source: &str, problems: impl IntoIterator<Item = Problem>) {
        Served::Host(self.opener.shards.clone()).report_problems(source, problems);
    }

    /// Returns the address that [`quorate::Client`]s connect to, if [`Builder::clients`] was set.
    /// This one port serves all open shards, and each client selects its shard with
    /// [`quorate::ClientOptions::shard`].
    #[must_use]
    pub fn clients_address(&self) -> Option<SocketAddr> {
        self.process.clients_address()
    }

    /// Returns the address of the [admin port](Builder::admin), if there is one.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.process.admin_address()
    }

    /// Returns the address of the [monitoring port](Builder::monitoring), if there is one.
    #[must_use]
    pub fn monitoring_address(&self) -> Option<SocketAddr> {
        self.process.monitoring_address()
    }

    /// Stops this host's replica of a shard in the background, as [`quorate::Replica::stop`] does,
    /// and notifies its peers.
    ///
    /// The log is kept, so you can open the shard again once [`Handle::is_stopped`] returns `true`.
    /// That doesn't happen until the state machine has returned from its current call. If you have
    /// removed this replica from the shard's members, close it and then delete its directory.
    ///
    /// A host that owns its shards reports a closed one as a problem, and reopens it at its next
    /// start.
    pub fn close(&self, id: u16) {
        self.opener.close(id, self.leaders.is_some());
    }

    /// Returns `true` if the host's thread is running. The thread exits only when the host is
    /// dropped or when it panics.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.process.driver.is_running()
    }
}

/// Opens a shard with its own list of members. Create one with [`Host::shard`].
#[derive(Debug)]
pub struct ShardBuilder<'a> {
    host: &'a Host,
    id: u16,
    members: Vec<(NodeId, String)>,
}

impl ShardBuilder<'_> {
    /// Adds a member to this shard, given its host's peer address. If you add any, they replace the
    /// members from the host's builder. The local host is always included.
    #[must_use]
    pub fn member(mut self, node: impl Into<NodeId>, address: impl Into<String>) -> Self {
        self.members.push((node.into(), address.into()));
        self
    }

    /// Starts the replica. See [`Host::open`].
    ///
    /// # Errors
    /// Returns a [`StartError`] if the replica cannot start, or if the shard is already open on
    /// this host.
    pub fn open(self, machine: impl AnyStateMachine) -> Result<Handle, StartError> {
        self.host.opener.open(self.id, self.members, Box::new(machine))
    }
}
