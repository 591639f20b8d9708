//! [`HostRunner`]: many replicas on one thread, over one transport. Each is a shard: it has its own
//! state machine, log and leader, and a failure does not affect the others.

use super::links::{Multiplexer, ShardError, ShardId, ShardTransport};
use super::scheduler::{Control, Scheduler};
use quorate_consensus::NodeId;
use quorate_replica::threads::{Driver, Hosted, Polling};
use quorate_replica::{Handle, Node};
use std::time::{Duration, Instant};

/// Many replicas on one thread. Dropping it stops them.
#[derive(Debug)]
pub struct HostRunner {
    control: Control,
    /// Start of the monotonic clock.
    start: Instant,
    driver: Driver,
}

impl HostRunner {
    /// Starts the thread over the links of `multiplexer`. For `spin`, see
    /// [`quorate::options::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start(multiplexer: Multiplexer, spin: Duration) -> std::io::Result<Self> {
        let (mut shards, control) = Scheduler::new(multiplexer);
        shards.close_on_threads();
        let start = Instant::now();
        let driver = Driver::start("quorate-host", shards, None, start, Polling::Adaptive(spin))?;
        Ok(Self { control, start, driver })
    }

    /// Creates the transport of a new shard, with the peers of the multiplexer.
    /// [`HostRunner::run`] must follow with a [`Node`] that uses it.
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open(&self, id: ShardId) -> Result<ShardTransport, ShardError> {
        self.control.open(id)
    }

    /// The same with the given peers and their addresses, until the shard's own configurations
    /// replace them.
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open_among(
        &self,
        id: ShardId,
        peers: &[(NodeId, String)],
    ) -> Result<ShardTransport, ShardError> {
        self.control.open_among(id, peers)
    }

    /// Runs a shard whose transport comes from [`HostRunner::open`]. Without that call the shard
    /// does not run, and its requests fail.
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

    /// Whether the shards run. They end only by [`HostRunner::stop`] or by a panic of this library.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running()
    }

    /// Stops all shards and releases their files. Waits for the end of the threads, and so for a
    /// state machine that is still busy.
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
