//! [`Host`]: many replicated state machines in one process.

use super::links::{Multiplexer, ShardId};
use super::{HostRunner, SyncPool};
use crate::builder::{Builder, StartError};
use crate::{Handle, NodeId, NodeOptions, StateMachine};
use quorate_consensus::Incarnation;
use quorate_pmem_log::Log;
use quorate_replica::Node;
use quorate_transport::Transport;
use std::sync::Arc;

/// Default limits of a shard, so that a process can have a thousand of them. [`Builder::options`]
/// and [`Builder::adjust`] change them.
fn shard_options(options: &mut NodeOptions) {
    options.command_bytes_max = 256 << 10;
    options.batch_bytes_max = 64 << 10;
    options.ring_bytes = 512 << 10;
    options.consensus.window_bytes_max = 4 << 20;
    options.consensus.window_slots_max = 1024;
    options.consensus.cache_bytes_max = 1 << 20;
    options.consensus.quiesce_after_heartbeats = 8;
}

/// Threads for the fsyncs of all shards.
const SYNC_THREADS: usize = 4;

/// Default size of a shard's log segment.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Many replicated state machines in one process, called *shards*. Created by [`Builder::host`].
/// Dropping it stops all shards.
///
/// Each shard has its own log, leader, sessions and failures. The shards share one thread, a few
/// threads for fsyncs, and the connections to the other processes.
///
/// The application assigns keys to shards. The initial members of a shard are those of the builder,
/// or those of its [`ShardBuilder`]. [`Handle::change_members`] changes them for one shard.
#[derive(Debug)]
pub struct Host {
    runner: HostRunner,
    syncs: SyncPool,
    builder: Builder,
}

impl Builder {
    /// Starts a [`Host`] for many replicated state machines instead of a single replica. The
    /// limits apply to each of them, and have much smaller defaults.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn host(self) -> Result<Host, StartError> {
        if self.node_options()?.dedicated_core.is_some() {
            return Err(StartError::Options(
                "a host has no dedicated core: omit `dedicated_core`".into(),
            ));
        }
        if self.front_end.is_some() {
            return Err(StartError::Options("a host runs no front end: omit `front_end`".into()));
        }
        #[cfg(feature = "client")]
        if self.clients.is_some() {
            return Err(StartError::Options(
                "a host has no port for clients: omit `clients`".into(),
            ));
        }
        Host::start(self)
    }
}

impl Host {
    fn start(mut builder: Builder) -> Result<Self, StartError> {
        if builder.node_options()?.passive {
            return Err(StartError::Options(
                "the shards of a host share their connections, which passive followers do not \
                 support: omit `passive`"
                    .into(),
            ));
        }

        let transport = builder.take_transport()?;
        let multiplexer = Multiplexer::new(transport, crate::random());
        // The defaults of shards come before the changes of the user.
        if builder.options.is_none() {
            builder.adjustments.0.insert(0, Box::new(shard_options));
        }
        builder.segment_bytes.get_or_insert(SEGMENT_BYTES);
        let spin = builder.node_options()?.spin;
        let syncs = SyncPool::start(SYNC_THREADS)?;
        Ok(Self { runner: HostRunner::start(multiplexer, spin)?, syncs, builder })
    }

    /// Starts this process's replica of shard `id` (0..=16383). Its log is in the subdirectory
    /// `shard-ID`. Bootstrap and restart are the same as for a single replica.
    ///
    /// # Errors
    /// [`StartError`], also if the shard is open in this process.
    pub fn open(&self, id: u16, machine: impl StateMachine) -> Result<Handle, StartError> {
        self.shard(id).open(machine)
    }

    /// Configures this process's replica of shard `id` (0..=16383) with members of its own.
    #[must_use]
    pub fn shard(&self, id: u16) -> ShardBuilder<'_> {
        ShardBuilder { host: self, id, members: Vec::new(), join: self.builder.join }
    }

    /// Stops this process's replica of a shard and notifies its peers. Requests in flight fail. The
    /// log remains, and the shard can be opened again after it has stopped
    /// ([`Handle::is_stopped`]). After the replica was removed from the shard's members, close it
    /// and delete its directory.
    pub fn close(&self, id: u16) {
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
    join: bool,
}

impl ShardBuilder<'_> {
    /// Adds an initial member of this shard with the peer address of its process, or with
    /// [`ShardBuilder::join`] a current member. Replaces the members of the builder. This process
    /// is included automatically.
    #[must_use]
    pub fn member(mut self, node: u16, address: impl Into<String>) -> Self {
        self.members.push((NodeId(node), address.into()));
        self
    }

    /// Joins an existing shard instead of bootstrapping one. The replica is idle until it is added.
    #[must_use]
    pub fn join(mut self) -> Self {
        self.join = true;
        self
    }

    /// Starts the replica: see [`Host::open`].
    ///
    /// # Errors
    /// [`StartError`]; also if the shard is open in this process.
    pub fn open(self, machine: impl StateMachine) -> Result<Handle, StartError> {
        let Self { host, id, mut members, join } = self;
        let own = host.builder.node;
        if members.is_empty() {
            members = host.builder.members.clone();
        } else if !members.iter().any(|(node, _)| *node == own) {
            let known = host.builder.members.iter().find(|(node, _)| *node == own);
            members.push(known.cloned().unwrap_or((own, String::new())));
        }
        let options = host.builder.node_options_among(&members, join)?;

        members.retain(|(node, _)| *node != own);
        let transport = host
            .runner
            .open_among(ShardId(id), &members)
            .map_err(|error| StartError::Options(error.to_string()))?;

        let mut log = host.builder.log_options()?;
        log.directory.push(format!("shard-{id}"));
        let waker = transport.waker();
        let wake = Arc::new(move || waker.wake());
        let incarnation = Incarnation(crate::random());
        let (log, recovered) = Log::open_with(&log, incarnation, wake, &host.syncs)?;
        let node = Node::new(options, Box::new(transport), log, recovered, Box::new(machine))?;
        Ok(host.runner.run(ShardId(id), node))
    }
}
