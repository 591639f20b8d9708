//! Checks that in steady state, the replica's thread does not allocate per command.
//!
//! All three replicas run on the test's thread, so the allocation counter sees only them. We queue
//! the requests before measuring, because real clients do that on their own threads.

use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::put_item;
use quorate_pmem_log::{StorageBackend, open_medium};
use quorate_replica::Pending;
use quorate_rig::machines::Counter;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

/// Commands per submission.
const SMALL: usize = 64;
const LARGE: usize = 1024;
const ROUNDS: usize = 100;

struct Cluster {
    driven: Driven,
}

impl Cluster {
    fn start(medium: StorageBackend, directory: &std::path::Path) -> Self {
        let network = MemoryNetwork::new(7);
        let nodes = members().into_iter().map(|node| {
            let mut start = Start::of(node);
            start.medium = open_medium(medium, &directory.join(node.to_string())).unwrap();
            start.segment_bytes = 64 << 20;
            start.options.ring_bytes = 4 << 20;
            start.options.command_bytes_max = 1 << 20;
            start.node_in(&network, Counter::default())
        });
        let mut driven = Driven::new(nodes, Nanos(10_000));
        driven.within(1_000_000, "a leader", |driven| driven.leader().is_some());
        Self { driven }
    }

    /// Queues `count` requests with one 64-byte command each.
    fn submit(&self, node: usize, count: usize) -> Vec<Pending> {
        let mut command = BytesMut::new();
        put_item(&mut command, &[7; 64]);
        let command: Bytes = command.freeze();
        let handle = self.driven.node(node).handle();
        (0..count).map(|_| handle.propose_items(1, command.clone())).collect()
    }

    /// Runs `count` commands at `node`. Returns the allocations of all three replicas.
    fn count_allocations(&mut self, node: usize, count: usize) -> u64 {
        let outcomes = self.submit(node, count);
        let applied = |cluster: &Self| {
            let count = |at| cluster.driven.node(at).status().counters.commands_applied;
            (0..3).map(count).min().unwrap_or(0)
        };
        let goal = applied(self) + count as u64;
        let mut counted = 0;
        // The status clones histograms, so it is not part of the measurement.
        while applied(self) < goal {
            let info = allocation_counter::measure(|| self.driven.turns(20));
            counted += info.count_total;
        }
        drop(outcomes);
        counted
    }
}

#[test]
#[ignore = "slow"]
fn commands_allocate_nothing_in_the_steady_state() {
    let directory = tempfile::tempdir().unwrap();
    for medium in [StorageBackend::Memory, StorageBackend::Emulated] {
        let mut cluster = Cluster::start(medium, &directory.path().join(medium.to_string()));
        let leader = cluster.driven.leader().unwrap();
        let follower = (leader + 1) % 3;
        for (whose, node) in [("the leader", leader), ("a follower", follower)] {
            // During the first rounds all buffers grow to their final size.
            for _ in 0..20 {
                cluster.count_allocations(node, LARGE);
            }
            let mut total = |count| -> u64 {
                (0..ROUNDS).map(|_| cluster.count_allocations(node, count)).sum()
            };
            let small = total(SMALL);
            let large = total(LARGE);
            let more_commands = (ROUNDS * (LARGE - SMALL)) as f64;
            let per_command = (large as f64 - small as f64).max(0.0) / more_commands;
            println!(
                "{medium}, submitted at {whose}, allocations of three replicas over \
                 {ROUNDS} rounds: {small} with {SMALL} commands each, {large} with {LARGE}: \
                 {per_command:.5} for each command more"
            );
            // A batch may allocate, for example a message or a chunk of an arena, but a command may
            // not. One chunk serves thousands of commands.
            assert!(per_command < 0.01, "{per_command} allocations a command");
        }
    }
}
