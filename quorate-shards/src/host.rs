//! [`Host`], which runs many replicated state machines in one process.

use crate::links::ShardId;
use crate::opener::Opener;
use quorate::hosting::{Opened, Process, Template};
use quorate::options::NodeOptions;
use quorate::status::{HostReport, Problem};
use quorate::{AnyStateMachine, Builder, Handle, NodeId, StartError};
use quorate_replica::Served;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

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
    options.event_bytes_max = Some(4 << 20);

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
/// By default, a new shard has the members that were set on the builder. Use a [`ShardBuilder`] to
/// give it different ones, and [`Handle::change_members`] to change them later.
///
/// Create a host with [`Host::start`]. You can share it between threads, and open and close shards
/// concurrently. Dropping it stops all shards.
#[derive(Debug)]
pub struct Host {
    process: Process,
    opener: Arc<Opener>,
}

impl Host {
    /// Starts a host with no open shards. The limits in `builder` apply to each shard separately,
    /// and their defaults are much smaller than for a single replica.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the options are invalid or not supported for shards, or if the
    /// transport, a port or a thread cannot be started.
    pub fn start(mut builder: Builder) -> Result<Self, StartError> {
        let template = Template::new(&mut builder, shard_options)?;
        let mut shared = None;
        let process = builder.launch(&template.options.clone(), |transport, root| {
            let (opener, scheduler) = Opener::new(template, transport, root)?;
            let opener = shared.insert(Arc::new(opener));
            Ok(Opened::new(Served::Host(opener.shards.clone()), scheduler, opener.clock_start))
        })?;
        Ok(Self { process, opener: shared.expect("the host was opened") })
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
    pub fn close(&self, id: u16) {
        let mut entries = self.opener.shards.entries();
        entries.remove(&id);
        self.opener.control.stop_shard(ShardId(id));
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
