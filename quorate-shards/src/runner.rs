//! [`HostRunner`], which runs many replicas on one thread and over one transport.

use super::links::{Multiplexer, ShardError, ShardId, ShardTransport};
use super::scheduler::{Control, Scheduler};
use quorate_consensus::NodeId;
use quorate_replica::threads::{Driver, Hosted, Polling};
use quorate_replica::{Handle, LeaderEligibility, Node};
use std::time::{Duration, Instant};

/// Runs many replicas on one thread.
///
/// Each replica is a shard with its own state machine, log and leader, and a failure in one doesn't
/// affect the others. Dropping the runner stops them all.
#[derive(Debug)]
pub struct HostRunner {
    control: Control,
    /// Start of the monotonic clock.
    start: Instant,
    driver: Driver,
}

impl HostRunner {
    /// Starts the thread, which uses `multiplexer` for its connections. `spin` works like
    /// [`quorate::options::UnstableOptions::spin`].
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn start(multiplexer: Multiplexer, spin: Duration) -> std::io::Result<Self> {
        Self::start_watching(multiplexer, spin, LeaderEligibility::default())
    }

    pub(super) fn start_watching(
        multiplexer: Multiplexer,
        spin: Duration,
        eligibility: LeaderEligibility,
    ) -> std::io::Result<Self> {
        let (mut shards, control) = Scheduler::new(multiplexer);
        shards.watch(eligibility);
        shards.close_on_threads();
        let start = Instant::now();
        let driver = Driver::start("quorate-host", shards, None, start, Polling::Adaptive(spin))?;
        Ok(Self { control, start, driver })
    }

    /// Creates the transport for a new shard, with the multiplexer's initial peers. Next, build a
    /// [`Node`] on that transport and pass it to [`HostRunner::run`].
    ///
    /// # Errors
    /// Returns a [`ShardError`] if the shard is already open or its ID is too large.
    pub fn open(&self, id: ShardId) -> Result<ShardTransport, ShardError> {
        self.control.open(id)
    }

    /// Like [`HostRunner::open`], but with the given peers and addresses. They apply until the
    /// shard's replicated configuration replaces them.
    ///
    /// # Errors
    /// Returns a [`ShardError`] if the shard is already open, its ID is too large, or a peer is
    /// rejected.
    pub fn open_among(
        &self,
        id: ShardId,
        peers: &[(NodeId, String)],
    ) -> Result<ShardTransport, ShardError> {
        self.control.open_among(id, peers)
    }

    /// Runs a shard. Its transport must come from [`HostRunner::open`], or the shard won't run and
    /// its requests will fail.
    pub fn run(&self, id: ShardId, node: Node) -> Handle {
        let handle = node.handle();
        self.control.run(id, Hosted::new(node, self.start));
        handle
    }

    /// Stops a shard. Requests in flight fail. The shard ID may be opened again when the shard has
    /// stopped ([`Handle::is_stopped`]).
    pub fn stop_shard(&self, id: ShardId) {
        self.control.stop_shard(id);
    }

    /// Returns `true` if the runner's thread is running. It exits only after [`HostRunner::stop`],
    /// or if Quorate itself panics.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running()
    }

    /// Stops all shards and releases their files. This waits for the threads to exit, so it blocks
    /// while a state machine is still busy.
    pub fn stop(&mut self) {
        self.control.stop();
        self.driver.join();
    }
}

impl Drop for HostRunner {
    fn drop(&mut self) {
        self.stop();
    }
}
