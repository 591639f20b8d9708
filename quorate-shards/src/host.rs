//! [`Host`]: many replicated state machines in one process.

use super::links::{Multiplexer, ShardId};
use super::members_file::MembersFile;
use super::{HostRunner, SyncPool};
use parking_lot::Mutex;
use quorate::hosting::RouteError;
use quorate::hosting::{Listener, Router, Template};
use quorate::options::NodeOptions;
use quorate::{AnyStateMachine, Builder, Handle, NodeId, StartError};
use quorate_consensus::Incarnation;
use quorate_pmem_log::{Log, LogOptions};
use quorate_replica::Node;
use quorate_transport::Transport;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Default limits of a shard, so that a process can have a thousand of them. [`Builder::options`]
/// and [`Builder::adjust`] change them.
fn shard_options(options: &mut NodeOptions) {
    options.command_bytes_max = 256 << 10;
    options.batch_bytes_max = 64 << 10;
    options.ring_bytes = 512 << 10;
    options.window_bytes_max = 4 << 20;
    options.window_slots_max = 1024;
    options.cache_bytes_max = 1 << 20;
    options.checkpoint_log_bytes = 8 << 20;
    options.log_tail_bytes = 2 << 20;

    // When all shards are active, a heartbeat waits for the turns of all others, at both ends.
    options.heartbeat_interval = Duration::from_millis(100);
    options.election_timeout_min = Duration::from_millis(500);
    options.election_timeout_max = Duration::from_millis(1_000);
    // Otherwise one host would take over all shards of a host that has crashed.
    options.campaign_delay_max = Duration::from_millis(100);
    options.quiesce_after_heartbeats = 2;
}

/// Threads for the fsyncs of all shards.
const SYNC_THREADS: usize = 4;

/// Default size of a shard's log segment. An empty log fills two of them with zeros.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Many replicated state machines in one process, called *shards*. Created by [`Host::start`].
/// Dropping it stops all shards. Threads may share it, and open and close shards at the same time.
///
/// Each shard has its own log, leader, sessions and failures. The shards share one thread, a few
/// threads for fsyncs, and the connections to the other processes.
///
/// The application assigns keys to shards. The initial members of a shard are those of the builder,
/// or those of its [`ShardBuilder`]. [`Handle::change_members`] changes them for one shard.
#[derive(Debug)]
pub struct Host {
    /// Dropped first, so that its clients are disconnected before the shards stop.
    listener: Option<Listener>,
    runner: HostRunner,
    syncs: SyncPool,
    handles: Handles,
    /// The lock only lets threads share the builder. It is not held while a log is opened.
    builder: Mutex<Template>,
}

/// The handles of the open shards. Clones share them.
#[derive(Clone, Debug, Default)]
struct Handles(Arc<Mutex<BTreeMap<u16, Handle>>>);

impl Handles {
    fn get(&self, id: u16) -> Option<Handle> {
        // A shard may have ended without `Host::close`, by a panic.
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
    /// Starts a host instead of a single replica. The limits of `builder` apply to each shard, and
    /// have much smaller defaults.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(builder: Builder) -> Result<Self, StartError> {
        let mut builder = Template::new(builder, shard_options, SEGMENT_BYTES)?;
        let options = builder.node_options(builder.members())?;
        if options.dedicated_core.is_some() {
            let message = "a host has no dedicated core: omit `dedicated_core`";
            return Err(StartError::option("dedicated_core", message));
        }
        if options.passive {
            return Err(StartError::option(
                "passive",
                "the shards of a host share their connections, which passive followers do not \
                 support: omit `passive`",
            ));
        }

        // Otherwise the shards would start empty beside it.
        if let Some(log) = builder.log_options().ok().filter(LogOptions::has_log) {
            return Err(StartError::option(
                "directory",
                format!(
                    "{} has the log of a single replica, which a host does not read: move its files \
                 into the subdirectory `shard-ID`, or choose another directory",
                    log.directory.display()
                ),
            ));
        }

        let transport = builder.take_transport()?;
        let multiplexer = Multiplexer::new(transport, quorate::random());
        let syncs = SyncPool::start(SYNC_THREADS)?;
        let handles = Handles::default();
        let listener = builder.listen(handles.clone())?;
        Ok(Self {
            listener,
            runner: HostRunner::start(multiplexer, options.spin)?,
            syncs,
            handles,
            builder: Mutex::new(builder),
        })
    }

