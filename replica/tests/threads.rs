//! A test cluster of three replicas on real threads. Its logs are small and survive a restart, and
//! their size never triggers a checkpoint.

use crate::runner::Runner;
use quorate_consensus::NodeId;
use quorate_pmem_log::{StorageBackend, open_medium};
use quorate_replica::{Node, NodeOptions, StateMachine};
use quorate_rig::Start;
use quorate_support::network::MemoryNetwork;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) struct Cluster {
    pub(crate) network: MemoryNetwork,
    pub(crate) home: tempfile::TempDir,
    pub(crate) adjust: fn(&mut NodeOptions),
    pub(crate) medium: StorageBackend,
}

impl Cluster {
    pub(crate) fn new(seed: u64, adjust: fn(&mut NodeOptions)) -> Self {
        let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Self { network: MemoryNetwork::new(seed), home, adjust, medium: StorageBackend::Emulated }
    }

    pub(crate) fn directory(&self, node: u16) -> PathBuf {
        self.home.path().join(node.to_string())
    }

    pub(crate) fn start(&self, node: u16, machine: impl StateMachine + 'static) -> Runner {
        Runner::start(self.node(node, machine), Duration::ZERO).unwrap()
    }

    pub(crate) fn node(&self, node: u16, machine: impl StateMachine + 'static) -> Node {
        let mut start = Start::at_random(NodeId(node));
        start.medium = open_medium(self.medium, &self.directory(node)).unwrap();
        start.segment_bytes = 64 << 10;
        let options = &mut start.options;
        options.command_bytes_max = 8 << 10;
        options.unstable.batch_bytes_max = 8 << 10;
        options.unstable.cache_bytes_max = 16 << 10;
        options.checkpoint_log_bytes = 0;
        options.log_tail_bytes = 0;
        options.checkpoint_bytes_per_second = 0;
        (self.adjust)(options);
        start.node_in(&self.network, machine)
    }
}
