//! [`Host`], which runs many replicated state machines in one process.

use super::links::{Multiplexer, ShardId};
use super::members_file::MembersFile;
use super::{HostRunner, SyncPool};
use parking_lot::Mutex;
use quorate::hosting::RouteError;
use quorate::hosting::{Listener, Router, Template};
use quorate::options::{NodeOptions, OptionError};
use quorate::{AnyStateMachine, Builder, Handle, NodeId, StartError};
use quorate_consensus::Incarnation;
use quorate_ffi::thread::CpuMask;
use quorate_pmem_log::{Log, LogOptions, SyncDriver, open_medium};
use quorate_replica::{Node, check_directory, replica_span};
use quorate_transport::Transport;
use std::collections::BTreeMap;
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

/// Number of threads that run fsyncs for all shards.
const SYNC_THREADS: usize = 4;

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
    /// Dropped first, so that its clients are disconnected before the shards stop.
    listener: Option<Listener>,
    runner: HostRunner,
    syncs: SyncPool,
    handles: Handles,
    /// The CPUs for all shards, whichever thread opens them.
    cpus: CpuMask,
    /// The mutex is only there to make the host `Sync`. We don't hold it while opening a log.
    builder: Mutex<Template>,
}

/// The handles of the open shards. Clones share them.
#[derive(Clone, Debug, Default)]
struct Handles(Arc<Mutex<BTreeMap<u16, Handle>>>);

impl Handles {
    fn get(&self, id: u16) -> Option<Handle> {
        // A shard that panicked has stopped without going through `Host::close`.
        self.0.lock().get(&id).filter(|handle| !handle.is_stopped()).cloned()
    }
}

impl Router for Handles {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        let id = shard.ok_or(RouteError::NoShard)?;
        self.get(id).ok_or(RouteError::NotOpen { id })
    }
}

impl Host {
    /// Starts a host with no open shards. The limits in `builder` apply to each shard separately,
    /// and their defaults are much smaller than for a single replica.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the options are invalid or not supported for shards, or if the
    /// transport, the client port or a thread cannot be started.
    pub fn start(builder: Builder) -> Result<Self, StartError> {
        let mut builder = Template::new(builder, shard_options)?;
        let _span = replica_span(builder.node(), None).entered();
        let options = builder.node_options(builder.members())?;
        if options.dedicated_core.is_some() {
            let message = "shards do not support a dedicated core: remove `dedicated_core`";
            return Err(OptionError::new("dedicated_core", message).into());
        }
        if options.unstable.passive {
            return Err(OptionError::new(
                "passive",
                "shards do not support passive followers, because they share their connections: \
                 turn off `passive`",
            )
            .into());
        }

        // Otherwise the shards would silently ignore this log and start empty.
        if let Some(log) = builder.log_options().ok().filter(LogOptions::has_log) {
            return Err(OptionError::new(
                "directory",
                format!(
                    "{} contains the log of a single replica, which a shard host would ignore: \
                     move its files into the subdirectory `shard-ID`, or choose another directory",
                    log.directory.display()
                ),
            )
            .into());
        }

        let transport = builder.take_transport()?;
        let multiplexer = Multiplexer::new(transport, quorate::random());
        let syncs = SyncPool::start(SYNC_THREADS)?;
        let handles = Handles::default();
        let listener = builder.listen(handles.clone())?;
        let (spin, eligibility) = (options.unstable.spin, options.internal.leader_eligible);
        Ok(Self {
            listener,
            runner: HostRunner::start_watching(multiplexer, spin, eligibility)?,
            syncs,
            handles,
            cpus: CpuMask::current(),
            builder: Mutex::new(builder),
        })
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
        self.handles.get(id)
    }

    /// Returns the address that [`quorate::Client`]s connect to, if [`Builder::clients`] was set.
    /// This one port serves all open shards, and each client selects its shard with
    /// [`quorate::ClientOptions::shard`].
    #[must_use]
    pub fn clients_address(&self) -> Option<std::net::SocketAddr> {
        self.listener.as_ref().map(Listener::address)
    }

    /// Stops this host's replica of a shard in the background, as [`quorate::Replica::stop`] does,
    /// and notifies its peers.
    ///
    /// The log is kept, so you can open the shard again once [`Handle::is_stopped`] returns `true`.
    /// That doesn't happen until the state machine has returned from its current call. If you have
    /// removed this replica from the shard's members, close it and then delete its directory.
    pub fn close(&self, id: u16) {
        let mut handles = self.handles.0.lock();
        handles.remove(&id);
        self.runner.stop_shard(ShardId(id));
    }

    /// Returns `true` if the host's thread is running. The thread exits only when the host is
    /// dropped or when it panics.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.runner.is_running()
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
        self.host.cpus.for_new_threads(|| self.start(Box::new(machine)))
    }

    fn start(self, mut machine: Box<dyn AnyStateMachine>) -> Result<Handle, StartError> {
        let Self { host, id, members } = self;
        if !host.is_running() {
            let message =
                "the host's thread, which all shards share, has panicked. Start a new host";
            return Err(StartError::Thread(std::io::Error::other(message)));
        }
        let mut log = host.builder.lock().log_options()?;
        log.directory.push(format!("shard-{id}"));
        let file = MembersFile::read(&log)?;
        let given = file.complete(members);

        let mut members = given.clone();
        let builder = host.builder.lock();
        let own = builder.node();
        let _span = replica_span(own, Some(id)).entered();
        if members.is_empty() {
            members = builder.members().to_vec();
        } else if !members.iter().any(|(node, _)| *node == own) {
            let known = builder.members().iter().find(|(node, _)| *node == own);
            members.push(known.cloned().unwrap_or((own, String::new())));
        }
        let mut options = builder.node_options(&members)?;
        options.internal.shard = Some(id);
        drop(builder);

        members.retain(|(node, _)| *node != own);
        let transport = host
            .runner
            .open_among(ShardId(id), &members)
            .map_err(|error| OptionError::new("shard", error.to_string()))?;

        let medium = open_medium(log.medium, &log.directory)?;
        check_directory(&medium, &options, &*machine)?;

        let waker = transport.waker();
        let wake = Arc::new(move || waker.wake());
        let incarnation = Incarnation(quorate::random());
        let node = file.write_with(&given, || {
            let needed = quorate_replica::needed_log(&medium, &options, &mut *machine);
            let syncs = SyncDriver::Executor(&host.syncs);
            let (log, recovered) = Log::open_with(medium, &log, incarnation, wake, syncs, needed)?;
            Ok(Node::new(options, Box::new(transport), log, recovered, machine)?)
        })?;

        // The lock is held until the shard runs, so that a concurrent `close` stops it if and only
        // if it removes the handle.
        let mut handles = host.handles.0.lock();
        handles.insert(id, node.handle());
        Ok(host.runner.run(ShardId(id), node))
    }
}