    /// Starts this process's replica of shard `id` (0..=16383). Its log is in the subdirectory
    /// `shard-ID`. Like a single replica, it waits without a log until it joins its shard, or until
    /// [`Handle::init`] creates that. If the log was opened by a [`ShardBuilder`], its members
    /// apply again.
    ///
    /// # Errors
    /// [`StartError`], also if the shard is open in this process.
    pub fn open(&self, id: u16, machine: impl AnyStateMachine) -> Result<Handle, StartError> {
        self.shard(id).open(machine)
    }

    /// Configures this process's replica of shard `id` (0..=16383) with members of its own.
    #[must_use]
    pub fn shard(&self, id: u16) -> ShardBuilder<'_> {
        ShardBuilder { host: self, id, members: Vec::new() }
    }

    /// The handle of shard `id`, if it is open in this process.
    #[must_use]
    pub fn handle(&self, id: u16) -> Option<Handle> {
        self.handles.get(id)
    }

    /// Address of the port for [`quorate::Client`]s ([`Builder::clients`]), if there is one. It
    /// serves all open shards: a client selects one with [`quorate::ClientOptions::shard`].
    #[must_use]
    pub fn clients_address(&self) -> Option<std::net::SocketAddr> {
        self.listener.as_ref().map(Listener::address)
    }

    /// Stops this process's replica of a shard and notifies its peers. Requests in flight fail. The
    /// log remains, and the shard can be opened again after it has stopped
    /// ([`Handle::is_stopped`]), which includes a running call of its state machine. After the
    /// replica was removed from the shard's members, close it and delete its directory.
    pub fn close(&self, id: u16) {
        let mut handles = self.handles.0.lock();
        handles.remove(&id);
        self.runner.stop_shard(ShardId(id));
    }

    /// Whether the host's thread is running. It ends with the host, or with a panic.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.runner.is_running()
    }
}

/// Options of a shard's replica. Created by [`Host::shard`].
#[derive(Debug)]
pub struct ShardBuilder<'a> {
    host: &'a Host,
    id: u16,
    members: Vec<(NodeId, String)>,
}

impl ShardBuilder<'_> {
    /// Adds a member of this shard with the peer address of its process. Replaces the members of
    /// the builder. This process is included automatically.
    #[must_use]
    pub fn member(mut self, node: impl Into<NodeId>, address: impl Into<String>) -> Self {
        self.members.push((node.into(), address.into()));
        self
    }

    /// Starts the replica: see [`Host::open`].
    ///
    /// # Errors
    /// [`StartError`]; also if the shard is open in this process.
    pub fn open(self, machine: impl AnyStateMachine) -> Result<Handle, StartError> {
        let Self { host, id, members } = self;
        if !host.is_running() {
            let message = "the host has ended by a panic: start it again";
            return Err(StartError::Thread(std::io::Error::other(message)));
        }
        let mut log = host.builder.lock().log_options()?;
        log.directory.push(format!("shard-{id}"));
        let file = MembersFile::read(&log)?;
        let given = file.complete(members);

        let mut members = given.clone();
        let builder = host.builder.lock();
        let own = builder.node();
        if members.is_empty() {
            members = builder.members().to_vec();
        } else if !members.iter().any(|(node, _)| *node == own) {
            let known = builder.members().iter().find(|(node, _)| *node == own);
            members.push(known.cloned().unwrap_or((own, String::new())));
        }
        let options = builder.node_options(&members)?;
        drop(builder);

        members.retain(|(node, _)| *node != own);
        let transport = host
            .runner
            .open_among(ShardId(id), &members)
            .map_err(|error| StartError::option("shard", error.to_string()))?;

        file.write(&given)?;
        let waker = transport.waker();
        let wake = Arc::new(move || waker.wake());
        let incarnation = Incarnation(quorate::random());
        let (log, recovered) = Log::open_with(&log, incarnation, wake, &host.syncs)?;
        let node = Node::new(options, Box::new(transport), log, recovered, Box::new(machine))?;

        // The lock is held until the shard runs, so that a concurrent `close` stops it if and only
        // if it removes the handle.
        let mut handles = host.handles.0.lock();
        handles.insert(id, node.handle());
        Ok(host.runner.run(ShardId(id), node))
    }
}
