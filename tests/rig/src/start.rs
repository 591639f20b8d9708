//! Builds replicas for tests.

use quorate_consensus::{Incarnation, NodeId};
use quorate_pmem_log::{Log, LogOptions, MappedMedium, Medium, SyncDriver};
use quorate_replica::{
    AnyStateMachine, Handle, Initialized, Node, NodeError, NodeOptions, Pending,
};
use quorate_support::network::MemoryNetwork;
use quorate_transport::Transport;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Replicas 1, 2 and 3.
#[must_use]
pub fn members() -> Vec<NodeId> {
    (1..=3).map(NodeId).collect()
}

/// The other two replicas.
#[must_use]
pub fn peers_of(node: NodeId) -> Vec<NodeId> {
    members().into_iter().filter(|peer| *peer != node).collect()
}

/// A random number, for example for a session ID that must be unique across restarts.
#[must_use]
pub fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// Asks a replica to create its cluster as soon as all members run, and does not wait for that.
pub fn init(handle: &Handle) {
    // Keep the requests, because dropping one would cancel it.
    static REQUESTS: Mutex<Vec<Pending<Initialized>>> = Mutex::new(Vec::new());
    REQUESTS.lock().unwrap().push(handle.init_with(Duration::ZERO, Duration::MAX));
}

/// Configuration of a test replica. Tests change what they need.
#[derive(Debug)]
pub struct Start {
    /// Limits and timers.
    pub options: NodeOptions,
    /// Medium of the log.
    pub medium: Arc<dyn Medium>,
    /// Segment size of the log in bytes.
    pub segment_bytes: u64,
    /// Storage incarnation for a new log.
    pub incarnation: Incarnation,
    /// Whether the replica gets an [`init`] if it has no cluster. By default replica 1 does.
    pub inits: bool,
}

impl Start {
    /// One of three initial members, with an empty log in memory and small rings. The seed and the
    /// incarnation depend only on the node, so that manually stepped tests are deterministic.
    #[must_use]
    pub fn of(node: NodeId) -> Self {
        let mut options = NodeOptions::new(node, members(), node.0.into());
        options.ring_bytes = 1 << 20;
        options.command_bytes_max = 512 << 10;
        Self {
            options,
            medium: Arc::new(MappedMedium::memory()),
            segment_bytes: 16 << 20,
            incarnation: Incarnation(100 + u64::from(node.0)),
            inits: node == NodeId(1),
        }
    }

    /// The same with a random seed and incarnation.
    #[must_use]
    pub fn at_random(node: NodeId) -> Self {
        let mut start = Self::of(node);
        start.options.internal.seed = random();
        start.incarnation = Incarnation(random());
        start
    }

    /// Opens the log and creates the replica.
    ///
    /// # Errors
    /// Fails as [`Node::new`] does. Panics if the log does not open.
    pub fn try_node(
        self,
        transport: Box<dyn Transport>,
        mut machine: impl AnyStateMachine,
    ) -> Result<Node, NodeError> {
        let log = LogOptions {
            directory: PathBuf::new(),
            medium: self.medium.profile().kind,
            node: self.options.internal.node,
            segment_bytes: self.segment_bytes,
        };

        let waker = transport.waker();
        let wake = Arc::new(move || waker.wake());
        let needed = quorate_replica::needed_log(&self.medium, &self.options, &mut machine);
        let (log, recovered) =
            Log::open_with(self.medium, &log, self.incarnation, wake, SyncDriver::Thread, needed)
                .unwrap();
        let node = Node::new(self.options, transport, log, recovered, Box::new(machine))?;
        if self.inits && node.cluster().is_none() {
            init(&node.handle());
        }
        Ok(node)
    }

    /// Opens the log and creates the replica, which must be eligible.
    #[must_use]
    pub fn node(self, transport: impl Transport + 'static, machine: impl AnyStateMachine) -> Node {
        self.try_node(Box::new(transport), machine).unwrap()
    }

    /// The same, connected to `network`.
    #[must_use]
    pub fn node_in(self, network: &MemoryNetwork, machine: impl AnyStateMachine) -> Node {
        let node = self.options.internal.node;
        self.node(network.endpoint(node, &peers_of(node)), machine)
    }
}
